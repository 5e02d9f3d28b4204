# Prometheus alerts for handover. The label `job` must tell your clusters apart.
# Every node reports the gauges handover_cluster_* for the whole cluster, so the rules take their max.
groups:
  - name: handover
    rules:
      - alert: HandoverNeedsOperator
        expr: max by (job) (handover_cluster_needs_you) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Problems that need an operator: {{ $value }}. Run handover status."

      - alert: HandoverNodeNotAnswering
        expr: max by (job) (handover_cluster_nodes{state="unanswered"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Live nodes that do not answer their peers: {{ $value }}. Run handover status."

      - alert: HandoverBacklogUnknown
        expr: max by (job) (handover_cluster_backlog_unknown) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The store or the queue does not answer. Check the database."

      - alert: HandoverTasksWaitTooLong
        expr: |
          max by (job, kind) (handover_cluster_oldest_wait_seconds) > 900
          and max by (job, kind) (handover_cluster_kind_paused) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A task of the kind {{ $labels.kind }} has waited for {{ $value | humanizeDuration }}. Run handover tasks --state waiting."

      - alert: HandoverBacklogGrowing
        expr: |
          60 * max by (job, kind) (deriv(handover_cluster_kind_tasks{state="waiting"}[10m])) > 5
          and max by (job, kind) (handover_cluster_kind_paused) == 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The backlog of {{ $labels.kind }} grows by {{ $value | humanize }} tasks a minute. Add nodes, or raise a limit."

      - alert: HandoverRunsFailing
        expr: |
          sum by (job, kind) (rate(handover_runs_ended_total{outcome="failed"}[10m]))
          / sum by (job, kind) (rate(handover_runs_ended_total[10m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the runs of {{ $labels.kind }} fail. Run handover tasks --failing."

      - alert: HandoverKindLeftPaused
        expr: max by (job, kind) (handover_cluster_kind_paused) > 0
        for: 6h
        labels: { severity: info }
        annotations:
          summary: "The kind {{ $labels.kind }} has been paused for six hours. Run handover status for the reason."

      - alert: HandoverTaskRanTwice
        expr: max by (job) (handover_cluster_run_twice_last_hour) > 0
        labels: { severity: warning }
        annotations:
          summary: "Tasks and locks that two nodes had at once in the last hour: {{ $value }}. Run handover twice."
