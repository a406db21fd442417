"""Implementation of the Addresses port, which adds, announces, defends and removes VIPs.

This module tracks which groups the node holds. `reconciler` makes the kernel agree with that.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Container, Iterable, Mapping

from hamgr.adapters.net.group import VipGroup, VipState
from hamgr.adapters.net.guard import VipGuard, describe_conflict
from hamgr.adapters.net.interfaces import NetworkState, VipLocation
from hamgr.adapters.net.lan import PROBE_REPEATS_S, PROBE_TIMEOUT_S, Lan
from hamgr.adapters.net.reconciler import NetworkReconciler
from hamgr.adapters.net.timers import Announcer
from hamgr.adapters.net.vip import GroupNetwork, GroupVip, Nic
from hamgr.adapters.runtime.periodic import PeriodicTask
from hamgr.model.events import AddressesAdded, AddressesRemoved
from hamgr.model.types import SECOND, SUSPENSION_MAX, Epoch, GroupName, Instant, ProbeMode
from hamgr.ports import Post

logger = logging.getLogger(__name__)

_CONFLICTS_SHOWN = 5


class KernelAddresses:
    """Manages the VIPs of all groups on this node, in the agent's event loop (ports.Addresses).

    `lifetime_s` is the lifetime of a VIP in the kernel. `interfaces_changed` is called by `start`,
    by `configure`, and whenever the result of `removal_messages` or `macs` changes. `is_managed`
    returns whether a group is known not to be in maintenance. The constructor raises OSError if a
    netlink socket cannot be opened.
    """

    def __init__(
        self,
        groups: Mapping[GroupName, GroupNetwork],
        post: Post,
        *,
        lifetime_s: int = 2,
        renew_interval_s: float = 0.5,
        interfaces_changed: Callable[[], None] = lambda: None,
        is_managed: Callable[[GroupName], bool] = lambda group: False,
    ) -> None:
        self._groups = {name: VipGroup(name, network) for name, network in groups.items()}
        self._post = post
        self._interfaces_changed = interfaces_changed
        self._is_managed = is_managed
        self._published: object = None
        self._macs: tuple[str, ...] = ()
        self._lan = Lan(conflict=self._conflict_detected, refresh_requested=self._refresh_requested)
        self._guard = VipGuard(self._lan, post, self._holding_group)
        self._announcer = Announcer(self._announce)
        self._reconciler = NetworkReconciler(self._groups, self._lan, post, self)
        self._reconciler.lifetime_s = lifetime_s
        self._model = self._reconciler.model
        self.renewal = PeriodicTask(renew_interval_s, self._reconciler.tick)

    async def start(self) -> None:
        """Choose the interfaces, open all sockets and prepare all frames and netlink requests.

        Raises OSError. A VIP without an interface is not an error and causes ConditionChanged.
        """
        await self._prepare_frames(group.network for group in self._groups.values())
        self._reconciler.start()
        self.renewal.start()

    async def configure(
        self, groups: Mapping[GroupName, GroupNetwork], *, lifetime_s: int, renew_interval_s: float
    ) -> None:
        """Apply new settings. Raises OSError, after which it can be called again.

        Nothing changes if this node already has a new VIP, or another host uses one of a held
        group. Otherwise a held VIP is added after its removal request was passed to the deadman. A
        VIP whose address and interface stay the same is not affected.
        """
        await self._prepare_frames(groups.values())
        held = [name for name, group in self._groups.items() if group.state is VipState.HELD]
        await self._check_new_vips(groups, probed_groups=held)
        for name in self._groups.keys() - groups.keys():
            if error := self._withdraw(self._groups[name], was_held=name in held):
                raise OSError(error)
        for name in self._groups.keys() - groups.keys():
            del self._groups[name]
            self._reconciler.conditions.forget(name)
        for name, network in groups.items():
            self._groups.setdefault(name, VipGroup(name, network)).network = network
        self._reconciler.lifetime_s = lifetime_s
        self.renewal.every_s = renew_interval_s
        self._published = None
        self._reconciler.reconcile()
        await asyncio.sleep(0)  # Let the engine learn the conditions before it learns the groups.
        for group in self._groups.values():
            if group.state is VipState.HELD and group.obsolete.addresses:
                raise OSError(f"cannot remove {group.obsolete.addresses[0].label}")

    async def probe_new_vips(self, groups: Mapping[GroupName, GroupNetwork]) -> list[GroupVip]:
        """Check that no host uses the VIPs that are not configured yet. Raises OSError otherwise.

        Returns the new VIPs that could not be probed, because this node has no working interface
        for them.
        """
        return await self._check_new_vips(groups, probed_groups=groups)

    async def _check_new_vips(
        self, groups: Mapping[GroupName, GroupNetwork], probed_groups: Collection[GroupName]
    ) -> list[GroupVip]:
        """Like `probe_new_vips`, but look for other hosts' addresses only for `probed_groups`."""
        known = {vip for group in self._groups.values() for vip in group.network.vips}
        to_probe = {vip for name in probed_groups if name in groups for vip in groups[name].vips}
        vips = [vip for network in groups.values() for vip in network.vips if vip not in known]
        if not vips:
            return []
        await self._lan.prepare()
        packed = {vip.packed for vip in (*known, *vips)}
        state = NetworkState(self._reconciler.netlink, packed)
        bound = {(vip.packed, binding.nic.index) for vip, binding in self._model.bindings.items()}
        local = {(address.packed, address.ifindex) for address in state.vip_addresses}
        probed: dict[GroupVip, Nic] = {}
        skipped = []
        conflicts = []
        for vip in vips:
            choice = state.choose(vip)
            nic = None if isinstance(choice, str) else choice[0]
            if nic is not None and (vip.packed, nic.index) in bound:
                continue  # Only the notation has changed.
            if nic is not None and (vip.packed, nic.index) in local:
                conflicts.append(f"{vip.address} is already on {nic.name} of this node")
            elif nic is None or nic.problem:
                skipped.append(vip)
            elif vip in to_probe:
                probed[vip] = nic
        found = await self._lan.find_conflicts(probed) if probed else {}
        conflicts += [describe_conflict(vip, mac) for vip, mac in found.items()]
        if conflicts:
            raise OSError(_join(*conflicts[:_CONFLICTS_SHOWN]))
        return skipped

    async def clean(self, keep: frozenset[GroupName]) -> None:
        """Remove the VIPs, routes, rules and macvlans of all groups except `keep`.

        May be called before `start`. Raises OSError if a VIP remains.
        """
        groups = [group for name, group in self._groups.items() if name not in keep]
        for group in groups:
            self._stop_holding(group, VipState.IDLE)
        self._reconciler.clean(groups)

    async def close(self) -> None:
        """Stop renewing and close all sockets. Remaining VIPs expire unless they are pinned."""
        self.renewal.stop()
        for group in self._groups.values():
            self._stop_holding(group, VipState.IDLE)
        self._guard.close()
        self._lan.close()
        self._reconciler.close()

    def hold_until(self, deadline: Instant) -> None:
        """Set the lease deadline. No VIP is added, renewed or announced after this instant."""
        self._reconciler.deadline = deadline

    def add(self, group: GroupName, epoch: Epoch, probe: ProbeMode) -> None:
        """Add and announce a group's VIPs. AddressesAdded follows.

        `probe` selects whether a conflict probe runs first, runs concurrently, or is skipped.
        """
        vip_group = self._groups[group]
        vip_group.epoch = epoch
        probing = (
            probe != ProbeMode.NONE
            and vip_group.state is not VipState.HELD
            and self._send_probes(vip_group)
        )
        if probing and probe == ProbeMode.BEFORE:
            vip_group.enter(VipState.PROBING)
            vip_group.call_later(PROBE_TIMEOUT_S, self._start_holding, vip_group)
        else:
            self._start_holding(vip_group)
        if probing and vip_group.state is not VipState.IDLE:
            for delay_s in PROBE_REPEATS_S:
                vip_group.call_later(delay_s, self._repeat_probes, vip_group)

    def remove(self, group: GroupName, epoch: Epoch, keep_connections: bool = False) -> None:
        """Reset connections, remove a group's VIPs and verify it. AddressesRemoved follows."""
        vip_group = self._groups[group]
        if vip_group.state is VipState.PROBING:
            reason = "cancelled during the address conflict probe"
            self._post(AddressesAdded(group=group, epoch=vip_group.epoch, ok=False, reason=reason))
        vip_group.keeps_connections = keep_connections
        error = self._withdraw(vip_group, was_held=vip_group.state is VipState.HELD)
        self._post(AddressesRemoved(group=group, epoch=epoch, ok=not error, reason=error))

    def pin(self, group: GroupName) -> None:
        """Give the group's present VIPs an unlimited lifetime and stop managing them.

        A failure is logged and retried at the renewal interval.
        """
        vip_group = self._groups[group]
        self._stop_holding(vip_group, VipState.PINNED)
        self._try_pin(vip_group, "")

    def unpin(self, group: GroupName, epoch: Epoch) -> None:
        """Resume managing a group's VIPs. AddressesAdded follows, and fails if one is missing."""
        vip_group = self._groups[group]
        vip_group.epoch = epoch
        try:
            present = {address.packed for address in self._reconciler.present_vips(vip_group)}
            missing = ", ".join(
                f"{vip.address} is missing from its interface"
                for vip in vip_group.network.vips
                if vip.packed not in present
            )
        except OSError as error:
            missing = f"netlink: {error}"
        if missing:
            self._fail(vip_group, missing)
        else:
            self._start_holding(vip_group)

    def announce_again(self, group: GroupName | None = None) -> None:
        """Restart the announcement schedule of a held group, or of all held groups."""
        for vip_group in self._groups.values() if group is None else [self._groups.get(group)]:
            if vip_group is not None and vip_group.state is VipState.HELD:
                self._announcer.start(vip_group.name)

    def removal_messages(self) -> dict[GroupName, tuple[bytes, ...]]:
        """Return the rtnetlink requests with which the deadman undoes each group's changes.

        The requests have NLM_F_ACK set. They are valid until `interfaces_changed` is next called.
        """
        return {
            name: tuple(step.remove for step in group.all_steps.removals)
            for name, group in self._groups.items()
        }

    def statuses(self) -> dict[GroupVip, VipLocation]:
        """Return the state of each configured VIP. Raises OSError."""
        present: dict[tuple[bytes, GroupName], int | None] = {}
        for address in self._reconciler.netlink.addresses():
            if owner := self._model.owner(address):
                present[address.packed, owner.name] = address.lifetime_s
        bindings = self._model.bindings
        return {
            vip: VipLocation(
                bindings[vip].nic.name if vip in bindings else "",
                (vip.packed, name) in present,
                present.get((vip.packed, name)),
            )
            for name, group in self._groups.items()
            for vip in group.network.vips
        }

    def interfaces(self, addresses: Container[str]) -> dict[tuple[GroupName, str], str]:
        """Return the local interface of each of these VIPs that has one, by group and address."""
        bindings = self._model.bindings
        return {
            (name, vip.address): bindings[vip].nic.name
            for name, group in self._groups.items()
            for vip in group.network.vips
            if vip.address in addresses and vip in bindings
        }

    def set_unreachable(self, group: GroupName, reason: str) -> None:
        """Make this node ineligible for a group or, with "", eligible again (rule 12.21)."""
        self._reconciler.conditions.set_unreachable(group, reason)

    def request_announcement(self, group: GroupName) -> None:
        """Ask the holder of a group to announce its VIPs, unless this node uses them."""
        vip_group = self._groups.get(group)
        if vip_group is not None and not vip_group.is_in_use:
            for vip in vip_group.network.vips:
                self._lan.request_refresh(vip)

    def set_excluded(self, reasons: dict[GroupName, str]) -> None:
        """Replace the groups for which its configuration or software makes this node ineligible."""
        self._reconciler.conditions.set_excluded(reasons)

    def macs(self) -> tuple[str, ...]:
        """Return the sorted MAC addresses with which this node answers for VIPs."""
        return self._macs

    def bindings_changed(self) -> None:
        """Call `interfaces_changed` if there is anything new to publish."""
        self._macs = self._model.macs()
        current = self._macs, [(name, group.all_steps) for name, group in self._groups.items()]
        if current != self._published:
            self._interfaces_changed()
            self._published = current

    def is_managed(self, group: GroupName) -> bool:
        """Return whether the group is known not to be in maintenance."""
        return self._is_managed(group)

    async def _prepare_frames(self, networks: Iterable[GroupNetwork]) -> None:
        if any(network.vips for network in networks):
            await self._lan.prepare()

    def _try_pin(self, group: VipGroup, previous_error: str) -> None:
        try:
            error = self._reconciler.kernel.pin(self._reconciler.present_vips(group))
        except OSError as failure:
            error = f"netlink: {failure}"
        if error and error != previous_error:
            logger.error(
                "%s: cannot make the VIP lifetimes unlimited for maintenance: %s; retrying",
                group.name,
                error,
            )
        elif previous_error and not error:
            logger.info("%s: the VIP lifetimes are now unlimited", group.name)
        if error:
            group.call_later(self.renewal.every_s, self._try_pin, group, error)

    def _start_holding(self, group: VipGroup) -> None:
        # The state changes first, so that the notifications of the new addresses are expected.
        group.enter(VipState.HELD)
        group.keeps_connections = False
        if error := self._reconciler.add(group):
            self._fail(group, error)
            return
        self._announcer.start(group.name)
        self._post(AddressesAdded(group=group.name, epoch=group.epoch, ok=True))

    def _fail(self, group: VipGroup, reason: str) -> None:
        reason = _join(reason, self._withdraw(group, was_held=False, reset=False))
        self._post(AddressesAdded(group=group.name, epoch=group.epoch, ok=False, reason=reason))

    def _withdraw(self, group: VipGroup, *, was_held: bool, reset: bool = True) -> str:
        """Remove everything of a group. Returns an error message, or "" if the VIPs are gone."""
        reconciler = self._reconciler
        reconciler.read_notifications()
        self._stop_holding(group, VipState.IDLE)
        reset = reset and reconciler.is_lease_valid()
        error = reconciler.remove(group, was_held=was_held, reset=reset)
        # The successor is waiting, so connections opened since the resets are destroyed later.
        asyncio.get_running_loop().call_soon(reconciler.after_removal, group)
        return error

    def _stop_holding(self, group: VipGroup, state: VipState) -> None:
        group.enter(state)
        self._announcer.stop(group.name)
        if group.keeps_connections:
            group.call_later(SUSPENSION_MAX / SECOND + 1, self._close_connections, group)

    def _close_connections(self, group: VipGroup) -> None:
        group.keeps_connections = False
        self._reconciler.after_removal(group)

    def _send_probes(self, group: VipGroup) -> bool:
        """Send a conflict probe for every VIP. Returns whether any probe was sent."""
        sent = [self._lan.probe(vip) for vip in group.network.vips]
        return any(sent)

    def _repeat_probes(self, group: VipGroup) -> None:
        self._send_probes(group)

    def _announce(self, name: GroupName, first: bool) -> None:
        # A late announcement would draw the clients away from the successor, which has the VIPs.
        if not self._reconciler.is_lease_valid():
            return
        group = self._groups[name]
        for vip in group.network.vips:
            self._lan.announce(vip)
        if not first:
            # A probe detects a host that has the address but never announces it.
            self._send_probes(group)

    def _conflict_detected(self, vip: GroupVip, mac: bytes) -> None:
        group = self._model.group_of.get(vip)
        if group is not None and group.state is VipState.PROBING:
            self._fail(group, describe_conflict(vip, mac))
        else:
            self._guard.handle_conflict(vip, mac)

    def _refresh_requested(self, vip: GroupVip) -> None:
        self._guard.defend(vip)

    def _holding_group(self, vip: GroupVip) -> GroupName | None:
        group = self._model.group_of.get(vip)
        if group is not None and group.state is VipState.HELD and self._reconciler.is_lease_valid():
            return group.name
        return None


def _join(*messages: str) -> str:
    return "; ".join(filter(None, messages))
