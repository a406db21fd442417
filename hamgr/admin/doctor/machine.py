"""Checks of the clock, other address managers, the agent's privileges, its units and its disk."""

from collections.abc import Iterator
from datetime import datetime

from hamgr.admin.doctor.facts import (
    AgentUnit,
    Clock,
    Disk,
    LocalNode,
    Managers,
    NetworkFacts,
    Units,
)
from hamgr.admin.doctor.finding import DoctorFinding, fault, note, ok, warning
from hamgr.control import AgentStatus
from hamgr.status.inputs import StatusInputs

SLEW_MAX = 0.08
"""The largest clock rate error that the timing rules allow for (see the protocol page)."""
SLEW_NOTE = 0.001
"""NTP stays within 500 ppm (RFC 5905), but chrony can slew by up to 8.3% (maxslewrate)."""
OFFSET_NOTE_S = 5.0
"""An agent gives its time in whole seconds, and the status of a peer takes a moment to arrive."""
SPACE = 32 << 20
"""Recommended free space in bytes: twice the flight recorder's 16 MiB."""
SPACE_MIN = 1 << 20


def clock_rate(clock: Clock) -> Iterator[DoctorFinding]:
    """Check that CLOCK_MONOTONIC, which times the leases, runs at nearly its nominal rate.

    Slewing the wall clock changes that rate. Stepping it does not (clock_gettime(2), adjtimex(2)).
    """
    percent = f"{abs(clock.slew) * 100:.2f} % {'fast' if clock.slew > 0 else 'slow'}"
    if abs(clock.slew) > SLEW_MAX:
        yield fault(
            "clock",
            f"is being slewed {percent}, but leases tolerate only {SLEW_MAX:.0%}",
            "limit the slew rate (chrony: maxslewrate 1000) and step the clock instead, "
            "which does not affect hamgr",
        )
    elif abs(clock.slew) > SLEW_NOTE:
        yield note("clock", f"is being slewed {percent}; leases tolerate up to {SLEW_MAX:.0%}")
    else:
        yield ok("clock", "runs at its nominal rate")
    if not clock.synchronised:
        yield note(
            "clock",
            "the wall clock is not synchronized; failover does not depend on it, but the "
            "timestamps in the nodes' logs will not match",
            "run an NTP client (chrony, systemd-timesyncd)",
        )


def wall_clock(agent: AgentStatus) -> Iterator[DoctorFinding]:
    """Check that the nodes' wall clocks agree, so that their logs can be compared."""
    for node, peer in (StatusInputs.from_agent(agent).peers or {}).items():
        there, here = map(datetime.fromisoformat, (peer.wall_clock, agent.wall_clock))
        ahead = (there - here).total_seconds()
        if abs(ahead) > OFFSET_NOTE_S:
            yield note(
                node,
                f"its wall clock is {abs(ahead):.0f} s "
                f"{'ahead of' if ahead > 0 else 'behind'} this node's; this affects only logs",
                "run an NTP client on both nodes",
            )
        else:
            yield ok(node, f"its wall clock agrees within {OFFSET_NOTE_S:.0f} s")


def managed_elsewhere(
    here: LocalNode, network: NetworkFacts, managers: Managers
) -> Iterator[DoctorFinding]:
    """Check that no other program adds or removes addresses on the interfaces that hamgr uses."""
    for name, pid in managers.processes.items():
        yield warning(
            name,
            f"is running (process {pid}) and may add or remove addresses on this node",
            "make sure that it manages none of hamgr's VIPs; if it is not needed, stop it and "
            "disable its unit",
        )
    own = (network.link_of(str(address)) for address in here.config.node[here.node].addresses)
    ours = sorted(
        {link.name for link in own if link is not None}
        | {place.interface for place in network.vips if place.interface}
    )
    for interface in ours:
        if interface in managers.networkd:
            yield _networkd(interface, managers.networkd[interface])
        if interface in managers.networkmanager:
            yield _networkmanager(interface)
    if not managers.processes and not {*ours} & {*managers.networkd, *managers.networkmanager}:
        yield ok(", ".join(ours) or "here", "no other known program manages addresses there")


