# Run with: promtool test rules deploy/prometheus/outbox-tests.yml
rule_files: [outbox.yml]
evaluation_interval: 1m

tests:
  - name: one ready relay of two, at the edge of every limit, raises nothing
    interval: 1m
    input_series:
      - { series: 'up{job="outbox", instance="a"}', values: 1x10 }
      - { series: 'up{job="outbox", instance="b"}', values: 0x10 }
      - { series: 'millpond_outbox_ready{job="outbox", instance="a"}', values: 1x10 }
      - { series: 'millpond_outbox_oldest_pending_age_seconds{job="outbox", instance="a"}', values: 60x10 }
      - { series: 'millpond_outbox_failed_rows{job="outbox", instance="a"}', values: 0x10 }
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []

  - name: a relay that is not ready and one that is not running are both reported
    interval: 1m
    input_series:
      - { series: 'up{job="outbox-shop", instance="a"}', values: 1x10 }
      - { series: 'millpond_outbox_ready{job="outbox-shop", instance="a"}', values: 0x10 }
      - { series: 'up{job="outbox-mail", instance="b"}', values: 0x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="MillpondOutboxDown"}', value: 2 }

  - name: old and failed rows are reported once for all relays
    interval: 1m
    input_series:
      - { series: 'millpond_outbox_oldest_pending_age_seconds{job="outbox", instance="a"}', values: 61+60x10 }
      - { series: 'millpond_outbox_oldest_pending_age_seconds{job="outbox", instance="b"}', values: 61+60x10 }
      - { series: 'millpond_outbox_failed_rows{job="outbox", instance="a"}', values: 1x10 }
      - { series: 'millpond_outbox_failed_rows{job="outbox", instance="b"}', values: 1x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="MillpondOutboxStalled"}', value: 1 }
          - { labels: '{alertname="MillpondOutboxFailedRows"}', value: 1 }
