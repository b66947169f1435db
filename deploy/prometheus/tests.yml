# Run with: promtool test rules deploy/prometheus/tests.yml
#
# Most cases compare the whole set of firing alerts, so each also shows that no other alert fires.
rule_files: [recording.yml, alerts.yml]
evaluation_interval: 1m
group_eval_order:
  - millpond
  - millpond-long-windows
  - millpond-objectives
  - millpond-brokers
  - millpond-subscriptions
  - millpond-tasks
  - millpond-cluster

tests:
  - name: no target at all is reported
    interval: 1m
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="MillpondNotScraped"}', value: 1 }

  - name: a healthy broker at the edge of every limit raises nothing
    interval: 1m
    input_series:
      - &up { series: 'up{job="millpond", instance="a"}', values: 1x120 }
      - &ready { series: 'millpond_ready{job="millpond", instance="a"}', values: 1x120 }
      - &single { series: 'millpond_build_info{job="millpond", instance="a"}', values: 1x120 }
      - &budget { series: 'millpond_memory_budget_bytes{job="millpond", instance="a"}', values: 100x30 }
      - &files { series: 'process_max_fds{job="millpond", instance="a"}', values: 100x30 }
      - { series: 'millpond_memory_used_bytes{job="millpond", instance="a"}', values: 90x30 }
      - { series: 'process_open_fds{job="millpond", instance="a"}', values: 90x30 }
      - { series: 'millpond_disk_level{job="millpond", instance="a"}', values: 0x30 }
      - { series: 'millpond_clock_behind_seconds{job="millpond", instance="a"}', values: 60x30 }
      - { series: 'millpond_damaged_reads_total{job="millpond", instance="a"}', values: 0x30 }
      - { series: 'millpond_refused_total{job="millpond", instance="a", reason="draining"}', values: 0+9x30 }
      - { series: 'millpond_handshakes_failed_total{job="millpond", instance="a"}', values: 0+5x30 }
      - { series: 'millpond_sync_seconds_count{job="millpond", instance="a"}', values: 0+1000x30 }
      - { series: 'millpond_sync_seconds_bucket{job="millpond", instance="a", le="0.1"}', values: 0+995x30 }
      - { series: 'up{job="another", instance="b"}', values: 0x30 }
    promql_expr_test:
      - { expr: *firing, eval_time: 30m, exp_samples: [] }
      - expr: round(millpond:slo_burn_rate{window="1h"}, 0.5)
        eval_time: 30m
        exp_samples:
          - { labels: '{job="millpond", slo="availability", window="1h"}', value: 0 }
          - { labels: '{job="millpond", slo="commit_latency", window="1h"}', value: 0.5 }

  - name: each of a broker's problems has its alert
    interval: 1m
    input_series:
      - *up
      - *ready
      - *single
      - *budget
      - *files
      - { series: 'millpond_memory_used_bytes{job="millpond", instance="a"}', values: 95x30 }
      - { series: 'process_open_fds{job="millpond", instance="a"}', values: 95x30 }
      - { series: 'millpond_disk_level{job="millpond", instance="a"}', values: 1x10 2x20 }
      - { series: 'millpond_clock_behind_seconds{job="millpond", instance="a"}', values: -61+0x30 }
      - { series: 'millpond_damaged_reads_total{job="millpond", instance="a"}', values: 0x15 1x15 }
      - { series: 'millpond_window_pool_exhausted{job="millpond", instance="a", pool="quic_send"}', values: 1x30 }
      - { series: 'millpond_refused_total{job="millpond", instance="a", reason="memory"}', values: 0+1x30 }
      - { series: 'millpond_handshakes_failed_total{job="millpond", instance="a"}', values: 0+60x30 }
      - { series: 'millpond_spans_dropped_total{job="millpond", instance="a", reason="rejected"}', values: 0+1x30 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="MillpondClockWrong"}', value: 1 }
          - { labels: '{alertname="MillpondDiskLow"}', value: 1 }
          - { labels: '{alertname="MillpondFileDescriptorsLow"}', value: 1 }
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MillpondClockWrong"}', value: 1 }
          - { labels: '{alertname="MillpondCorruption"}', value: 1 }
          - { labels: '{alertname="MillpondDiskFull"}', value: 1 }
          - { labels: '{alertname="MillpondFileDescriptorsLow"}', value: 1 }
          - { labels: '{alertname="MillpondHandshakesFailing"}', value: 1 }
          - { labels: '{alertname="MillpondMemoryHigh"}', value: 1 }
          - { labels: '{alertname="MillpondRefusing"}', value: 1 }
          - { labels: '{alertname="MillpondSpansDropped"}', value: 1 }
          - { labels: '{alertname="MillpondWindowMemoryExhausted"}', value: 1 }
    alert_rule_test:
      - alertname: MillpondMemoryHigh
        eval_time: 20m
        exp_alerts:
          - exp_labels: { job: millpond, instance: a, severity: warning }
            exp_annotations:
              summary: a uses 95% of its memory budget.
              runbook_url: file:///usr/share/doc/millpond/docs/operate/troubleshooting.md#memory-is-short

  - name: an outage burns the budget fast, and the alert ends with the short windows
    interval: 1m
    input_series:
      - { series: 'up{job="millpond", instance="a"}', values: 1x59 0x9 1x60 }
      - { series: 'millpond_ready{job="millpond", instance="a"}', values: 1x59 stale _x9 1x60 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="MillpondErrorBudgetBurningFast"}', value: 1 }
          - { labels: '{alertname="MillpondUnavailable"}', value: 1 }
      - { expr: *firing, eval_time: 105m, exp_samples: [] }

  - name: 3% of slow commits burn the budget slowly
    interval: 1m
    input_series:
      - *up
      - *ready
      - *single
      - { series: 'millpond_sync_seconds_count{job="millpond", instance="a"}', values: 0+100x90 }
      - { series: 'millpond_sync_seconds_bucket{job="millpond", instance="a", le="0.1"}', values: 0+97x90 }
    promql_expr_test:
      - { expr: *firing, eval_time: 50m, exp_samples: [] }
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - { labels: '{alertname="MillpondErrorBudgetBurning"}', value: 1 }
      - expr: round(millpond:slo_burn_rate{slo="commit_latency", window="30d"})
        eval_time: 70m
        exp_samples:
          - { labels: '{job="millpond", slo="commit_latency", window="30d"}', value: 3 }

  - name: a subscription alerts once, from the leader's numbers, also across a failover
    interval: 1m
    external_labels: { millpond_docs: "https://wiki.example/millpond" }
    input_series:
      - *up
      - *ready
      - *single
      - { series: 'millpond_build_info{job="millpond", instance="b"}', values: 1x30 }
      - { series: 'millpond_cluster_role{job="millpond", instance="a", role="leader"}', values: 1x9 0x20 }
      - { series: 'millpond_cluster_role{job="millpond", instance="a", role="follower"}', values: 0x9 1x20 }
      - { series: 'millpond_cluster_role{job="millpond", instance="b", role="leader"}', values: 0x9 1x20 }
      - { series: 'millpond_cluster_role{job="millpond", instance="b", role="follower"}', values: 1x9 0x20 }
      - { series: 'millpond_cluster_role{job="millpond", instance="c", role="follower"}', values: 1x30 }
      - series: 'millpond_subscription_problem{job="millpond", instance="a", topic="t", subscription="idle", problem="no_consumers"}'
        values: 1x30
      - series: 'millpond_subscription_problem{job="millpond", instance="b", topic="t", subscription="idle", problem="no_consumers"}'
        values: 1x30
      - series: 'millpond_subscription_problem{job="millpond", instance="c", topic="t", subscription="only-c", problem="no_consumers"}'
        values: 1x30
      - series: 'millpond_oldest_ready_age_seconds{job="millpond", instance="b", topic="t", subscription="s"}'
        values: 4000+60x30
      - series: 'millpond_subscription_problem{job="millpond", instance="b", topic="t", subscription="s", problem="late"}'
        values: 1x30
      - series: 'millpond_subscription_acked_total{job="millpond", instance="b", topic="t", subscription="s"}'
        values: 0+99x30
      - series: 'millpond_subscription_dead_total{job="millpond", instance="b", topic="t", subscription="s"}'
        values: 0+1x30
      - series: 'millpond_subscription_breaker_openings_total{job="millpond", instance="b", topic="t", subscription="s"}'
        values: 0x20 1x10
      - { series: 'millpond_topic_dropped_total{job="millpond", instance="b", topic="t"}', values: 0x20 5x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="MillpondErrorBudgetBurningFast"}', value: 1 }
          - { labels: '{alertname="MillpondNewDeadLetters"}', value: 1 }
          - { labels: '{alertname="MillpondSubscriptionStalled"}', value: 1 }
      - expr: *firing
        eval_time: 28m
        exp_samples:
          - { labels: '{alertname="MillpondBacklogOld"}', value: 1 }
          - { labels: '{alertname="MillpondBreakerOpened"}', value: 1 }
          - { labels: '{alertname="MillpondErrorBudgetBurningFast"}', value: 1 }
          - { labels: '{alertname="MillpondMessagesDropped"}', value: 1 }
          - { labels: '{alertname="MillpondNewDeadLetters"}', value: 1 }
          - { labels: '{alertname="MillpondSubscriptionStalled"}', value: 1 }
    alert_rule_test:
      - alertname: MillpondErrorBudgetBurningFast
        eval_time: 20m
        exp_alerts:
          - exp_labels: { job: millpond, slo: processing, topic: t, subscription: s, severity: critical }
            exp_annotations:
              summary: millpond t/s is using up its processing error budget within days.
              runbook_url: https://wiki.example/millpond/operate/troubleshooting.md#an-error-budget-is-burning

  - name: each problem of a task alerts once, by name, and from the leader alone
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'millpond_cluster_role{job="millpond", instance="a", role="leader"}', values: 1x9 0x70 }
      - { series: 'millpond_cluster_role{job="millpond", instance="b", role="leader"}', values: 0x9 1x70 }
      - { series: 'millpond_cluster_role{job="millpond", instance="a", role="follower"}', values: 0x9 1x70 }
      - { series: 'millpond_cluster_role{job="millpond", instance="b", role="follower"}', values: 1x9 0x70 }
      - { series: 'millpond_cluster_role{job="millpond", instance="c", role="follower"}', values: 1x80 }
      - series: 'millpond_task_problem{job="millpond", instance="a", topic="t", subscription="s", task="charge", problem="failing"}'
        values: 1x80
      - series: 'millpond_task_problem{job="millpond", instance="b", topic="t", subscription="s", task="charge", problem="failing"}'
        values: 1x80
      - series: 'millpond_task_problem{job="millpond", instance="a", topic="t", subscription="s", task="deployed", problem="no_handler"}'
        values: 1x3 stale
      - series: 'millpond_task_problem{job="millpond", instance="c", topic="t", subscription="s", task="only-c", problem="no_handler"}'
        values: 1x80
      - series: 'millpond_task_problem{job="millpond", instance="b", topic="t", subscription="s", task="sync", problem="outage"}'
        values: 1x80
      - series: 'millpond_task_problem{job="millpond", instance="b", topic="t", subscription="s", task="sync", problem="failing_jobs"}'
        values: 1x80
      - series: 'millpond_task_problem{job="millpond", instance="b", topic="t", subscription="s", task="notify", problem="failing_jobs"}'
        values: 1x80
      - series: 'millpond_task_problem{job="millpond", instance="b", topic="t", subscription="s", task="missing", problem="no_handler"}'
        values: 1x80
      - series: 'millpond_task_problem{job="millpond", instance="b", topic="t", subscription="s", task="export", problem="paused"}'
        values: 1x80
      - series: 'millpond_task_problem{job="millpond", instance="b", topic="t", subscription="s", problem="new_dead_letters"}'
        values: 1x80
    promql_expr_test:
      - expr: &by_task count by (alertname, task) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="MillpondTaskFailing", task="charge"}', value: 1 }
      - expr: *by_task
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="MillpondTaskFailing", task="charge"}', value: 1 }
          - { labels: '{alertname="MillpondTaskNewDeadLetters"}', value: 1 }
      - expr: *by_task
        eval_time: 71m
        exp_samples:
          - { labels: '{alertname="MillpondTaskFailing", task="charge"}', value: 1 }
          - { labels: '{alertname="MillpondTaskOutage", task="sync"}', value: 1 }
          - { labels: '{alertname="MillpondTaskFailingJobs", task="notify"}', value: 1 }
          - { labels: '{alertname="MillpondTaskNoHandler", task="missing"}', value: 1 }
          - { labels: '{alertname="MillpondTaskLeftPaused", task="export"}', value: 1 }
          - { labels: '{alertname="MillpondTaskNewDeadLetters"}', value: 1 }
    alert_rule_test:
      - alertname: MillpondTaskFailing
        eval_time: 11m
        exp_alerts:
          - exp_labels: { job: millpond, topic: t, subscription: s, task: charge, severity: warning }
            exp_annotations:
              summary: Task charge of t/s fails on all or most attempts.
              runbook_url: file:///usr/share/doc/millpond/docs/operate/troubleshooting.md#a-task-is-failing
      - alertname: MillpondTaskNewDeadLetters
        eval_time: 11m
        exp_alerts:
          - exp_labels: { job: millpond, topic: t, subscription: s, severity: info }
            exp_annotations:
              summary: Task (unnamed) of t/s has new dead letters.
              runbook_url: file:///usr/share/doc/millpond/docs/operate/troubleshooting.md#dead-letters-pile-up

  - name: a queue or task that is paused on only some clusters of its application is reported
    interval: 1m
    input_series:
      - *up
      - *ready
      - series: 'millpond_build_info{job="millpond-a", instance="a"}'
        values: 1x10
      - series: 'millpond_build_info{job="millpond-b", instance="a"}'
        values: 1x10
      - series: 'millpond_build_info{job="millpond-staging", instance="a"}'
        values: 1x10
      - series: 'millpond_stalled{job="millpond-a", instance="a", topic="some", subscription="run"}'
        values: 1x10
      - series: 'millpond_stalled{job="millpond-a", instance="a", topic="all", subscription="run"}'
        values: 1x10
      - series: 'millpond_stalled{job="millpond-b", instance="a", topic="some", subscription="run"}'
        values: 0x10
      - series: 'millpond_stalled{job="millpond-b", instance="a", topic="all", subscription="run"}'
        values: 1x10
      - series: 'millpond_stalled{job="millpond-staging", instance="a", topic="all", subscription="run", application="staging"}'
        values: 0x10
      - series: 'millpond_subscription_problem{job="millpond-a", instance="a", topic="some", subscription="run", problem="paused"}'
        values: 1x10
      - series: 'millpond_subscription_problem{job="millpond-b", instance="follower", topic="some", subscription="run", problem="paused"}'
        values: 1x10
      - series: 'millpond_subscription_problem{job="millpond-a", instance="a", topic="all", subscription="run", problem="paused"}'
        values: 1x10
      - series: 'millpond_subscription_problem{job="millpond-b", instance="a", topic="all", subscription="run", problem="paused"}'
        values: 1x10
      - series: 'millpond_task_paused{job="millpond-a", instance="a", topic="all", subscription="run", task="export"}'
        values: 1x10
      - series: 'millpond_task_paused{job="millpond-b", instance="a", topic="all", subscription="run", task="export"}'
        values: 0x10
      - series: 'millpond_task_paused{job="millpond-a", instance="a", topic="all", subscription="run", task="mail"}'
        values: 1x10
      - series: 'millpond_task_paused{job="millpond-b", instance="a", topic="all", subscription="run", task="mail"}'
        values: 1x10
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - { labels: '{alertname="MillpondPausedOnSomeClusters"}', value: 2 }
    alert_rule_test:
      - alertname: MillpondPausedOnSomeClusters
        eval_time: 7m
        exp_alerts:
          - exp_labels: { topic: some, subscription: run, severity: warning }
            exp_annotations:
              summary: some/run is paused on only 1 of its clusters.
              runbook_url: &partly_paused file:///usr/share/doc/millpond/docs/operate/troubleshooting.md#a-queue-is-paused-on-only-some-clusters
          - exp_labels: { topic: all, subscription: run, task: export, severity: warning }
            exp_annotations:
              summary: Task export of all/run is paused on only 1 of its clusters.
              runbook_url: *partly_paused

  - name: a subscription's alert gives way to one that names the task, and an old backlog to one that names its cause
    interval: 1m
    input_series:
      - *up
      - *ready
      - *single
      - series: 'millpond_oldest_ready_age_seconds{job="millpond", instance="a", topic="t", subscription="s"}'
        values: 5000x30
      - series: 'millpond_task_oldest_ready_age_seconds{job="millpond", instance="a", topic="t", subscription="s", task="slow"}'
        values: 4000x30
      - series: 'millpond_task_oldest_ready_age_seconds{job="millpond", instance="a", topic="t", subscription="s", task="export"}'
        values: 5000x30
      - series: 'millpond_task_oldest_ready_age_seconds{job="millpond", instance="a", topic="t", subscription="s", task="mail"}'
        values: 3600x30
      - series: 'millpond_task_problem{job="millpond", instance="a", topic="t", subscription="s", task="slow", problem="late"}'
        values: 1x30
      - series: 'millpond_task_problem{job="millpond", instance="a", topic="t", subscription="s", task="export", problem="late"}'
        values: 1x30
      - series: 'millpond_task_problem{job="millpond", instance="a", topic="t", subscription="s", task="export", problem="no_handler"}'
        values: 1x30
      - series: 'millpond_subscription_dead_total{job="millpond", instance="a", topic="t", subscription="s"}'
        values: 0x10 1x20
      - series: 'millpond_task_dead_total{job="millpond", instance="a", topic="t", subscription="s", task="charge"}'
        values: 0x10 1x20
      - series: 'millpond_subscription_breaker_openings_total{job="millpond", instance="a", topic="t", subscription="s"}'
        values: 0x10 1x20
      - series: 'millpond_task_breaker_open{job="millpond", instance="a", topic="t", subscription="s", task="sync"}'
        values: 0x10 1x2 0x17
      - series: 'millpond_subscription_problem{job="millpond", instance="a", topic="t", subscription="handler", problem="failing"}'
        values: 1x30
      - series: 'millpond_subscription_problem{job="millpond", instance="a", topic="t", subscription="on_dead", problem="failing"}'
        values: 1x30
    promql_expr_test:
      - expr: *by_task
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="MillpondTaskBacklogOld", task="slow"}', value: 1 }
          - { labels: '{alertname="MillpondTaskNoHandler", task="export"}', value: 1 }
          - { labels: '{alertname="MillpondTaskNewDeadLetters", task="charge"}', value: 1 }
          - { labels: '{alertname="MillpondSubscriptionFailing"}', value: 2 }

  - name: a consequence gives way to its cause, and a subscription at its own limit is not stalled
    interval: 1m
    input_series:
      - *up
      - *ready
      - *single
      - series: 'millpond_stalled{job="millpond", instance="a", topic="t", subscription="limited"}'
        values: 1x40
      - series: 'millpond_subscription_problem{job="millpond", instance="a", topic="t", subscription="idle", problem="no_consumers"}'
        values: 1x40
      - series: 'millpond_task_oldest_ready_age_seconds{job="millpond", instance="a", topic="t", subscription="idle", task="mail"}'
        values: 5000x40
      - series: 'millpond_task_problem{job="millpond", instance="a", topic="t", subscription="idle", task="mail", problem="late"}'
        values: 1x40
      - series: 'millpond_task_problem{job="millpond", instance="a", topic="t", subscription="idle", task="mail", problem="not_finishing"}'
        values: 1x40
      - series: 'millpond_task_problem{job="millpond", instance="a", topic="t", subscription="s", task="sync", problem="outage"}'
        values: 1x40
      - series: 'millpond_task_problem{job="millpond", instance="a", topic="t", subscription="s", task="sync", problem="failing"}'
        values: 1x40
      - series: 'millpond_task_problem{job="millpond", instance="a", topic="t", subscription="s", task="sync", problem="failing_jobs"}'
        values: 1x40
      - series: 'millpond_task_problem{job="millpond", instance="a", topic="t", subscription="s", task="poll", problem="not_finishing"}'
        values: 1x40
    promql_expr_test:
      - expr: *by_task
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="MillpondSubscriptionStalled"}', value: 1 }
          - { labels: '{alertname="MillpondTaskOutage", task="sync"}', value: 1 }
          - { labels: '{alertname="MillpondTaskNotFinishing", task="poll"}', value: 1 }

  - name: the problems of topics and schedules alert once they have lasted
    interval: 1m
    input_series:
      - *up
      - *ready
      - *single
      - series: 'millpond_topic_problem{job="millpond", instance="a", topic="t", problem="sends_refused"}'
        values: 1 1 stale _x2 1x10
      - series: 'millpond_topic_problem{job="millpond", instance="a", topic="t", schedule="report", problem="schedule_paused"}'
        values: _x5 1x10
      - series: 'millpond_topic_problem{job="millpond", instance="a", topic="t", schedule="digest", problem="schedule_refused"}'
        values: _x5 1x10
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: []
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="MillpondScheduleLeftPaused"}', value: 1 }
          - { labels: '{alertname="MillpondScheduleRefused"}', value: 1 }
          - { labels: '{alertname="MillpondSendsRefused"}', value: 1 }

  - name: a backup that stays more than twice its target behind is reported
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'millpond_backup_lag_target_seconds{job="millpond", instance="a"}', values: 60x30 }
      - { series: 'millpond_backup_lag_seconds{job="millpond", instance="a"}', values: 120x14 180+60x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 26m
        exp_samples:
          - { labels: '{alertname="MillpondBackupBehind"}', value: 1 }

  - name: a repaired difference of state is reported for an hour, and a dispute or other keys while they last
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'millpond_cluster_digest_mismatches_total{job="millpond", instance="a"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="state_disputed"}', values: 0x74 1x5 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="keys_differ"}', values: 0x9 1x30 0x40 }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m, exp_samples: [] }
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="MillpondKeysDiffer"}', value: 1 }
          - { labels: '{alertname="MillpondStateDiffers"}', value: 1 }
      - { expr: *firing, eval_time: 72m, exp_samples: [] }
      - expr: *firing
        eval_time: 78m
        exp_samples:
          - { labels: '{alertname="MillpondStateDiffers"}', value: 1 }

  - name: a slow leader, a clone, a step of the clock and dropped lines are reported, and not long after they have ended
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'millpond_findings{job="millpond", instance="a", code="leader_slow"}', values: 0x9 1x29 0x50 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="member_cloned"}', values: 0x9 1x29 0x50 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="clock_stepped"}', values: 0x9 1x29 0x50 }
      - { series: 'millpond_log_lines_dropped_total{job="millpond", instance="a"}', values: 0x9 40x80 }
      - { series: 'millpond_audit_entries_dropped_total{job="millpond", instance="a"}', values: 0x9 1x80 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="MillpondAuditEntriesDropped"}', value: 1 }
          - { labels: '{alertname="MillpondClockStepped"}', value: 1 }
          - { labels: '{alertname="MillpondLeaderSlow"}', value: 1 }
          - { labels: '{alertname="MillpondLogLinesDropped"}', value: 1 }
          - { labels: '{alertname="MillpondMemberCloned"}', value: 1 }
      - { expr: *firing, eval_time: 75m, exp_samples: [] }

  - name: findings alert once they have lasted, and brief ones never do
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'millpond_findings{job="millpond", instance="a", code="commits_stalled"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="no_leader"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="disk_slow"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="disk_unreadable"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="certificate"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="data_lost"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="backup_failing"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="backup_missing"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="member_behind"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="copy_no_space"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="link_broken"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="settings_differ"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="b", code="no_leader"}', values: 0x3 1 0x70 }
      - { series: 'millpond_findings{job="millpond", instance="b", code="file_system"}', values: 1x80 }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m, exp_samples: [] }
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="MillpondCommitsStalled"}', value: 1 }
          - { labels: '{alertname="MillpondDataLost"}', value: 1 }
          - { labels: '{alertname="MillpondNoLeader"}', value: 1 }
      - expr: *firing
        eval_time: 75m
        exp_samples:
          - { labels: '{alertname="MillpondBackupFailing"}', value: 1 }
          - { labels: '{alertname="MillpondBackupMissing"}', value: 1 }
          - { labels: '{alertname="MillpondCertificateExpiring"}', value: 1 }
          - { labels: '{alertname="MillpondCommitsStalled"}', value: 1 }
          - { labels: '{alertname="MillpondDataLost"}', value: 1 }
          - { labels: '{alertname="MillpondCopyDoesNotFit"}', value: 1 }
          - { labels: '{alertname="MillpondDiskSlow"}', value: 1 }
          - { labels: '{alertname="MillpondDiskUnreadable"}', value: 1 }
          - { labels: '{alertname="MillpondLinkBad"}', value: 1 }
          - { labels: '{alertname="MillpondMemberStuck"}', value: 1 }
          - { labels: '{alertname="MillpondMembersDiffer"}', value: 1 }
          - { labels: '{alertname="MillpondNoLeader"}', value: 1 }

  - name: a shortened history alerts at once, and a lack of room for a copy once it has lasted
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'millpond_findings{job="millpond", instance="a", code="history_shortened"}', values: 0x9 1x70 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="copy_room_low"}', values: 0x9 1x70 }
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="MillpondHistoryShortened"}', value: 1 }
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="MillpondHistoryShortened"}', value: 1 }
          - { labels: '{alertname="MillpondNoRoomForCopy"}', value: 1 }

  - name: a missed deadline of erasure alerts once it has lasted
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'millpond_findings{job="millpond", instance="a", code="erasure_overdue"}', values: 0x9 1x70 }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="MillpondErasureOverdue"}', value: 1 }

  - name: an expiring token is reported once for all members until it is replaced, and so is a lossy link
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'millpond_findings{job="millpond", instance="a", code="token_expiring"}', values: 0x9 1x9 0x20 }
      - { series: 'millpond_findings{job="millpond", instance="b", code="token_expiring"}', values: 0x9 1x9 0x20 }
      - { series: 'millpond_findings{job="millpond", instance="a", code="link_lossy"}', values: 0x9 1x30 }
    promql_expr_test:
      - { expr: *firing, eval_time: 12m, exp_samples: [] }
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - { labels: '{alertname="MillpondTokenExpiring"}', value: 1 }
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="MillpondLinkBad"}', value: 1 }

  - name: a schedule that stays blocked is reported
    interval: 1m
    input_series:
      - *up
      - *ready
      - *single
      - { series: 'millpond_schedules_blocked{job="millpond", instance="a"}', values: 1x3 0x5 1x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples: []
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - { labels: '{alertname="MillpondScheduleBlocked"}', value: 1 }

  - name: a cluster that has lost a member is degraded but available
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'up{job="millpond", instance="c"}', values: 0x30 }
      - { series: 'millpond_cluster_role{job="millpond", instance="a", role="leader"}', values: 1x30 }
      - { series: 'millpond_cluster_role{job="millpond", instance="b", role="follower"}', values: 1x30 }
      - { series: 'millpond_cluster_role{job="millpond", instance="d", role="learner"}', values: 1x30 }
      - { series: 'millpond_cluster_member_lag_entries{job="millpond", instance="a", member="c"}', values: 0+500x30 }
      - { series: 'millpond_cluster_elections_total{job="millpond", instance="a"}', values: 1x10 2+1x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="MillpondMemberDown"}', value: 1 }
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MillpondFrequentElections"}', value: 1 }
          - { labels: '{alertname="MillpondMemberDown"}', value: 1 }
          - { labels: '{alertname="MillpondMemberLagging"}', value: 1 }
          - { labels: '{alertname="MillpondTooFewVoters"}', value: 1 }
