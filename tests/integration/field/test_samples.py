"""Each shipped configuration runs, fails over, and loses no data."""

import json
import os
import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from hamgr.model.types import MILLISECOND
from tests.integration.field.support import (
    INTERVAL,
    active_nodes,
    cluster_status,
    field_lab,
    wait_until,
)
from tests.lab import config_text
from tests.lab.lab import Lab
from tests.lab.node import AGENT
from tests.lab.spec import CLIENT, VIP

pytestmark = pytest.mark.nightly


ROOT = Path(__file__).parents[3]
WRITER = """[Service]
ExecStart=/bin/sh -c 'while :; do cut -d" " -f1 /proc/uptime >>{here}/%N; sleep .1; done'
ExecStop=/bin/sleep 2
"""
"""A service that takes a while to stop, and records when it writes."""
KEYS = 1000


@contextmanager
def running_sample(sample: str, prepare=lambda lab: None, **options) -> Iterator[Lab]:
    """Run a sample on every node. Only its addresses, paths and heartbeat interval are replaced."""
    text = (ROOT / sample).read_text()
    for old, new in {
        "10.0.0.": "10.77.1.",
        "10.1.0.": "10.77.2.",
        "2001:db8::": "fd77:1::",
        "eth0": "ring1",
        "/etc/hamgr/hooks": str(ROOT / "etc/hooks"),
    }.items():
        text = text.replace(old, new)
    text = re.sub(r"^\[heartbeat\]\n(.+\n)*", "", text, flags=re.M)
    groups = text[text.index("\n[group.") :]
    with field_lab("sample", agents=False, custom_groups=groups, **options) as lab:
        text = text.replace("/etc/hamgr/cluster.key", str(lab.directory / config_text.KEY))
        heartbeat = f'[heartbeat]\ninterval = "{INTERVAL // MILLISECOND}ms"\n'
        lab.nodes["n1"].configuration.write_text(f"{text}\n{heartbeat}")
        prepare(lab)
        with environment(lab.nodes["n1"].environment() if lab.spec.systemd else {}):
            for name in lab.nodes:
                lab.start_agent(name)
        lab.wait_settled(120)
        wait_until(lambda: cluster_status(lab, "n1")["health"] == "healthy", "a healthy cluster")
        yield lab


@contextmanager
def environment(variables: dict[str, str]) -> Iterator[None]:
    """Pass on what systemctl in a hook needs to reach the node's systemd from outside."""
    added = {name: value for name, value in variables.items() if name.startswith("SYSTEMCTL")}
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            del os.environ[name]


def wait_moved(lab: Lab, group: str, former: str) -> str:
    def moved() -> list[str]:
        nodes = active_nodes(lab, group)
        return [] if former in nodes else nodes

    return wait_until(moved, f"{group} leaves {former}", 120)[0]


def assert_partition_leaves_one_writer(lab: Lab, group: str) -> None:
    def writes(node: str) -> list[float]:
        file = lab.nodes[node].local_dir / "app"
        return list(map(float, file.read_text().split())) if file.exists() else []

    (former,) = active_nodes(lab, group)
    wait_until(lambda: writes(former), "the first holder writes")
    lab.isolate(former)
    holder = wait_moved(lab, group, former)
    wait_until(lambda: len(writes(holder)) > 5, "the next holder writes")
    assert max(writes(former)) < min(writes(holder))
    with lab.probe() as client:
        assert client.wait_served(60) == holder


def test_hook_sample_never_runs_its_service_twice():
    with running_sample(
        "etc/examples/hooks.toml", systemd=True, units={"app.service": WRITER}
    ) as lab:
        assert_partition_leaves_one_writer(lab, "crm")


def test_units_sample_keeps_its_groups_apart_and_never_runs_a_unit_twice():
    units = {"app.service": WRITER, "batch.service": WRITER}
    with running_sample("etc/examples/systemd-units.toml", systemd=True, units=units) as lab:
        assert_partition_leaves_one_writer(lab, "crm")
        (batch,) = wait_until(lambda: active_nodes(lab, "batch"), "the batch job runs")
        assert batch not in active_nodes(lab, "crm")


