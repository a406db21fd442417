# Alert rules for hamgr. Add this file to rule_files in prometheus.yml.
# Every node reports on the whole cluster. The rules combine these views, so that one event raises
# one alert, and they ignore the view of a node that has lost contact with the others.
groups:
  - name: hamgr
    rules:
      - alert: HamgrFailover
        expr: >
          max by (cluster, group, cause)
          (increase(hamgr_group_failovers_total{cause!="planned"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} was interrupted ({{ $labels.cause }}); see hamgr history"

      - alert: HamgrGroupDown
        expr: >
          max by (cluster, group) (hamgr_group_active_nodes) == 0
          unless max by (cluster, group) (hamgr_group_maintenance) == 1
          unless max by (cluster, group) (hamgr_group_planned_down) == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.group }} runs on no node; see hamgr explain {{ $labels.group }}"

      - alert: HamgrNoQuorum
        expr: max by (cluster) (hamgr_in_contact) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.cluster }} has a quorum; start the missing nodes"

      - alert: HamgrNodeDown
        expr: >
          max by (cluster, member)
          (hamgr_member_alive and on (cluster, node) hamgr_in_contact == 1) == 0
          unless max by (cluster, member) (hamgr_member_planned_down) == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} is down or partitioned; see hamgr status"

      - alert: HamgrProblem
        expr: >
          max by (cluster, code) (
            hamgr_problems{code!~"node_offline|group_not_running|maintenance"}
            and on (cluster, node) hamgr_in_contact == 1
          ) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} has the problem {{ $labels.code }}; see hamgr status"

      - alert: HamgrPlannedWorkSlow
        expr: max by (cluster, code) (hamgr_planned_problems) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Planned work still causes {{ $labels.code }}; see hamgr status"

      - alert: HamgrAnomaly
        expr: max by (cluster, signal) (hamgr_anomalies) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.signal }} is unusually high; hamgr status shows the evidence"

      - alert: HamgrIntegrationFailing
        expr: >
          max by (cluster, node)
          (hamgr_broken_integrations > 0 or increase(hamgr_alert_failures_total[5m]) > 0)
        for: 6m
        labels: {severity: warning}
        annotations:
          summary: "An integration fails on {{ $labels.node }}; see journalctl -u hamgr-web"

      # Change the job name if yours differs.
      - alert: HamgrUnmonitored
        expr: max by (job) (up{job="hamgr"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus reaches hamgr on no node; check the nodes and hamgr-web.service"
