"""Tests of the real agent with the shipped units, a real systemd and a real ZooKeeper server.

The cluster usually has a single node, so that node forms a quorum by itself.
"""

import json
import shlex

import pytest

from hamgr.adapters.process.cgroup import NO_SESSION
from tests.integration.agent.machine import zookeeper
from tests.integration.systemd.systemd_node import SystemdNode
from tests.integration.systemd.units import Sessions, detach, install
from tests.support.netns import eventually

pytestmark = pytest.mark.nightly


VIP = "10.0.0.100"
CONFIG = f"""\
[cluster]
name = "solo"
zookeeper = ["127.0.0.1:2181"]
key_file = "/etc/hamgr/cluster.key"

[node.node]
addresses = ["10.0.0.1"]

[group.crm]
nodes = ["node"]
vips = ["{VIP}/24"]

[[group.crm.service]]
name = "app"
promote = ["/bin/sh", "-c", "env > /run/promoted; grep CapBnd /proc/self/status >> /run/promoted"]
demote = ["/bin/true"]
"""
SHORT_TIMEOUTS = "[Service]\nWatchdogSec=1\nTimeoutAbortSec=1\nRestartSec=100ms\n"
BOOT_S = 60
CLEANUP_DONE = "cleanup of cluster solo"


@pytest.fixture
def booted(tmp_path):
    """A booted node on which hamgr is installed but the agent is not started."""
    with SystemdNode(tmp_path) as container, zookeeper(container, "node", tmp_path / "zookeeper"):
        container.install("-m hamgr", SHORT_TIMEOUTS)
        settings = container.root / "etc/hamgr"
        settings.mkdir(exist_ok=True)
        (settings / "hamgr.toml").write_text(CONFIG)
        (settings / "cluster.key").write_text("00" * 32 + "\n")
        (settings / "cluster.key").chmod(0o600)
        container.boot()
        container.do("systemctl", "enable", "--now", "hamgr-deadman.socket")
        yield container


@pytest.fixture
def node(booted):
    booted.do("systemctl", "start", "hamgr.service")
    wait_until_active(booted)
    return booted


def show(node, name: str) -> str:
    return node.do("systemctl", "show", "--value", f"--property={name}", "hamgr.service")


def wait_until_active(node) -> None:
    def active() -> bool:
        return node.has("node", VIP) and "active" in show(node, "StatusText")

    eventually(active, within_s=BOOT_S)


def log(node, *filters: str) -> str:
    return node.do("journalctl", "--quiet", "-o", "cat", *filters)


@pytest.mark.ci
def test_agent_becomes_ready_with_deadman_in_own_unit(node):
    assert show(node, "ActiveState") == "active"
    assert "own unit" in log(node, "-u", "hamgr.service")
    started = json.loads(node.do("journalctl", "-o", "json", "-n", "1", "HAMGR_REASON=ACTIVE"))
    assert started["HAMGR_GROUP"] == "crm"
    assert started["HAMGR_EPOCH"].isdigit()
    # The status is not healthy before the agent's first search for replaced files.
    status = node.do("/opt/hamgr/bin/hamgr", "status", "--verbose", "--wait", str(BOOT_S))
    assert "deadline, deadman, lifetime" in status


def test_status_is_degraded_when_deadman_socket_is_missing(node):
    node.do("systemctl", "stop", "hamgr.service", "hamgr-deadman.socket")
    node.do("rm", "-f", "/run/hamgr/deadman.sock")
    node.do("sed", "-i", "s/ hamgr-deadman.socket//", "/etc/systemd/system/hamgr.service")
    node.do("systemctl", "daemon-reload")
    node.do("systemctl", "start", "hamgr.service")
    wait_until_active(node)
    status = node.do("/opt/hamgr/bin/hamgr", "status", "--verbose", check=False)
    assert "deadman (child)" in status and "degraded" in status
    assert "hamgr-deadman.socket" in status


