# promtool test rules ops/prometheus/tests.yml
# The instance "bad" has the fault. The instance "good" is healthy, or recovers in time. Samples are a minute apart.
rule_files: [alerts.yml, backup-alerts.yml, queue-alerts.yml]
tests:
  - name: NoKVNodeDown
    interval: 1m
    input_series:
      - {series: 'up{instance="bad", job="nokv"}', values: 0x10}
      - {series: 'up{instance="good", job="nokv"}', values: 0x3 1x6}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVNodeDown", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVNodesMissing
    interval: 1m
    input_series:
      - {series: 'up{job="nokv"}', values: 1x5 stale}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVNodesMissing", alertstate="firing"})
        eval_time: 8m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="NoKVNodesMissing", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{}', value: 1}]
  - name: NoKVNodeUnreachable
    interval: 1m
    input_series:
      - {series: 'nokv_peer_unreachable{instance="bad"}', values: 1x10}
      - {series: 'nokv_peer_unreachable{instance="good"}', values: 1x2 stale}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVNodeUnreachable", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVNodeSilent
    interval: 1m
    input_series:
      - {series: 'nokv_store_silence_seconds{instance="bad"}', values: 0+60x10}
      - {series: 'nokv_store_silence_seconds{instance="good"}', values: 0 60 120 1x7}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVNodeSilent", alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVProcessDown
    interval: 1m
    input_series:
      - {series: 'nokv_process_up{instance="bad"}', values: 0x5}
      - {series: 'nokv_process_up{instance="good"}', values: 1 1 0 0 1}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVProcessDown", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVProcessRestarts
    interval: 1m
    input_series:
      - {series: 'nokv_process_restarts_total{instance="bad"}', values: 0+1x10}
      - {series: 'nokv_process_restarts_total{instance="good"}', values: 7x5 8x5}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVProcessRestarts", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVNoLeader
    interval: 1m
    input_series:
      - {series: 'nokv_regions_without_leader{instance="bad"}', values: 2x5}
      - {series: 'nokv_regions_without_leader{instance="good"}', values: 0 0 2 0}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVNoLeader", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVRedundancyReduced
    interval: 1m
    input_series:
      - {series: 'nokv_survivable_losses{instance="bad"}', values: 1 0x40}
      - {series: 'nokv_survivable_losses{instance="good"}', values: 0x41}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVRedundancyReduced", alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVReplicaLags
    interval: 1m
    input_series:
      - {series: 'nokv_raft_lagging_followers{instance="bad"}', values: 1x70}
      - {series: 'nokv_raft_lagging_followers{instance="good"}', values: 0x30 1x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVReplicaLags", alertstate="firing"})
        eval_time: 65m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVDiskAlmostFull
    interval: 1m
    input_series:
      - {series: 'nokv_disk_free_bytes{instance="bad"}', values: 9e8x5}
      - {series: 'nokv_disk_free_bytes{instance="good"}', values: 2e9x5}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVDiskAlmostFull", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVDiskFillsUp
    interval: 1m
    input_series:
      - {series: 'nokv_disk_free_bytes{instance="bad"}', values: 1e11-1e8x70}
      - {series: 'nokv_disk_free_bytes{instance="good"}', values: 1e11-1e6x70}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVDiskFillsUp", alertstate="firing"})
        eval_time: 65m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVDiskHangs
    interval: 1m
    input_series:
      - {series: 'nokv_wal_sync_running_seconds{instance="sync", worker="manifest"}', values: 0+60x5}
      - {series: 'nokv_wal_slow_syncs_seconds{instance="slow", worker="0"}', values: 0+60x5}
      - {series: 'nokv_lmdb_commit_running_seconds{instance="checkpoint", worker="0"}', values: 0+60x5}
      - {series: 'nokv_wal_sync_running_seconds{instance="good", worker="0"}', values: 0.01x5}
      - {series: 'nokv_wal_slow_syncs_seconds{instance="good", worker="0"}', values: 1.5x5}
      - {series: 'nokv_lmdb_commit_running_seconds{instance="good", worker="0"}', values: 6x5}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVDiskHangs", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{instance="sync"}', value: 1}
          - {labels: '{instance="slow"}', value: 1}
          - {labels: '{instance="checkpoint"}', value: 1}
  - name: NoKVDiskSlow
    interval: 1m
    input_series:
      - {series: 'nokv_wal_sync_running_seconds{instance="hung", worker="0"}', values: 0+60x20}
      - {series: 'nokv_wal_sync_running_seconds{instance="good", worker="0"}', values: 0.01x20}
      - {series: 'nokv_wal_sync_duration_seconds_bucket{instance="bad", le="0.05"}', values: 0+50x20}
      - {series: 'nokv_wal_sync_duration_seconds_bucket{instance="good", le="0.05"}', values: 0+100x20}
      - {series: 'nokv_wal_sync_duration_seconds_bucket{instance="bad", le="0.5"}', values: 0+100x20}
      - {series: 'nokv_wal_sync_duration_seconds_bucket{instance="good", le="0.5"}', values: 0+100x20}
      - {series: 'nokv_wal_sync_duration_seconds_bucket{instance="bad", le="+Inf"}', values: 0+100x20}
      - {series: 'nokv_wal_sync_duration_seconds_bucket{instance="good", le="+Inf"}', values: 0+100x20}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVDiskSlow", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}, {labels: '{instance="hung"}', value: 1}]
  - name: NoKVRequestsSlow
    interval: 1m
    input_series:
      - {series: 'nokv_slow_requests_total{instance="bad", worker="0"}', values: 0+600x15}
      - {series: 'nokv_slow_requests_total{instance="good", worker="0"}', values: 0+120x15}
      - {series: 'nokv_requests_total{instance="bad", worker="0", op="get", outcome="ok"}', values: 0+6000x15}
      - {series: 'nokv_requests_total{instance="good", worker="0", op="get", outcome="ok"}', values: 0+6000x15}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVRequestsSlow", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVLockHeld
    interval: 1m
    input_series:
      - {series: 'nokv_oldest_lock_age_seconds{instance="bad"}', values: 0+60x20}
      - {series: 'nokv_oldest_lock_age_seconds{instance="good"}', values: 0+60x10 0x10}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVLockHeld", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVSafePointHeld
    interval: 1m
    input_series:
      - {series: 'nokv_gc_safepoint_timestamp_seconds{instance="bad"}', values: 60x50}
      - {series: 'nokv_gc_safepoint_timestamp_seconds{instance="good"}', values: 0x10 60+60x40}
      - {series: 'nokv_gc_safepoint_timestamp_seconds{instance="new"}', values: 0x50}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVSafePointHeld", alertstate="firing"})
        eval_time: 45m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVQuotaAlmostFull
    interval: 1m
    input_series:
      - {series: 'nokv_role_stored_bytes{instance="a", role="bad"}', values: 85x20}
      - {series: 'nokv_role_max_bytes{instance="a", role="bad"}', values: 100x20}
      - {series: 'nokv_role_stored_bytes{instance="b", role="bad"}', values: 85x20}
      - {series: 'nokv_role_max_bytes{instance="b", role="bad"}', values: 100x20}
      - {series: 'nokv_role_stored_bytes{instance="a", role="good"}', values: 70x20}
      - {series: 'nokv_role_max_bytes{instance="a", role="good"}', values: 100x20}
      - {series: 'nokv_role_stored_bytes{instance="a", role="full"}', values: 100x20}
      - {series: 'nokv_role_max_bytes{instance="a", role="full"}', values: 100x20}
    promql_expr_test:
      - expr: count by (role) (ALERTS{alertname="NoKVQuotaAlmostFull", alertstate="firing"})
        eval_time: 19m
        exp_samples: [{labels: '{role="bad"}', value: 1}]
  - name: NoKVQuotaFull
    interval: 1m
    input_series:
      - {series: 'nokv_role_stored_bytes{instance="a", role="bad"}', values: 100x20}
      - {series: 'nokv_role_max_bytes{instance="a", role="bad"}', values: 100x20}
      - {series: 'nokv_role_stored_bytes{instance="b", role="bad"}', values: 100x20}
      - {series: 'nokv_role_max_bytes{instance="b", role="bad"}', values: 100x20}
      - {series: 'nokv_role_stored_bytes{instance="a", role="good"}', values: 99x20}
      - {series: 'nokv_role_max_bytes{instance="a", role="good"}', values: 100x20}
    promql_expr_test:
      - expr: count by (role) (ALERTS{alertname="NoKVQuotaFull", alertstate="firing"})
        eval_time: 19m
        exp_samples: [{labels: '{role="bad"}', value: 1}]
  - name: NoKVUserThrottled
    interval: 1m
    input_series:
      - {series: 'nokv_user_throttled_total{instance="a", user="bad"}', values: 0+600x20}
      - {series: 'nokv_user_throttled_total{instance="b", user="bad"}', values: 0+600x20}
      - {series: 'nokv_user_throttled_total{instance="a", user="good"}', values: 0x10 900x10}
    promql_expr_test:
      - expr: count by (user) (ALERTS{alertname="NoKVUserThrottled", alertstate="firing"})
        eval_time: 19m
        exp_samples: [{labels: '{user="bad"}', value: 1}]
  - name: NoKVDataDamaged
    interval: 1m
    input_series:
      - {series: 'nokv_damaged_workers{instance="bad"}', values: 0 1 0x20}
      - {series: 'nokv_damaged_workers{instance="good"}', values: 0 0x20}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVDataDamaged", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVDamageNotRepaired
    interval: 1m
    input_series:
      - {series: 'nokv_damaged_workers{instance="bad"}', values: 1x20}
      - {series: 'nokv_damaged_workers{instance="good"}', values: 0x17 1x3}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVDamageNotRepaired", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVReplicasDiffer
    interval: 1m
    input_series:
      - {series: 'nokv_differing_replicas{instance="bad"}', values: 0 1}
      - {series: 'nokv_differing_replicas{instance="good"}', values: 0 0}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVReplicasDiffer", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVScrubOverdue
    interval: 1m
    input_series:
      - {series: 'nokv_scrub_age_seconds{instance="bad"}', values: 1209590 1209650}
      - {series: 'nokv_scrub_age_seconds{instance="good"}', values: 604800 604860}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVScrubOverdue", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVMemoryNearLimit
    interval: 1m
    input_series:
      - {series: 'nokv_memory_used_bytes{instance="bad"}', values: 90x3}
      - {series: 'nokv_memory_limit_bytes{instance="bad"}', values: 100x3}
      - {series: 'nokv_memory_used_bytes{instance="good"}', values: 90x3}
      - {series: 'nokv_memory_limit_bytes{instance="good"}', values: 0x3}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVMemoryNearLimit", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVWorkerStarved
    interval: 1m
    input_series:
      - {series: 'nokv_starved_workers{instance="first", store="bad"}', values: 1x2 stale}
      - {series: 'nokv_starved_workers{instance="second", store="bad"}', values: _x4 1x4}
      - {series: 'nokv_starved_workers{instance="first", store="good"}', values: 1 stale}
    promql_expr_test:
      - expr: count by (store) (ALERTS{alertname="NoKVWorkerStarved", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{store="bad"}', value: 1}]
  - name: NoKVWatchLags
    interval: 1m
    input_series:
      - {series: 'nokv_watch_lag_seconds{instance="bad"}', values: 5 400}
      - {series: 'nokv_watch_lag_seconds{instance="good"}', values: 5 5}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVWatchLags", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVGatewayDown
    interval: 1m
    input_series:
      - {series: 'up{instance="bad", job="nokv-redis"}', values: 0x5}
      - {series: 'up{instance="good", job="nokv-redis"}', values: 1 1 1 0}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVGatewayDown", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVGatewayRefusesConnections
    interval: 1m
    input_series:
      - {series: 'nokv_redis_connections_refused_total{instance="bad"}', values: 0+5x10}
      - {series: 'nokv_redis_connections_refused_total{instance="good"}', values: 0 5x9}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVGatewayRefusesConnections", alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVBackupFollowerDown
    interval: 1m
    input_series:
      - {series: 'up{instance="bad", job="nokv-backup"}', values: 0x10}
      - {series: 'up{instance="good", job="nokv-backup"}', values: 1x4 0x2}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVBackupFollowerDown", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVBackupFollowerMissing
    interval: 1m
    input_series:
      - {series: 'up{job="nokv-backup"}', values: 1x5 stale}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVBackupFollowerMissing", alertstate="firing"})
        eval_time: 8m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="NoKVBackupFollowerMissing", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{}', value: 1}]
  - name: NoKVBackupFollowerRestarts
    interval: 1m
    input_series:
      - {series: 'up{instance="bad", job="nokv-backup"}', values: 1 0 1 0 1 0 1}
      - {series: 'up{instance="good", job="nokv-backup"}', values: 1 0 1x4}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVBackupFollowerRestarts", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVBackupLags
    interval: 1m
    input_series:
      - {series: 'nokv_backup_lag_seconds{instance="bad"}', values: 0+60x15}
      - {series: 'nokv_backup_lag_seconds{instance="good"}', values: 0x8 90x6}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVBackupLags", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVBackupNotRestorable
    interval: 1m
    input_series:
      - {series: 'nokv_backup_restorable{instance="bad"}', values: 0x130}
      - {series: 'nokv_backup_restorable{instance="good"}', values: 0x60 1x70}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVBackupNotRestorable", alertstate="firing"})
        eval_time: 125m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVBackupGap
    interval: 1m
    input_series:
      - {series: 'nokv_backup_gaps_total{instance="bad"}', values: 0x65 1x5}
      - {series: 'nokv_backup_gaps_total{instance="good"}', values: 1x70}
      - {series: 'nokv_backup_gaps_total{instance="restarted"}', values: _x65 1x5}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVBackupGap", alertstate="firing"})
        eval_time: 70m
        exp_samples: [{labels: '{instance="bad"}', value: 1}, {labels: '{instance="restarted"}', value: 1}]
  - name: NoKVQueueJobOld
    interval: 1m
    input_series:
      - {series: 'nokv_queue_oldest_age_seconds{instance="bad"}', values: 900+60x10}
      - {series: 'nokv_queue_oldest_age_seconds{instance="good"}', values: 30x10}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVQueueJobOld", alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVQueueManyRetries
    interval: 1m
    input_series:
      - {series: 'nokv_queue_retrying_jobs{instance="bad"}', values: 6 6 0 6 6 6 4 6x8}
      - {series: 'nokv_queue_retrying_jobs{instance="good"}', values: 0x5 6 0x8}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVQueueManyRetries", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVQueueJobKeepsFailing
    interval: 1m
    input_series:
      - {series: 'nokv_queue_attempts_max{instance="bad"}', values: 1+1x10}
      - {series: 'nokv_queue_attempts_max{instance="good"}', values: 1 2 3 0x8}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVQueueJobKeepsFailing", alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVQueueDeadJobs
    interval: 1m
    input_series:
      - {series: 'nokv_queue_jobs{instance="bad", state="dead"}', values: 0 1x10}
      - {series: 'nokv_queue_jobs{instance="good", state="dead"}', values: 0x10}
      - {series: 'nokv_queue_jobs{instance="good", state="ready"}', values: 5x10}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVQueueDeadJobs", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVQueueNotCounted
    interval: 1m
    input_series:
      - {series: 'nokv_queue_up{instance="bad"}', values: 0x10}
      - {series: 'nokv_queue_up{instance="good"}', values: 0x3 1x6}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVQueueNotCounted", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
  - name: NoKVQueueExporterDown
    interval: 1m
    input_series:
      - {series: 'up{instance="bad", job="nokv-queues"}', values: 0x10}
      - {series: 'up{instance="good", job="nokv-queues"}', values: 0x3 1x6}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="NoKVQueueExporterDown", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
