"""Configuration and helpers for labs that run services.

The standard setup is a group of five ordered services that use three drivers, and a load balancer
that runs as a clone. Each node has its own state files, so a test can see where a service runs
without asking an agent. Hook logs and flight recorders of all nodes share one monotonic clock.
"""

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from hamgr.control import AgentStatus
from hamgr.model.types import MILLISECOND, NEVER, Instant
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.web.monitoring.roles import Role, local_role
from tests.integration.lab.harness import Harness
from tests.lab.hook_log import HookRun
from tests.lab.lab import Lab
from tests.lab.node import AGENT

LONG_WAIT_S = 30.0
INTERVAL = 300 * MILLISECOND
"""A heartbeat interval for tests of the order of actions. With the default, which is meant for bare
metal, a virtual machine that pauses for 0.2 s can lose a lease or replace a successor.
"""
APP_SERVICES = ("disk", "data", "queue", "cache", "work")
REPLICAS = ("data", "queue")
"""The promotable services, which run on every node."""
LIMITS = 'max_restarts = 1\nrestart_window = "10s"\nstart_timeout = "2s"\npromote_timeout = "2s"\n'
DOWN_LIMITS = 'demote_timeout = "2s"\nstop_timeout = "2s"\n'
MONITOR = 'monitor = { command = "{hook}", interval = "300ms" }\n'
START = 'start = "{hook}"\nstop = "{hook}"\n'
PROMOTE = 'promotable = true\nrestart_primary = true\npromote = "{hook}"\ndemote = "{hook}"\n'


def group_toml(name: str, nodes: str, extra: str = "") -> str:
    """Return the TOML table of a group. `nodes` is a space-separated list."""
    return f"[group.{name}]\nnodes = {json.dumps(nodes.split())}\n{extra}"


def hook_toml(group: str, name: str, extra: str = "", monitor: str = MONITOR) -> str:
    """Return the TOML table of a hook service that logs each of its actions."""
    return (
        f'[[group.{group}.service]]\nname = "{name}"\n{START}{extra}{monitor}{LIMITS}{DOWN_LIMITS}'
    )


def ocf_toml(group: str, name: str, agent: str, extra: str = "") -> str:
    """Return the TOML table of an OCF service with a separate state file on each node."""
    return (
        f'[[group.{group}.service]]\nname = "{name}"\ndriver = "ocf"\nagent = "{agent}"\n'
        f'parameters = {{ state = "{{here}}/{name}.state" }}\n'
        f'{extra}monitor = {{ interval = "500ms" }}\n{LIMITS.replace("2s", "10s")}'
    )


def unit_toml(group: str, name: str) -> str:
    """Return the TOML table of a service for the systemd unit of the same name."""
    return (
        f'[[group.{group}.service]]\nname = "{name}"\ndriver = "systemd"\n'
        f'unit = "{name}.service"\nmax_restarts = 1\nrestart_window = "10s"\n'
        'start_timeout = "2s"\nstop_timeout = "2s"\n'
    )


APP = (
    group_toml("app", "n1 n2 n3", 'vips = ["10.77.1.100/24"]\nstop_within = "5s"\n')
    + hook_toml("app", "disk")
    + ocf_toml(
        "app",
        "data",
        "ocf:pacemaker:Stateful",
        "promotable = true\nmonitor_in_maintenance = true\n",
    )
    + hook_toml("app", "queue", PROMOTE)
    + unit_toml("app", "cache")
    + ocf_toml("app", "work", "ocf:pacemaker:Dummy")
)
"""A group with the services in APP_SERVICES."""

BALANCER = (
    group_toml("lb", "n1 n2 n3", 'mode = "clone"\n')
    + hook_toml("lb", "door", monitor=MONITOR.replace("300ms", "2s"))
    + unit_toml("lb", "proxy")
)
"""A clone group that failures of the group "app" must not affect."""

FAILS, HANGS = "fails", "hangs"
_LOG_UPTIME = "read up rest </proc/uptime; echo {} $$up >>{{here}}/cache.log"
UNITS = {
    "cache.service": f"""[Unit]
StartLimitIntervalSec=0
[Service]
ExecStartPre=/bin/sh -c '{_LOG_UPTIME.format("begin")}; touch {{here}}/cache.state'
ExecStartPre=/bin/sh -c 'while test -e {{here}}/start-{HANGS}; do sleep 0.02; done'
ExecStartPre=/usr/bin/test ! -e {{here}}/start-{FAILS}
ExecStart=/bin/sleep infinity
ExecStop=/bin/sh -c 'while test -e {{here}}/stop-{HANGS}; do sleep 0.02; done'
ExecStopPost=/bin/sh -c 'rm -f {{here}}/cache.state; {_LOG_UPTIME.format("end")}'
TimeoutSec=infinity
""",
    "proxy.service": """[Service]
ExecStartPre=/bin/sh -c 'echo $INVOCATION_ID >{here}/proxy.state'
ExecStart=/bin/sleep infinity
ExecStopPost=/bin/rm -f {here}/proxy.state
""",
}
"""Unit files. cache.service fails or hangs when `break_unit` has created a control file, and logs
the uptime at which it starts and stops. proxy.service records its invocation ID.
"""


