# Alerts for a dfs cluster. `man dfs-status` explains the health codes.
groups:
  - name: dfs
    rules:
      - alert: DfsNodeUnreachable
        expr: up{job="dfs"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          description: >-
            If it is a node, the others have taken over its work. Restart it, or find out why
            its machine cannot be reached.

      - alert: DfsNoLeader
        expr: max(dfs_node_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: The cluster has no leader, so file system calls time out
          description: >-
            Bring back the missing nodes to restore a quorum of voters. If they are permanently
            lost, see `dfs recover`.

      - alert: DfsClusterConflict
        expr: max(dfs_cluster_problems{code="CLUSTER_CONFLICT"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: Two clusters claim the same addresses
          description: >-
            Do not restart nodes until one of the clusters is shut down. `dfs status` names them.

      - alert: DfsSavesFail
        expr: max(dfs_cluster_problems{code=~"RESTORE_FAILED|SAVE_FAILED"}) > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: The cluster cannot restore or save its files
          description: >-
            `dfs status` names the cause. Do not reboot all machines until it is fixed.

      - alert: DfsSaveLate
        expr: max(dfs_cluster_problems{code="SAVE_LATE"}) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: A save is missing, flawed or too large, or was never restored
          description: >-
            A restart of all machines may not bring every file back. `dfs status` names the cause.

      - alert: DfsDataLost
        expr: max(dfs_cluster_problems{code="DATA_LOST"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: Some file data has no live replica
          description: >-
            Reconnect any partitioned nodes. `dfs fsck` lists the affected files.

      - alert: DfsDataUnavailable
        expr: max(dfs_cluster_problems{code="DATA_UNAVAILABLE"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: All replicas of some file data are on stalled or partitioned nodes
          description: >-
            Bring those nodes back without restarting them, which would erase their RAM.

      - alert: DfsHostRisk
        expr: max(dfs_cluster_problems{code="HOST_RISK"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The loss of one host or zone could stop the cluster or lose data
          description: >-
            Run nodes on three or more hosts or zones, with a similar amount of memory in each.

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
            Resume or terminate stopped mounts. If there are none, report the leader's log.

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
          summary: A node is down, and another failure could not be fully repaired
          description: >-
            Restart the node, add one, or remove files.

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
          summary: One more node failure could lose data or stop the cluster
          description: Start more nodes. `dfs status` shows how many are missing.

      - alert: DfsRepairStuck
        expr: max(dfs_cluster_weak_chunks) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} chunks remain under-replicated"
          description: >-
            Repair takes seconds, unless there are too few nodes or too little space. `dfs status`
            shows which; start more nodes.

      - alert: DfsBadMemory
        expr: increase(dfs_node_corrupt_copies_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Corrupt data was found in the memory of {{ $labels.instance }}"
          description: >-
            It was replaced from a good replica. If this happens again, test the machine's RAM.

      - alert: DfsLeaderBusy
        expr: rate(dfs_node_busy_seconds_total[5m]) > 0.7 and dfs_node_leader == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The leader {{ $labels.instance }} uses over 70 % of its one thread"
          description: >-
            More nodes do not help with metadata. `dfs top` shows the busiest clients and
            directories. Give each machine its own directory, or split the work between clusters.

      - alert: DfsSlow
        expr: >-
          histogram_quantile(0.99, sum by (le, instance)
          (rate(dfs_node_request_duration_seconds_bucket{operation!~"session|other|lock"}[5m]))) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 request latency on {{ $labels.instance }} exceeds one second"
          description: >-
            `dfs top` shows the busiest clients and directories. If the node is not busy,
            check its machine's CPU, swap and network.

      - alert: DfsCallsTimeOut
        expr: increase(dfs_mount_timeouts_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Applications on the mount {{ $labels.instance }} get ETIMEDOUT"
          description: >-
            The mount cannot reach the leader. Check the network between them, and run
            `dfs doctor` on the mount's machine.
