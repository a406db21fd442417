"""Parses scenario scripts and runs their commands on a test cluster."""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from hamgr.engine.inspect import explain_group, snapshot
from hamgr.model.events import (
    AttributeChanged,
    AttributeDampened,
    CheckChanged,
    NodeAddressFound,
    ServiceChanged,
    ServiceProgressed,
    ServiceScored,
)
from hamgr.model.records import LEADER, PLAN, MemberRecord, Plan, Record, Request
from hamgr.model.spec import (
    CheckSpec,
    ClusterSpec,
    ConstraintSpec,
    DeviceSpec,
    GroupSpec,
    NodeSpec,
    ServiceSpec,
)
from hamgr.model.timing import timing_for_interval
from hamgr.model.types import (
    MILLISECOND,
    SECOND,
    CheckState,
    Duration,
    HardwareId,
    ObservedState,
    OnFailure,
    Role,
)
from tests.unit.engine.cluster import Cluster

REWRITE = "HAMGR_REWRITE"


def duration(text: str) -> Duration:
    """Parse a duration such as "400ms" or "2s"."""
    if text.endswith("ms"):
        return int(float(text[:-2]) * MILLISECOND)
    return int(float(text.removesuffix("s")) * SECOND)


class ScriptRunner:
    """Runs the commands of one script against a test cluster."""

    def __init__(self) -> None:
        self.cluster: Cluster | None = None
        self._requests = 0
        self._settings: dict[str, str] = {}
        self._backup: dict[str, tuple[Record, int]] = {}

    def run(self, command: str) -> list[str]:
        """Run one command and return the output that it produced."""
        name, *arguments = command.split()
        named = dict(argument.split("=", 1) for argument in arguments if "=" in argument)
        plain = [argument for argument in arguments if "=" not in argument]
        before = len(self.cluster.lines) if self.cluster is not None else 0
        shown = getattr(self, f"do_{name}")(*plain, **named) or []
        assert self.cluster is not None
        return self.cluster.lines[before:] + shown

    @property
    def _cluster(self) -> Cluster:
        assert self.cluster is not None, "a script must begin with `cluster`"
        return self.cluster

    def do_cluster(self, **settings: str) -> None:
        """Create a cluster and boot all nodes. See `_spec` for the settings."""
        self._settings = settings
        self.cluster = Cluster(_spec(**settings))
        for node in self.cluster.spec.nodes:
            self.cluster.boot(node.name)

    def do_configure(self, on: str = "", refused_by: str = "", **settings: str) -> None:
        """Change settings on all nodes, or on those in `on`. The node `refused_by` rejects them."""
        self._settings |= settings
        nodes = (
            on.split(",") if on else [node for node in self._cluster.engines if node != refused_by]
        )
        self._cluster.configure(_spec(**self._settings), nodes, refused_by)

    def do_groups(self, *names: str) -> None:
        """Remove all other groups from the configuration that agents read when they start."""
        spec = self._cluster.spec
        self._cluster.spec = replace(
            spec, groups=tuple(group for group in spec.groups if group.name in names)
        )

    def do_advance(self, time: str) -> None:
        self._cluster.advance(duration(time))

    def do_boot(self, node: str) -> None:
        self._cluster.boot(node)

    def do_hardware(self, node: str, *hashes: str) -> None:
        """Give a machine another hardware ID, or an unknown one, from its next boot on."""
        self._cluster.hardware[node] = " ".join(hashes)

    def do_duplicate(
        self, node: str, machine: str, disk: str = "copy", address: str = "yes"
    ) -> None:
        """Start a second machine as `node`. Its disk is a `copy`, an older `backup` or `empty`."""
        cluster, last = self._cluster, self._cluster.incarnations[node]
        if address == "no":
            cluster.without_address.add(machine)
        cluster.duplicate(node, machine, {"copy": last, "backup": last - 1, "empty": 0}[disk])

    def do_add_address(self, machine: str) -> None:
        self._cluster.without_address.discard(machine)
        self._cluster.deliver(machine, NodeAddressFound(hardware_id=HardwareId((machine,))))

    def do_hang(self, node: str, *effects: str) -> None:
        """Let the node's adapters sit on effects of these classes, such as RunService."""
        self._cluster.hanging |= {(node, name): [] for name in effects}

    def do_unhang(self) -> None:
        """Let all hanging adapters perform the effects that they have received."""
        hanging, self._cluster.hanging = self._cluster.hanging, {}
        for actions in hanging.values():
            for action in actions:
                action()

    def do_cut_ring(self, *nodes: str, ways: str = "both") -> None:
        """Cut nodes off from the first ring; with `ways=in` or `ways=out`, in one direction."""
        for node in nodes:
            for other in self._cluster.engines:
                links = {"in": {(other, node)}, "out": {(node, other)}}
                self._cluster.ring_cuts |= links.get(ways, links["in"] | links["out"])

    def do_wipe(self, node: str) -> None:
        """Erase the disk of a node that is powered off."""
        cluster = self._cluster
        cluster.incarnations.pop(node)
        cluster.saved_state.pop(node, None)
        cluster.saved_maintenance[node].clear()

    def do_crash(self, *nodes: str) -> None:
        """Power the nodes off."""
        for node in nodes:
            self._cluster.crash(node)

    def do_kill_agent(self, node: str) -> None:
        """End the node's agent without a reboot of the machine."""
        del self._cluster.engines[node]

    def do_stop(self, node: str) -> None:
        """Shut the node's agent down cleanly."""
        self._cluster.stop(node)

    def do_stall(self, node: str, time: str) -> None:
        """Pause the node's event loop."""
        self._cluster.stall(node, duration(time))

    def do_cut(self, sender: str, receiver: str, ways: str = "both") -> None:
        """Drop the heartbeats between two nodes; with `ways=one`, only from the first."""
        self._cluster.cuts.add((sender, receiver))
        if ways == "both":
            self._cluster.cuts.add((receiver, sender))

    def do_isolate(self, node: str) -> None:
        """Drop all heartbeats to and from a node."""
        for other in self._cluster.spec.nodes:
            self.do_cut(node, other.name)

    def do_heal(self) -> None:
        """Undo all `cut`, `cut_ring` and `isolate` commands."""
        self._cluster.cuts.clear()
        self._cluster.ring_cuts.clear()

    def do_zookeeper(self, state: str, *nodes: str) -> None:
        """Make ZooKeeper reachable (`up`) or unreachable (`down`) from these nodes, or from all."""
        for node in nodes or [spec.name for spec in self._cluster.spec.nodes]:
            if state == "up":
                self._cluster.connect(node)
            else:
                self._cluster.disconnect(node)

    def do_write_latency(self, time: str) -> None:
        """Set the duration of ZooKeeper writes."""
        self._cluster.write_latency = duration(time)

    def do_action_latency(self, time: str, *only: str) -> None:
        """Set the duration of the named service actions, or of all actions."""
        if only:
            self._cluster.latency_by_action |= dict.fromkeys(only, duration(time))
        else:
            self._cluster.action_latency = duration(time)

    def do_lose_records(self, *paths: str) -> None:
        """Delete the named records from ZooKeeper, or all records."""
        cluster = self._cluster
        for path in list(cluster.tree):
            if not paths or path in paths:
                del cluster.tree[path]
                cluster.publish(path)

    def do_backup(self) -> None:
        """Copy the data in ZooKeeper."""
        self._backup = dict(self._cluster.tree)

    def do_restore(self) -> None:
        """Restore the copy. No node may be connected to ZooKeeper."""
        self._cluster.tree = dict(self._backup)

    def do_rebuild(self, node: str, down: str = "") -> None:
        self._cluster.rebuild(node, tuple(filter(None, down.split(","))))

    def do_request(
        self,
        kind: str,
        group: str = "",
        node: str = "",
        voters: str = "",
        interval: str = "",
        confirmed: str = "",
        by: str = "",
        stopped_on: str = "",
    ) -> None:
        self._requests += 1
        times = timing_for_interval(duration(interval)) if interval else None
        self._cluster.submit(
            Request(
                id=f"r{self._requests:02}",
                kind=kind,
                group=group,
                node=node,
                times=times,
                by=by,
                voters=tuple(filter(None, voters.split(","))),
                confirmed=bool(confirmed),
                stopped_on=tuple(filter(None, stopped_on.split(","))),
            )
        )

    def do_fail(self, node: str, action: str, times: str = "1") -> None:
        """Make the next runs of `action`, `action:service`, `add_vips` or `remove_vips` fail."""
        self._cluster.failing[node, action] = int(times)

    def do_not_installed(self, *nodes: str) -> None:
        """Set the nodes on which starts report `not installed`. With `n1!`, stops do too."""
        self._cluster.not_installed = nodes

    def do_wipe_maintenance(self, node: str) -> None:
        """Erase the maintenance state from a node's disk."""
        self._cluster.saved_maintenance[node].clear()

    def do_device(self, name: str, state: str, action: str = "") -> None:
        """Set a device to `works`, `fails [action]`, `ignores_off` or `fakes_off`."""
        faults = self._cluster.devices.faults
        if state == "works":
            faults -= {fault for fault in faults if fault[0] == name}
        else:
            assert state in ("fails", "ignores_off", "fakes_off"), state
            faults.add((name, action if state == "fails" else state))

    def do_device_latency(self, time: str, boot: str = "0s") -> None:
        """Set the duration of device actions, and the time from power-on to boot."""
        self._cluster.devices.latency = duration(time)
        self._cluster.devices.boot_time = duration(boot)

    def do_kill(self, node: str, group: str, service: str, into: str = "stopped") -> None:
        """Change a service's actual role without telling the engine; a monitor will find it."""
        self._cluster.roles[node, group, service] = Role[into.upper()]

    def do_external_start(self, group: str, service: str, *nodes: str) -> None:
        """Start a service on these nodes from outside the cluster manager."""
        self._cluster.roles |= {(node, group, service): Role.STARTED for node in nodes}

    def do_detect(self, node: str, group: str, service: str, state: str, *reason: str) -> None:
        """Let a driver report the state of a service without waiting for a monitor."""
        if state == "stopped":
            self.do_kill(node, group, service)
        self._cluster.deliver(
            node,
            ServiceChanged(
                group=group, service=service, found=ObservedState(state), reason=" ".join(reason)
            ),
        )

    def do_progress(self, node: str, group: str, service: str, time: str) -> None:
        """Advance the time, while a driver reports progress after each second."""
        for _ in range(duration(time) // SECOND):
            self._cluster.advance(SECOND)
            self._cluster.deliver(node, ServiceProgressed(group=group, service=service))

    def do_score(self, node: str, group: str, service: str, score: str) -> None:
        """Let a service report a promotion score."""
        self._cluster.deliver(node, ServiceScored(group=group, service=service, score=int(score)))

    def do_attribute(self, node: str, name: str, value: str = "") -> None:
        """Set a node attribute, or delete it if no value is given."""
        self._cluster.deliver(node, AttributeChanged(name=name, value=value or None))

    def do_dampen(self, name: str, delay: str) -> None:
        """Let a resource agent on every node request the dampening of an attribute."""
        for node in self._cluster.engines:
            self._cluster.deliver(node, AttributeDampened(name=name, delay=duration(delay)))

    def do_check(self, name: str, state: str, *nodes: str) -> None:
        """Set the state of a health check on these nodes."""
        for node in nodes:
            event = CheckChanged(name=name, state=CheckState(state), reason="no answer")
            self._cluster.deliver(node, event)

    def do_condition(self, node: str, group: str, *reason: str) -> None:
        """Fail a local precondition of a group, or restore it if no reason is given."""
        self._cluster.condition(node, group, " ".join(reason))

    def do_explain(self, on: str, group: str, node: str = "") -> list[str]:
        """Show `hamgr explain` on the node `on`, with `node` as its argument NODE."""
        cluster = self._cluster
        lines = explain_group(cluster.engines[on], group, node, cluster.now).lines
        return [f"{on}: {line}" for line in lines]

    def do_show(self, what: str) -> list[str]:
        return list(getattr(self, f"_show_{what}")())

    def _show_plan(self) -> list[str]:
        plan = self._cluster.tree[PLAN][0]
        assert isinstance(plan, Plan)
        lines = [
            f"revision {plan.revision}, voter set {plan.voters.number}: "
            + " ".join(plan.voters.names)
        ]
        for name, group in plan.groups.items():
            grants = {"holder": group.holder, "successor": group.successor}
            parts = [
                f"{role} {grant.node} ({grant.incarnation}.{grant.generation}) epoch {grant.epoch}"
                for role, grant in grants.items()
                if grant is not None
            ]
            parts += [f"revoked {grant.node} epoch {grant.epoch}" for grant in group.revoked]
            if group.maintenance.value != "off":
                parts.append(f"maintenance {group.maintenance.value}")
            lines.append(f"{name}: {', '.join(parts) or 'no grants'}")
        return lines

    def _show_running(self) -> list[str]:
        """List the powered nodes and the services that actually run."""
        cluster = self._cluster
        return [
            f"power: {' '.join(sorted(cluster.engines))}",
            *(
                f"{node}: {group} {service} {role.name.lower()}"
                for (node, group, service), role in sorted(cluster.roles.items())
                if role is not Role.STOPPED
            ),
        ]

    def _show_members(self) -> list[str]:
        members = sorted(
            (path, record)
            for path, (record, _) in self._cluster.tree.items()
            if isinstance(record, MemberRecord)
        )
        return [
            f"{path} {record.incarnation}.{record.generation} {record.state.value}"
            + f", refused {record.duplicate}" * bool(record.duplicate)
            for path, record in members
        ]

    def _show_leader(self) -> list[str]:
        record = self._cluster.tree[LEADER][0]
        return [f"{record.node or 'vacant'} in term {record.term}"]  # type: ignore[union-attr]

    def _show_requests(self) -> list[str]:
        requests = sorted(
            (record for record, _ in self._cluster.tree.values() if isinstance(record, Request)),
            key=lambda request: request.id,
        )
        return [
            f"{request.id} {request.kind} {request.state}: {request.reason}".removesuffix(": ")
            for request in requests
        ]

    def _show_active(self) -> list[str]:
        cluster = self._cluster
        return [
            f"{node}: {view.name} {view.phase} epoch {view.epoch}"
            f"{' in maintenance' if view.maintenance else ''}"
            for node, engine in sorted(cluster.engines.items())
            for view in snapshot(engine, cluster.now).groups
            if view.phase != "inactive"
        ]

    def _show_services(self) -> list[str]:
        cluster = self._cluster
        return [
            f"{node}: {view.name}"
            + ",".join(
                f" {service.name} {service.state}"
                + (f" (failures: {service.failures})" if service.failures else "")
                for service in view.services
            )
            + (f" (ineligible: {view.ineligible_reason})" if not view.eligible else "")
            for node, engine in sorted(cluster.engines.items())
            for view in snapshot(engine, cluster.now).groups
        ]

    def _show_writes(self) -> list[str]:
        written, self._cluster.writes = self._cluster.writes, 0
        return [f"{written} writes since the previous `show writes`"]


def _spec(
    nodes: str = "3",
    groups: str = "crm",
    witness: str = "",
    services: str = "",
    stop_within: str = "0ms",
    fencing: str = "lease",
    voters: str = "",
    group_nodes: str = "",
    monitor: str = "500ms",
    addresses: str = "yes",
    mode: str = "active-passive",
    on_failure: str = "move",
    max_restarts: str = "3",
    restart_primary: str = "yes",
    clone: str = "",
    devices: str = "",
    standby_after_fencing: str = "",
    priority_delay: str = "0s",
    device_delay: str = "0s",
    fences_per_hour: str = "1000",
    power_on: str = "yes",
    omit: str = "",
    servers: str = "",
    rings: str = "1",
    action_timeout: str = "30s",
    interval: str = "100ms",
    **per_group: str,
) -> ClusterSpec:
    """Build a cluster specification from the settings of a `cluster` or `configure` command.

    Most settings are named as in the configuration file and apply to all groups. The others are:

    - `group_nodes=n1,n2`: the nodes that may run groups; by default all but the witness.
    - `clone=lb,app` makes these groups clones; `mode=clone` makes all groups clones.
    - `services=db:replica,app`: the services of each group, with a kind from `SERVICE_KINDS`.
      `omit=web:db` removes the service db from the group web.
    - `devices=ipmi:n1,pdu:n1.n2:2`: name, nodes and level of each fence device. With
      `fencing=required`, the default is one device per node.
    - `interval=500ms`: the heartbeat interval. A script that covers many minutes runs much faster
      with it and with a longer `monitor`.
    - `power_on=no`: fenced nodes are not powered on again.
    - The keys of `GROUP_SETTINGS` take `group:value` pairs, such as `order=app:n2.n1`,
      `colocate_with=app:db` or `node_attributes=app:disk.ssd`.
    """
    assert per_group.keys() <= GROUP_SETTINGS.keys(), f"unknown setting in {per_group}"
    assert mode in ("active-passive", "clone"), mode
    names = [f"n{number}" for number in range(1, int(nodes) + 1)]
    voting = voters.split(",") if voters else names
    running = group_nodes.split(",") if group_nodes else [name for name in names if name != witness]
    if not devices and fencing == "required":
        devices = ",".join(f"ipmi-{name}:{name}" for name in names)
    timing = timing_for_interval(duration(interval))
    return ClusterSpec(
        name="t",
        timing=replace(timing, lease_ttl=20 * timing.interval),
        priority_delay=duration(priority_delay),
        fences_per_hour=int(fences_per_hour),
        servers=tuple(filter(None, servers.split("."))),
        nodes=tuple(
            NodeSpec(
                name=name,
                witness=name == witness,
                voter=name in voting,
                standby_after_fencing=name == standby_after_fencing,
            )
            for name in names
        ),
        devices=tuple(
            replace(device, delay=duration(device_delay), reboot=power_on == "yes")
            for device in _devices(devices)
        ),
        groups=tuple(
            GroupSpec(
                name=group,
                **{"nodes": tuple(running), "dampen": 0, **_group_settings(group, per_group)},
                stop_within=duration(stop_within),
                rings=() if rings == "1" else (0,),
                fencing_required=fencing == "required",
                clone=mode == "clone" or group in clone.split(","),
                has_addresses=addresses == "yes"
                and mode != "clone"
                and group not in clone.split(","),
                services=tuple(
                    _service(
                        service,
                        monitor_interval=duration(monitor),
                        start_timeout=duration(action_timeout),
                        stop_timeout=duration(action_timeout),
                        promote_timeout=duration(action_timeout),
                        demote_timeout=duration(action_timeout),
                        on_failure=OnFailure(on_failure),
                        max_restarts=int(max_restarts),
                        restart_primary=restart_primary == "yes",
                    )
                    for service in services.split(",")
                    if service and f"{group}:{service.partition(':')[0]}" not in omit.split(",")
                ),
            )
            for group in groups.split(",")
            if group
        ),
    )


def _devices(text: str) -> Iterator[DeviceSpec]:
    for device in filter(None, text.split(",")):
        name, nodes, level = (*device.split(":"), "1")[:3]
        yield DeviceSpec(name=name, nodes=tuple(nodes.split(".")), level=int(level))


SERVICE_KINDS: dict[str, dict[str, Any]] = {
    "hook": {},
    "full_hook": {"actions": ("start", "promote", "demote", "stop")},
    "monitor_only": {"actions": ()},
    "after_vips": {"actions": ("start", "stop"), "has_status": True, "after_vips": True},
    "unit": {"actions": ("start", "stop"), "has_status": True},
    "replica": {
        "actions": ("start", "promote", "demote", "stop"),
        "promotable": True,
        "has_status": True,
    },
}
SERVICE_KINDS["synchronous"] = {**SERVICE_KINDS["replica"], "tolerates_overlap": True}


def _group_settings(group: str, per_group: dict[str, str]) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    for key, text in per_group.items():
        for name, _, value in (pair.partition(":") for pair in text.split(",")):
            if name == group:
                settings |= GROUP_SETTINGS[key](value)
    return settings


GROUP_SETTINGS: dict[str, Any] = {
    "order": lambda text: {"nodes": tuple(text.split("."))},
    "colocate_with": lambda text: {"colocate_with": tuple(map(ConstraintSpec, text.split(".")))},
    "anti_colocate_with": lambda text: {
        "anti_colocate_with": tuple(map(ConstraintSpec, text.split(".")))
    },
    "start_after": lambda text: {"start_after": tuple(text.split("."))},
    "node_attributes": lambda text: {"node_attributes": dict([text.split(".")])},
    "dampen": lambda text: {"dampen": duration(text)},
    "check": lambda text: {"checks": (CheckSpec(name=text, skew=SECOND),)},
    "gateway": lambda text: {"checks": (CheckSpec(name=text, skew=SECOND, tests_network=True),)},
    "weight": lambda text: {"checks": (CheckSpec(name="web", skew=SECOND, weight=int(text)),)},
    "failback": lambda text: {"failback": duration(text)},
    "priority": lambda text: {"priority": int(text)},
    "prefer": lambda text: {"prefer": {text: 100}},
}


def _service(text: str, **more: Any) -> ServiceSpec:
    name, _, kind = text.partition(":")
    return ServiceSpec(name=name, **SERVICE_KINDS[kind or "hook"], **more)


def parse_blocks(text: str) -> list[tuple[str, str]]:
    """Split a script into pairs of (text up to and including the dashes, expected output)."""
    blocks: list[tuple[str, str]] = []
    head: list[str] = []
    output: list[str] | None = None
    for line in text.splitlines():
        if line == "----":
            head.append(line)
            output = []
        elif output is not None and line:
            output.append(line)
        elif output is not None:
            blocks.append(("\n".join(head), "\n".join(output)))
            head, output = [], None
        else:
            head.append(line)
    if output is not None:
        blocks.append(("\n".join(head), "\n".join(output)))
    return blocks
