"""Stories of whole clusters: each file of scripts/ holds commands and what came of them.

    command arguments
    ----
    what the cluster did meanwhile

Run with HAMGR_REWRITE=1 to write down what happens now; the change is reviewed as a diff.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from hamgr.engine.inspect import explain_group, snapshot
from hamgr.model.events import AttributeChanged, ServiceChanged, ServiceScored
from hamgr.model.records import LEADER, PLAN, MemberRecord, Plan, Record, Request
from hamgr.model.spec import ClusterSpec, Constraint, DeviceSpec, GroupSpec, NodeSpec, ServiceSpec
from hamgr.model.timing import timing_for_interval
from hamgr.model.types import MILLISECOND, SECOND, Duration, ObservedState, OnFailure, Role
from tests.unit.engine.cluster import Cluster

SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))
REWRITE = "HAMGR_REWRITE"
ENSEMBLE = "zookeeper"


def duration(text: str) -> Duration:
    """Read "400ms" or "2s"."""
    if text.endswith("ms"):
        return int(float(text[:-2]) * MILLISECOND)
    return int(float(text.removesuffix("s")) * SECOND)


class ScriptRunner:
    """One script's cluster, and the commands that a script knows."""

    def __init__(self) -> None:
        self.cluster: Cluster | None = None
        self._requests = 0
        self._file: dict[str, str] = {}
        self._copy: dict[str, tuple[Record, int]] = {}

    def run(self, command: str) -> list[str]:
        """Carry out one command and return the lines that came of it."""
        name, *words = command.split()
        named = dict(word.split("=", 1) for word in words if "=" in word)
        plain = [word for word in words if "=" not in word]
        before = len(self.cluster.lines) if self.cluster is not None else 0
        shown = getattr(self, f"do_{name}")(*plain, **named) or []
        assert self.cluster is not None
        return self.cluster.lines[before:] + shown

    @property
    def _there(self) -> Cluster:
        assert self.cluster is not None, "a script begins with `cluster`"
        return self.cluster

    def do_cluster(self, **file: str) -> None:
        """Make a cluster and boot all of it; see `_spec`."""
        self._file = file
        self.cluster = Cluster(_spec(**file))
        for node in self.cluster.spec.nodes:
            self.cluster.boot(node.name)

    def do_configure(self, on: str = "", refused_by: str = "", **file: str) -> None:
        """Change the file: all nodes go by it at once, or those that are named; or cannot."""
        self._file |= file
        nodes = on.split(",") if on else [one for one in self._there.engines if one != refused_by]
        self._there.configure(_spec(**self._file), nodes, refused_by)

    def do_groups(self, *names: str) -> None:
        """Every file has only these groups from now on: agents read it when they start."""
        spec = self._there.spec
        self._there.spec = replace(
            spec, groups=tuple(group for group in spec.groups if group.name in names)
        )

    def do_advance(self, time: str) -> None:
        self._there.advance(duration(time))

    def do_boot(self, node: str) -> None:
        self._there.boot(node)

    def do_wipe(self, node: str) -> None:
        """A node without power gets an empty disk."""
        cluster = self._there
        cluster.incarnations.pop(node)
        cluster.saved_state.pop(node, None)
        cluster.saved_maintenance[node].clear()

    def do_crash(self, *nodes: str) -> None:
        for node in nodes:
            self._there.crash(node)

    def do_stop(self, node: str) -> None:
        self._there.stop(node)

    def do_stall(self, node: str, time: str) -> None:
        self._there.stall(node, duration(time))

    def do_cut(self, sender: str, receiver: str, ways: str = "both") -> None:
        self._there.cuts.add((sender, receiver))
        if ways == "both":
            self._there.cuts.add((receiver, sender))

    def do_isolate(self, node: str) -> None:
        for other in self._there.spec.nodes:
            self.do_cut(node, other.name)

    def do_heal(self) -> None:
        self._there.cuts.clear()

    def do_zookeeper(self, state: str, *nodes: str) -> None:
        for node in nodes or [one.name for one in self._there.spec.nodes]:
            if state == "up":
                self._there.connect(node)
            else:
                self._there.disconnect(node)

    def do_writes(self, time: str) -> None:
        """From now on ZooKeeper takes so long to write."""
        self._there.write_latency = duration(time)

    def do_actions(self, time: str, *only: str) -> None:
        """From now on services take so long to answer; for these actions alone, if any is named."""
        if only:
            self._there.takes |= dict.fromkeys(only, duration(time))
        else:
            self._there.action_latency = duration(time)

    def do_lose(self, *paths: str) -> None:
        """ZooKeeper's data is lost, or some of it."""
        cluster = self._there
        for path in list(cluster.tree):
            if not paths or path in paths:
                del cluster.tree[path]
                cluster.publish(path)

    def do_backup(self) -> None:
        """Keep a copy of ZooKeeper's data."""
        self._copy = dict(self._there.tree)

    def do_restore(self) -> None:
        """Put the copy in the place of ZooKeeper's data; nobody must be connected."""
        self._there.tree = dict(self._copy)

    def do_rebuild(self, node: str, down: str = "") -> None:
        self._there.rebuild(node, tuple(one for one in down.split(",") if one))

    def do_request(
        self,
        kind: str,
        group: str = "",
        node: str = "",
        voters: str = "",
        interval: str = "",
        confirmed: str = "",
        by: str = "",
    ) -> None:
        self._requests += 1
        times = timing_for_interval(duration(interval)) if interval else None
        self._there.submit(
            Request(
                id=f"r{self._requests:02}",
                kind=kind,
                group=group,
                node=node,
                times=times,
                by=by,
                voters=tuple(one for one in voters.split(",") if one),
                confirmed=bool(confirmed),
            )
        )

    def do_fail(self, node: str, action: str, times: str = "1") -> None:
        self._there.failing[node, action] = int(times)

    def do_lack(self, *nodes: str) -> None:
        """What services need to start is missing on these nodes from now on, and on no others;
        `n1!`: what stops them, too."""
        self._there.not_installed = nodes

    def do_forget(self, node: str) -> None:
        """A node's disk says nothing of maintenance any more: there is nothing in place."""
        self._there.saved_maintenance[node].clear()

    def do_device(self, name: str, state: str, action: str = "") -> None:
        """A fence device `fails` from now on, at one action or at all, or `works`; it `lies` if it
        says that it has cut off whom it has not, and `fools` if it confirms that, too."""
        known = self._there.devices.faults
        if state == "works":
            known -= {one for one in known if one[0] == name}
        else:
            known.add((name, action if state == "fails" else state))

    def do_devices(self, time: str, boot: str = "0s") -> None:
        """From now on fence devices take so long; who is switched on boots `boot` after that."""
        self._there.devices.takes = duration(time)
        self._there.devices.boot_time = duration(boot)

    def do_kill(self, node: str, group: str, service: str, into: str = "stopped") -> None:
        """A service dies, or is promoted by somebody else: whoever looks finds it so."""
        self._there.roles[node, group, service] = Role[into.upper()]

    def do_found(self, group: str, service: str, *nodes: str) -> None:
        """A service that is only watched is there on these nodes."""
        self._there.roles |= {(node, group, service): Role.STARTED for node in nodes}

    def do_noticed(self, node: str, group: str, service: str, found: str, *reason: str) -> None:
        """A driver notices by itself what has become of a service."""
        if found == "stopped":
            self.do_kill(node, group, service)
        self._there.deliver(
            node,
            ServiceChanged(
                group=group, service=service, found=ObservedState(found), reason=" ".join(reason)
            ),
        )

    def do_score(self, node: str, group: str, service: str, score: str) -> None:
        self._there.deliver(node, ServiceScored(group=group, service=service, score=int(score)))

    def do_attribute(self, node: str, name: str, value: str = "") -> None:
        """An attribute of a node is set, or deleted."""
        self._there.deliver(node, AttributeChanged(name=name, value=value or None))

    def do_condition(self, node: str, group: str, *reason: str) -> None:
        self._there.condition(node, group, " ".join(reason))

    def do_explain(self, on: str, group: str, node: str = "") -> list[str]:
        """Ask a node why a group is where it is, or why not on another one."""
        cluster = self._there
        lines = explain_group(cluster.engines[on], group, node, cluster.now).lines
        return [f"{on}: {line}" for line in lines]

    def do_show(self, what: str) -> list[str]:
        return getattr(self, f"_show_{what}")()

    def _show_plan(self) -> list[str]:
        plan = self._there.tree[PLAN][0]
        assert isinstance(plan, Plan)
        lines = [
            f"revision {plan.revision}, voters {plan.voters.number}: {' '.join(plan.voters.names)}"
        ]
        for name, group in plan.groups.items():
            rights = {"holder": group.holder, "successor": group.successor}
            words = [
                f"{role} {grant.node} ({grant.incarnation}.{grant.generation}) epoch {grant.epoch}"
                for role, grant in rights.items()
                if grant is not None
            ]
            words += [f"leaving {grant.node} epoch {grant.epoch}" for grant in group.revoked]
            if group.maintenance.value != "off":
                words.append(f"maintenance {group.maintenance.value}")
            lines.append(f"{name}: {', '.join(words) or 'nobody'}")
        return lines

    def _show_running(self) -> list[str]:
        """What really runs, by node, group and service; and who has power."""
        cluster = self._there
        return [
            f"power: {' '.join(sorted(cluster.engines))}",
            *(
                f"{node}: {group} {service} {role.name.lower()}"
                for (node, group, service), role in sorted(cluster.roles.items())
                if role is not Role.STOPPED
            ),
        ]

    def _show_seats(self) -> list[str]:
        members = sorted(
            (path, record)
            for path, (record, _) in self._there.tree.items()
            if isinstance(record, MemberRecord)
        )
        return [
            f"{path} {record.incarnation}.{record.generation} {record.state.value}"
            for path, record in members
        ]

    def _show_leader(self) -> list[str]:
        record = self._there.tree[LEADER][0]
        return [f"{record.node or 'vacant'} in term {record.term}"]  # type: ignore[union-attr]

    def _show_requests(self) -> list[str]:
        found = sorted(
            (record for record, _ in self._there.tree.values() if isinstance(record, Request)),
            key=lambda one: one.id,
        )
        return [f"{one.id} {one.kind} {one.state}: {one.reason}" for one in found]

    def _show_active(self) -> list[str]:
        cluster = self._there
        return [
            f"{node}: {view.name} {view.phase} epoch {view.epoch}"
            f"{' in maintenance' if view.maintenance else ''}"
            for node, engine in sorted(cluster.engines.items())
            for view in snapshot(engine, cluster.now).groups
            if view.phase != "inactive"
        ]

    def _show_services(self) -> list[str]:
        cluster = self._there
        return [
            f"{node}: {view.name} "
            + ", ".join(
                f"{one.name} {one.state}{f' ({one.failures} failures)' if one.failures else ''}"
                for one in view.services
            )
            + (f" (unfit: {view.ineligible_reason})" if not view.eligible else "")
            for node, engine in sorted(cluster.engines.items())
            for view in snapshot(engine, cluster.now).groups
        ]

    def _show_writes(self) -> list[str]:
        written, self._there.writes = self._there.writes, 0
        return [f"{written} writes since last asked"]


