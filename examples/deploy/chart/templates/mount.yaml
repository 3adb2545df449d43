{{- $selector := include "dfs.selector" (list . "mount") }}
{{- $metadata := include "dfs.metadata" (dict "root" . "component" "mount") }}
{{- $maxReplicas := print "max_replicas=" .Values.nodes.replicas }}
{{- $required := list "allow_other" "keep_submounts" $maxReplicas }}
{{- if .Values.mount.compress }}
{{- $required = append $required "compress" }}
{{- end }}
{{- if and .Values.mount.buffered .Values.mount.durable }}
{{- fail "mount.buffered and mount.durable exclude each other" }}
{{- end }}
{{- if .Values.mount.buffered }}
{{- $required = append $required "buffered" }}
{{- end }}
{{- if .Values.mount.durable }}
{{- $required = append $required "durable" }}
{{- end }}
{{- $options := join "," (append $required (join "," .Values.mount.options) | compact) }}
{{- if contains ",snapdir" $options }}
{{- fail "mount.options: snapdir would let pods keep data outside their volume's quota" }}
{{- end }}
{{- if regexMatch ",break.locks.after" $options }}
{{- fail "mount.options: use mount.breakLocksAfter instead of break_locks_after" }}
{{- end }}
{{- $breakLocksAfter := .Values.mount.breakLocksAfter | default "never" }}
{{- $http := regexFind ",http=[^,]+" $options | trimPrefix ",http=" }}
{{- $port := regexFind "^(0\\.0\\.0\\.0|\\[::\\]):[0-9]+$" ($http | default "0.0.0.0:7480")
  | regexFind "[0-9]+$" }}
# The mount has its own pod, so that restarting the driver does not interrupt I/O.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-mount
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
spec:
  {{- $strategy := .Values.mount.updateStrategy | default dict }}
  updateStrategy:
    {{- if and $port (ne (toString $strategy.type) "OnDelete") }}
    # The new pod takes over from the old one, which is deleted once the new one is ready.
    type: RollingUpdate
    rollingUpdate:
      maxSurge: {{ ($strategy.rollingUpdate).maxSurge | default 1 }}
      maxUnavailable: 0
    {{- else }}
    type: OnDelete
    {{- end }}
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      {{- include "dfs.daemonMetadata" (dict "root" . "component" "mount" "values" .Values.mount)
        | nindent 6 }}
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
          env:
            # Lets a mount recognize the node on its machine.
            - name: DFS_MACHINE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          args:
            - --foreground
            - --supervised=/var/lib/dfs/mount.sock
            - --wait=1h
            {{- if ne $breakLocksAfter "never" }}
            - --break-locks-after={{ $breakLocksAfter }}
            {{- end }}
            - --secret-file=/etc/dfs/secret
            {{- if not $http }}
            - --http=0.0.0.0:{{ $port }}
            {{- end }}
            - -o
            - {{ quote $options }}
            - {{ include "dfs.peers" . }}
            - /var/lib/dfs/mnt
          {{- /* The kubelet cannot reach a listener that the options bind to another address. */}}
          {{- with $port }}
          ports:
            - name: http
              containerPort: {{ . }}
          # The port is open while this process serves the mount. /readyz would also fail during an
          # outage, and a rolling update deletes an unready pod without waiting for its successor.
          # There is no liveness probe, because a restart would discard buffered writes.
          readinessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 5
            timeoutSeconds: 5
          {{- end }}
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
