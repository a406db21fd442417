"""Limits end only work that hangs, and unsafe services and jobs are refused."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.integration.install.nodes import wait_for
from tests.integration.mariadb.cluster import Galera
from tests.lab.spec import LabError
from tests.soak.faults import KINDS

pytestmark = pytest.mark.nightly

GROUP = '[group.extra]\nnodes = ["n1"]\n'
UNIT = """\
[[group.extra.service]]
name = "app"
driver = "systemd"
unit = "extra.service"
start_timeout = "6s"
"""
WRITE = "dd if=/dev/zero of=/var/tmp/slow bs=4k count=256 oflag=dsync status=none"
WRITE_FOR_15_S = f"timeout 15 sh -c 'while {WRITE}; do :; done'"


@contextmanager
def unit(cluster: Galera, keys: str) -> Iterator[None]:
    file = "/etc/systemd/system/extra.service"
    cluster.nodes[0].write(file, f"[Service]\n{keys}\n")
    cluster.nodes[0].run("systemctl daemon-reload")
    try:
        yield
    finally:
        cluster.nodes[0].run(f"rm {file}; systemctl daemon-reload")


def test_server_that_hangs_while_it_starts_is_restarted(mariadb: Galera):
    replica = mariadb.replicas()[-1]
    frozen = replica.run(
        "kill -KILL $(pidof mariadbd)\n"
        "until pid=$(pgrep -f '^/usr/sbin/mariadbd .*transaction_read_only'); do sleep 0.02; done\n"
        "kill -STOP $pid; echo $pid"
    ).strip()
    wait_for(lambda: replica.attempt(f"test -d /proc/{frozen}").returncode, "the kill", 300)
    mariadb.wait_replicating()


def test_primary_with_a_tenth_of_a_core_loses_nothing(mariadb: Galera):
    fault = KINDS["cpu-quota"]
    undo = fault.inject(mariadb, mariadb.holder())
    try:
        time.sleep(fault.onset_s)
        mariadb.wait_written()
    finally:
        undo()
    mariadb.assert_recovered()


def test_start_that_makes_progress_outlasts_its_timeout(mariadb: Galera):
    keys = f"Type=oneshot\nRemainAfterExit=yes\nUser=nobody\nExecStart=-{WRITE_FOR_15_S}"
    with unit(mariadb, keys):
        try:
            mariadb.change("[group.crm]\n", f"{GROUP}{UNIT}[group.crm]\n")
            assert mariadb.nodes[0].run("journalctl -u extra | grep -c Starting").strip() == "1"
            mariadb.nodes[0].run("systemctl is-active extra")
        finally:
            mariadb.nodes[0].run("hamgr config rollback --yes; rm /var/tmp/slow")


def test_unsafe_unit_and_job_are_refused(mariadb: Galera):
    with (
        unit(mariadb, "ExecStart=/bin/sh -c 'exec docker run app'"),
        pytest.raises(LabError, match="docker run"),
    ):
        mariadb.change("[group.crm]\n", f"{GROUP}{UNIT}[group.crm]\n")
    job = 'job = [{ name = "cron", command = "/bin/true" }]\n'
    with pytest.raises(LabError, match=r"job\[0\]\.user"):
        mariadb.change("[group.crm]\n", f"{GROUP}{job}[group.crm]\n")
