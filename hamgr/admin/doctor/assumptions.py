"""Checks of the assumptions that no cluster manager can enforce (docs/reference/limitations.md)."""

from collections.abc import Iterator
from ipaddress import ip_interface

from hamgr.admin.doctor.facts import LocalNode, NetworkFacts, Platform
from hamgr.admin.doctor.finding import DoctorFinding, ok, warning
from hamgr.config.probes import probe_plan
from hamgr.config.schema import Config
from hamgr.drivers.ocf.agent import OcfSettings
from hamgr.model.types import GroupName


def virtual_machine(here: LocalNode, platform: Platform) -> Iterator[DoctorFinding]:
    """Check that no service relies on a lease on a machine that can be paused with its clock."""
    config = here.config
    exposed = [name for name in _exclusive_groups(here) if config.group[name].fencing != "required"]
    if platform.hypervisor and exposed:
        yield warning(
            ", ".join(exposed),
            f"this node is a virtual machine ({platform.hypervisor}); after a pause, or after "
            "the hypervisor has started it a second time, services can run on two nodes",
            'set fencing = "required" with the hypervisor\'s fence agent, and do not let the '
            "hypervisor restart this machine elsewhere; see docs/how-to/fencing.md",
        )
    else:
        yield ok(here.node, "no service depends on the clock of a virtual machine")


def machine_identity(here: LocalNode, platform: Platform) -> Iterator[DoctorFinding]:
    """Check that a rebooted node is recognized, so that it is not fenced (rule 26.9)."""
    groups = here.config.group.values()
    is_fenced = any(here.node in each.nodes and each.fencing == "required" for each in groups)
    if is_fenced and not platform.has_own_uuid:
        yield warning(
            here.node,
            "has no DMI product UUID of its own, so it counts as another machine and is fenced "
            "if the MAC addresses of its heartbeat interfaces change in a crash",
            "give the machine a UUID, or make sure that these MAC addresses are fixed and unique",
        )
    else:
        yield ok(here.node, "new MAC addresses would not cause it to be fenced")


def failed_stop(here: LocalNode) -> Iterator[DoctorFinding]:
    """Check that something can end a service which does not stop."""
    exposed = _exclusive_groups(here)
    if exposed and not _has_fence_device(here.config, here.node):
        yield warning(
            ", ".join(exposed),
            f"{here.node} has no fence device, so a service that cannot be stopped here needs "
            "an operator",
            "add a fence device; see docs/how-to/fencing.md",
        )
    else:
        yield ok(here.node, "has a fence device, or no service that needs one")


def application_access(here: LocalNode) -> Iterator[DoctorFinding]:
    """Check that something uses the databases with the application's credentials."""
    databases = probe_plan(here.config).expected.databases
    if databases and not any(each.end_to_end_check for each in here.config.group.values()):
        yield warning(
            ", ".join("/".join(each) for each in databases),
            "no check logs in as the application, so the status can be healthy while a wrong "
            "password or access rule locks the application out",
            "add an end_to_end_check; see docs/how-to/health-checks.md",
        )
    else:
        yield ok("cluster", "has an end-to-end check, or no database")


def vip_observer(here: LocalNode, network: NetworkFacts) -> Iterator[DoctorFinding]:
    """Check that the third node can tell which of a group's two nodes is off the VIP's network."""
    config = here.config
    subnets = [ip_interface(each).network for link in network.links for each in link.addresses]
    unobserved = [
        vip.label
        for group in config.group.values()
        if len(group.nodes) == 2 and config.node.keys() - group.nodes == {here.node}
        for vip in group.vips
        if not any(ip_interface(vip.address).ip in subnet for subnet in subnets)
    ]
    if unobserved:
        yield warning(
            ", ".join(unobserved),
            f"{here.node} has no address on this network, so a VIP that becomes unreachable is "
            "reported, but not moved",
            f"connect {here.node} to that network",
        )
    else:
        yield ok(here.node, "is on each network on which it is needed as the third node")


def maintenance_monitors(here: LocalNode) -> Iterator[DoctorFinding]:
    """Check that no service is unmonitored in maintenance, unless the operator has chosen that."""
    undecided = [
        f"{name}/{service.name}"
        for name, group in here.config.group.items()
        for service in group.service
        if service.promotable and isinstance(service.settings, OcfSettings)
        if service.settings.monitor_in_maintenance is None
    ]
    if undecided:
        yield warning(
            ", ".join(undecided),
            "the resource agent's monitor does not run in maintenance, so the status and the role "
            "endpoints then miss a stop or a change of the role",
            "set monitor_in_maintenance = true if that monitor does not change the service, and "
            "otherwise false; see docs/reference/drivers/ocf.md",
        )
    else:
        yield ok("cluster", "no promotable resource agent lacks monitor_in_maintenance")


def _exclusive_groups(here: LocalNode) -> list[GroupName]:
    """Return the node's groups with services that only a stop keeps from acting on two nodes.

    A database whose driver needs no time to stop cannot commit without its replicas.
    """
    config = here.config
    return [
        name
        for name, group in config.group.items()
        if here.node in group.nodes and len(group.nodes) > 1 and group.mode != "clone"
        if config.stop_within(name)
    ]


def _has_fence_device(config: Config, node: str) -> bool:
    return any(node in device.nodes for device in config.fence.values())
