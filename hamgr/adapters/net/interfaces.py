"""Choose the interface for each VIP, and report whether a group's interfaces work (rule 12)."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from hamgr.adapters.net.rtnetlink import InterfaceAddress, Rtnetlink
from hamgr.adapters.net.vip import Binding, Nic, Vip
from hamgr.model.events import ConditionChanged
from hamgr.model.types import GroupName
from hamgr.ports import Post

RECOVERY_DELAY_S = 1.0
"""How long a failed link must work before its recovery is reported.

Links often flap while they come up, and a switch port may not forward immediately. Failures are
reported without delay.
"""


class VipLocation(NamedTuple):
    """The interface that has a VIP, or that would get it."""

    interface: str
    """Empty if no interface is suitable."""
    present: bool
    lifetime_s: int | None = None
    """The remaining lifetime, or None if the VIP is absent or does not expire."""


def choose_binding(
    vip: Vip,
    nics: Mapping[int, Nic],
    node_addresses: Iterable[InterfaceAddress],
) -> Binding | str:
    """Return the interface and prefix length for a VIP, or the reason why no interface is suitable.

    `node_addresses` must not contain VIPs. If the interface has an address in the VIP's subnet, the
    route to the clients exists, and the VIP is added as /32 or /128. It is then not a secondary
    address, which the kernel would delete along with the subnet's first address (see
    promote_secondaries in ip-sysctl). Otherwise the interface must be configured by name, and the
    VIP is added with its configured prefix to create the route.
    """
    in_subnet = [
        address
        for address in node_addresses
        if address.ifindex in nics and vip.shares_subnet(address.packed, address.prefix)
    ]
    host_prefix = 8 * len(vip.packed)
    if vip.interface is None:
        if not in_subnet:
            return (
                f"no interface has an address in {vip.subnet}; add an address in that subnet, or "
                f"name the interface of {vip.address} in the configuration"
            )
        best = min(in_subnet, key=lambda address: (-address.prefix, address.ifindex))
        return Binding(nics[best.ifindex], host_prefix, has_route=True)
    named = next((nic for nic in nics.values() if nic.name == vip.interface), None)
    if named is None:
        return f"there is no interface {vip.interface}"
    has_route = any(address.ifindex == named.index for address in in_subnet)
    return Binding(named, host_prefix if has_route else vip.prefix, has_route)


def next_binding(
    old: Binding | None, chosen: Binding | str, nics: Mapping[int, Nic], in_use: bool
) -> Binding | None:
    """Return a VIP's binding after a rescan in which `choose_binding` returned `chosen`.

    A VIP in use keeps its interface and prefix length unless the interface was removed or another
    was chosen. Restarting the network service flushes the node's addresses briefly, and that must
    not affect the VIP. Returns None if the VIP has no interface.
    """
    if in_use and old is not None and old.nic.index in nics:
        stays = isinstance(chosen, str) or chosen.nic.index == old.nic.index
        if stays:
            return Binding(nics[old.nic.index], old.prefix, old.has_route)
    return None if isinstance(chosen, str) else chosen


def locate_vips(vips: Sequence[Vip]) -> list[VipLocation]:
    """Return the location of each VIP, in order, without the help of a running agent.

    Pass all configured VIPs, so that none is taken for an address of the node. Raises OSError.
    """
    nics, addresses = _scan()
    node_addresses = _without_vips(addresses, vips)
    return [_locate(vip, nics, node_addresses, addresses) for vip in vips]


def missing_interface_reasons(vips: Sequence[Vip], others: Sequence[Vip]) -> list[str]:
    """Return a message for each of `vips` for which this node has no suitable interface.

    `others` are the remaining configured VIPs, which must not be taken for addresses of the node.
    Raises OSError.
    """
    nics, addresses = _scan()
    node_addresses = _without_vips(addresses, (*vips, *others))
    choices = (choose_binding(vip, nics, node_addresses) for vip in vips)
    return [choice for choice in choices if isinstance(choice, str)]


def _scan() -> tuple[dict[int, Nic], list[InterfaceAddress]]:
    netlink = Rtnetlink()
    try:
        return {nic.index: nic for nic in netlink.links()}, netlink.addresses()
    finally:
        netlink.close()


def _without_vips(
    addresses: Sequence[InterfaceAddress], vips: Sequence[Vip]
) -> list[InterfaceAddress]:
    packed_vips = {vip.packed for vip in vips}
    return [address for address in addresses if address.packed not in packed_vips]


def _locate(
    vip: Vip,
    nics: Mapping[int, Nic],
    node_addresses: Sequence[InterfaceAddress],
    all_addresses: Sequence[InterfaceAddress],
) -> VipLocation:
    for address in all_addresses:
        if address.packed == vip.packed and address.ifindex in nics:
            return VipLocation(nics[address.ifindex].name, True, address.lifetime_s)
    binding = choose_binding(vip, nics, node_addresses)
    return VipLocation("" if isinstance(binding, str) else binding.nic.name, False)


class LinkTracker:
    """Posts ConditionChanged when an interface of a group fails and when all have recovered.

    No event is posted for a group whose interfaces have never failed.
    """

    def __init__(self, post: Post) -> None:
        self._post = post
        self._required: dict[GroupName, Mapping[int, str]] = {}
        self._nics: dict[int, Nic] = {}
        self._unbound_reason: dict[GroupName, str] = {}
        self._reported: dict[GroupName, str] = {}
        self._recovery_timers: dict[GroupName, asyncio.TimerHandle] = {}

    def track(self, group: GroupName, nics: Mapping[int, str], unbound_reason: str = "") -> None:
        """Set the interfaces that a group depends on, as names by index.

        `unbound_reason` explains why a VIP of the group has no interface, and counts as a failure.
        """
        self._required[group], self._unbound_reason[group] = nics, unbound_reason

    def untrack(self, group: GroupName) -> None:
        """Stop tracking a group, and clear its failure if one was reported."""
        self._required.pop(group, None)
        self._unbound_reason.pop(group, None)
        self._cancel_recovery(group)
        if self._reported.pop(group, None):
            self._post(ConditionChanged(group=group, ok=True, reason="no longer configured"))

    def update_all(self, nics: Mapping[int, Nic]) -> None:
        """Replace the state of all interfaces and evaluate every group."""
        self._nics = dict(nics)
        for group in self._required:
            self._evaluate(group)

    def update(self, nic: Nic, exists: bool) -> None:
        """Record the state or removal of an interface and evaluate the groups that use it."""
        self._nics.pop(nic.index, None)
        if exists:
            self._nics[nic.index] = nic
        for group, required in self._required.items():
            if nic.index in required:
                self._evaluate(group)

    def close(self) -> None:
        """Cancel pending recovery reports."""
        for timer in self._recovery_timers.values():
            timer.cancel()
        self._recovery_timers.clear()

    def _evaluate(self, group: GroupName) -> None:
        link_problems = (
            self._nics[index].problem if index in self._nics else f"{name} was removed"
            for index, name in self._required[group].items()
        )
        problem = self._unbound_reason[group] or "; ".join(filter(None, link_problems))
        if problem:
            self._cancel_recovery(group)
            if problem != self._reported.get(group):
                self._reported[group] = problem
                self._post(ConditionChanged(group=group, ok=False, reason=problem))
        elif group in self._reported and group not in self._recovery_timers:
            self._recovery_timers[group] = asyncio.get_running_loop().call_later(
                RECOVERY_DELAY_S, self._report_recovery, group
            )

    def _report_recovery(self, group: GroupName) -> None:
        self._cancel_recovery(group)
        problem = self._reported.pop(group)
        reason = f"interfaces have been up for {RECOVERY_DELAY_S:g} s (previously: {problem})"
        self._post(ConditionChanged(group=group, ok=True, reason=reason))

    def _cancel_recovery(self, group: GroupName) -> None:
        timer = self._recovery_timers.pop(group, None)
        if timer is not None:
            timer.cancel()