def test_agent_restarts_until_node_address_appears(booted):
    """The host name is not in the configuration, so only the address identifies the node."""
    booted.do("sed", "-i", 's/node.node/node.n1/; s/"node"/"n1"/', "/etc/hamgr/hamgr.toml")
    booted.ip("node", "address del 10.0.0.1/24 dev eth0")
    booted.do("systemctl", "start", "hamgr.service", check=False)
    eventually(lambda: int(show(booted, "NRestarts")) > 1, within_s=BOOT_S)
    assert not booted.has("node", VIP)
    booted.ip("node", "address add 10.0.0.1/24 dev eth0")
    wait_until_active(booted)


def test_hook_has_no_notify_socket_and_no_extra_capabilities(node):
    promoted = node.do("cat", "/run/promoted")
    assert "HAMGR_GROUP=crm" in promoted
    assert NO_SESSION in promoted.splitlines()
    assert "NOTIFY_SOCKET" not in promoted
    # KILL, SETGID, SETUID, NET_BIND_SERVICE, NET_ADMIN, NET_RAW and SYS_NICE, as in hamgr.service.
    allowed = sum(1 << number for number in (5, 6, 7, 10, 12, 13, 23))
    assert f"CapBnd:\t{allowed:016x}" in promoted


@pytest.mark.parametrize("whom", [pytest.param("main", marks=pytest.mark.ci), "all"])
def test_killed_agent_loses_vip_to_deadman_and_restarts(node, whom):
    before = show(node, "MainPID")
    node.do("systemctl", "kill", f"--kill-whom={whom}", "--signal=KILL", "hamgr.service")
    eventually(lambda: "verified" in log(node, "-u", "hamgr-deadman@*"))
    eventually(lambda: show(node, "MainPID") not in ("0", before), within_s=BOOT_S)
    assert CLEANUP_DONE in log(node, "-u", "hamgr.service"), "ExecStopPost= must run the cleanup"
    wait_until_active(node)


def test_frozen_agent_loses_vip_and_is_restarted_by_watchdog(node):
    before = show(node, "MainPID")
    node.do("systemctl", "kill", "--kill-whom=main", "--signal=STOP", "hamgr.service")
    eventually(lambda: not node.has("node", VIP))
    eventually(lambda: show(node, "MainPID") not in ("0", before), within_s=BOOT_S)
    wait_until_active(node)


def test_cleanup_extends_stop_timeout_for_slow_services(node):
    """The demote hook takes longer than TimeoutStopSec=, which also limits ExecStopPost=."""
    node.do(
        "sh",
        "-c",
        "printf '#!/bin/sh\\ntest ! -e /run/slow || sleep 12\\n' >/run/demote && "
        "chmod +x /run/demote && sed -i s,/bin/true,/run/demote, /etc/hamgr/hamgr.toml && "
        "printf '[Service]\\nTimeoutStopSec=6\\n' >/etc/systemd/system/hamgr.service.d/z.conf "
        "&& systemctl daemon-reload && touch /run/slow",
    )
    node.do("systemctl", "kill", "--kill-whom=main", "--signal=KILL", "hamgr.service")
    eventually(
        lambda: (
            CLEANUP_DONE in log(node, "-u", "hamgr.service")
            or "timed out" in log(node, "-u", "hamgr.service")
        ),
        within_s=BOOT_S,
    )
    assert "timed out" not in log(node, "-u", "hamgr.service")
    node.do("rm", "/run/slow")
    wait_until_active(node)


def test_restart_leaves_cluster_cleanly_and_rejoins(node):
    node.do("systemctl", "restart", "hamgr.service")
    assert log(node, "HAMGR_REASON=LEFT")
    assert show(node, "NRestarts") == "0"
    wait_until_active(node)


def test_reload_checks_configuration_and_keeps_vip(node):
    node.do("systemctl", "reload", "hamgr.service")
    eventually(lambda: "matches the configuration in use" in log(node, "-u", "hamgr.service"))
    eventually(lambda: show(node, "ActiveState") == "active")
    assert node.has("node", VIP)


