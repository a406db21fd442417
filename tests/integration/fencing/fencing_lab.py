"""A lab with one IPMI BMC per node (fencing level 1) and a shared power strip (level 2).

n1 to n3 run agents, n4 hosts the fence devices, and n5 to n7 run ZooKeeper. The groups app and db
require fencing, start on n1 and have different successors. The group web relies on leases only, and
its service has `on_failure = "fence"`.
"""

import json
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from hamgr.model.reasons import Code
from hamgr.model.types import Duration, Instant
from tests.integration.fencing import outlet, power
from tests.integration.fencing.power import (
    NORMAL,
    PASSWORD,
    PASSWORD_FILE,
    RECORD,
    STRIP_PORT,
    USER,
    PowerEvent,
)
from tests.integration.lab.harness import TIMING, Harness, running_lab, settled_harness
from tests.integration.lab.services import LIMITS, group_toml, hook_toml, wait
from tests.lab import vip_history
from tests.lab.json_lines import JsonLinesProcess
from tests.lab.lab import Lab
from tests.lab.node import AGENT
from tests.lab.timeline import AgentLog, agent_logs

NODES = ("n1", "n2", "n3")
DEVICE_HOST = "n4"
"""The node that hosts the fence devices. It runs no agent."""
STRIP = "strip"
BOARDS = {f"ipmi-{node}": node for node in NODES}
DEVICES = (*BOARDS, STRIP)
GROUPS = ("app", "db", "web")
REQUIRED = ("app", "db")
TIMEOUT = "4s"
_READY_S = 60.0
_READ_EACH_S = 1.5
_OTHER = "prefer = { n1 = 20, n3 = 10 }\n"
"""Gives db a different successor from app."""
_NOW = 'stop_within = "0s"\n'


def address(device: str) -> str:
    """Return the IP address of a device on ring 1."""
    return f"10.77.1.{201 + DEVICES.index(device)}"


def text(folder: Path) -> str:
    """Return the TOML configuration of the groups and fence devices."""
    outlet_command = f"{sys.executable} -I -S {outlet.__file__} {address(STRIP)} {STRIP_PORT}"
    boards = "".join(
        f'[fence.{name}]\nagent = "fence_ipmilan"\nnodes = ["{node}"]\n'
        f'options = {{ ip = "{address(name)}", username = "{USER}", lanplus = "1", '
        f'cipher = "3", power_wait = "0", power_timeout = "1" }}\n'
        f'secrets = {{ password = "{folder / PASSWORD_FILE}" }}\n'
        f'timeout = "{TIMEOUT}"\nretries = 0\n'
        for name, node in BOARDS.items()
    )
    required = f'fencing = "required"\n{_NOW}'
    web = hook_toml("web", "webs", 'on_failure = "fence"\n')
    return "".join(
        (
            "[fencing]\nmax_per_hour = 1000\n",
            boards,
            f'[fence.{STRIP}]\ncommand = "{outlet_command}"\nnodes = '
            f'{{ n1 = "1", n2 = "2", n3 = "3" }}\n'
            f'level = 2\ntimeout = "{TIMEOUT}"\nretries = 0\n',
            group_toml("app", "n1 n2 n3", f'vips = ["10.77.1.100/24"]\n{required}'),
            hook_toml("app", "apps"),
            group_toml("db", "n1 n3 n2", f'vips = ["10.77.1.101/24"]\n{_OTHER}{required}'),
            hook_toml("db", "dbs"),
            group_toml("web", "n2 n1 n3", f'vips = ["10.77.1.102/24"]\n{_NOW}'),
            web.replace(LIMITS, LIMITS.replace("max_restarts = 1", "max_restarts = 0")),
        )
    )


