{{- $labels := include "dfs.labels" (list . "mount") }}
{{- $maxReplicas := print "max_replicas=" .Values.nodes.replicas }}
{{- $required := list "allow_other" "keep_submounts" $maxReplicas }}
{{- $options := concat $required .Values.mount.options | join "," }}
{{- if contains ",snapdir" $options }}
{{- fail "mount.options: snapdir would let pods keep data outside their volume's quota" }}
{{- end }}
# The mount has its own pod, so that restarting the driver does not interrupt I/O.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-mount
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  # Replacing this pod breaks every volume on its machine. Drain the machine, then delete the pod.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      {{- include "dfs.everyMachine" . | nindent 6 }}
      # The mount must see other pods' processes, or they cannot be killed while waiting for a lock.
      hostPID: true
      # Flushing buffered writes can take over a minute.
      terminationGracePeriodSeconds: 300
      initContainers:
        # mkdir fails on a stale mount left by a killed process, which dfs-mount cleans up.
        - name: directory
          image: {{ .Values.mount.initImage }}
          command: [sh, -c, "mkdir -p /var/lib/dfs/mnt; true"]
          resources: {{ toJson .Values.mount.resources }}
          # SELinux denies other containers write access to host directories.
          securityContext:
            privileged: true
          volumeMounts:
            - name: mounts
              mountPath: /var/lib/dfs
      containers:
        - name: mount
          {{- include "dfs.image" . | nindent 10 }}
          command: [dfs-mount]
          args:
            - --foreground
            - --wait=1h
            - --secret-file=/etc/dfs/secret
            - -o
            - {{ quote $options }}
            - {{ include "dfs.peers" . }}
            - /var/lib/dfs/mnt
          resources: {{ toJson .Values.mount.resources }}
          # Only privileged containers can propagate mounts to the host.
          securityContext:
            privileged: true
          # Never add the kubelet directory. On exit, dfs-mount removes the bind mounts that it can
          # see, and pods would then get the host directories below them.
          volumeMounts:
            - name: secret
              mountPath: /etc/dfs
              readOnly: true
            - name: mounts
              mountPath: /var/lib/dfs
              mountPropagation: Bidirectional
      volumes:
        - name: secret
          secret:
            secretName: {{ .Values.secrets.client }}
            defaultMode: 0400
        - name: mounts
          {{- include "dfs.hostDirectory" . | nindent 10 }}
