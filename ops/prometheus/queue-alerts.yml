# Alerts for queues of jobs, from `nokv queue metrics` (job nokv-queues) or from the QueueCollector of a program.
groups:
  - name: nokv-queues
    rules:
      - alert: NoKVQueueJobOld
        expr: nokv_queue_oldest_age_seconds > 900 # must be longer than the longest job takes
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A job of {{ $labels.queue }} has been due for {{ $value | humanizeDuration }}."
          description: "Run `nokv queue show {{ $labels.queue }}`. If no job is running, start a worker; else add workers."
      - alert: NoKVQueueManyRetries
        expr: avg_over_time(nokv_queue_retrying_jobs[5m]) > 3 # raise this for a busy queue with some normal failures
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "About {{ $value | printf \"%.0f\" }} jobs of {{ $labels.queue }} wait for a retry."
          description: "`nokv queue list {{ $labels.queue }} --state retrying` shows the errors. After the fix, run `nokv queue retry {{ $labels.queue }}`."
      - alert: NoKVQueueJobKeepsFailing
        expr: nokv_queue_attempts_max > 5
        labels: {severity: warning}
        annotations:
          summary: "A job of {{ $labels.queue }} has used {{ $value }} attempts."
          description: "`nokv queue list {{ $labels.queue }} --state retrying` shows the error. After the fix, run `nokv queue retry {{ $labels.queue }}`."
      - alert: NoKVQueueDeadJobs
        expr: nokv_queue_jobs{state="dead"} > 0
        labels: {severity: warning}
        annotations:
          summary: "The queue {{ $labels.queue }} has {{ $value }} dead jobs."
          description: "`nokv queue dead {{ $labels.queue }}` shows the errors. Then run `nokv queue requeue` or `discard` with this prefix."
      - alert: NoKVQueueNotCounted
        expr: nokv_queue_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot count the jobs of {{ $labels.queue }}."
          description: "Its log names the cause."
      - alert: NoKVQueueExporterDown
        expr: up{job="nokv-queues"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The exporter of queues {{ $labels.instance }} does not answer."
          description: "Start `nokv queue metrics` again."