def test_load_balancer_sample_moves_the_vip_away_from_a_broken_haproxy():
    with running_sample("etc/examples/load-balancer.toml", systemd=True) as lab:
        (former,) = active_nodes(lab, "front")
        lab.output(former, ["systemctl", "mask", "--now", "haproxy.service"])
        holder = wait_moved(lab, "front", former)
        assert lab.output(holder, ["systemctl", "is-active", "haproxy.service"]) == "active\n"


def redis(lab: Lab, host: str, script: str) -> str:
    """Run commands from the client, and return the last line of the output."""
    command = f"({script}) | timeout 60 redis-cli -h {host} 2>&1 | tail -1"
    return lab.output(CLIENT, ["sh", "-c", command]).strip()


def write_replicated(lab: Lab, prefix: str) -> None:
    script = f"seq -f 'set {prefix}%g x' {KEYS}; echo wait 2 5000"
    wait_until(lambda: redis(lab, VIP, script) == "2", "both replicas have the keys", 120)


@contextmanager
def running_redis() -> Iterator[Lab]:
    folders = ("/etc/redis", "/var/lib/redis", "/var/log/redis", "/run/redis")
    paths = ("/etc/hosts", "/run/resource-agents", *folders)
    settings = Path("/etc/redis/redis.conf").read_text() + "bind 0.0.0.0\nprotected-mode no\n"

    def install(lab: Lab) -> None:
        for node in lab.nodes.values():
            file = node.private.copy_of("/etc/redis/redis.conf")
            file.write_text(settings)
            file.chmod(0o644)

    with running_sample("etc/examples/redis.toml", private_paths=paths, prepare=install) as lab:
        yield lab


def redis_pid(lab: Lab, node: str) -> int:
    return int(lab.nodes[node].private.copy_of("/run/redis/redis-server.pid").read_text())


def test_crashed_redis_primary_waits_for_a_replica_or_an_operator():
    def run(*arguments: str) -> None:
        result = lab.hamgr("n1", *arguments)
        assert result.returncode == 0, result

    def crash_without_replicas(primary: str, replicas: list[str]) -> None:
        for node in replicas:
            run("standby", node, "--yes")
        refusals = lab.nodes[primary].log(AGENT).read_text().count("has crashed")
        os.kill(redis_pid(lab, primary), signal.SIGKILL)
        wait_until(
            lambda: lab.nodes[primary].log(AGENT).read_text().count("has crashed") > refusals + 1,
            "refused promotions",
        )
        wait_until(lambda: "accept-loss" in str(cluster_status(lab, "n1")["problems"]), "advice")
        assert not active_nodes(lab, "db")

    with running_redis() as lab:
        write_replicated(lab, "a")
        (first,) = active_nodes(lab, "db")
        second, third = sorted(lab.nodes.keys() - {first})
        crash_without_replicas(first, [second, third])
        run("resume", second)
        assert wait_moved(lab, "db", first) == second
        assert redis(lab, VIP, "echo dbsize") == str(KEYS)

        crash_without_replicas(second, [first])
        run("database", "accept-loss", "db", second, "--yes")
        wait_until(lambda: redis(lab, VIP, "echo set b x") == "OK", "a write")


def test_redis_sample_keeps_replicated_keys_after_a_crash_and_a_power_cut():
    with running_redis() as lab:
        findings = json.loads(lab.hamgr("n1", "doctor", "--json").stdout)["findings"]
        levels = {found["severity"] for found in findings if found["check"] == "services"}
        assert levels == {"ok"}, findings
        write_replicated(lab, "a")
        (first,) = active_nodes(lab, "db")
        os.kill(redis_pid(lab, first), signal.SIGKILL)
        second = wait_moved(lab, "db", first)
        assert redis(lab, VIP, "echo dbsize") == str(KEYS)

        write_replicated(lab, "b")
        lab.crash(second)
        wait_moved(lab, "db", second)
        assert redis(lab, VIP, "echo dbsize") == str(2 * KEYS)
