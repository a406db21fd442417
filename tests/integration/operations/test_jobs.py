"""Scheduled jobs and a managed timer on installed nodes, while a client writes."""

import json
import signal
import time
from itertools import pairwise

import pytest

from tests.integration.install.cluster import problem_codes
from tests.integration.install.nodes import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

ENDLESS = """
import signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
began = time.monotonic()
with open(f"/var/log/{sys.argv[1]}", "a", buffering=1) as log:
    while True:
        log.write(f"{began} {time.monotonic()}\\n")
        time.sleep(0.1)
"""
PROGRAM = "/usr/bin/python3 -IS /usr/local/lib/endless.py"
GROUPS = f"""
[[group.crm.job]]
name = "endless"
command = "{PROGRAM} job"
user = "root"
schedule = "@yearly"
catch_up = true

[[group.crm.job]]
name = "sql"
command = ["/bin/sh", "-c", 'echo "$HAMGR_SECRET_KEY"; psql -XAtc "${{1:-TABLE v}}"', "sh"]
user = "postgres"
schedule = "0 0 1 1 *"
secrets.key = "/etc/hamgr/job.key"

[group.alone]
nodes = ["n1", "n2", "n3"]
job = [{{ name = "often", command = "/bin/true", user = "root", schedule = "every 10s" }}]

[group.timer]
nodes = ["n1", "n2", "n3"]
stop_within = "15s"
service = [{{ name = "timer", driver = "systemd", unit = "endless.timer" }}]
"""


@pytest.fixture(scope="module", autouse=True)
def configured(installed):
    for node in installed.nodes:
        node.write("/usr/local/lib/endless.py", ENDLESS)
        node.write("/etc/hamgr/job.key", "hunter2\n", 0o600)
        units = "/etc/systemd/system/endless"
        node.write(
            f"{units}.timer", "[Timer]\nOnActiveSec=1ms\nOnUnitInactiveSec=1s\nAccuracySec=1ms\n"
        )
        node.write(f"{units}.service", f"[Service]\nExecStart={PROGRAM} timer\nTimeoutStopSec=2\n")
    first = installed.nodes[0]
    first.write("/etc/hamgr/hamgr.toml", first.read("/etc/hamgr/hamgr.toml") + GROUPS)
    first.run("hamgr config apply --yes")
    installed.wait_healthy()


def job(node, name):
    jobs = map(json.loads, node.run("hamgr job list --json").splitlines())
    return next(each for each in jobs if each["name"] == name)


def periods(node, log):
    """Return the time of each run's last activity, by the time of its start."""
    return dict(map(float, line.split()) for line in node.read(f"/var/log/{log}").split("\n")[:-1])


def wait_running(nodes, log):
    now = time.monotonic()
    return wait_for(
        lambda: [node for node in nodes if max(periods(node, log).values(), default=0) > now],
        f"a run of the {log}",
    )[0]


def assert_no_overlap(cluster, log):
    runs = sorted(each for node in cluster.nodes for each in periods(node, log).items())
    assert len(runs) > 1 and all(a[1] < b[0] for a, b in pairwise(runs)), runs


def test_any_node_runs_a_job_on_the_primary_and_sees_its_failure(cluster):
    primary = cluster.holder()
    first, second = cluster.others(primary)
    schema = "CREATE TABLE divisor (n int); CREATE VIEW v AS SELECT 1 / count(*) FROM divisor"
    first.run(f"hamgr job run crm/sql -- '{schema}'")
    failed = first.attempt("hamgr job run crm/sql")
    try:
        assert failed.returncode == 1 and "division by zero" in failed.stdout, failed
        run = json.loads(first.run("hamgr job run --json crm/sql -- 'SELECT pg_is_in_recovery()'"))
        assert (run["node"], run["output"]) == (primary.name, "f")
        assert "job_failed" in problem_codes(second)
        public = primary.attempt("hamgr status --json").stdout + primary.journal("-u", "hamgr")
        assert "crm/sql" in public and "division" not in public
    finally:
        first.run("hamgr job run crm/sql -- 'INSERT INTO divisor VALUES (1)'")
        first.run("hamgr job run crm/sql")
    journal = primary.journal("-u", "hamgr-job-crm:sql.service")
    assert "***" in journal and "hunter2" not in journal
    assert "crm/sql" in second.attempt("hamgr status").stdout


def test_a_schedule_repeats_a_job(cluster):
    for _ in range(2):
        last = job(cluster.nodes[0], "often")["last_success"]
        wait_for(lambda: job(cluster.nodes[0], "often")["last_success"] != last, "a run")  # noqa: B023


def test_the_unit_of_a_timer_stops_with_its_group(cluster):
    old = wait_running(cluster.nodes, "timer")
    old.run("hamgr switchover timer --yes")
    wait_running(cluster.others(old), "timer")
    assert_no_overlap(cluster, "timer")


def test_the_timer_of_a_frozen_agent_is_stopped_before_the_next_holder_starts(cluster):
    old = wait_running(cluster.nodes, "timer")
    FAULTS["frozen-agent"](old)
    wait_running(cluster.others(old), "timer")
    assert_no_overlap(cluster, "timer")


FAULTS = {
    "switchover": lambda node: node.run("hamgr switchover crm --yes"),
    "frozen-agent": lambda node: node.signal(node.processes("hamgr agent"), signal.SIGSTOP),
    "partition": lambda node: node.site.partition(node.name),
    "power-cut": lambda node: node.power_off(),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_an_interrupted_run_is_repeated_without_overlap(cluster, writer, fault):
    old = cluster.holder()
    old.run("hamgr job run --no-wait crm/endless")
    wait_running([old], "job")
    FAULTS[fault](old)
    new = wait_running(cluster.others(old), "job")
    new.run("hamgr job cancel crm/endless")
    assert not new.processes("endless.py job")
    assert_no_overlap(cluster, "job")
    runs = [(run["trigger"], run["state"]) for run in job(new, "endless")["runs"][-2:]]
    assert runs == [("request", "interrupted"), ("catch-up", "cancelled")]
