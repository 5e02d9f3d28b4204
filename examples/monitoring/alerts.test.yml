# Run with: promtool test rules alerts.test.yml
# Two nodes report each problem, so a rule that adds up cluster-wide gauges gets a wrong value.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'handover_cluster_needs_you{job="shop", instance="a"}', values: '2x60' }
      - { series: 'handover_cluster_needs_you{job="shop", instance="b"}', values: '2x60' }
      - { series: 'handover_cluster_needs_you{job="calm", instance="a"}', values: '0+0x60' }
    alert_rule_test:
      - { alertname: HandoverNeedsOperator, eval_time: 9m, exp_alerts: [] }
      - alertname: HandoverNeedsOperator
        eval_time: 11m
        exp_alerts:
          - exp_labels: { job: shop, severity: warning }
            exp_annotations:
              summary: "Problems that need an operator: 2. Run handover status."

  - interval: 1m
    input_series:
      - { series: 'handover_cluster_nodes{job="shop", instance="a", state="unanswered"}', values: '1x60' }
      - { series: 'handover_cluster_nodes{job="shop", instance="b", state="unanswered"}', values: '1x60' }
      - { series: 'handover_cluster_nodes{job="shop", instance="a", state="answers"}', values: '2x60' }
      - { series: 'handover_cluster_nodes{job="shop", instance="b", state="answers"}', values: '2x60' }
      - { series: 'handover_cluster_nodes{job="calm", instance="a", state="unanswered"}', values: '0+0x60' }
    alert_rule_test:
      - { alertname: HandoverNodeNotAnswering, eval_time: 4m, exp_alerts: [] }
      - alertname: HandoverNodeNotAnswering
        eval_time: 6m
        exp_alerts:
          - exp_labels: { job: shop, severity: warning }
            exp_annotations:
              summary: "Live nodes that do not answer their peers: 1. Run handover status."

  - interval: 1m
    input_series:
      - { series: 'handover_cluster_backlog_unknown{job="shop", instance="a"}', values: '1x60' }
      - { series: 'handover_cluster_backlog_unknown{job="shop", instance="b"}', values: '1x60' }
      - { series: 'handover_cluster_backlog_unknown{job="calm", instance="a"}', values: '0+0x60' }
    alert_rule_test:
      - { alertname: HandoverBacklogUnknown, eval_time: 4m, exp_alerts: [] }
      - alertname: HandoverBacklogUnknown
        eval_time: 6m
        exp_alerts:
          - exp_labels: { job: shop, severity: critical }
            exp_annotations:
              summary: "The store or the queue does not answer. Check the database."

  - interval: 1m
    input_series:
      - { series: 'handover_cluster_oldest_wait_seconds{job="shop", instance="a", kind="import"}', values: '0+60x60' }
      - { series: 'handover_cluster_oldest_wait_seconds{job="shop", instance="b", kind="import"}', values: '0+60x60' }
      - { series: 'handover_cluster_oldest_wait_seconds{job="shop", instance="a", kind="calm"}', values: '600x60' }
      - { series: 'handover_cluster_oldest_wait_seconds{job="shop", instance="b", kind="calm"}', values: '600x60' }
      - { series: 'handover_cluster_oldest_wait_seconds{job="shop", instance="a", kind="paused"}', values: '0+60x60' }
      - { series: 'handover_cluster_oldest_wait_seconds{job="shop", instance="b", kind="paused"}', values: '0+60x60' }
      - { series: 'handover_cluster_kind_paused{job="shop", instance="a", kind="import"}', values: '0+0x60' }
      - { series: 'handover_cluster_kind_paused{job="shop", instance="a", kind="calm"}', values: '0+0x60' }
      - { series: 'handover_cluster_kind_paused{job="shop", instance="a", kind="paused"}', values: '1x60' }
    alert_rule_test:
      - { alertname: HandoverTasksWaitTooLong, eval_time: 19m, exp_alerts: [] }
      - alertname: HandoverTasksWaitTooLong
        eval_time: 25m
        exp_alerts:
          - exp_labels: { job: shop, kind: import, severity: warning }
            exp_annotations:
              summary: "A task of the kind import has waited for 25m 0s. Run handover tasks --state waiting."

  - interval: 1m
    input_series:
      - { series: 'handover_cluster_kind_tasks{job="shop", instance="a", kind="import", state="waiting"}', values: '0+30x60' }
      - { series: 'handover_cluster_kind_tasks{job="shop", instance="b", kind="import", state="waiting"}', values: '0+30x60' }
      - { series: 'handover_cluster_kind_tasks{job="shop", instance="a", kind="calm", state="waiting"}', values: '9000-30x60' }
      - { series: 'handover_cluster_kind_tasks{job="shop", instance="b", kind="calm", state="waiting"}', values: '9000-30x60' }
      - { series: 'handover_cluster_kind_tasks{job="shop", instance="a", kind="paused", state="waiting"}', values: '0+30x60' }
      - { series: 'handover_cluster_kind_tasks{job="shop", instance="b", kind="paused", state="waiting"}', values: '0+30x60' }
      - { series: 'handover_cluster_kind_paused{job="shop", instance="a", kind="import"}', values: '0+0x60' }
      - { series: 'handover_cluster_kind_paused{job="shop", instance="a", kind="calm"}', values: '0+0x60' }
      - { series: 'handover_cluster_kind_paused{job="shop", instance="a", kind="paused"}', values: '1x60' }
    alert_rule_test:
      - { alertname: HandoverBacklogGrowing, eval_time: 29m, exp_alerts: [] }
      - alertname: HandoverBacklogGrowing
        eval_time: 35m
        exp_alerts:
          - exp_labels: { job: shop, kind: import, severity: warning }
            exp_annotations:
              summary: "The backlog of import grows by 30 tasks a minute. Add nodes, or raise a limit."

  - interval: 1m
    input_series:
      - { series: 'handover_runs_ended_total{job="shop", instance="a", kind="import", outcome="failed"}', values: '0+1x60' }
      - { series: 'handover_runs_ended_total{job="shop", instance="b", kind="import", outcome="failed"}', values: '0+1x60' }
      - { series: 'handover_runs_ended_total{job="shop", instance="a", kind="import", outcome="finished"}', values: '0+3x60' }
      - { series: 'handover_runs_ended_total{job="shop", instance="b", kind="import", outcome="finished"}', values: '0+3x60' }
      - { series: 'handover_runs_ended_total{job="shop", instance="a", kind="calm", outcome="failed"}', values: '0+1x60' }
      - { series: 'handover_runs_ended_total{job="shop", instance="b", kind="calm", outcome="failed"}', values: '0+1x60' }
      - { series: 'handover_runs_ended_total{job="shop", instance="a", kind="calm", outcome="finished"}', values: '0+99x60' }
      - { series: 'handover_runs_ended_total{job="shop", instance="b", kind="calm", outcome="finished"}', values: '0+99x60' }
      - { series: 'handover_runs_ended_total{job="shop", instance="a", kind="idle", outcome="failed"}', values: '0+0x60' }
      - { series: 'handover_runs_ended_total{job="shop", instance="b", kind="idle", outcome="failed"}', values: '0+0x60' }
    alert_rule_test:
      - { alertname: HandoverRunsFailing, eval_time: 9m, exp_alerts: [] }
      - alertname: HandoverRunsFailing
        eval_time: 25m
        exp_alerts:
          - exp_labels: { job: shop, kind: import, severity: warning }
            exp_annotations:
              summary: "25% of the runs of import fail. Run handover tasks --failing."

  - interval: 1m
    input_series:
      - { series: 'handover_cluster_kind_paused{job="shop", instance="a", kind="import"}', values: '1x400' }
      - { series: 'handover_cluster_kind_paused{job="shop", instance="b", kind="import"}', values: '1x400' }
      - { series: 'handover_cluster_kind_paused{job="shop", instance="a", kind="resumed"}', values: '1x300 0x100' }
      - { series: 'handover_cluster_kind_paused{job="shop", instance="b", kind="resumed"}', values: '1x300 0x100' }
    alert_rule_test:
      - { alertname: HandoverKindLeftPaused, eval_time: 5h, exp_alerts: [] }
      - alertname: HandoverKindLeftPaused
        eval_time: 6h10m
        exp_alerts:
          - exp_labels: { job: shop, kind: import, severity: info }
            exp_annotations:
              summary: "The kind import has been paused for six hours. Run handover status for the reason."

  - interval: 1m
    input_series:
      - { series: 'handover_cluster_run_twice_last_hour{job="shop", instance="a"}', values: '0+0x10 1x50' }
      - { series: 'handover_cluster_run_twice_last_hour{job="shop", instance="b"}', values: '0+0x10 1x50' }
    alert_rule_test:
      - { alertname: HandoverTaskRanTwice, eval_time: 9m, exp_alerts: [] }
      - alertname: HandoverTaskRanTwice
        eval_time: 15m
        exp_alerts:
          - exp_labels: { job: shop, severity: warning }
            exp_annotations:
              summary: "Tasks and locks that two nodes had at once in the last hour: 1. Run handover twice."
