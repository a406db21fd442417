site_name: hamgr
site_description: A cluster manager for virtual IPs and the services behind them
site_dir: build/site
exclude_docs: |
  *.py
  __pycache__/
theme:
  name: material
  font: false
  features: [navigation.sections, content.code.copy]
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
markdown_extensions:
  - admonition
  - toc:
      permalink: true
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
nav:
  - Start:
      - index.md
      - how-to/application.md
      - how-to/adopt.md
      - how-to/customize.md
      - how-to/install.md
      - tutorial/crm.md
      - explanation/concepts.md
  - Prepare for production:
      - how-to/production-checklist.md
      - how-to/rented-servers.md
      - how-to/backups.md
      - how-to/alerts.md
      - how-to/monitoring.md
      - how-to/drills.md
      - how-to/fencing.md
      - how-to/watchdog.md
      - explanation/security.md
  - Operate:
      - how-to/operate.md
      - how-to/dashboard.md
      - how-to/change-configuration.md
      - how-to/change-nodes.md
      - how-to/upgrade.md
      - how-to/upgrade-application.md
      - how-to/stop-and-restart.md
      - how-to/secrets.md
      - how-to/ansible.md
      - how-to/leave.md
  - Handle an incident:
      - how-to/troubleshoot.md
      - how-to/restore.md
      - how-to/overload.md
      - how-to/disaster-recovery.md
      - how-to/break-in.md
      - how-to/recover-last-node.md
      - how-to/rebuild-zookeeper.md
  - VIPs and your own services:
      - explanation/services.md
      - how-to/network.md
      - how-to/health-checks.md
      - how-to/load-balancing.md
      - reference/jobs.md
      - explanation/replication-modes.md
      - reference/adoption.md
  - Drivers:
      - reference/drivers/systemd.md
      - reference/drivers/hook.md
      - reference/drivers/ocf.md
      - reference/drivers/postgresql.md
      - reference/drivers/pgbouncer.md
      - reference/drivers/mariadb.md
      - reference/drivers/mysql.md
      - reference/drivers/mongodb.md
      - reference/drivers/self-electing.md
      - reference/drivers/balancers.md
      - reference/drivers/replicated-directory.md
      - reference/drivers/shared-mount.md
  - Evaluate and migrate:
      - explanation/comparison.md
      - reference/limitations.md
      - reference/test-coverage.md
      - how-to/migrate-from-keepalived.md
      - how-to/migrate-from-pacemaker.md
      - how-to/migrate-from-patroni.md
      - reference/import.md
  - Reference:
      - reference/cli.md
      - reference/configuration.md
      - reference/profiles.md
      - reference/status.md
      - reference/troubleshooting.md
      - reference/log-messages.md
      - reference/metrics.md
      - reference/ports.md
      - reference/systemd-units.md
      - reference/debian-package.md
      - how-to/install-with-pip.md
      - how-to/secure-zookeeper.md
  - Developer guide:
      - developer/index.md
      - developer/architecture.md
      - developer/design.md
      - developer/glossary.md
      - developer/protocol.md
      - developer/replication.md
      - developer/self-electing.md
      - developer/jobs.md
      - developer/placement.md
      - developer/fencing.md
      - developer/threat-model.md
      - developer/zookeeper-versions.md
      - developer/testing.md
      - developer/ci.md
      - developer/lab.md
      - developer/simulator.md
      - developer/models.md
      - developer/benchmarks.md
      - developer/import-coverage.md
      - developer/write-a-driver.md
      - developer/http-api.md
      - developer/status-json.md
      - developer/report.md