def _spec(
    nodes: str = "3",
    groups: str = "crm",
    witness: str = "",
    services: str = "",
    stop_within: str = "0ms",
    fencing: str = "lease",
    voters: str = "",
    run: str = "",
    monitor: str = "500ms",
    addresses: str = "yes",
    mode: str = "active-passive",
    on_failure: str = "move",
    restarts: str = "3",
    everywhere: str = "",
    devices: str = "",
    clean: str = "",
    priority_delay: str = "0s",
    delay: str = "0s",
    limit: str = "1000",
    stay: str = "on",
    without: str = "",
    servers: str = "",
    **policies: str,
) -> ClusterSpec:
    """Return what a file says. `run`: the nodes that may run groups, if not all.

    Policies are by group: order=app:n2.n1 beside=app:db apart=app:web requires=app:db
    failback=app:2s priority=app:10 prefer=app:n2 needs=app:disk.ssd

    Devices are named with their nodes and levels: ipmi-n1:n1 pdu:n1.n2.n3:2, one of its own for
    each node where fencing is required and none is given. `delay`: of each. `stay`: off, if nobody
    switches on who was cut off. `clean`: who starts clean.

    A service is a hook (promote, demote; or all four), a unit (start, stop), has replicas, or is
    only watched: db:replica. Every group has all of them but those that it is `without`: app:db.
    """
    names = [f"n{number}" for number in range(1, int(nodes) + 1)]
    voting = voters.split(",") if voters else names
    running = tuple(run.split(",") if run else (name for name in names if name != witness))
    return ClusterSpec(
        name="t",
        timing=timing_for_interval(100 * MILLISECOND),
        priority_delay=duration(priority_delay),
        fences_per_hour=int(limit),
        servers=tuple(filter(None, servers.split("."))),
        nodes=tuple(
            NodeSpec(
                name=name,
                witness=name == witness,
                voter=name in voting,
                standby_after_fencing=name == clean,
            )
            for name in names
        ),
        devices=tuple(
            replace(one, delay=duration(delay), reboot=stay == "on")
            for one in _devices(
                devices
                or (
                    " "
                    if fencing != "required"
                    else ",".join(f"ipmi-{name}:{name}" for name in names)
                )
            )
        ),
        groups=tuple(
            GroupSpec(
                name=group,
                **{"nodes": running, **_policy(group, policies)},
                stop_within=duration(stop_within),
                fencing_required=fencing == "required",
                clone=mode == "everywhere" or group == everywhere,
                has_addresses=addresses == "yes" and mode != "everywhere" and group != everywhere,
                services=tuple(
                    _service(
                        one,
                        monitor_interval=duration(monitor),
                        on_failure=OnFailure(on_failure),
                        max_restarts=int(restarts),
                    )
                    for one in services.split(",")
                    if one and f"{group}:{one.partition(':')[0]}" not in without.split(",")
                ),
            )
            for group in groups.split(",")
            if group
        ),
    )


