"""The OCF driver with Debian's resource agents and real services."""

import asyncio
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamgr.drivers.ocf.agent import ResourceAgent
from hamgr.drivers.ocf.catalogue import AgentCatalogue
from hamgr.model.types import SECOND, ObservedState
from tests.integration.ocf.ocf_service import Service, serve
from tests.support.netns import Segment, eventually
from tests.unit.drivers.hook_driver import written

pytestmark = pytest.mark.nightly


VIP = "10.0.0.100"


def dummy(tmp_path: Path, **parameters: str) -> ResourceAgent:
    return ResourceAgent(
        name="ocf:pacemaker:Dummy", parameters={"state": str(tmp_path / "state"), **parameters}
    )


async def killed(pid: int) -> None:
    """Kill a daemon and wait until it is reaped, because agents treat a zombie as running."""
    os.killpg(os.getpgid(pid), signal.SIGKILL)
    await asyncio.to_thread(eventually, lambda: not Path(f"/proc/{pid}").exists())


async def check_lifecycle(service: Service) -> None:
    """Check the idempotent lifecycle that the OCF resource agent API requires (section 3.4)."""
    assert await service.found() == (True, ObservedState.STOPPED)
    assert (await service.run("stop")).ok, "stopping a stopped service succeeds"
    for _ in range(2):
        result = await service.run("start")
        assert result.ok, result
        assert await service.found("monitor") == (True, ObservedState.STARTED)
    assert await service.found() == (True, ObservedState.STARTED)
    for _ in range(2):
        result = await service.run("stop")
        assert result.ok, result
        assert await service.found("monitor") == (False, ObservedState.STOPPED)


def test_metadata_of_every_installed_agent_is_parsed() -> None:
    """resource-agents 4.12 and pacemaker-resource-agents 2.1.5 contain 154 agents."""
    catalogue = AgentCatalogue()
    agents = {name: catalogue.metadata(name) for name in catalogue.names()}
    assert len(agents) >= 150
    assert all(agent.supports("start") and agent.supports("stop") for agent in agents.values())
    assert sum(agent.promotable for agent in agents.values()) >= 13
    pgsql = agents["ocf:heartbeat:pgsql"]
    assert pgsql.promotable and pgsql.supports("notify")
    assert pgsql.advised_timeout("start") == 120 * SECOND


def test_dummy_lifecycle(tmp_path: Path) -> None:
    serve(tmp_path, dummy(tmp_path), check_lifecycle)