@pytest.mark.parametrize(
    "how",
    [
        ("systemctl", "restart", "hamgr.service"),
        ("systemctl", "kill", "--kill-whom=all", "--signal=KILL", "hamgr.service"),
    ],
    ids=["restart", "kill"],
)
def test_vip_survives_restart_and_crash_in_maintenance(node, how):
    node.do("/opt/hamgr/bin/hamgr", "maintenance", "on", "--yes")
    before = show(node, "MainPID")
    monitor = node.start("node", "ip", "monitor", "address", stdout=-1, text=True)
    node.do(*how)
    eventually(
        lambda: (
            show(node, "MainPID") not in ("0", before) and show(node, "ActiveState") == "active"
        ),
        within_s=BOOT_S,
    )
    monitor.kill()
    assert "Deleted" not in monitor.communicate()[0]
    assert node.has("node", VIP)


@pytest.fixture
def daemon(booted):
    """A node whose group has a hook service that leaves a daemon running, like a database."""
    text = CONFIG.replace("vips =", 'stop_within = "30s"\nvips =')
    (booted.root / "etc/hamgr/hamgr.toml").write_text(
        text
        + """
[[group.crm.service]]
name = "daemon"
start = ["/bin/sh", "-c", "sleep infinity >/dev/null 2>&1 & echo $! >/run/daemon"]
stop = ["/bin/sh", "-c", "kill $(cat /run/daemon) && echo stopped >>/run/stops; true"]
monitor = { command = ["/bin/sh", "-c", "kill -0 $(cat /run/daemon)"], interval = "200ms" }
"""
    )
    booted.do("systemctl", "start", "hamgr.service")
    wait_until_active(booted)
    return booted


def wait_for_new_agent(node, before: str) -> None:
    eventually(
        lambda: (
            show(node, "MainPID") not in ("0", before) and show(node, "ActiveState") == "active"
        ),
        within_s=BOOT_S,
    )


@pytest.mark.parametrize(
    "how",
    [("restart",), ("kill", "--kill-whom=main", "--signal=KILL")],
    ids=["restart", "kill"],
)
def test_service_survives_agent_in_maintenance(daemon, how):
    """This allows hamgr to be upgraded while a database keeps running."""
    node, process = daemon, daemon.do("cat", "/run/daemon")
    node.do("/opt/hamgr/bin/hamgr", "maintenance", "on", "--yes")
    before = show(node, "MainPID")
    node.do("systemctl", *how, "hamgr.service")
    wait_for_new_agent(node, before)
    node.do("/opt/hamgr/bin/hamgr", "maintenance", "off", "--yes")
    wait_until_active(node)
    assert node.do("cat", "/run/daemon") == process
    node.do("kill", "-0", process)


def test_services_of_killed_agent_are_stopped_cleanly(daemon):
    node, before = daemon, show(daemon, "MainPID")
    node.do("rm", "-f", "/run/stops")
    node.do("systemctl", "kill", "--kill-whom=main", "--signal=KILL", "hamgr.service")
    wait_for_new_agent(node, before)
    assert node.do("cat", "/run/stops").startswith("stopped"), "the stop hook must have run"
    wait_until_active(node)


UNIT, HOOK, JOB, OTHER_GROUP, LOGIN = range(2001, 2006)
"""The arguments of sleep(1) that identify the daemons."""


@pytest.fixture
def sessions(booted, request):
    """A node whose services have each left a daemon in a session (rule 14.8).

    The hook's stop command fails while its daemon runs. The group `other` is never killed. The
    absent voter makes the agent depend on a ZooKeeper lease, because a single node's never expires.
    """
    command = shlex.join(detach(f"sleep {UNIT}"))
    install(booted, {"app": f"Type=oneshot\nRemainAfterExit=yes\nExecStart={command}"})
    job = ["/bin/sh", "-c", f"{shlex.join(detach(f'sleep {JOB}'))}; sleep $0"]
    stop_within = getattr(request, "param", "3s")
    (booted.root / "etc/hamgr/hamgr.toml").write_text(
        CONFIG.replace("vips =", f'stop_within = "{stop_within}"\nvips =')
        + f"""
[[group.crm.service]]
name = "unit"
driver = "systemd"
unit = "app.service"

[[group.crm.service]]
name = "hook"
start = {json.dumps(detach(f"sleep {HOOK}"))}
stop = ["/bin/sh", "-c", "! pgrep -f '^sleep {HOOK}'"]

[[group.crm.job]]
name = "job"
user = "root"
command = {json.dumps(job)}

[node.absent]
addresses = ["10.0.0.99"]

[heartbeat]
failure_timeout = "2s"

[group.other]
nodes = ["node"]
stop_within = "0s"

[[group.other.service]]
name = "hook"
start = {json.dumps(detach(f"sleep {OTHER_GROUP}"))}
stop = ["/bin/true"]
"""
    )
    # Without the watchdog, a frozen agent gets no cleanup, and only the deadman acts.
    (booted.root / "etc/systemd/system/hamgr.service.d/z.conf").write_text(
        "[Service]\nWatchdogSec=0\nRestart=no\n"
    )
    booted.do("systemctl", "daemon-reload")
    booted.do("systemctl", "start", "hamgr.service")
    made = Sessions(booted)
    made.log_in(f"setsid --fork sleep {LOGIN}")
    for number in (UNIT, HOOK, OTHER_GROUP, LOGIN):
        made.wait_for(number)
    wait_until_active(booted)
    return made