def _devices(text: str) -> Iterator[DeviceSpec]:
    for one in filter(None, text.strip().split(",")):
        name, nodes, level = (*one.split(":"), "1")[:3]
        yield DeviceSpec(name=name, nodes=tuple(nodes.split(".")), level=int(level))


SERVICE_KINDS: dict[str, dict[str, Any]] = {
    "hook": {},
    "four": {"actions": ("start", "promote", "demote", "stop")},
    "watch": {"actions": ()},
    "unit": {"actions": ("start", "stop"), "has_status": True},
    "replica": {
        "actions": ("start", "promote", "demote", "stop"),
        "promotable": True,
        "has_status": True,
    },
}


def _policy(group: str, policies: dict[str, str]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for key, text in policies.items():
        for name, _, value in (one.partition(":") for one in text.split(",")):
            if name == group:
                found |= READ[key](value)
    return found


READ: dict[str, Any] = {
    "order": lambda text: {"nodes": tuple(text.split("."))},
    "beside": lambda text: {"colocate_with": tuple(map(Constraint, text.split(".")))},
    "apart": lambda text: {"anti_colocate_with": tuple(map(Constraint, text.split(".")))},
    "requires": lambda text: {"start_after": tuple(text.split("."))},
    "needs": lambda text: {"node_attributes": dict([text.split(".")])},
    "failback": lambda text: {"failback": duration(text)},
    "priority": lambda text: {"priority": int(text)},
    "prefer": lambda text: {"prefer": {text: 100}},
}


def _service(text: str, **more: Any) -> ServiceSpec:
    name, _, kind = text.partition(":")
    return ServiceSpec(name=name, **SERVICE_KINDS[kind or "hook"], **more)


def parse_blocks(text: str) -> list[tuple[str, str]]:
    """Split a script into (text up to and with the dashes, expected output)."""
    found: list[tuple[str, str]] = []
    head: list[str] = []
    output: list[str] | None = None
    for line in text.splitlines():
        if line == "----":
            head.append(line)
            output = []
        elif output is not None and line:
            output.append(line)
        elif output is not None:
            found.append(("\n".join(head), "\n".join(output)))
            head, output = [], None
        else:
            head.append(line)
    if output is not None:
        found.append(("\n".join(head), "\n".join(output)))
    return found


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path) -> None:
    story, written, differ = ScriptRunner(), [], False
    for head, expected in parse_blocks(path.read_text()):
        commands = [line for line in head.splitlines() if line and not line.startswith("#")]
        lines = [line for command in commands[:-1] for line in story.run(command)]
        output = "\n".join(lines) or "nothing"
        differ |= output != expected
        written.append(f"{head}\n{output}\n")
    assert written, "a story ends with a line of four dashes"
    text = "\n".join(written)
    if os.environ.get(REWRITE):
        path.write_text(text)
    elif differ:
        assert text == path.read_text()


def test_there_are_scripts() -> None:
    assert len(SCRIPTS) >= 20