def test_monitor_detects_a_stopped_dummy(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        assert (await service.run("start")).ok
        (tmp_path / "state").unlink()
        result = await service.run("monitor")
        assert (result.ok, result.found, result.reason) == (
            False,
            ObservedState.STOPPED,
            "not running (exit status 7)",
        )

    serve(tmp_path, dummy(tmp_path), scenario)


def test_slow_dummy_times_out(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        result = await service.run("start", SECOND)
        assert not result.ok and result.reason.startswith("no answer in 1 s")

    serve(tmp_path, dummy(tmp_path, op_sleep="60"), scenario)


def test_local_file_system_is_not_mounted_as_a_clone(tmp_path: Path) -> None:
    """The agent refuses because of the clone variables, and the start is not retried."""

    async def scenario(service: Service) -> None:
        result = await service.run("start")
        assert (result.ok, result.found) == (False, ObservedState.ABSENT)
        assert "NOT cluster-aware" in result.reason

    (tmp_path / "disk").touch()
    serve(
        tmp_path,
        ResourceAgent(
            name="ocf:heartbeat:Filesystem",
            clone=True,
            parameters={
                "device": f"{tmp_path}/disk",
                "directory": f"{tmp_path}/mnt",
                "fstype": "ext4",
                "options": "loop",
            },
        ),
        scenario,
    )


# ---- Promotion


@pytest.mark.affected
def test_stateful_is_promoted_and_demoted_and_sets_scores(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        assert await service.found() == (True, ObservedState.STOPPED)
        assert (await service.run("start")).ok
        assert await service.found("monitor", active=False) == (True, ObservedState.STARTED)
        assert await service.found("monitor", active=True) == (False, ObservedState.STARTED)
        assert (await service.run("promote")).ok
        assert await service.found("monitor", active=True) == (True, ObservedState.PROMOTED)
        assert await service.found("monitor", active=False) == (False, ObservedState.PROMOTED)
        assert await service.found() == (True, ObservedState.PROMOTED)
        assert (await service.run("demote")).ok
        assert await service.found() == (True, ObservedState.STARTED)
        assert (await service.run("stop")).ok
        assert await service.found() == (True, ObservedState.STOPPED)
        assert [event.score for event in service.scores] == [5, 10, 5, -1]
        assert "start" in notified(tmp_path) and "promote" in notified(tmp_path)

    serve(
        tmp_path,
        ResourceAgent(
            name="ocf:pacemaker:Stateful",
            promotable=True,
            notify=True,
            parameters={"state": str(tmp_path / "state"), "envfile": str(tmp_path / "env")},
        ),
        scenario,
    )


def notified(tmp_path: Path) -> set[str]:
    """Return the actions for which Stateful received a post-notification."""
    calls = (tmp_path / "env").read_text().split("###\n")
    return {
        line.partition("=")[2]
        for call in calls
        if "OCF_RESKEY_CRM_meta_notify_type=post" in call
        for line in call.splitlines()
        if line.startswith("OCF_RESKEY_CRM_meta_notify_operation=")
    }


# ---- IP addresses


@pytest.fixture
def lan() -> Iterator[Segment]:
    with Segment("n1", "client") as segment:
        yield segment


def on_node(lan: Segment, tmp_path: Path, parameters: dict[str, str], scenario) -> None:
    lan.call(
        "n1",
        serve,
        tmp_path,
        ResourceAgent(name="ocf:heartbeat:IPaddr2", parameters=parameters),
        scenario,
    )


async def starts(service: Service) -> None:
    assert await service.found() == (True, ObservedState.STOPPED)
    for _ in range(2):
        result = await service.run("start")
        assert result.ok, result
    assert await service.found("monitor") == (True, ObservedState.STARTED)


async def stops(service: Service) -> None:
    for _ in range(2):
        assert (await service.run("stop")).ok
    assert await service.found() == (True, ObservedState.STOPPED)


def test_ipaddr2_adds_and_removes_an_address(lan: Segment, tmp_path: Path) -> None:
    parameters = {"ip": VIP, "cidr_netmask": "24", "nic": "eth0"}
    on_node(lan, tmp_path, parameters, starts)
    lan.run("client", "ping", "-c1", "-W5", VIP)
    assert lan.has("n1", VIP)
    on_node(lan, tmp_path, parameters, stops)
    assert not lan.has("n1", VIP)


@pytest.mark.parametrize(
    "parameters, reason",
    [
        (
            {},
            "not configured correctly (exit status 6): IP address (the ip parameter) is mandatory",
        ),
        (
            {"ip": "10.0.0.300"},
            "not configured correctly (exit status 6): IP address [10.0.0.300] not valid. / "
            "[findif] failed",
        ),
    ],
)
def test_agent_error_for_invalid_parameters_is_reported(
    lan: Segment, tmp_path: Path, parameters: dict[str, str], reason: str
) -> None:
    async def scenario(service: Service) -> None:
        result = await service.run("start")
        assert (result.ok, result.reason) == (False, reason)

    on_node(lan, tmp_path, parameters, scenario)


# ---- Load balancers and web servers

NGINX = """
error_log {0}/error.log;
pid {0}/pid;
events {{ }}
http {{
  access_log off;
  server {{
    listen unix:{0}/web.sock;
    return 200 hello;
  }}
}}
"""
"""Each directive is on its own line, because the agent finds `pid` with awk."""
HAPROXY = """
global
  maxconn 10
defaults
  mode http
  timeout client 5s
  timeout connect 5s
  timeout server 5s
frontend web
  bind {0}/web.sock
  http-request return status 200 content-type text/plain string hello
"""


def nginx(tmp_path: Path) -> ResourceAgent:
    (tmp_path / "conf").write_text(NGINX.format(tmp_path))
    return ResourceAgent(
        name="ocf:heartbeat:nginx",
        parameters={"configfile": str(tmp_path / "conf"), "httpd": "/usr/sbin/nginx"},
    )


def haproxy(tmp_path: Path) -> ResourceAgent:
    """Use the generic agent "anything", because Debian has none for HAProxy."""
    (tmp_path / "conf").write_text(HAPROXY.format(tmp_path))
    return ResourceAgent(
        name="ocf:heartbeat:anything",
        parameters={
            "binfile": "/usr/sbin/haproxy",
            "cmdline_options": f"-db -f {tmp_path}/conf",
            "pidfile": str(tmp_path / "pid"),
            "logfile": str(tmp_path / "log"),
        },
    )


@pytest.mark.parametrize("agent", [nginx, haproxy])
def test_server_lifecycle(tmp_path: Path, agent) -> None:
    serve(tmp_path, agent(tmp_path), check_lifecycle)


@pytest.mark.affected("driver:ocf")
@pytest.mark.parametrize(
    "agent, found", [(nginx, ObservedState.STOPPED), (haproxy, ObservedState.FAILED)]
)
def test_dead_server_is_detected_and_restarted(tmp_path: Path, agent, found) -> None:
    """The agent "anything" reports a stale PID file as a failure."""

    async def scenario(service: Service) -> None:
        result = await service.run("start")
        assert result.ok, result
        pid = int(await written(tmp_path / "pid"))
        await killed(pid)
        # unlike a port, a socket file is not released
        (tmp_path / "web.sock").unlink(missing_ok=True)
        assert await service.found("monitor") == (False, found)
        assert (await service.run("start")).ok
        assert await service.found("monitor") == (True, ObservedState.STARTED)
        assert (await service.run("stop")).ok

    serve(tmp_path, agent(tmp_path), scenario)


def test_server_configuration_error_is_reported(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        (tmp_path / "conf").write_text("nonsense;")
        result = await service.run("start")
        assert not result.ok and result.reason.startswith("not installed (exit status 5): ")
        assert 'unknown directive "nonsense"' in result.reason

    serve(tmp_path, nginx(tmp_path), scenario)


def test_missing_server_is_probed_as_stopped_and_fails_to_start(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        result = await service.run("probe")
        assert (result.ok, result.found) == (True, ObservedState.STOPPED)
        assert not (await service.run("start")).ok

    serve(
        tmp_path,
        ResourceAgent(
            name="ocf:heartbeat:nginx",
            parameters={"httpd": "/usr/sbin/none", "configfile": "/nonexistent"},
        ),
        scenario,
    )
