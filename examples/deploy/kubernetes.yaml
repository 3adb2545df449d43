# A three-node dfs cluster, mounted on every machine. See src/doc/operations/kubernetes.md.
# Push the image to your registry as the Dockerfile describes, then:
#
#   kubectl create namespace dfs --save-config
#   dfs keygen secret && dfs keygen --role client --secret-file secret client.key
#   kubectl -n dfs create secret generic dfs-root --from-file=secret
#   kubectl -n dfs create secret generic dfs --from-file=secret=client.key
#   sed 's|image: dfs:|image: REGISTRY/dfs:|' kubernetes.yaml | kubectl apply -f -
#   kubectl -n dfs exec dfs-0 -- dfs status
#
# `kubectl delete -f kubernetes.yaml` also deletes the namespace, with everything in it.
apiVersion: v1
kind: Namespace
metadata:
  name: dfs
  labels:
    # Some clusters enforce the Baseline level by default, which rejects the mount's pods.
    pod-security.kubernetes.io/enforce: privileged
---
# Preemption can violate the disruption budget, so use the highest value that is not reserved.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: dfs-node
value: 1000000000
description: dfs storage nodes, which keep their data in memory
---
# GKE admits critical pods only in namespaces that have a quota for them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: dfs-critical-pods
  namespace: dfs
spec:
  hard:
    pods: 1M
  scopeSelector:
    matchExpressions:
      - scopeName: PriorityClass
        operator: In
        values: [system-node-critical]
---
apiVersion: v1
kind: Service
metadata:
  name: dfs
  namespace: dfs
spec:
  clusterIP: None
  # Nodes must discover each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    app: dfs-node
  ports:
    - name: dfs
      port: 7400
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dfs
  namespace: dfs
spec:
  serviceName: dfs
  # For more nodes, change this number and the list in `--peers` together.
  replicas: 3
  # The cluster forms only once all nodes are up.
  podManagementPolicy: Parallel
  # A rolling update would stop one node while another is down. Use ./restart-nodes instead.
  updateStrategy:
    type: OnDelete
    # Clears the default in an existing StatefulSet, which would otherwise reject OnDelete.
    rollingUpdate: null
  selector:
    matchLabels:
      app: dfs-node
  template:
    metadata:
      labels:
        app: dfs-node
      annotations:
        # Cluster Autoscaler would remove the machine after ten minutes, even during a handover.
        cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
    spec:
      automountServiceAccountToken: false
      priorityClassName: dfs-node
      # On SIGTERM, a node hands over its data and waits until the cluster releases it. Allow enough
      # time to transfer everything over a slow network. No preStop hook is needed. A machine
      # shutdown does not wait: drain it first.
      terminationGracePeriodSeconds: 3600
      affinity:
        podAntiAffinity:
          # Two nodes on one machine would fail together.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: dfs-node
      # Run as root without capabilities: the secret must be readable only by its owner.
      securityContext:
        runAsUser: 0
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: node
          image: dfs:0.8.0
          env:
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # For the node, and for `dfs` in `kubectl exec`.
            - name: DFS_SECRET_FILE
              value: /etc/dfs/secret
            # Lets a mount recognize the node on its machine.
            - name: DFS_MACHINE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          args:
            - --listen=0.0.0.0:7400
            - --advertise=$(POD).dfs:7400
            - --peers=dfs-0.dfs:7400,dfs-1.dfs:7400,dfs-2.dfs:7400
            - --memory=4GiB
            - --http=0.0.0.0:7480
          ports:
            - name: dfs
              containerPort: 7400
            - name: http
              containerPort: 7480
          # A new node is ready once all chunks are fully replicated. Only then can the next stop.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 5
            timeoutSeconds: 10
          # Equal requests and limits give the pod the Guaranteed QoS class, so other pods are
          # killed first when memory runs out. A node is single-threaded and needs one CPU.
          resources:
            requests:
              cpu: "1"
              memory: 5248Mi
            # The output of `dfs-node --memory 4GiB --memory-limit`.
            limits:
              cpu: "1"
              memory: 5248Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: secret
              mountPath: /etc/dfs
              readOnly: true
      volumes:
        # `dfs-root` overrides the mounts' key. Without it, `dfs` must hold the cluster secret.
        - name: secret
          projected:
            defaultMode: 0400
            sources:
              - secret:
                  name: dfs
              - secret:
                  name: dfs-root
                  optional: true
