# A dfs cluster of three nodes, and its directory on every machine. README.md here explains it.
#
#   kubectl create namespace dfs
#   dfs keygen secret && kubectl -n dfs create secret generic dfs --from-file=secret
#   kubectl apply -f kubernetes.yaml
#   kubectl -n dfs exec dfs-0 -- dfs status
apiVersion: v1
kind: Service
metadata:
  name: dfs
  namespace: dfs
spec:
  clusterIP: None
  # Nodes look for each other before any of them is ready.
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
  # They form the cluster together, once all are up.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: dfs-node
  template:
    metadata:
      labels:
        app: dfs-node
    spec:
      automountServiceAccountToken: false
      # SIGTERM: a node hands its data over first, for 30 seconds, and stays as long as others still
      # take what only it has. So this is the time for all its data on a slow network. A preStop hook
      # is not needed.
      terminationGracePeriodSeconds: 3600
      affinity:
        podAntiAffinity:
          # Two nodes on one machine would die together.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: dfs-node
      # Root without any capability: only the owner may be able to read a secret.
      securityContext:
        runAsUser: 0
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: node
          image: dfs:0.1.0
          env:
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # For the node, and for `dfs` in `kubectl exec`.
            - name: DFS_SECRET_FILE
              value: /etc/dfs/secret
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
          # A new node is ready when every chunk has its copies. Only then may the next one go.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 5
            timeoutSeconds: 10
          # Equal requests and limits put the pod into the class Guaranteed: where a machine runs out
          # of memory, other pods are killed first. A node is one thread and needs one CPU.
          resources:
            requests:
              cpu: "1"
              memory: 5248Mi
            # What `dfs-node --memory 4GiB --memory-limit` prints.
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
        - name: secret
          secret:
            secretName: dfs
            defaultMode: 0400
---
# Machines are drained one at a time: two nodes that go at once may take data with them.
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
# Mounts the cluster at /var/lib/dfs/mnt of every machine.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: dfs-mount
  namespace: dfs
spec:
  # Programs that have files open on a mount lose them with its pod. So a change of this file waits
  # until you delete the pod of a machine, such as after `kubectl drain`.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels:
      app: dfs-mount
  template:
    metadata:
      labels:
        app: dfs-mount
    spec:
      automountServiceAccountToken: false
      # To see the programs of other pods. Those that wait for a lock could not be killed otherwise.
      hostPID: true
      terminationGracePeriodSeconds: 30
      initContainers:
        # What a pod wrote into the directory while nothing is mounted there would be hidden later.
        # So nobody may, and only `chattr -i` lets you remove it. Both commands fail where a mount
        # was left by a process that was killed. dfs-mount clears that.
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
          image: dfs:0.1.0
          command: [dfs-mount]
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
          # Mounting needs CAP_SYS_ADMIN and /dev/fuse, and Kubernetes lets only privileged
          # containers pass mounts on to the machine.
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
# How a pod uses it: it waits for the mount. HostToContainer shows that one, and one that was made
# anew while the pod runs.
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