def run_job(node, seconds: str, *options: str) -> None:
    node.do("/opt/hamgr/bin/hamgr", "job", "run", "crm/job", *options, "--", seconds)


def test_deadman_of_frozen_agent_kills_daemons_in_sessions(booted, sessions):
    run_job(booted, "infinity", "--no-wait")
    sessions.wait_for(JOB)
    # The job's supervisor would otherwise end the daemon itself.
    booted.do("systemctl", "kill", "--kill-whom=main", "--signal=STOP", "hamgr-job-*")
    booted.do("systemctl", "kill", "--kill-whom=main", "--signal=STOP", "hamgr.service")
    eventually(lambda: not any(map(sessions.daemons, (UNIT, HOOK, JOB))), within_s=BOOT_S)
    eventually(lambda: "in login sessions" in log(booted, "-u", "hamgr-deadman@*"))
    assert sessions.daemons(OTHER_GROUP) and sessions.daemons(LOGIN)


@pytest.mark.parametrize("sessions", ["10m"], indirect=True)
def test_cleanup_of_killed_agent_ends_daemons_in_sessions(booted, sessions):
    """The long `stop_within` keeps the deadman from killing them."""
    booted.do("systemctl", "kill", "--kill-whom=main", "--signal=KILL", "hamgr.service")
    eventually(lambda: show(booted, "ActiveState") == "failed", within_s=BOOT_S)
    assert not sessions.daemons(UNIT) and not sessions.daemons(HOOK)
    assert sessions.daemons(OTHER_GROUP) and sessions.daemons(LOGIN)


def test_job_may_use_a_session_and_its_daemon_ends_without_its_supervisor(booted, sessions):
    run_job(booted, "4")  # The supervisor searches for escaped processes every second.
    assert not sessions.daemons(JOB)
    run_job(booted, "infinity", "--no-wait")
    sessions.wait_for(JOB)
    booted.do("systemctl", "kill", "--kill-whom=main", "--signal=KILL", "hamgr-job-*")
    eventually(lambda: not sessions.daemons(JOB), within_s=BOOT_S)
    assert all(map(sessions.daemons, (UNIT, HOOK, OTHER_GROUP, LOGIN)))


def test_status_shows_recent_journal_entries_of_killed_agent(node):
    node.do(
        "sh",
        "-c",
        "mkdir -p /run/systemd/system/hamgr.service.d && printf "
        "'[Service]\\nRestart=no\\nExecStopPost=\\n' "
        ">/run/systemd/system/hamgr.service.d/z.conf && systemctl daemon-reload",
    )
    node.do("logger", "--tag=hamgr", "--priority=user.err", "a disk\nis on fire")
    node.do("setpriv", "--reuid=65534", "logger", "--tag=hamgr", "--priority=user.err", "not root")
    node.do("systemctl", "kill", "--kill-whom=main", "--signal=KILL", "hamgr.service")
    eventually(lambda: show(node, "ActiveState") == "failed")
    eventually(lambda: "Failed with result" in log(node, "-u", "hamgr.service"))
    text = node.do("/opt/hamgr/bin/hamgr", "status", "--verbose", check=False)
    status = json.loads(node.do("/opt/hamgr/bin/hamgr", "status", "--json", check=False))
    entries = [(entry["level"], entry["by"], entry["text"]) for entry in status["recent_logs"]]
    assert entries[-1] == ("warning", "systemd", "hamgr.service: Failed with result 'signal'.")
    assert ("error", "hamgr", "a disk\nis on fire") in entries
    assert all(entry[2] != "not root" for entry in entries) and len(entries) <= 6
    assert all(entry["time"] in text for entry in status["recent_logs"])
    assert text.startswith(status["health"])
    assert text.index("a disk") < text.index("Failed with result")


