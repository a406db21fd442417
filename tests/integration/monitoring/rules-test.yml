# Input for `promtool test rules`. Each case lists all alerts that may fire.
rule_files: [../../../etc/monitoring/prometheus-rules.yml]
evaluation_interval: 15s
tests:
  - name: an isolated node raises one alert, and its own view is ignored
    interval: 1m
    input_series:
      - {series: 'hamgr_in_contact{cluster="c",node="n1"}', values: 0x10}
      - {series: 'hamgr_in_contact{cluster="c",node="n2"}', values: 1x10}
      - {series: 'hamgr_member_alive{cluster="c",node="n1",member="n1"}', values: 1x10}
      - {series: 'hamgr_member_alive{cluster="c",node="n1",member="n2"}', values: 0x10}
      - {series: 'hamgr_member_alive{cluster="c",node="n2",member="n1"}', values: 0x10}
      - {series: 'hamgr_member_alive{cluster="c",node="n2",member="n2"}', values: 1x10}
      - {series: 'hamgr_group_active_nodes{cluster="c",node="n1",group="g"}', values: 0x10}
      - {series: 'hamgr_group_active_nodes{cluster="c",node="n2",group="g"}', values: 1x10}
      - {series: 'hamgr_problems{cluster="c",node="n1",code="isolated"}', values: 1x10}
      - {series: 'hamgr_problems{cluster="c",node="n2",code="node_offline"}', values: 1x10}
      - {series: 'up{job="hamgr",instance="n1"}', values: 0x10}
      - {series: 'up{job="hamgr",instance="n2"}', values: 1x10}
    promql_expr_test:
      - expr: &firing count by (alertname, member) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="HamgrNodeDown",member="n1"}', value: 1}]

  - name: a failover fires once and ends, and a switchover or maintenance does not fire
    interval: 1m
    input_series:
      - {series: 'hamgr_group_failovers_total{cluster="c",node="n2",group="g",cause="node_failure"}', values: 0 0 1x12}
      - {series: 'hamgr_group_failovers_total{cluster="c",node="n3",group="g",cause="node_failure"}', values: 0 0 1x12}
      - {series: 'hamgr_group_failovers_total{cluster="c",node="n2",group="g",cause="planned"}', values: 0+1x14}
      - {series: 'hamgr_group_active_nodes{cluster="c",node="n2",group="m"}', values: 0x14}
      - {series: 'hamgr_group_maintenance{cluster="c",node="n2",group="m"}', values: 1x14}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: [{labels: '{alertname="HamgrFailover"}', value: 1}]
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: the remaining rules fire
    interval: 1m
    input_series:
      - {series: 'hamgr_in_contact{cluster="a",node="n1"}', values: 0x10}
      - {series: 'hamgr_group_active_nodes{cluster="a",node="n1",group="g"}', values: 0x10}
      - {series: 'hamgr_in_contact{cluster="b",node="n1"}', values: 1x10}
      - {series: 'hamgr_problems{cluster="b",node="n1",code="ring_down"}', values: 1x10}
      - {series: 'hamgr_anomalies{cluster="b",node="n1",signal="heartbeat_loss"}', values: 2x10}
      - {series: 'hamgr_alert_failures_total{cluster="b",node="n1"}', values: 0+1x10}
      - {series: 'up{job="hamgr",instance="n1"}', values: 0x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="HamgrAnomaly"}', value: 1}
          - {labels: '{alertname="HamgrGroupDown"}', value: 1}
          - {labels: '{alertname="HamgrIntegrationFailing"}', value: 1}
          - {labels: '{alertname="HamgrNoQuorum"}', value: 1}
          - {labels: '{alertname="HamgrProblem"}', value: 1}
          - {labels: '{alertname="HamgrUnmonitored"}', value: 1}

  - name: planned work fires only if it is slow
    interval: 1m
    input_series:
      - {series: 'hamgr_in_contact{cluster="c",node="n2"}', values: 1x40}
      - {series: 'hamgr_member_alive{cluster="c",node="n2",member="n1"}', values: 0x40}
      - {series: 'hamgr_member_planned_down{cluster="c",node="n2",member="n1"}', values: 1x40}
      - {series: 'hamgr_group_active_nodes{cluster="c",node="n2",group="g"}', values: 0x40}
      - {series: 'hamgr_group_planned_down{cluster="c",node="n2",group="g"}', values: 1x40}
      - {series: 'hamgr_planned_problems{cluster="c",node="n2",code="group_stopped"}', values: 1x40}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - expr: *firing
        eval_time: 35m
        exp_samples: [{labels: '{alertname="HamgrPlannedWorkSlow"}', value: 1}]
