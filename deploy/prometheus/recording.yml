# Recording rules for Millpond, which alerts.yml and the Grafana dashboard need. See docs/operate/alerts.md.
#
# Each broker or cluster must be one Prometheus job, whose name starts with "millpond". Scrape it at least every 30 s.
groups:
  - name: millpond
    rules:
      # 1 for a single broker and for a cluster's leader. Followers export the same topics and subscriptions, so queries
      # about those select with this series.
      - record: millpond:serving
        expr: |
          group by (job, instance) (
            millpond_cluster_role{role="leader"} == 1
            or (millpond_build_info unless on (job, instance) millpond_cluster_role)
          )

      # 1 while clients can be served. A member is ready only if its cluster has a leader.
      - record: millpond:available
        expr: max by (job) (millpond_ready) or 0 * max by (job) (up{job=~"millpond.*"})

      # The objectives: the share of good events over 30 days. Change them here.
      - record: millpond:slo_objective
        labels: { slo: availability }
        expr: "0.999"
      - record: millpond:slo_objective
        labels: { slo: commit_latency }
        expr: "0.99"
      - record: millpond:slo_objective
        labels: { slo: processing }
        expr: "0.999"

      # Each evaluation is an event, and is bad if no broker is ready.
      - record: millpond:slo_events
        labels: { slo: availability }
        expr: group by (job) (millpond:available)
      - record: millpond:slo_bad_events
        labels: { slo: availability }
        expr: 1 - millpond:available

      # Each commit is an event, and is bad if it takes more than 100 ms. The limit must be a bucket's.
      - record: millpond:slo_events
        labels: { slo: commit_latency }
        expr: sum by (job) (rate(millpond_sync_seconds_count[2m]) and on (job, instance) millpond:serving)
      - record: millpond:slo_bad_events
        labels: { slo: commit_latency }
        expr: |
          sum by (job) (
            (rate(millpond_sync_seconds_count[2m]) - ignoring (le) rate(millpond_sync_seconds_bucket{le="0.1"}[2m]))
            and on (job, instance) millpond:serving
          )

      # Each finished message of a subscription is an event, and is bad if it is a dead letter.
      - record: millpond:slo_events
        labels: { slo: processing }
        expr: |
          max by (job, topic, subscription) (
            (rate(millpond_subscription_acked_total[2m]) + rate(millpond_subscription_dead_total[2m]))
            and on (job, instance) millpond:serving
          )
      - record: millpond:slo_bad_events
        labels: { slo: processing }
        expr: |
          max by (job, topic, subscription) (
            rate(millpond_subscription_dead_total[2m]) and on (job, instance) millpond:serving
          )

      # The share of bad events in a window, as a multiple of the share that the objective allows. At a burn rate of 1,
      # the error budget lasts exactly 30 days.
      - record: millpond:slo_burn_rate
        labels: { window: 5m }
        expr: |
          sum_over_time(millpond:slo_bad_events[5m]) / (sum_over_time(millpond:slo_events[5m]) > 0)
          / on (slo) group_left () (1 - millpond:slo_objective)
      - record: millpond:slo_burn_rate
        labels: { window: 30m }
        expr: |
          sum_over_time(millpond:slo_bad_events[30m]) / (sum_over_time(millpond:slo_events[30m]) > 0)
          / on (slo) group_left () (1 - millpond:slo_objective)
      - record: millpond:slo_burn_rate
        labels: { window: 1h }
        expr: |
          sum_over_time(millpond:slo_bad_events[1h]) / (sum_over_time(millpond:slo_events[1h]) > 0)
          / on (slo) group_left () (1 - millpond:slo_objective)
      - record: millpond:slo_burn_rate
        labels: { window: 6h }
        expr: |
          sum_over_time(millpond:slo_bad_events[6h]) / (sum_over_time(millpond:slo_events[6h]) > 0)
          / on (slo) group_left () (1 - millpond:slo_objective)

  # These read many samples and change slowly.
  - name: millpond-long-windows
    interval: 2m
    rules:
      - record: millpond:slo_burn_rate
        labels: { window: 3d }
        expr: |
          sum_over_time(millpond:slo_bad_events[3d]) / (sum_over_time(millpond:slo_events[3d]) > 0)
          / on (slo) group_left () (1 - millpond:slo_objective)
      - record: millpond:slo_burn_rate
        labels: { window: 30d }
        expr: |
          sum_over_time(millpond:slo_bad_events[30d]) / (sum_over_time(millpond:slo_events[30d]) > 0)
          / on (slo) group_left () (1 - millpond:slo_objective)
