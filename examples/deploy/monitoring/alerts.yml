# Alerts for a dfs cluster. Each says what to do. The codes are those of `dfs status`; its man page
# explains them.
groups:
  - name: dfs
    rules:
      - alert: DfsNodeUnreachable
        expr: up{job="dfs"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            If it is a node, the others have taken over its work. Start it again, or find out why
            its machine cannot be reached.

      - alert: DfsNoLeader
        expr: max(dfs_node_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: No node leads the cluster, so calls of programs wait and fail
          description: >-
            Start the nodes that are gone: most of the voting nodes must live. If they are lost for
            good, see `dfs recover`.

      - alert: DfsDataLost
        expr: max(dfs_cluster_problems{code="DATA_LOST"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: No living node holds some of the content
          description: >-
            Bring back nodes that were cut off. `dfs fsck` lists the files whose content is lost.

      - alert: DfsDataUnavailable
        expr: max(dfs_cluster_problems{code="DATA_UNAVAILABLE"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: All holders of some content are stalled or cut off
          description: >-
            Bring those nodes back without restarting them, which would erase their RAM.

      - alert: DfsHostRisk
        expr: max(dfs_cluster_problems{code="HOST_RISK"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The loss of one host would stop the cluster or lose data
          description: >-
            Run nodes on three or more hosts, with a similar amount of memory on each.

      - alert: DfsNodeSlow
        expr: max(dfs_cluster_problems{code="NODE_SLOW"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A node transfers data slowly or not at all
          description: >-
            `dfs status` names it. Check its load, its network link and the MTU, or drain it.

      - alert: DfsGarbageStuck
        expr: max(dfs_cluster_problems{code="GARBAGE_STUCK"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The space of deleted files is not being freed
          description: >-
            Resume or end stopped mounts. If there are none, report the leader's log.

      - alert: DfsWorkQuarantined
        expr: max(dfs_cluster_problems{code="WORK_QUARANTINED"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A bug makes a background task fail
          description: >-
            `dfs status` names the task. Other work continues. Report the leader's log.

      - alert: DfsReserveInUse
        expr: max(dfs_cluster_problems{code="RESERVE_IN_USE"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A node is away, and another failure could not be repaired in full
          description: >-
            Start the node again, add one, or remove files.

      - alert: DfsFull
        expr: max(dfs_cluster_problems{code="FULL"}) > 0
        labels: { severity: critical }
        annotations:
          summary: The cluster is full and writes fail
          description: Remove files, or start more nodes.

      - alert: DfsNearlyFull
        expr: max(dfs_cluster_used_bytes / (dfs_cluster_capacity_bytes > 0)) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the space is used"
          description: Remove files, or start more nodes, before writes fail.

      - alert: DfsTooFewNodes
        expr: max(dfs_cluster_problems{code="TOO_FEW_NODES"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The death of one more node may lose data or stop the cluster
          description: Start more nodes. `dfs status` says how many are missing.

      - alert: DfsRepairStuck
        expr: max(dfs_cluster_weak_chunks) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} chunks have too few copies, and stay so"
          description: >-
            Repair takes seconds, unless there are too few nodes or too little space. `dfs status`
            says which; start more nodes.

      - alert: DfsBadMemory
        expr: increase(dfs_node_corrupt_copies_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Content has changed in the memory of {{ $labels.instance }}"
          description: >-
            It was found and replaced by a good copy. If it happens again, test the RAM of the
            machine.

      - alert: DfsSlow
        expr: >-
          histogram_quantile(0.99, sum by (le, instance)
          (rate(dfs_node_request_duration_seconds_bucket{operation!~"session|other|lock"}[5m]))) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One of a hundred requests to {{ $labels.instance }} takes over a second"
          description: >-
            `dfs top` shows the clients and directories that work most. If the node is not busy,
            look at its machine: processor, swap, network.

      - alert: DfsCallsTimeOut
        expr: increase(dfs_mount_timeouts_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Programs on the mount {{ $labels.instance }} get ETIMEDOUT"
          description: >-
            The mount does not reach the leader. Look at the network between them, and at
            `dfs doctor` on the machine of the mount.
