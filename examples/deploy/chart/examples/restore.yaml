# Restores what backup.yaml has saved. If volumes have been created since the loss, change the
# arguments as "Backups" in src/doc/reference/csi.md describes.
apiVersion: v1
kind: Pod
metadata:
  generateName: dfs-restore-
  namespace: dfs
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  containers:
    - name: restore
      image: dfs:0.8.0
      command: [dfs, "--nodes=dfs-0.dfs,dfs-1.dfs,dfs-2.dfs", --secret-file=/etc/dfs/secret]
      args: [restore, /backup/dfs]
      volumeMounts:
        - {name: secret, mountPath: /etc/dfs, readOnly: true}
        - {name: backup, mountPath: /backup}
  volumes:
    - name: secret
      secret: {secretName: dfs-client, defaultMode: 0400}
    - name: backup
      persistentVolumeClaim: {claimName: dfs-backup}
