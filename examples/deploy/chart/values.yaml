image:
  # No image is published. Build your own, as src/doc/guides/kubernetes.md describes.
  repository: dfs
  # Defaults to the chart's appVersion.
  tag: ""
  # Such as sha256:..., to pin the image.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# For all objects and pods.
commonLabels: {}
commonAnnotations: {}

# Existing Secrets in the release's namespace, each with the key `secret`.
secrets:
  # The cluster secret, for storage nodes only.
  root: dfs-root
  # A client key, for mounts and the CSI controller.
  client: dfs-client

# The machines that can run any of the chart's pods, and therefore use volumes. Drain a machine
# before you exclude it, here or with the mount's tolerations or affinity.
nodeSelector:
  kubernetes.io/os: linux
  kubernetes.io/arch: amd64

# Storage nodes. One node's memory is reserved for repair, so usable space is a little less than
# (count - 1) * memory / replicas: 3.9 GiB by default. With count <= replicas, it is one node's.
nodes:
  # Each needs its own machine. It takes three to survive a failure.
  count: 3
  # A Kubernetes quantity, such as 512Mi, 1.5Gi or 8G. The pod requests 25% plus 128Mi more.
  memory: 4Gi
  # Replicas per chunk. Fixed when the cluster forms.
  replicas: 2
  # A node is single-threaded.
  cpu: 1
  # If empty, the chart creates a class that ordinary pods cannot preempt.
  priorityClassName: ""
  # In addition to the selector above.
  nodeSelector: {}
  tolerations: []
  # In addition to the rule that keeps two nodes off one machine.
  affinity: {}
  # The labelSelector defaults to the storage nodes.
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
  # A pod label that names the node's zone, so that replicas go to different zones. From version
  # 1.35, Kubernetes copies topology.kubernetes.io/zone from the machine to its pods.
  zoneLabel: ""
  podLabels: {}
  podAnnotations: {}
  extraArgs: []
  # Save the files, and restore them after all nodes have stopped.
  saves:
    # An existing ReadWriteMany PersistentVolumeClaim, which all nodes mount. It must not be a dfs
    # volume, and root must be able to write to it without capabilities.
    claimName: ""
    every: 10m
    # The number of saves to keep, by default 6.
    keep: null

# One dfs-mount per machine serves all of its volumes.
mount:
  # Store the data of all volumes compressed. Quotas still count it in full.
  compress: false
  # Close and rename files faster. The last second of work is then lost with its machine.
  buffered: false
  # Make every change of a name or an attribute survive the loss of its machine.
  durable: false
  # Additional mount options, such as cache=1GiB, or idmap for pods with `hostUsers: false`.
  options: []
  # A limit would throttle or break every volume on the machine. The pod's priority class already
  # gives it the same OOM score as a Guaranteed pod, and exempts it from eviction.
  resources:
    requests:
      cpu: 100m
      memory: 512Mi
  # RollingUpdate replaces mounts under running pods, and needs room for a second mount pod on the
  # machine. With OnDelete, a mount changes when you delete its pod.
  # See src/doc/operations/kubernetes.md.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
  # How long a new mount waits for the pods on its machine to release their file locks, which it
  # cannot take over. With a time such as `5m`, they then lose them, as in a crash.
  breakLocksAfter: never
  podLabels: {}
  podAnnotations: {}
  # The tolerations and the affinity also apply to the driver's DaemonSet.
  tolerations:
    - operator: Exists
  affinity: {}
  initImage: busybox:1.36

csi:
  # Volumes refer to this name, so never change it. Each release needs its own.
  driverName: dfs.csi
  # The kubelet's --root-dir, which differs on k0s and MicroK8s.
  kubeletDir: /var/lib/kubelet
  # With File, the kubelet gives a volume's files to the pod's fsGroup.
  # Read "File ownership" in src/doc/guides/kubernetes.md first.
  fsGroupPolicy: None
  # For each driver and sidecar container.
  resources:
    requests:
      cpu: 10m
      memory: 32Mi
  podLabels: {}
  podAnnotations: {}
  # These two also apply to the checks.
  controllerTolerations: []
  controllerAffinity: {}
  sidecars:
    provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
    resizer: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
    snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1
    registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.1

# Hooks that refuse an upgrade, rollback or uninstallation that would lose data.
checks:
  enabled: true
  podLabels: {}
  podAnnotations: {}

storageClass:
  create: true
  # Defaults to the release name. The VolumeSnapshotClass has the same name.
  name: ""
  # Such as storageclass.kubernetes.io/is-default-class: "true".
  annotations: {}
  reclaimPolicy: Delete
  # uid, gid, mode and maxFiles; see src/doc/reference/csi.md. Quote the mode, as in "0770".
  parameters: {}
  # ro or noexec.
  mountOptions: []

snapshots:
  # Needs the VolumeSnapshot CRDs and the snapshot controller. Cloning a claim needs neither.
  enabled: false
  deletionPolicy: Delete
