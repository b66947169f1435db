# Alerts for `millpond outbox relay`. The relays of one table form one job, whose name starts with `outbox`.
# See docs/use/outbox.md.
groups:
  - name: millpond-outbox
    rules:
      - alert: MillpondOutboxDown
        expr: (max by (job) (millpond_outbox_ready) or 0 * max by (job) (up{job=~"outbox.*"})) == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "No relay of {{ $labels.job }} can use both the database and the broker."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/use/outbox.md#waiting-rows'

      - alert: MillpondOutboxStalled
        expr: max by (job) (millpond_outbox_oldest_pending_age_seconds) > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A row of {{ $labels.job }} has been waiting for {{ $value | humanizeDuration }}."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/use/outbox.md#waiting-rows'

      - alert: MillpondOutboxFailedRows
        expr: max by (job) (millpond_outbox_failed_rows) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} rows of {{ $labels.job }} cannot be sent."
          runbook_url: '{{ or $externalLabels.millpond_docs "file:///usr/share/doc/millpond/docs" }}/use/outbox.md#failed-rows'