class FenceDevices:
    """Controls the emulated fence devices and reads their log."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self._lab, self._folder = lab, folder

    def set_mode(self, how: str, *devices: str) -> None:
        """Set the mode of the named devices, or of all devices if none is named."""
        for device in devices or DEVICES:
            fresh = self._folder / f"{device}.new"
            fresh.write_text(how)
            fresh.replace(self._folder / device)

    def network(self, up: bool) -> None:
        """Connect the devices to the network, or disconnect them."""
        self._lab.output(DEVICE_HOST, ["ip", "link", "set", "ring1", "up" if up else "down"])

    def did(self, since: Instant) -> list[PowerEvent]:
        """Return the power events after `since`."""
        record = self._folder / RECORD
        lines = record.read_text().splitlines() if record.exists() else []
        return [did for did in (PowerEvent(*json.loads(line)) for line in lines) if did.at > since]

    def power_offs(self, since: Instant) -> list[PowerEvent]:
        """Return the power-off events after `since`."""
        return [did for did in self.did(since) if did.what == "off"]

    def running_actions(self) -> list[str]:
        """Return the node and command line of each running fence agent process."""
        processes = []
        for node in NODES:
            for pid in self._lab.nodes[node].cgroup.below(AGENT).pids():
                try:
                    command = Path(f"/proc/{pid}/cmdline").read_text(errors="replace")
                except (FileNotFoundError, ProcessLookupError):
                    continue
                if any(name in command for name in ("fence_ipmilan", "ipmitool", outlet.__file__)):
                    processes.append(f"{node}: {command}")
        return processes

    def repair(self) -> None:
        """Reset all devices to normal mode and reconnect them."""
        self.set_mode(NORMAL)
        self.network(up=True)


@contextmanager
def lab_with_devices(purpose: str, folder: Path) -> Iterator[tuple[Lab, FenceDevices]]:
    """Start the lab and its fence devices, and remove them on exit."""
    secret = folder / PASSWORD_FILE
    secret.touch(mode=0o600)
    secret.write_text(f"{PASSWORD}\n")
    with running_lab(
        purpose, custom_groups=text(folder), nodes=7, non_members=4, interval=TIMING.interval
    ) as lab:
        devices = FenceDevices(lab, folder)
        devices.set_mode(NORMAL)
        for device in DEVICES:
            lab.output(DEVICE_HOST, ["ip", "addr", "add", f"{address(device)}/24", "dev", "ring1"])
        running = [
            JsonLinesProcess(lab.nodes[DEVICE_HOST].joined(_command(lab, folder, device)))
            for device in DEVICES
        ]
        try:
            for lines in running:
                lines.wait(bool, _READY_S, "a device listens")
            yield lab, devices
        finally:
            for lines in running:
                lines.close()


def _command(lab: Lab, folder: Path, device: str) -> list[str]:
    node = [BOARDS[device]] if device in BOARDS else []
    return [
        sys.executable,
        "-m",
        power.__name__,
        lab.spec.name,
        str(folder),
        device,
        address(device),
        *node,
    ]


class EventCollector:
    """Collects the agents' log events in a thread, so that they outlast a fenced agent."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._events: list[AgentLog] = []
        self._read_until = dict.fromkeys(lab.nodes, 0)
        self._end, self._reading = threading.Event(), threading.Lock()
        self._thread = threading.Thread(target=self._follow, daemon=True)
        self._thread.start()

    def logged(self, since: Instant, *reasons: Code) -> list[AgentLog]:
        """Return the events after `since` that have one of the given codes, in order."""
        self._read()
        with self._reading:
            events = list(self._events)
        return sorted(
            (event for event in events if event.at > since and event.reason in reasons),
            key=lambda event: event.at,
        )

    def close(self) -> None:
        """Stop collecting events."""
        self._end.set()
        self._thread.join()

    def _follow(self) -> None:
        while not self._end.wait(_READ_EACH_S):
            self._read()

    def _read(self) -> None:
        with self._reading:
            for name, node in self._lab.nodes.items():
                if entries := node.recorder(self._read_until[name]):
                    self._read_until[name] = entries[-1]["at"]
                    self._events += agent_logs({name: entries})