def test_systemd_credential_is_readable_by_agent_and_root(booted):
    """The server has no SASL users. Its error shows that the agent has read the password."""
    node = booted
    (node.root / "etc/hamgr/hamgr.toml").write_text(
        CONFIG.replace(
            "[node.node]",
            '[zookeeper]\nuser = "hamgr"\npassword_file = "%d/zookeeper.password"\n\n[node.node]',
        )
    )
    node.do(
        "sh",
        "-c",
        "umask 077; echo correct-horse-battery >/etc/hamgr/secret; "
        "mkdir -p /run/systemd/system/hamgr.service.d && printf "
        "'[Service]\\nLoadCredential=zookeeper.password:/etc/hamgr/secret\\n' "
        ">/run/systemd/system/hamgr.service.d/z.conf && systemctl daemon-reload",
    )
    node.do("systemctl", "start", "hamgr.service")
    eventually(lambda: "JAAS" in log(node, "-u", "hamgr.service"), within_s=BOOT_S)
    pid = show(node, "MainPID").strip()
    assert node.do("readlink", f"/proc/{pid}/ns/mnt") == node.do("readlink", "/proc/1/ns/mnt"), (
        "the agent must share the host's mount namespace, so that mounts by hooks are visible"
    )
    assert "/etc/hamgr/hamgr.toml: ok" in node.do("/opt/hamgr/bin/hamgr", "config", "check")
    node.do("systemctl", "stop", "hamgr.service")
    checked = node.do("/opt/hamgr/bin/hamgr", "config", "check")
    assert "%d/zookeeper.password" in checked and "LoadCredential=" in checked
    checked = node.do(
        "systemd-run",
        "--pipe",
        "--wait",
        "--quiet",
        "-p",
        "LoadCredential=zookeeper.password:/etc/hamgr/secret",
        "/opt/hamgr/bin/hamgr",
        "config",
        "check",
    )
    assert "/etc/hamgr/hamgr.toml: ok" in checked


def test_fence_secret_from_credential_changes_only_on_restart(booted):
    """The fence command succeeds only if it receives the password that is in /run/today."""
    node = booted  # An agent that has already run would keep the applied configuration.
    (node.root / "etc/hamgr/hamgr.toml").write_text(
        CONFIG
        + """
[fence.pdu]
command = ["/bin/sh", "-c", "grep -qx password=$(cat /run/today)"]
nodes = { node = "1", other = "2" }
secrets = { password = "credential:pdu" }

[node.other]
addresses = ["10.0.0.2"]
"""
    )
    load = "[Service]\\nLoadCredential=pdu:/etc/hamgr/secret\\n"
    node.do(
        "sh",
        "-c",
        "umask 077; echo one | tee /run/today >/etc/hamgr/secret; "
        f"mkdir -p /run/systemd/system/hamgr.service.d && printf '{load}' "
        ">/run/systemd/system/hamgr.service.d/z.conf && systemctl daemon-reload",
    )

    def device_answers() -> bool:
        test = ("fence", "other", "--test", "--json")
        result = json.loads(node.do("/opt/hamgr/bin/hamgr", *test, check=False))
        assert result["state"] in ("passed", "failed"), result
        return bool(result["state"] == "passed")

    assert "%d/pdu" in node.do("/opt/hamgr/bin/hamgr", "doctor", "--all", check=False)
    node.do("systemctl", "restart", "hamgr.service")
    assert device_answers()
    node.do("sh", "-c", "echo two | tee /run/today >/etc/hamgr/secret")
    node.do("systemctl", "reload", "hamgr.service")
    assert not device_answers()
    node.do("systemctl", "restart", "hamgr.service")
    assert device_answers()
