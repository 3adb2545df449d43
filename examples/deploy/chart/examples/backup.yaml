# Saves all volumes and snapshots every ten minutes.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: dfs-backup
  namespace: dfs
spec:
  # Set storageClassName unless the default class provides durable disks.
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 50Gi
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: dfs-save
  namespace: dfs
spec:
  schedule: "*/10 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        spec:
          # The cluster identifies a backup by its host name and directory.
          hostname: dfs-save
          restartPolicy: Never
          automountServiceAccountToken: false
          containers:
            - name: save
              image: dfs:0.8.0
              command: [dfs, "--nodes=dfs-0.dfs,dfs-1.dfs,dfs-2.dfs", --secret-file=/etc/dfs/secret]
              args: [save, /backup/dfs, --keep=6, --every=10m]
              volumeMounts:
                - {name: secret, mountPath: /etc/dfs, readOnly: true}
                - {name: backup, mountPath: /backup}
          volumes:
            - name: secret
              secret: {secretName: dfs-client, defaultMode: 0400}
            - name: backup
              persistentVolumeClaim: {claimName: dfs-backup}