---
# Drain one machine at a time: stopping two nodes together can lose data.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dfs
  namespace: dfs
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: dfs-node
---
# Mounts the cluster at /var/lib/dfs/mnt on every machine.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: dfs-mount
  namespace: dfs
spec:
  # Replacing a mount's pod breaks all files open on it. Updates therefore take effect only when you
  # delete the pod, for example after `kubectl drain`.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels:
      app: dfs-mount
  template:
    metadata:
      labels:
        app: dfs-mount
      annotations:
        # Cluster Autoscaler would evict the mount together with the pods that still use it.
        cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"
    spec:
      automountServiceAccountToken: false
      # The mount must see other pods' processes, or they cannot be killed while waiting for a lock.
      hostPID: true
      # Outlive the pods that use the mount, both under memory pressure and in a graceful shutdown.
      # This class gets the OOM score of a Guaranteed pod, without limits that would throttle I/O.
      priorityClassName: system-node-critical
      nodeSelector:
        kubernetes.io/os: linux
      # Include tainted machines, such as GPU and CI pools.
      tolerations:
        - operator: Exists
      # Flushing buffered writes can take over a minute.
      terminationGracePeriodSeconds: 300
      initContainers:
        # Make the mount point immutable, because files written there before mounting would be
        # hidden. To remove it, run `chattr -i` first. Both commands fail on a stale mount left by a
        # killed process, which dfs-mount cleans up.
        - name: directory
          image: busybox:1.36
          command: [sh, -c, "mkdir -p /var/lib/dfs/mnt; chattr +i /var/lib/dfs/mnt; true"]
          securityContext:
            capabilities:
              add: [LINUX_IMMUTABLE]
          volumeMounts:
            - name: mounts
              mountPath: /var/lib/dfs
      containers:
        - name: mount
          image: dfs:0.8.0
          command: [dfs-mount]
          env:
            # Lets a mount recognize the node on its machine.
            - name: DFS_MACHINE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          args:
            - --foreground
            - --wait=1h
            - --secret-file=/etc/dfs/secret
            - -o
            - allow_other # For pods with `hostUsers: false`: allow_other,idmap
            - dfs-0.dfs:7400,dfs-1.dfs:7400,dfs-2.dfs:7400
            - /var/lib/dfs/mnt
          resources:
            requests:
              cpu: 100m
              memory: 512Mi
          # Mounting needs CAP_SYS_ADMIN and /dev/fuse, and only privileged containers can propagate
          # mounts to the host.
          securityContext:
            privileged: true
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
            secretName: dfs
            defaultMode: 0400
        - name: mounts
          hostPath:
            path: /var/lib/dfs
            type: DirectoryOrCreate
---
# An example pod that waits for the mount. With HostToContainer propagation, it also sees mounts
# created or replaced after it started.
apiVersion: v1
kind: Pod
metadata:
  name: dfs-example
  namespace: dfs
spec:
  restartPolicy: Never
  containers:
    - name: example
      image: busybox:1.36
      command:
        - sh
        - -c
        - until grep -q " /dfs/mnt " /proc/mounts; do sleep 1; done; ls -l /dfs/mnt
      volumeMounts:
        - name: dfs
          mountPath: /dfs
          mountPropagation: HostToContainer
  volumes:
    - name: dfs
      hostPath:
        path: /var/lib/dfs
        type: Directory
