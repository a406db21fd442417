"""The list of checks in display order, and the functions that run them."""

import inspect
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from hamgr.admin.doctor import (
    assumptions,
    cluster,
    fencing,
    heartbeats,
    machine,
    network,
    services,
    watchdog,
    zookeeper,
)
from hamgr.admin.doctor.facts import Facts, Missing
from hamgr.admin.doctor.finding import DoctorFinding, FindingSeverity, note, unknown

Check = Callable[..., Iterator[DoctorFinding]]
"""A pure function whose parameters name fields of Facts. Its name appears in the output."""

CHECKS: tuple[Check, ...] = (
    cluster.configuration,
    cluster.configuration_in_use,
    cluster.requirements,
    cluster.key_file,
    cluster.key_in_use,
    cluster.key_on_all_nodes,
    heartbeats.rings,
    heartbeats.loss,
    network.ring_links,
    network.ring_routes,
    network.vip_links,
    network.arp,
    network.reverse_path,
    network.nonlocal_bind,
    zookeeper.servers,
    zookeeper.access_control,
    zookeeper.server_certificates,
    zookeeper.server_versions,
    zookeeper.leader,
    zookeeper.latency,
    zookeeper.fsync,
    zookeeper.session,
    zookeeper.connected,
    machine.clock_rate,
    machine.wall_clock,
    machine.managed_elsewhere,
    machine.real_time,
    machine.deadman,
    machine.units_enabled,
    services.services,
    fencing.fence_device_settings,
    machine.state_directory,
    machine.replaced_files,
    watchdog.watchdog,
    assumptions.virtual_machine,
    assumptions.machine_identity,
    assumptions.failed_stop,
    assumptions.application_access,
    assumptions.vip_observer,
    assumptions.maintenance_monitors,
)


def examine(facts: Facts, checks: tuple[Check, ...] = CHECKS) -> list[DoctorFinding]:
    """Return the findings of all checks, in their order."""
    return [
        replace(finding, check=name_of(check)) for check in checks for finding in _run(check, facts)
    ]


def name_of(check: Check) -> str:
    """Return the name of a check as it appears in the output."""
    return check.__name__.replace("_", " ")


def highest_severity(findings: list[DoctorFinding]) -> FindingSeverity:
    """Return the highest severity among the findings, or OK if there are none."""
    order = list(FindingSeverity)
    return max(
        (finding.severity for finding in findings), key=order.index, default=FindingSeverity.OK
    )


def _run(check: Check, facts: Facts) -> Iterator[DoctorFinding]:
    """Run a check, or yield one finding that names the missing fact."""
    needed = [getattr(facts, name) for name in inspect.signature(check).parameters]
    missing = [fact for fact in needed if isinstance(fact, Missing)]
    if not missing:
        yield from check(*needed)
        return
    worst = next((fact for fact in missing if fact.matters), missing[0])
    yield (unknown if worst.matters else note)("here", f"not checked: {worst.reason}")