class ServiceAction(NamedTuple):
    """A service action taken from an agent's flight recorder."""

    at: Instant
    node: str
    service: str
    action: str


def service_actions(lab: Lab, since: Instant, group: str = "app") -> list[ServiceAction]:
    """Return the actions of all running agents in time order, without monitors and probes."""
    return sorted(
        ServiceAction(entry["at"], node, fields["service"], fields["action"])
        for node, entries in lab.recorders(since).items()
        for entry in entries
        for name, fields in entry["effects"]
        if name == "RunService"
        and fields["group"] == group
        and fields["action"] not in ("monitor", "probe")
    )


def service_changes(lab: Lab, node: str, service: str, since: Instant) -> list[str]:
    """Return the state changes that a driver reported unasked, each as "state: reason"."""
    return [
        f"{entry['fields']['found']}: {entry['fields']['reason']}"
        for entry in lab.nodes[node].recorder(since)
        if entry["event"] == "ServiceChanged" and entry["fields"]["service"] == service
    ]


def actions_on(lab: Lab, node: str, since: Instant, group: str = "app") -> list[str]:
    """Return a node's service actions in order, such as "start disk"."""
    return [
        f"{act.action} {act.service}"
        for act in service_actions(lab, since, group)
        if act.node == node
    ]


def hook_runs(lab: Lab, service: str, action: str, since: Instant, node: str = "") -> list[HookRun]:
    """Return the runs of a hook that began after `since`, on `node` or on any node."""
    return [
        run
        for run in lab.hook_runs()
        if (run.service, run.action) == (service, action)
        and run.begin > since
        and node in ("", run.node)
    ]


def finished_hook_runs(
    lab: Lab, service: str, action: str, since: Instant, node: str = ""
) -> list[HookRun]:
    """Return the runs of a hook that have exited without being killed."""
    return [run for run in hook_runs(lab, service, action, since, node) if run.end < NEVER]


def wait(
    condition: Callable[[], Any],
    describe: Callable[[], object] = lambda: "timed out",
    within_s: float = LONG_WAIT_S,
) -> None:
    """Poll until `condition` is true. On timeout, fail with the message from `describe`."""
    end = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < end, describe()
        time.sleep(0.02)


def node_dir(lab: Lab, node: str) -> Path:
    """Return the node's private directory, which is `{here}` in the configuration."""
    return lab.nodes[node].local_dir


def has_state_file(lab: Lab, node: str, service: str, group: str = "app") -> bool:
    """Return whether the service's state file exists on the node."""
    return any(
        (node_dir(lab, node) / name).exists() for name in (f"{group}-{service}", f"{service}.state")
    )


def wait_role(lab: Lab, node: str, group: str, role: str) -> None:
    """Wait until the role endpoints would report this role. A lab runs no hamgr-web."""

    def current() -> Role | None:
        if (document := lab.nodes[node].status()) is None:
            return None
        agent = msgspec.convert(document, AgentStatus, str_keys=True)
        status = build_status(StatusInputs.from_agent(agent))
        return local_role(agent, status, group, agent.timeline.now)

    wait(lambda: (found := current()) is not None and found.role == role, current)


def group_status(lab: Lab, node: str, group: str) -> dict[str, Any]:
    """Return an agent's local status of a group, or an empty dict if it does not respond."""
    status = lab.nodes[node].status()
    groups = status["snapshot"]["groups"] if status and status["snapshot"] else ()
    return next((entry for entry in groups if entry["name"] == group), {})


def break_unit(lab: Lab, node: str, action: str, fault: str) -> None:
    """Make the start or stop of cache.service fail (FAILS) or hang (HANGS) on a node."""
    (node_dir(lab, node) / f"{action}-{fault}").touch()


