{{- $name := .Release.Name }}
{{- $nodes := .Values.nodes }}
{{- $saves := $nodes.saves | default dict }}
{{- $selector := include "dfs.selector" (list . "node") }}
{{- $metadata := include "dfs.metadata" (dict "root" . "component" "node") }}
{{- $mebibytes := include "dfs.mebibytes" . }}
{{- $limit := add $mebibytes (div (add $mebibytes 3) 4) 128 }}
{{- $headroom := ternary 0 (max 512 (div $limit 8)) (empty $saves.claimName) }}
{{- /* Cluster Autoscaler would remove the machine after ten minutes, even during a handover. */}}
{{- $notEvictable := dict "cluster-autoscaler.kubernetes.io/safe-to-evict" "false" }}
{{- $affinity := deepCopy ($nodes.affinity | default dict) }}
{{- $apart := $affinity.podAntiAffinity | default dict }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $ownPods := dict "labelSelector" (dict "matchLabels" (fromJson $selector)) }}
{{- /* Two nodes on one machine would fail together. */}}
{{- $onePerMachine := merge (dict "topologyKey" "kubernetes.io/hostname") $ownPods }}
{{- $_ := set $apart $required (append (get $apart $required | default list) $onePerMachine) }}
{{- $_ := set $affinity "podAntiAffinity" $apart }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must discover each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {{ $selector }}
  ports:
    - name: dfs
      port: 7400
    - name: http
      port: 7480
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ int $nodes.count }}
  # The cluster forms only once all nodes are up.
  podManagementPolicy: Parallel
  # A rolling update would stop one node while another is down. Use examples/deploy/restart-nodes.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      {{- include "dfs.metadata" (dict "root" . "component" "node" "defaults" $notEvictable
        "labels" $nodes.podLabels "annotations" $nodes.podAnnotations) | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      priorityClassName: {{ $nodes.priorityClassName | default .Values.csi.driverName }}
      # On SIGTERM, a node hands over its data, which can take long on a slow network.
      terminationGracePeriodSeconds: 3600
      {{- include "dfs.pullSecrets" . | nindent 6 }}
      nodeSelector: {{ include "dfs.strings" (list .Values.nodeSelector $nodes.nodeSelector) }}
      tolerations: {{ toJson $nodes.tolerations }}
      affinity: {{ toJson $affinity }}
      {{- with $nodes.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range . }}
        - {{ hasKey . "labelSelector" | ternary . (merge (dict) . $ownPods) | toJson }}
        {{- end }}
      {{- end }}
      containers:
        - name: node
          {{- include "dfs.image" . | nindent 10 }}
          command: [dfs-node]
          args:
            - --listen=0.0.0.0:7400
            - --advertise=$(POD).{{ $name }}:7400
            - --peers={{ include "dfs.peers" . }}
            - --memory={{ $mebibytes }}MiB
            - --replicas={{ $nodes.replicas }}
            - --http=0.0.0.0:7480
            {{- if $nodes.zoneLabel }}
            - --zone=$(ZONE)
            {{- end }}
            {{- if $saves.claimName }}
            - --saves=/saves/
            - --save-every={{ $saves.every | default "10m" }}
            {{- with $saves.keep }}
            - --save-keep={{ int . }}
            {{- end }}
            {{- end }}
            {{- range $nodes.extraArgs }}
            - {{ include "dfs.text" . | quote }}
            {{- end }}
          env:
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            {{- with $nodes.zoneLabel }}
            - name: ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['{{ . }}']
            {{- end }}
            # For the node, and for `dfs` in `kubectl exec`.
            - name: DFS_SECRET_FILE
              value: /etc/dfs/secret
            # Lets a mount recognize the node on its machine.
            - name: DFS_MACHINE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          ports:
            - name: dfs
              containerPort: 7400
            - name: http
              containerPort: 7480
          # There is no liveness probe, because a restart erases the node's data.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 5
            timeoutSeconds: 10
          # Guaranteed QoS. The memory is what `dfs-node --memory-limit` prints, rounded up.
          resources:
            {{- range list "requests" "limits" }}
            {{ . }}:
              cpu: {{ quote $nodes.cpu }}
              memory: {{ add $limit $headroom }}Mi
            {{- end }}
          {{- include "dfs.unprivileged" . | nindent 10 }}
          volumeMounts:
            - name: secret
              mountPath: /etc/dfs
              readOnly: true
            {{- if $saves.claimName }}
            - name: saves
              mountPath: /saves
            {{- end }}
      volumes:
        {{- with $saves.claimName }}
        - name: saves
          persistentVolumeClaim:
            claimName: {{ quote . }}
        {{- end }}
        - name: secret
          secret:
            secretName: {{ .Values.secrets.root }}
            defaultMode: 0400
---
# Drain one machine at a time. A single node has nowhere to move its data.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
spec:
  maxUnavailable: {{ min 1 (sub $nodes.count 1) }}
  selector:
    matchLabels: {{ $selector }}
