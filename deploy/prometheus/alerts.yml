# Alerts for Millpond. They need recording.yml. See docs/operate/alerts.md.
#
# Runbook links point to the manual that the .deb installs, unless the external label `millpond_docs` has the URL of
# another copy of the docs directory.
groups:
  - name: millpond-objectives
    rules:
      # The long window shows that 2% or 5% of the budget is gone, and the short one that the problem goes on.
      - alert: MillpondErrorBudgetBurningFast
        expr: |
          max without (window) (
            (
              millpond:slo_burn_rate{window="1h"} > 14.4
              and ignoring (window) millpond:slo_burn_rate{window="5m"} > 14.4
            ) or (
              millpond:slo_burn_rate{window="6h"} > 6
              and ignoring (window) millpond:slo_burn_rate{window="30m"} > 6
            )
          )
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.subscription }} {{ $labels.topic }}/{{ . }}{{ end }} is using up its {{ $labels.slo }} error budget within days."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#an-error-budget-is-burning'

      - alert: MillpondErrorBudgetBurning
        expr: |
          max without (window) (
            millpond:slo_burn_rate{window="3d"} > 1
            and ignoring (window) millpond:slo_burn_rate{window="6h"} > 1
          )
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.subscription }} {{ $labels.topic }}/{{ . }}{{ end }} will miss its {{ $labels.slo }} objective at this rate."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#an-error-budget-is-burning'

  - name: millpond-brokers
    rules:
      - alert: MillpondUnavailable
        expr: millpond:available == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No broker of {{ $labels.job }} is ready."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#the-broker-is-not-ready'

      - alert: MillpondNotScraped
        expr: absent(up{job=~"millpond.*"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus has no Millpond targets, so no other alert can fire."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/alerts.md#set-up-prometheus'

      - alert: MillpondDiskLow
        expr: millpond_disk_level == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is short of disk space and slows producers down."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#the-disk-fills-up'

      - alert: MillpondDiskFull
        expr: millpond_disk_level >= 2
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no disk space for publishes."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#the-disk-fills-up'

      - alert: MillpondMemoryHigh
        expr: millpond_memory_used_bytes / millpond_memory_budget_bytes > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory budget."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#memory-is-short'

      - alert: MillpondWindowMemoryExhausted
        expr: millpond_window_pool_exhausted == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no memory left in its {{ $labels.pool }} pool."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#memory-is-short'

      - alert: MillpondFileDescriptorsLow
        expr: process_open_fds{job=~"millpond.*"} / process_max_fds > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is close to its limit on open files."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#too-many-open-files'

      - alert: MillpondClockWrong
        expr: abs(millpond_clock_behind_seconds) > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Broker time on {{ $labels.instance }} differs from the machine's by {{ $value | humanizeDuration }}."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#the-clock-was-wrong'

      # The way back closes as the log grows, so this does not wait.
      - alert: MillpondClockStepped
        expr: millpond_findings{code="clock_stepped"} > 0
        labels: { severity: warning }
        annotations:
          summary: "Broker time on {{ $labels.instance }} jumped forward at a start. Undo that soon, unless the broker was off for so long."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#undo-a-step-of-the-clock'

      - alert: MillpondCorruption
        expr: increase(millpond_damaged_reads_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has found corrupt messages."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#the-log-is-corrupt'

      - alert: MillpondRefusing
        expr: rate(millpond_refused_total{reason!="draining"}[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps refusing clients with {{ $labels.reason }}."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#connections-are-refused'

      - alert: MillpondHandshakesFailing
        expr: rate(millpond_handshakes_failed_total[5m]) > 0.1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Handshakes with {{ $labels.instance }} keep failing."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#connections-are-refused'

      # The lag restarts with the process and with each leader, so it is taken per job and over a window.
      - alert: MillpondBackupBehind
        expr: |
          max by (job) (max_over_time(millpond_backup_lag_seconds[2m]))
          > 2 * max by (job) (max_over_time(millpond_backup_lag_target_seconds[2m]))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The backup of {{ $labels.job }} is {{ $value | humanizeDuration }} behind."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/backups.md#the-backup-is-behind'

      - alert: MillpondCommitsStalled
        expr: max by (job, instance, code) (millpond_findings{code=~"commits_stalled|disk_hung"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} commits nothing: {{ $labels.code }}."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#commits-are-stalled'

      - alert: MillpondHistoryShortened
        expr: max by (job) (millpond_findings{code="history_shortened"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} has dropped finished jobs and their results early, for lack of space."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#the-history-ends-early'

      - alert: MillpondNoRoomForCopy
        expr: max by (job, instance) (millpond_findings{code="copy_room_low"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} could not repair itself, because a copy of the log would not fit on its disk."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/cluster.md#copies-of-the-log'

      - alert: MillpondErasureOverdue
        expr: max by (job, instance) (millpond_findings{code="erasure_overdue"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has missed the deadline for erasing removed jobs from its disk."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/erasure.md#the-deadline-is-missed'

      - alert: MillpondDiskUnreadable
        expr: max by (job, instance) (millpond_findings{code="disk_unreadable"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} cannot read some messages."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#the-disk-returns-read-errors'

      - alert: MillpondDiskSlow
        expr: max by (job, instance) (millpond_findings{code="disk_slow"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow to sync."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#findings'

      - alert: MillpondCertificateExpiring
        expr: max by (job, instance) (millpond_findings{code="certificate"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires soon, or cannot be used."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-certificate-expires'

      - alert: MillpondTokenExpiring
        expr: max by (job) (millpond_findings{code="token_expiring"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A token of {{ $labels.job }} expires soon, or is still in use after its expiry."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/tokens.md#expiry'

      - alert: MillpondDataLost
        expr: max by (job) (millpond_findings{code="data_lost"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has lost data that its backups may have."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/backups.md#the-volume-is-lost'

      - alert: MillpondBackupFailing
        expr: max by (job) (millpond_findings{code=~"backup_failing|backups_lost"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} cannot write or prune its backups, or has lost some."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/backups.md#runbooks'

      - alert: MillpondLogLinesDropped
        expr: increase(millpond_log_lines_dropped_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has dropped log lines, because its standard error is slow or has failed."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/operations.md#logs'

      - alert: MillpondAuditEntriesDropped
        expr: increase(millpond_audit_entries_dropped_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The audit log of {{ $labels.instance }} lacks entries, because its disk is slow or full."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/tokens.md#audit-log'

      - alert: MillpondSpansDropped
        expr: rate(millpond_spans_dropped_total[5m]) > 0
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }} drops trace spans as {{ $labels.reason }}."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/tracing.md#spans-are-dropped'

  - name: millpond-subscriptions
    rules:
      # A subscription that waits for its own limits has no problem, until its backlog is old.
      - alert: MillpondSubscriptionStalled
        expr: |
          max by (job, topic, subscription) (
            millpond_subscription_problem{problem=~"paused|breaker_open|no_consumers|stalled"}
            and on (job, instance) millpond:serving
          )
          unless on (job, topic, subscription) (
            millpond_subscription_problem{problem="stalled"}
            and on (job, topic, subscription) ALERTS{alertname="MillpondSubscriptionFailing", alertstate="firing"}
          )
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.topic }}/{{ $labels.subscription }} is not delivering its messages."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-subscription-is-stalled'

      - alert: MillpondSubscriptionFailing
        expr: |
          max by (job, topic, subscription) (
            millpond_subscription_problem{problem="failing"}
            and on (job, instance) millpond:serving
          )
          unless on (job, topic, subscription) ALERTS{alertname="MillpondBreakerOpened", alertstate="firing"}
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.topic }}/{{ $labels.subscription }} fails on all or most attempts."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#every-attempt-fails'

      # The broker's `problems.late_after_ms` sets the age, here and for a task.
      # This, MillpondBreakerOpened and MillpondNewDeadLetters give way to an alert that names the task.
      - alert: MillpondBacklogOld
        expr: |
          max by (job, topic, subscription) (
            millpond_oldest_ready_age_seconds
            and ignoring (problem) millpond_subscription_problem{problem="late"}
            and on (job, instance) millpond:serving
          )
          unless on (job, topic, subscription) ALERTS{alertname="MillpondSubscriptionStalled", alertstate="firing"}
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The oldest ready message of {{ $labels.topic }}/{{ $labels.subscription }} is {{ $value | humanizeDuration }} old."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-subscription-is-stalled'

      - alert: MillpondBreakerOpened
        expr: |
          max by (job, topic, subscription) (
            increase(millpond_subscription_breaker_openings_total[15m]) > 0
            unless ignoring (task) max_over_time(millpond_task_breaker_open[15m]) > 0
            and on (job, instance) millpond:serving
          )
        labels: { severity: warning }
        annotations:
          summary: "The circuit breaker of {{ $labels.topic }}/{{ $labels.subscription }} has opened."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/use/outages.md#the-circuit-breaker'

      - alert: MillpondNewDeadLetters
        expr: |
          max by (job, topic, subscription) (
            increase(millpond_subscription_dead_total[15m]) > 0
            unless ignoring (task) increase(millpond_task_dead_total[15m]) > 0
            and on (job, instance) millpond:serving
          )
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.topic }}/{{ $labels.subscription }} has new dead letters."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#dead-letters-pile-up'

      - alert: MillpondScheduleBlocked
        expr: max by (job) (millpond_schedules_blocked > 0 and on (job, instance) millpond:serving)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A schedule of {{ $labels.job }} cannot publish its message."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/use/schedules.md#missed-and-overlapping-occurrences'

      - alert: MillpondScheduleLeftPaused
        expr: |
          max by (job, topic, schedule) (
            millpond_topic_problem{problem="schedule_paused"}
            and on (job, instance) millpond:serving
          )
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Schedule {{ $labels.schedule }} has been left paused, and drops its occurrences."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-schedule-does-not-run'

      - alert: MillpondScheduleRefused
        expr: |
          max by (job, topic, schedule) (
            millpond_topic_problem{problem="schedule_refused"}
            and on (job, instance) millpond:serving
          )
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Schedule {{ $labels.schedule }} is missing, because the limit on schedules has refused it."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-schedule-does-not-run'

      - alert: MillpondSendsRefused
        expr: |
          max by (job, topic) (
            millpond_topic_problem{problem="sends_refused"}
            and on (job, instance) millpond:serving
          )
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.topic }} has reached its limit, and refuses sends."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-full-queue-refuses-sends'

      - alert: MillpondMessagesDropped
        expr: |
          max by (job, topic) (
            increase(millpond_topic_dropped_total[15m]) > 0
            and on (job, instance) millpond:serving
          )
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.topic }} has dropped unfinished messages."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#the-disk-fills-up'

  # Only the leader knows the workers, so a follower's view of a task can differ.
  # An alert gives way to that of its cause, as in the broker's own posts.
  - name: millpond-tasks
    rules:
      - alert: MillpondTaskFailing
        expr: |
          max by (job, topic, subscription, task) (
            millpond_task_problem{problem="failing"}
            and on (job, instance) millpond:serving
          )
          unless on (job, topic, subscription, task) ALERTS{alertname="MillpondTaskOutage", alertstate="firing"}
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Task {{ or $labels.task \"(unnamed)\" }} of {{ $labels.topic }}/{{ $labels.subscription }} fails on all or most attempts."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-task-is-failing'

      - alert: MillpondTaskOutage
        expr: |
          max by (job, topic, subscription, task) (
            millpond_task_problem{problem="outage"}
            and on (job, instance) millpond:serving
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Task {{ or $labels.task \"(unnamed)\" }} of {{ $labels.topic }}/{{ $labels.subscription }} has an outage, so its jobs wait."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-task-has-an-outage'

      # The wait lets the jobs run that were left when an outage ended.
      - alert: MillpondTaskFailingJobs
        expr: |
          max by (job, topic, subscription, task) (
            millpond_task_problem{problem="failing_jobs"}
            and on (job, instance) millpond:serving
          )
          unless on (job, topic, subscription, task)
          ALERTS{alertname=~"MillpondTaskOutage|MillpondTaskFailing|MillpondTaskLeftPaused", alertstate="firing"}
          unless on (job, topic, subscription) ALERTS{alertname="MillpondSubscriptionStalled", alertstate="firing"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Task {{ or $labels.task \"(unnamed)\" }} of {{ $labels.topic }}/{{ $labels.subscription }} has jobs that keep failing; `millpond task give-up` makes them dead letters."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#some-jobs-keep-failing'

      # The wait lets a deployment finish.
      - alert: MillpondTaskNoHandler
        expr: |
          max by (job, topic, subscription, task) (
            millpond_task_problem{problem="no_handler"}
            and on (job, instance) millpond:serving
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Task {{ or $labels.task \"(unnamed)\" }} of {{ $labels.topic }}/{{ $labels.subscription }} has jobs that no live worker can run."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-task-has-no-handler'

      # The counter also shows the dead letters that are not kept.
      - alert: MillpondTaskNewDeadLetters
        expr: |
          max by (job, topic, subscription, task) (
            (
              millpond_task_problem{problem="new_dead_letters"}
              or increase(millpond_task_dead_total[15m]) > 0
            )
            and on (job, instance) millpond:serving
          )
        labels: { severity: info }
        annotations:
          summary: "Task {{ or $labels.task \"(unnamed)\" }} of {{ $labels.topic }}/{{ $labels.subscription }} has new dead letters."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#dead-letters-pile-up'

      - alert: MillpondTaskNotFinishing
        expr: |
          max by (job, topic, subscription, task) (
            millpond_task_problem{problem="not_finishing"}
            and on (job, instance) millpond:serving
          )
          unless on (job, topic, subscription, task)
          ALERTS{alertname=~"MillpondTask(Outage|NoHandler|Failing|LeftPaused)", alertstate="firing"}
          unless on (job, topic, subscription) ALERTS{alertname="MillpondSubscriptionStalled", alertstate="firing"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Task {{ or $labels.task \"(unnamed)\" }} of {{ $labels.topic }}/{{ $labels.subscription }} has released jobs, and none has succeeded for twelve hours."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-task-finishes-no-job'

      - alert: MillpondTaskBacklogOld
        expr: |
          max by (job, topic, subscription, task) (
            millpond_task_oldest_ready_age_seconds
            and ignoring (problem) millpond_task_problem{problem="late"}
            and on (job, instance) millpond:serving
          )
          unless on (job, topic, subscription, task)
          ALERTS{alertname=~"MillpondTaskOutage|MillpondTaskNoHandler|MillpondTaskLeftPaused", alertstate="firing"}
          unless on (job, topic, subscription) ALERTS{alertname="MillpondSubscriptionStalled", alertstate="firing"}
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Task {{ or $labels.task \"(unnamed)\" }} of {{ $labels.topic }}/{{ $labels.subscription }} has a job that has been ready for {{ $value | humanizeDuration }}."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-tasks-jobs-wait-too-long'

      - alert: MillpondTaskLeftPaused
        expr: |
          max by (job, topic, subscription, task) (
            millpond_task_problem{problem="paused"}
            and on (job, instance) millpond:serving
          )
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Task {{ or $labels.task \"(unnamed)\" }} of {{ $labels.topic }}/{{ $labels.subscription }} has been paused for over an hour."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-tasks-jobs-wait-too-long'

      # Queues of one name count as one, unless their targets differ in the label `application`.
      - alert: MillpondPausedOnSomeClusters
        expr: |
          count by (application, topic, subscription, task) (
            group by (application, job, topic, subscription, task) (
              (millpond_subscription_problem{problem="paused"} or millpond_task_paused{task!=""} == 1)
              and on (job, instance) millpond:serving
            )
          )
          < on (application, topic, subscription) group_left ()
          count by (application, topic, subscription) (
            group by (application, job, topic, subscription) (millpond_stalled and on (job, instance) millpond:serving)
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ with $labels.task }}Task {{ . }} of {{ end }}{{ $labels.topic }}/{{ $labels.subscription }} is paused on only {{ $value }} of its clusters."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#a-queue-is-paused-on-only-some-clusters'

  - name: millpond-cluster
    rules:
      - alert: MillpondMemberDown
        expr: |
          max by (job, instance) (up{job=~"millpond.*"} == 0 or millpond_ready == 0)
          and on (job) millpond:available == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is down or not ready, so {{ $labels.job }} has less redundancy."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/cluster.md#a-member-is-lost'

      - alert: MillpondMemberLagging
        expr: max by (job, member) (millpond_cluster_member_lag_entries) > 1000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} is {{ $value | humanize }} log entries behind the leader."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/cluster.md#a-member-lags'

      - alert: MillpondTooFewVoters
        expr: sum by (job) (millpond_cluster_role{role!="learner"}) < 3
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Fewer than three voters of {{ $labels.job }} are running, so it cannot survive the loss of one."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/cluster.md#a-member-is-lost'

      - alert: MillpondNoLeader
        expr: max by (job, instance) (millpond_findings{code="no_leader"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not in contact with a majority that has a leader."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/cluster.md#the-majority-is-lost'

      - alert: MillpondBackupMissing
        expr: max by (job) (millpond_findings{code="backup_missing"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Backups of {{ $labels.job }} have stopped, because its leader has no backup.to."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#members-differ'

      - alert: MillpondMemberStuck
        expr: max by (job) (millpond_findings{code="member_behind"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A member of {{ $labels.job }} responds, but does not catch up."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/cluster.md#a-member-lags'

      - alert: MillpondCopyDoesNotFit
        expr: max by (job, instance) (millpond_findings{code="copy_no_space"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot catch up, because a copy of the log does not fit on its disk."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/cluster.md#a-member-lags'

      - alert: MillpondLinkBad
        expr: max by (job, code) (millpond_findings{code=~"link_broken|link_slow|link_lossy"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A link between members of {{ $labels.job }} is bad: {{ $labels.code }}."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#findings'

      - alert: MillpondMembersDiffer
        expr: max by (job, code) (millpond_findings{code=~"settings_differ|clocks_differ|versions_differ|backup_not_shared"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The members of {{ $labels.job }} do not match: {{ $labels.code }}."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/troubleshooting.md#members-differ'

      # A repair takes seconds and restarts the member, so only the others' counters remember it.
      - alert: MillpondStateDiffers
        expr: >-
          max by (job) (increase(millpond_cluster_digest_mismatches_total[1h])) > 0
          or max by (job) (millpond_findings{code=~"state_diverged|state_disputed"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "The members of {{ $labels.job }} have derived different states from their log."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/cluster.md#a-members-state-differs'

      - alert: MillpondKeysDiffer
        expr: max by (job) (millpond_findings{code="keys_differ"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The members of {{ $labels.job }} have different keys, so a failover changes them."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/cluster.md#the-members-keys-differ'

      - alert: MillpondLeaderSlow
        expr: max by (job) (millpond_findings{code="leader_slow"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A leader of {{ $labels.job }} has handed over because its commits were slow."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/cluster.md#the-leader-is-slow'

      - alert: MillpondMemberCloned
        expr: max by (job) (millpond_findings{code="member_cloned"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A clone of a member of {{ $labels.job }} is running."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/cluster.md#a-clone-is-running'

      - alert: MillpondFrequentElections
        expr: max by (job) (increase(millpond_cluster_elections_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "The leader of {{ $labels.job }} keeps changing."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/operate/cluster.md#the-leader-keeps-changing'
