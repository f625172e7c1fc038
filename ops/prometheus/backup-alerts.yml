# Alerts for the follower of a continuous backup (job nokv-backup). Load this file only if the cluster has a follower.
groups:
  - name: nokv-backup
    rules:
      - alert: NoKVBackupFollowerDown
        expr: up{job="nokv-backup"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The backup follower {{ $labels.instance }} does not answer."
          description: "Start it. With default settings, the backup gets a gap after an hour."
      - alert: NoKVBackupFollowerMissing
        expr: absent(up{job="nokv-backup"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus knows no backup follower."
          description: "Check that its pod exists, and that its job has the name nokv-backup."
      - alert: NoKVBackupFollowerRestarts
        expr: changes(up{job="nokv-backup"}[30m]) > 5 # each start resets the lag
        labels: {severity: critical}
        annotations:
          summary: "The backup follower {{ $labels.instance }} dies again and again."
          description: "Read its log."
      - alert: NoKVBackupLags
        expr: nokv_backup_lag_seconds > 30
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The backup of {{ $labels.instance }} lacks the last {{ $value | humanizeDuration }}."
          description: "The log of the follower names the cause."
      - alert: NoKVBackupNotRestorable
        expr: nokv_backup_restorable == 0
        for: 2h # must be longer than a full backup takes
        labels: {severity: critical}
        annotations:
          summary: "The backup of {{ $labels.instance }} has no complete base for the present."
          description: "Read the log of the follower, and run `nokv-node backup --status`."
      - alert: NoKVBackupGap
        expr: | # most gaps are found at the start of a follower, before its first scrape
          increase(nokv_backup_gaps_total[1h]) > 0
            or (nokv_backup_gaps_total > 0 unless nokv_backup_gaps_total offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ $labels.instance }} has a gap, whose moments cannot be restored."
          description: "`nokv-node backup --status` names the gap and its reason."