def clear_service_faults(lab: Lab) -> None:
    """Remove all faults that were injected into hooks and units."""
    lab.heal_hooks()
    for node in lab.nodes:
        for name in (
            f"{action}-{fault}" for action in ("start", "stop") for fault in (FAILS, HANGS)
        ):
            (node_dir(lab, node) / name).unlink(missing_ok=True)


def unit_overlaps(lab: Lab) -> list[str]:
    """Describe each start of cache.service that began before it had stopped on another node."""
    notes = [
        (float(at), event, node)
        for node in lab.nodes
        for event, at in map(str.split, _log_lines(node_dir(lab, node) / "cache.log"))
    ]
    active_node, result = "", []
    # The uptime has a resolution of 10 ms. Within one tick, sort an end before a begin.
    for _, event, node in sorted(notes, key=lambda note: (note[0], note[1] == "begin")):
        if event == "begin":
            result += (
                [f"{node} started while running on {active_node}"]
                if active_node not in ("", node)
                else []
            )
            active_node = node
        elif node == active_node:
            active_node = ""
    return result


def _log_lines(log: Path) -> list[str]:
    return log.read_text().splitlines() if log.exists() else []


def balancer_instances(lab: Lab) -> dict[str, tuple[str, str]]:
    """Return a value per node that changes when a service of the load balancer restarts there.

    The value has an element for each service, which is empty if that service is not running.
    """
    result = {}
    for node in lab.nodes:
        starts = [
            run.begin
            for run in lab.hook_runs()
            if (run.node, run.service) == (node, "door") and run.action != "monitor"
        ]
        state_file = node_dir(lab, node) / "proxy.state"
        result[node] = (
            state_file.read_text() if state_file.exists() else "",
            f"{len(starts)} actions" if has_state_file(lab, node, "door", "lb") else "",
        )
    return result


def service_states(lab: Lab, node: str, group: str = "app") -> dict[str, str]:
    """Return the state of each service of a group on a node."""
    return {
        service["name"]: service["state"]
        for service in group_status(lab, node, group).get("services", ())
    }


def cli_output(lab: Lab, node: str, *args: str) -> str:
    """Run hamgr on a node and return its standard output and standard error."""
    result = lab.hamgr(node, *args)
    return result.stdout + result.stderr


def wait_for_output(lab: Lab, node: str, text: str, *args: str, or_else: str = "") -> str:
    """Repeat a hamgr command until its output contains `text` or `or_else`. Return the output."""
    output = [""]

    def condition() -> bool:
        output[0] = cli_output(lab, node, *args)
        return text in output[0] or (bool(or_else) and or_else in output[0])

    wait(condition, lambda: f"{text!r} is not in\n{output[0]}")
    return output[0]


DOWN_REASONS = ("unreachable", "declared dead")
"""Why a node that is down is excluded, before and after the plan declares it dead."""
STAYS = "it is already running there and failback is disabled"
"""Why a group stays on a healthy holder."""


def why_not(lab: Lab, host: str, group: str, node: str) -> str:
    """Run `hamgr explain` on `host` and return the reason why the group is not on `node`."""
    first, *_ = cli_output(lab, host, "explain", group, node).splitlines()
    before, result, reason = first.partition(f"{group} is not placed on {node}: ")
    assert result and not before, first
    return reason


def restart_killed_agent(lab: Lab, node: str) -> Instant:
    """Restart a killed agent once its hooks have exited, and return the time at which they had.

    The deadman may still be running. It waits until shortly before `stop_within` ends, which would
    leave the new agent no time to stop the services.
    """
    host = lab.nodes[node]
    wait(
        lambda: set(host.cgroup.below(AGENT).pids()) <= {host.deadman_pid()},
        lambda: f"{node}: a hook is still running",
    )
    at = time.monotonic_ns()
    lab.start_agent(node)
    return at


def ran_exclusively(
    harness: Harness,
    service: str,
    since: Instant,
    action: str = "start",
    undo: str = "stop",
    crashed: tuple[str, ...] = (),
    killed: Instant = NEVER,
) -> bool:
    """Return whether each node began `action` only after the previous node had finished `undo`.

    No `undo` is required from a node in `crashed`, or if the previous node's hook was killed.
    `killed` is the time by which killed hooks were gone.
    """
    starts = hook_runs(harness.lab, service, action, since)
    return all(
        any(
            run.ok and earlier.begin < run.end <= later.begin
            for run in hook_runs(harness.lab, service, undo, since, earlier.node)
        )
        or earlier.node in crashed
        or (earlier.end == NEVER and killed <= later.begin)
        for earlier, later in zip(starts, starts[1:], strict=False)
        if earlier.node != later.node
    )
