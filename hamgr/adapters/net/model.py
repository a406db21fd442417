"""Compare what the groups need on this node with the kernel's current network state."""

import os
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from hamgr.adapters.net import macvlan, messages
from hamgr.adapters.net.desired import encode, resolve
from hamgr.adapters.net.group import VipGroup, VipState
from hamgr.adapters.net.interfaces import NetworkState
from hamgr.adapters.net.kernel import Kernel
from hamgr.adapters.net.rtnetlink import InterfaceAddress, KernelRoute, Rtnetlink
from hamgr.adapters.net.vip import Binding, GroupVip, Nic, Subnet
from hamgr.model.types import GroupName

RELATED_MACS_MAX = 32
"""Limits the MAC addresses that are published in addition to those of the VIPs' interfaces."""


class Problem(NamedTuple):
    """Why this node cannot serve a group."""

    text: str
    is_tolerable: bool = False
    """The VIPs are still in place, and the problem is often transient."""


class NetworkModel:
    """Keeps each group's `desired` and `steps` in line with the node's network state."""

    def __init__(
        self, groups: Mapping[GroupName, VipGroup], netlink: Rtnetlink, kernel: Kernel
    ) -> None:
        """Follow `groups`, which the caller may change before each call of `refresh`."""
        self._groups = groups
        self._netlink = netlink
        self._kernel = kernel
        self.nics: dict[int, Nic] = {}
        self.node_addresses: list[InterfaceAddress] = []
        self.vip_addresses: list[InterfaceAddress] = []
        self.bindings: dict[GroupVip, Binding] = {}
        self.group_of: dict[GroupVip, VipGroup] = {}
        self.by_packed: dict[bytes, VipGroup] = {}
        self.macvlan_errors: dict[GroupName, str] = {}
        self._places: dict[tuple[bytes, int], tuple[VipGroup, Binding]] = {}
        """By packed VIP and interface index. A VIP on a macvlan is also listed for the parent."""
        self._own_addresses: set[tuple[bytes, int]] = set()
        """The node's addresses that equal a VIP, with their interface indexes (rule 12.17)."""
        self._used: set[int] = set()
        self._subnets: set[Subnet] = set()
        self._names: set[str] = set()
        self._is_incomplete = True
        self._macvlans: set[str] = set()
        self._trials: dict[tuple[int, int], str] = {}
        """The result of `Kernel.try_adding`, by interface index and IP version."""
        self._lifetime_s = 0

    def refresh(self, lifetime_s: int, *, provision: bool) -> list[VipGroup]:
        """Read the kernel's state, and return the groups whose steps changed. Raises OSError.

        With `provision`, macvlans are created, repaired and deleted first.
        """
        groups = list(self._groups.values())
        by_packed = {vip.packed: group for group in groups for vip in group.network.vips}
        # A VIP that has just left the configuration is not an address of the node either.
        vips = by_packed.keys() | self.by_packed.keys()
        state = NetworkState(self._netlink, vips)
        if provision and self._provision_macvlans(state):
            state = NetworkState(self._netlink, vips)
        # Only an address that precedes its VIP is the node's. A later one is a stray copy.
        state.own_addresses = self._own_addresses = {
            (address.packed, address.ifindex)
            for address in state.vip_addresses
            if (address.packed, address.ifindex) in self._own_addresses
            or (address.packed not in self.by_packed and state.is_only_address(address))
        }
        changed = [group for group in groups if self._resolve(group, state, lifetime_s)]
        self._lifetime_s = lifetime_s
        self.by_packed = by_packed
        self.nics = state.nics
        self.node_addresses = state.node_addresses
        self.vip_addresses = state.vip_addresses
        self._index(groups)
        return changed

    def run_trials(self) -> bool:
        """Test whether the kernel would accept each VIP. Returns whether a result changed.

        The kernel sends no notification when the relevant settings change.
        """
        before = dict(self._trials)
        for index, version in self._trials:
            nic = self.nics.get(index)
            self._trials[index, version] = self._try(nic, version) if nic else ""
        return self._trials != before

    def problem(self, group: VipGroup) -> Problem | None:
        """Return what the network state shows to be wrong for a group, or None."""
        desired = group.desired
        links = (
            self.nics[index].problem if index in self.nics else f"{name} was removed"
            for index, name in desired.links
        )
        trials = (
            self._trials.get((binding.device, vip.version))
            for vip, binding in desired.bindings.items()
        )
        text = (
            "; ".join(filter(None, (*links, desired.missing_link)))
            or self.macvlan_errors.get(group.name)
            or next(filter(None, trials), "")
        )
        if text:
            return Problem(text)
        if not desired.error:
            return None
        is_placed = group.is_in_use and len(desired.bindings) == len(group.network.vips)
        return Problem(desired.error, is_placed)

    def owner(self, address: InterfaceAddress) -> VipGroup | None:
        """Return the group of an address, or None if the address is not hamgr's to remove.

        An equal address on another interface belongs to the group only if hamgr added it.
        """
        if place := self._places.get((address.packed, address.ifindex)):
            return place[0]
        return self.by_packed.get(address.packed) if address.is_marked else None

    def is_as_bound(self, address: InterfaceAddress) -> bool:
        """Return whether an address is a VIP in exactly the form in which hamgr adds it."""
        place = self._places.get((address.packed, address.ifindex))
        is_plain = address.subnet.is_host and not address.peer
        return place is not None and place[1].device == address.ifindex and is_plain

    def is_affected_by_address(self, address: InterfaceAddress, exists: bool) -> bool:
        """Return whether a notification of an address calls for `refresh`."""
        if address.packed not in self.by_packed:
            return (
                self._is_incomplete
                or address.ifindex in self._used
                or any(address.subnet.covers(subnet.packed) for subnet in self._subnets)
                or any(subnet.covers(address.packed) for subnet in self._subnets)
            )
        group = self.owner(address)
        if group is None:
            return True  # Another program's copy decides whether connections are reset.
        if not self.is_as_bound(address):
            return exists
        return group.state is not VipState.PINNED and exists != group.is_in_use

    def is_affected_by_route(self, route: KernelRoute) -> bool:
        """Return whether a notification of a route calls for `refresh`."""
        return not route.gateway and (self._is_incomplete or route.ifindex in self._used)

    def update_link(self, nic: Nic, exists: bool) -> bool:
        """Record a notification of a link, and return whether it calls for `refresh`."""
        old = self.nics.pop(nic.index, None)
        if exists:
            self.nics[nic.index] = nic
        if exists and nic == old:
            return False
        if exists and old is not None and macvlan.is_ours(nic) and self._is_expected(old, nic):
            return False
        is_named = not self._names.isdisjoint((nic.name, *nic.altnames))
        return self._is_incomplete or is_named or nic.index in self._used

    def macs(self) -> tuple[str, ...]:
        """Return the sorted MAC addresses with which this node may answer for VIPs.

        The kernel also answers on the interfaces that share a segment with that of a VIP. Those are
        its parent, the ports of a bridge, and other interfaces on top of any of them.
        """
        bound = {binding.nic.index for binding in self.bindings.values()} & self.nics.keys()
        below = {nic.index for nic in self.nics.values() if nic.master in bound} | bound
        below |= {self.nics[index].lower for index in below} - {0}
        related = [
            nic.index
            for nic in self.nics.values()
            if nic.index not in bound
            and (nic.index in below or nic.lower in below)
            and not (nic.master or macvlan.is_ours(nic))  # A port does not answer itself.
        ]
        macs = {self.nics[index].mac for index in (*bound, *related[:RELATED_MACS_MAX])}
        return tuple(sorted(mac.hex(":") for mac in macs if mac))

    def delete_macvlans(self, groups: Iterable[VipGroup]) -> None:
        """Delete the macvlans of the groups on all parents. Raises OSError."""
        macs = {group.network.virtual_mac for group in groups} - {b""}
        self._netlink.apply(
            [
                messages.remove_link(nic.index)
                for nic in self.nics.values()
                if macvlan.is_ours(nic) and nic.mac in macs
            ]
        )

    def _is_expected(self, old: Nic, new: Nic) -> bool:
        """Return whether a macvlan merely went up or down together with its group."""
        group = next(
            (each for each in self._groups.values() if each.network.virtual_mac == new.mac), None
        )
        is_same = (old.name, old.mac, old.mtu) == (new.name, new.mac, new.mtu)
        return is_same and group is not None and new.is_up == group.is_in_use

    def _resolve(self, group: VipGroup, state: NetworkState, lifetime_s: int) -> bool:
        in_use = group.desired.bindings if group.is_in_use else {}
        desired = resolve(group.name, group.network, state, in_use)
        if desired == group.desired and lifetime_s == self._lifetime_s:
            return False
        steps = encode(desired, lifetime_s)
        group.desired = desired
        if steps == group.steps:
            return False
        if group.is_in_use:
            group.obsolete = group.all_steps.without(steps)
        group.steps = steps
        group.failure.clear()
        return True

    def _index(self, groups: list[VipGroup]) -> None:
        self.bindings = {}
        self.group_of = {}
        self._places = {}
        self._used = set()
        self._subnets = set()
        self._names = set()
        trials: dict[tuple[int, int], str] = {}
        for group in groups:
            for vip, binding in group.desired.bindings.items():
                self.bindings[vip] = binding
                self.group_of[vip] = group
                for index in (binding.nic.index, binding.device):
                    self._places[vip.packed, index] = group, binding
                    self._used.add(index)
                if group.network.is_member:
                    trials[binding.device, vip.version] = ""
                if vip.interface is None:
                    self._subnets.add(binding.subnet)
            self._used.update(index for index, _ in group.desired.links)
            self._names.update(vip.interface for vip in group.network.vips if vip.interface)
        self._is_incomplete = any(
            group.desired.error or group.desired.missing_link
            for group in groups
            if group.network.is_member
        )
        self._subnets.update(
            vip.subnet for group in groups for vip in group.network.vips if vip not in self.bindings
        )
        self._trials = trials
        self.run_trials()

    def _try(self, nic: Nic, version: int) -> str:
        parent = self.nics.get(nic.lower) if macvlan.is_ours(nic) else None
        if parent is None:
            return self._kernel.try_adding(nic, version)
        try:
            macvlan.apply_settings(nic.name, parent, ipv6=(nic.index, 6) in self._trials)
        except OSError as error:
            return f"cannot change the ARP settings of {parent.name}: {error.strerror}"
        return self._kernel.try_adding(parent, version) or self._kernel.try_adding(nic, version)

    def _provision_macvlans(self, state: NetworkState) -> bool:
        """Make the macvlans match the configuration. Returns whether any was changed."""
        wanted = {
            macvlan.name_for(group.network.virtual_mac, parent): (group, parent)
            for group in self._groups.values()
            if group.network.virtual_mac
            for parent in _parents(group, state)
        }
        obsolete = filter(None, map(state.named, self._macvlans - wanted.keys()))
        results = self._netlink.apply([messages.remove_link(nic.index) for nic in obsolete])
        self._macvlans = set(wanted)
        self.macvlan_errors = {}
        for name, (group, parent) in wanted.items():
            requests = _macvlan_requests(name, group.network.virtual_mac, parent, state)
            own_results = self._netlink.apply(requests)
            results += own_results
            if error := next(filter(None, own_results), 0):
                self.macvlan_errors[group.name] = (
                    f"cannot create a macvlan on {parent.name}: {os.strerror(error)}"
                )
        return 0 in results


def _parents(group: VipGroup, state: NetworkState) -> Iterator[Nic]:
    for vip in group.network.vips:
        old = group.desired.bindings.get(vip) if group.is_in_use else None
        choice = state.choose(vip, old.nic.index if old else 0)
        if not isinstance(choice, str):
            yield choice[0]
        elif old is not None and old.nic.index in state.nics:
            yield state.nics[old.nic.index]


def _macvlan_requests(name: str, mac: bytes, parent: Nic, state: NetworkState) -> list[bytes]:
    """Return the requests that create or repair a macvlan."""
    existing = state.named(name)
    if existing is None:
        return [messages.add_macvlan(name, parent, mac)]
    if existing.mac != mac:
        return [messages.remove_link(existing.index), messages.add_macvlan(name, parent, mac)]
    # The kernel lowers the MTU of a macvlan along with its parent's, but does not raise it.
    return [messages.set_mtu(existing.index, parent.mtu)] if existing.mtu != parent.mtu else []
