# Chart values that take the branches that the defaults do not.
image: {repository: "registry.example:5000/dfs", tag: test}
imagePullSecrets: [{name: registry}, mirror]
commonLabels: {team: storage, cost-center: 1000000, app.kubernetes.io/name: ignored}
commonAnnotations: {example.com/audited: true}
nodes:
  saves:
    keep: 3
    claimName: backups
    every: 5m
  count: 5
  memory: 701Mi
  replicas: 3
  cpu: 500m
  priorityClassName: storage
  nodeSelector: {pool: storage}
  tolerations: [{key: storage, operator: Exists}]
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: database}}}
  topologySpreadConstraints: [{topologyKey: rack, maxSkew: 1, whenUnsatisfiable: DoNotSchedule}]
  zoneLabel: topology.kubernetes.io/zone
  podLabels: {tier: memory}
  podAnnotations: {cluster-autoscaler.kubernetes.io/safe-to-evict: true}
  extraArgs: [--log-format=json]
mount:
  options: [cache=1GiB, idmap, "http=0.0.0.0:9000"]
  affinity: &not-virtual
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchExpressions: [{key: virtual, operator: DoesNotExist}]}]
csi:
  driverName: other.example
  kubeletDir: /var/lib/k0s/kubelet/
  fsGroupPolicy: File
  controllerAffinity: *not-virtual
storageClass:
  name: fast
  annotations: {storageclass.kubernetes.io/is-default-class: true}
  reclaimPolicy: Retain
  parameters: {uid: 1000, mode: "0770", maxFiles: 1000000}
  mountOptions: [noexec]
snapshots: {enabled: true}