class FencedCluster(NamedTuple):
    """A settled cluster with its fence devices and collected events."""

    harness: Harness
    power: FenceDevices
    collector: EventCollector

    @property
    def lab(self) -> Lab:
        return self.harness.lab

    def holder(self, name: str) -> str:
        """Return the holder of a group in the newest plan, or "" if it has none."""
        grant = self.harness._replace(group=name).plan["holder"]
        return str(grant["node"]) if grant else ""

    def logged(self, since: Instant, *reasons: Code) -> list[AgentLog]:
        """Return the events after `since` that have one of the given codes."""
        return self.collector.logged(since, *reasons)

    def active(self, name: str) -> list[str]:
        """Return the nodes whose agents report the group as active."""
        nodes = []
        for node in NODES:
            status = self.lab.nodes[node].status()
            groups = status["snapshot"]["groups"] if status and status["snapshot"] else ()
            nodes += [
                node for group in groups if group["name"] == name and group["phase"] == "active"
            ]
        return nodes

    def wait_elsewhere(self, name: str, than: str, within_s: float = 30.0) -> str:
        """Wait until the group is active on a node other than `than`, and return that node."""

        def elsewhere() -> list[str]:
            return [node for node in self.active(name) if node != than]

        wait(elsewhere, lambda: f"{name} is active on {self.active(name)}", within_s)
        return elsewhere()[0]

    def wait_event(self, since: Instant, reason: Code, within_s: float = 30.0) -> AgentLog:
        """Wait for an event with this code after `since`, and return the first one."""
        wait(
            lambda: self.logged(since, reason),
            lambda: f"no agent has logged {reason.name}",
            within_s,
        )
        return self.logged(since, reason)[0]


@contextmanager
def room(lab: Lab, devices: FenceDevices) -> Iterator[FencedCluster]:
    """Yield the settled cluster, and remove all faults on exit."""
    try:
        with settled_harness(lab) as harness:
            collector = EventCollector(lab)
            try:
                yield FencedCluster(harness, devices, collector)
            finally:
                collector.close()
    finally:
        heal(lab, devices)


def heal(lab: Lab, devices: FenceDevices) -> None:
    """Remove all faults. Wait for running fence actions first, so that none hits a booted node."""
    devices.repair()
    lab.heal_hooks()
    wait(lambda: not devices.running_actions(), devices.running_actions)
    lab.heal()


def assert_fenced_before_start(
    room: FencedCluster, holder: str, since: Instant, *groups: str
) -> None:
    """Assert that the holder was fenced exactly once, and that the groups started afterwards."""
    [fenced] = room.logged(since, Code.FENCED)
    assert fenced.facts["peer"] == holder
    assert all(did.at < fenced.at for did in room.power.power_offs(since))
    for name in groups:
        began = [
            run
            for run in room.lab.hook_runs()
            if run.begin > since and (run.group, run.action) == (name, "start")
        ]
        started = [event for event in room.logged(since, Code.STARTING) if event.group == name]
        assert began and began[0].begin > fenced.at and began[0].node != holder
        assert started and all(event.at > fenced.at for event in started)


def assert_exclusive(room: FencedCluster, since: Instant, *crashed: str) -> None:
    """Assert that no VIP or service was ever on two nodes."""
    assert shared(room) == 0
    assert service_overlaps(room, since, *crashed) == []


def shared(room: FencedCluster) -> Duration:
    """Return the longest time for which a VIP of a group that requires fencing was on two nodes.

    Other groups are excluded, because their VIPs stay on a frozen node for the address lifetime.
    """
    now, vips = time.monotonic_ns(), room.lab.spec.vips_of
    return max(
        vip_history.overlap_duration(room.harness.watcher.tenures(vip), now)
        for name in REQUIRED
        for vip in vips(name)
    )


def service_overlaps(room: FencedCluster, since: Instant, *crashed: str) -> list[str]:
    """Describe each service that started before its previous node had stopped it or been fenced.

    The nodes in `crashed` count as stopped.
    """
    violations = []
    ends = [(did.node, did.at) for did in room.power.power_offs(since)]
    runs = [run for run in room.lab.hook_runs() if run.begin > since]
    ends += [(run.node, run.end) for run in runs if run.action == "stop" and run.ok]
    for name in REQUIRED:
        begun = [run for run in runs if (run.group, run.action) == (name, "start")]
        violations += [
            f"{name} started on {new.node} while it was running on {old.node}"
            for old, new in pairwise(begun)
            if old.node not in (new.node, *crashed)
            and not any(node == old.node and old.begin < at <= new.begin for node, at in ends)
        ]
    return violations
