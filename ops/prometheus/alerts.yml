# Alerts for the nodes (job nokv) and Redis gateways (job nokv-redis). Add this file to `rule_files`.
# severity critical: wake an operator. warning: it can wait until the morning.
# Tests: promtool test rules ops/prometheus/tests.yml
groups:
  - name: nokv
    rules:
      - alert: NoKVNodeDown
        expr: up{job="nokv"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} does not answer."
          description: "Run `nokv-node status`. The loss of a further node may stop the cluster."
      - alert: NoKVNodesMissing
        expr: absent(up{job="nokv"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus knows no node, so the other alerts cannot fire."
          description: "Check that the nodes exist, and that their job has the name nokv."
      - alert: NoKVNodeUnreachable
        expr: max without (worker) (nokv_peer_unreachable) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot connect to node {{ $labels.store }}."
          description: "`nokv-node status` names the cause."
      - alert: NoKVNodeSilent
        expr: nokv_store_silence_seconds > 60
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} receives nothing from node {{ $labels.store }}."
          description: "Check that node and the network."
      - alert: NoKVProcessDown
        expr: nokv_process_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A {{ $labels.role }} of {{ $labels.instance }} does not run, or hangs."
          description: "Read the log of the node, and run `nokv-node debug stacks` on its machine."
      - alert: NoKVProcessRestarts
        expr: increase(nokv_process_restarts_total[15m]) > 2
        labels: {severity: critical}
        annotations:
          summary: "A {{ $labels.role }} of {{ $labels.instance }} dies again and again."
          description: "Read the log of the node, and check its memory."
      - alert: NoKVNoLeader
        expr: nokv_regions_without_leader > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Regions on {{ $labels.instance }} have no leader, so their keys may be unavailable."
          description: "Run `nokv-node status`, and start the missing nodes."
      - alert: NoKVRedundancyReduced
        expr: nokv_survivable_losses < max_over_time(nokv_survivable_losses[1d])
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The cluster survives fewer failures of a {{ $labels.level }} than before."
          description: "`nokv-node status` names the missing replicas."
      - alert: NoKVReplicaLags
        expr: nokv_raft_lagging_followers > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps logs for a replica that does not catch up."
          description: "`nokv-node status` names its node."
      - alert: NoKVDiskAlmostFull
        expr: min without (worker) (nokv_disk_free_bytes) < 2 ^ 30
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has less than 1 GiB free. It refuses writes below 256 MiB."
          description: "Enlarge the disk, or free space (docs/operate/disk-space.md)."
      - alert: NoKVDiskFillsUp
        expr: min without (worker) (predict_linear(nokv_disk_free_bytes[6h], 24 * 3600)) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day."
          description: "Enlarge the disk, or add nodes."
      - alert: NoKVDiskHangs
        expr: |
          max without (worker) (nokv_wal_sync_running_seconds) >= 5
            or max without (worker) (nokv_wal_slow_syncs_seconds) >= 5
            or max without (worker) (nokv_lmdb_commit_running_seconds) >= 15
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs, or is so slow that writes may fail."
          description: "`nokv-node status` names the process. Check the disk with dmesg and iostat."
      - alert: NoKVDiskSlow
        expr: |
          histogram_quantile(0.99, sum without (worker) (rate(nokv_wal_sync_duration_seconds_bucket[5m]))) > 0.1
            or max without (worker) (nokv_wal_sync_running_seconds) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Writes on {{ $labels.instance }} wait more than 100 ms for the disk."
          description: "Run `nokv-node doctor --probe-disk` on its machine."
      - alert: NoKVRequestsSlow
        expr: |
          sum without (worker) (rate(nokv_slow_requests_total[5m]))
            > 1 + 0.05 * sum without (worker, op, outcome) (rate(nokv_requests_total[5m]))
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "More than 5 % of the requests on {{ $labels.instance }} take log.slow_ms or longer."
          description: "`nokv-node top` shows the busy workers and keys."
      - alert: NoKVLockHeld
        expr: max without (worker) (nokv_oldest_lock_age_seconds) > 60
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A transaction on {{ $labels.instance }} does not end."
          description: "`nokv-node top` lists the transactions."
      - alert: NoKVSafePointHeld
        expr: time() - (nokv_gc_safepoint_timestamp_seconds > 0) > 1800 # three times the default gc.lifetime_ms
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The safe point on {{ $labels.instance }} is held, so old versions pile up."
          description: "`nokv-node status` names the holder, such as a stopped backup follower or an open snapshot."
      - alert: NoKVQuotaAlmostFull
        expr: max without (instance) (nokv_role_stored_bytes / nokv_role_max_bytes) > 0.8 < 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The role {{ $labels.role }} uses {{ $value | humanizePercentage }} of its quota."
          description: "Raise its limit of bytes, or delete keys."
      - alert: NoKVQuotaFull
        expr: max without (instance) (nokv_role_stored_bytes / nokv_role_max_bytes) >= 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The quota of the role {{ $labels.role }} is full, so its users cannot add data."
          description: "Raise its limit of bytes, or delete keys. `nokv-node ctl holds` shows who keeps old versions."
      - alert: NoKVUserThrottled
        expr: max without (instance) (rate(nokv_user_throttled_total[5m])) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The requests of the user {{ $labels.user }} keep waiting for a limit."
          description: "Raise the limit of its role, or send fewer requests."
      - alert: NoKVDataDamaged
        expr: max_over_time(nokv_damaged_workers[1d]) > 0 # a repair may end within seconds, but the disk stays suspect
        labels: {severity: warning}
        annotations:
          summary: "Files on {{ $labels.instance }} have failed a check within the last day."
          description: "The log of the node names the damage. Check its disk and memory."
      - alert: NoKVDamageNotRepaired
        expr: nokv_damaged_workers > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "The cluster does not replace the damaged files on {{ $labels.instance }}."
          description: "`nokv-node status` names the reason (docs/operate/repair.md)."
      - alert: NoKVReplicasDiffer
        expr: max without (worker) (nokv_differing_replicas) > 0
        labels: {severity: critical}
        annotations:
          summary: "A replica on {{ $labels.instance }} differs from another replica."
          description: "nokv-node status names the region. The majority may be wrong."
      - alert: NoKVScrubOverdue
        expr: max without (worker) (nokv_scrub_age_seconds) > 1209600 # twice the default schedule.scrub_interval_s
        labels: {severity: warning}
        annotations:
          summary: "Data on {{ $labels.instance }} were not checked for two weeks."
          description: "Run nokv-node scrub --wait, which names the workers that cannot finish."
      - alert: NoKVMemoryNearLimit
        expr: nokv_memory_used_bytes / (nokv_memory_limit_bytes > 0) > 0.85
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The processes of {{ $labels.instance }} use over 85 % of their memory limit."
          description: "Raise the limit, or lower node.workers or node.buffer_bytes; nokv-node status names killed processes."
      - alert: NoKVWorkerStarved
        expr: max without (instance) (max_over_time(nokv_starved_workers[2m])) > 0 # bridges the retries between pauses
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A worker of node {{ $labels.store }} gets much less CPU time than the workers of other nodes."
          description: "Raise its CPU quota, or move the node to a host with free CPUs."
      - alert: NoKVWatchLags
        expr: max without (worker) (nokv_watch_lag_seconds) > 300 # half of the default gc.lifetime_ms
        labels: {severity: warning}
        annotations:
          summary: "A watch on {{ $labels.instance }} is about to lose its changes."
          description: "Let the program take its changes faster, or raise gc.lifetime_ms."
      - alert: NoKVGatewayDown
        expr: up{job="nokv-redis"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The Redis gateway {{ $labels.instance }} does not answer."
          description: "Read its log, and start it."
      - alert: NoKVGatewayRefusesConnections
        expr: rate(nokv_redis_connections_refused_total[2m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The Redis gateway {{ $labels.instance }} refuses connections."
          description: "CLIENT LIST shows the users and hosts that have the connections."
