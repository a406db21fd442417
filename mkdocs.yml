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
  - index.md
  - Tutorial:
      - developer/lab.md
      - tutorial/crm.md
  - How-to guides:
      - how-to/application.md
      - how-to/install.md
      - how-to/install-with-pip.md
      - how-to/ansible.md
      - how-to/production-checklist.md
      - how-to/operate.md
      - how-to/upgrade.md
      - how-to/upgrade-application.md
      - how-to/stop-and-restart.md
      - how-to/dashboard.md
      - how-to/alerts.md
      - how-to/monitoring.md
      - how-to/change-configuration.md
      - how-to/health-checks.md
      - how-to/load-balancing.md
      - how-to/network.md
      - how-to/fencing.md
      - how-to/watchdog.md
      - how-to/secure-zookeeper.md
      - how-to/change-nodes.md
      - how-to/renew-certificates.md
      - how-to/secrets.md
      - how-to/rotate-key.md
      - how-to/diagnostics.md
      - how-to/drills.md
      - how-to/backups.md
      - how-to/restore.md
      - how-to/disaster-recovery.md
      - how-to/rebuild-zookeeper.md
      - how-to/recover-last-node.md
      - how-to/migrate-from-keepalived.md
      - how-to/migrate-from-pacemaker.md
      - how-to/migrate-from-patroni.md
      - developer/write-a-driver.md
  - Reference:
      - reference/cli.md
      - reference/configuration.md
      - reference/profiles.md
      - reference/status.md
      - reference/troubleshooting.md
      - reference/jobs.md
      - reference/import.md
      - developer/http-api.md
      - reference/metrics.md
      - reference/report.md
      - reference/network.md
      - Drivers:
          - reference/drivers/hook.md
          - reference/drivers/systemd.md
          - reference/drivers/ocf.md
          - reference/drivers/postgresql.md
          - reference/drivers/mariadb.md
          - reference/drivers/pgbouncer.md
          - reference/drivers/replicated-directory.md
          - reference/drivers/shared-mount.md
          - reference/drivers/mysql.md
          - reference/drivers/mongodb.md
          - reference/drivers/balancers.md
      - reference/debian-package.md
      - reference/zookeeper-versions.md
      - reference/systemd-units.md
      - reference/log-messages.md
      - reference/ports.md
      - developer/protocol.md
      - developer/replication.md
      - reference/adoption.md
      - developer/self-electing.md
      - developer/glossary.md
      - reference/limitations.md
      - reference/test-coverage.md
  - Explanation:
      - explanation/concepts.md
      - explanation/services.md
      - explanation/replication-modes.md
      - developer/placement.md
      - developer/fencing.md
      - developer/threat-model.md
      - developer/architecture.md
      - developer/design.md
      - developer/simulator.md
      - developer/models.md
      - developer/benchmarks.md
      - explanation/comparison.md