def _networkd(interface: str, kept: str) -> DoctorFinding:
    if kept in ("yes", "static"):
        return ok(
            interface, f"systemd-networkd keeps foreign addresses there (KeepConfiguration={kept})"
        )
    return warning(
        interface,
        "is managed by systemd-networkd, which removes foreign addresses when it restarts "
        "(systemd issue 12050); hamgr restores a VIP immediately, but clients may notice",
        f"set KeepConfiguration=static in the [Network] section for {interface} "
        "(systemd.network(5)); for routes and rules, set ManageForeignRoutes=no and "
        "ManageForeignRoutingPolicyRules=no (networkd.conf(5))",
    )


def _networkmanager(interface: str) -> DoctorFinding:
    return warning(
        interface,
        "is managed by NetworkManager, which removes foreign addresses when it reactivates the "
        "connection; hamgr restores a VIP immediately, but clients may notice",
        f"set unmanaged-devices=interface-name:{interface} in the [keyfile] section of "
        "NetworkManager.conf(5) and configure the interface another way, or do not reactivate "
        "the connection while this node holds a group",
    )


def real_time(agent: AgentStatus) -> Iterator[DoctorFinding]:
    """Check that the agent has real-time priority and locked memory."""
    process = agent.process
    if not process.is_realtime:
        yield warning(
            "agent",
            f"has no real-time priority: {process.realtime}; on a busy machine it may lose its "
            "lease",
            "set LimitRTPRIO=41 in the unit, as in systemd/hamgr.service; in a container, "
            "grant CAP_SYS_NICE",
        )
    else:
        yield ok("agent", process.realtime)
    if process.memory_locked:
        yield ok("agent", "memory locked")
    else:
        yield warning(
            "agent",
            "its memory is not locked, so paging could delay it until its lease expires",
            "set LimitMEMLOCK=infinity in the unit; in a container, grant CAP_IPC_LOCK",
        )


def deadman(agent: AgentStatus, home: AgentUnit) -> Iterator[DoctorFinding]:
    """Check that the deadman is running and would survive the agent's termination."""
    process = agent.process
    if not process.deadman_alive:
        yield fault(
            "deadman",
            "is not running, so if the agent freezes or is killed, its VIPs stay on this node "
            "until their lifetime ends",
            "look for the cause in the journal of hamgr and hamgr-deadman",
        )
    elif process.deadman_shares_cgroup:
        yield warning(
            "deadman",
            f"runs in the control group of {home.unit} and would be killed with the agent",
            "enable hamgr-deadman.socket, then restart the agent (use maintenance mode to "
            "avoid a failover)",
        )
    else:
        yield ok("deadman", f"runs {'in its own unit' if home.unit else 'as a child of the agent'}")


def units_enabled(units: Units) -> Iterator[DoctorFinding]:
    """Check that hamgr's units start at boot."""
    for unit, state in units.enabled.items():
        if state in ("enabled", "static", "alias", "indirect"):
            yield ok(unit, state)
            continue
        known = state not in ("", "not-found")
        remedy = f"`systemctl enable {unit}`"
        if not known:
            remedy = f"install it (docs/reference/systemd-units.md), then {remedy}"
        elif state.startswith("masked"):
            remedy = f"`systemctl unmask {unit}`, then {remedy}"
        yield warning(
            unit,
            f"is {state if known else 'not known to systemd'}, so it will not start at boot",
            remedy,
        )


def replaced_files(kept_files: tuple[str, ...]) -> Iterator[DoctorFinding]:
    """List the files that restores and repairs have set aside, which use space until deleted."""
    for path in kept_files:
        yield warning(
            path,
            "has files that a restore or a repair has replaced",
            "once no restore runs, recover what you need from it, and then remove it",
        )
    if not kept_files:
        yield ok("here", "no replaced files use space")


def state_directory(disk: Disk) -> Iterator[DoctorFinding]:
    """Check that the state directory is writable. Starting and maintenance mode both need it."""
    if disk.read_only:
        yield fault(
            disk.path,
            "is on a read-only file system, so the agent will fail to start",
            "repair the file system and remount it read-write",
        )
    elif disk.free < SPACE_MIN:
        yield fault(
            disk.path,
            f"has only {disk.free >> 10} KiB free, so starting the agent or entering "
            "maintenance mode will fail",
            "free some disk space",
        )
    elif disk.free < SPACE:
        yield warning(
            disk.path,
            f"has only {disk.free >> 20} MiB free, and the flight recorder can use 16 MiB",
            "free some disk space",
        )
    else:
        yield ok(disk.path, f"{disk.free >> 20} MiB are free")
