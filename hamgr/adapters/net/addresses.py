"""Implementation of the Addresses port, which adds, renews, defends and removes VIPs.

Four operations can put a VIP on an interface: adding it, finishing a conflict probe, renewing it,
and restoring it after another program removed it. When a frozen process resumes, all of them may be
due before the engine has noticed that the lease expired. Each operation therefore checks the lease
deadline itself (see `Addresses.hold_until`). No VIP is added, renewed or announced after the
deadline, and the kernel removes the remaining VIPs when their lifetime ends.

The process can also freeze between that check and the netlink request. Each operation therefore
checks the deadline again afterwards, and removes a VIP that was added too late without announcing
it.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from enum import Enum, auto

from hamgr.adapters.net.interfaces import LinkTracker, choose_binding, next_binding
from hamgr.adapters.net.kernel import AssignedVip, KernelVips
from hamgr.adapters.net.lan import Lan
from hamgr.adapters.net.rtnetlink import ChangeMonitor, InterfaceAddress
from hamgr.adapters.net.timers import Announcer, RateLimiter
from hamgr.adapters.net.vip import Binding, Nic, Vip
from hamgr.adapters.runtime.periodic import PeriodicTask
from hamgr.model.events import AddressesAdded, AddressesDisturbed, AddressesRemoved
from hamgr.model.types import NEVER, Epoch, GroupName, Instant, ProbeMode
from hamgr.ports import Post

logger = logging.getLogger(__name__)

DEFEND_INTERVAL_S = 0.25
"""Minimum interval between announcements in response to an address conflict."""
REPORT_INTERVAL_S = 5.0
"""Minimum interval between reports of the same address conflict."""
RESTORE_INTERVAL_S = 0.1
"""Minimum interval between restorations of a VIP, in case a program keeps removing it."""
PROBE_REPEATS_S = (0.08, 0.16)
"""Times after the first conflict probe at which it is repeated, in case a frame is lost."""
PROBE_TIMEOUT_S = 0.24
"""How long a conflict probe waits for a reply.

RFC 5227 waits 5 to 7 s and RFC 4862 waits 1 s, which is too long while a service is down.
"""
RESCAN_INTERVAL_S = 0.1
"""Minimum interval between scans of the interfaces, whose changes come in bursts."""
ADDRESS_CHANGE_DELAY_S = 1.0
"""Delay before a rescan after a node address changed. Network tools often flush and re-add them."""


class VipState(Enum):
    """The state of a group's VIPs on this node."""

    IDLE = auto()
    """The VIPs are not on this node."""
    PROBING = auto()
    """A conflict probe is running, and the VIPs have not been added yet."""
    HELD = auto()
    """The VIPs are added, announced, renewed and defended."""
    PINNED = auto()
    """The group is in maintenance. Its VIPs do not expire and are not restored."""


class VipGroup:
    """The VIPs of one group and their state."""

    def __init__(self, name: GroupName, vips: tuple[Vip, ...]) -> None:
        self.name, self.vips = name, vips
        self.pending: tuple[Vip, ...] = ()
        """Newly configured VIPs, which join `vips` when they can be announced."""
        self.state = VipState.IDLE
        self.epoch: Epoch = 0
        self.unbound_reason = ""
        """Why a VIP has no interface on this node; empty if all have one."""
        self.timers: list[asyncio.TimerHandle] = []

    def enter(self, state: VipState) -> None:
        """Change the state and cancel the timers of the previous state."""
        self.state = state
        for timer in self.timers:
            timer.cancel()
        self.timers.clear()

    def call_later(self, delay_s: float, callback: Callable[..., None], *arguments: object) -> None:
        """Schedule a callback that is cancelled by the next state change."""
        self.timers.append(asyncio.get_running_loop().call_later(delay_s, callback, *arguments))


class BindingTable:
    """Tracks the interface of each VIP and passes changes to the components that depend on it."""

    def __init__(self, kernel: KernelVips, links: LinkTracker, lan: Lan) -> None:
        self._kernel, self._links, self._lan = kernel, links, lan
        self._bindings: dict[Vip, Binding] = {}
        self._nics: dict[int, Nic] = {}

    def interfaces(self) -> dict[str, str]:
        """Return the interface name of each bound VIP, by address."""
        return {vip.address: binding.nic.name for vip, binding in self._bindings.items()}

    def macs(self) -> tuple[str, ...]:
        """Return the sorted MAC addresses of the interfaces that VIPs are bound to."""
        nics = {binding.nic for binding in self._bindings.values()}
        return tuple(sorted({nic.mac.hex(":") for nic in nics if nic.mac}))

    def uses(self, group: VipGroup, nic: Nic) -> bool:
        """Return whether a VIP of the group is bound to the interface."""
        return any(bound.index == nic.index for bound in self._bound_nics(group))

    def unbind(self, vips: Iterable[Vip]) -> None:
        """Discard the bindings of VIPs that are no longer configured."""
        for vip in vips:
            self._bindings.pop(vip, None)
            self._kernel.bind(vip, None)

    def update_nic(self, nic: Nic, exists: bool) -> Nic | None:
        """Record a link notification. Returns the previous state, or None for a new interface."""
        old = self._nics.pop(nic.index, None)
        if exists:
            self._nics[nic.index] = nic
        self._links.update(nic, exists)
        return old

    def rescan(self, groups: Iterable[VipGroup], packed_vips: Collection[bytes]) -> list[Vip]:
        """Read the interfaces and bind all VIPs again. Returns those with a new interface.

        Addresses in `packed_vips` do not count as addresses of the node. Raises OSError.
        """
        self._nics, node_addresses = self._kernel.scan(packed_vips)
        moved = [vip for group in groups for vip in self._bind_group(group, node_addresses)]
        self._links.update_all(self._nics)
        return moved

    def update_lan(self) -> None:
        """Prepare packet sockets and frames for the current bindings. Raises OSError."""
        self._lan.update(self._bindings, self._nics)

    def _bind_group(self, group: VipGroup, node_addresses: list[InterfaceAddress]) -> list[Vip]:
        moved = []
        group.unbound_reason = ""
        for vip in (*group.vips, *group.pending):
            old = self._bindings.pop(vip, None)
            chosen = choose_binding(vip, self._nics, node_addresses)
            if isinstance(chosen, str):
                group.unbound_reason = group.unbound_reason or chosen
            binding = next_binding(old, chosen, self._nics, group.state is not VipState.IDLE)
            if binding is not None:
                self._bindings[vip] = binding
            if binding != old:
                self._kernel.bind(vip, binding)
            if binding is not None and (old is None or old.nic.index != binding.nic.index):
                moved.append(vip)
        names = {nic.index: nic.name for nic in self._bound_nics(group)}
        self._links.track(group.name, names, group.unbound_reason)
        return moved

    def _bound_nics(self, group: VipGroup) -> set[Nic]:
        return {self._bindings[vip].nic for vip in group.vips if vip in self._bindings}


class VipGuard:
    """Restores held VIPs that were removed, and defends them against other hosts.

    `holding_group` returns the group of a VIP that this node holds under a valid lease, and None
    for any other VIP. The guard ignores the latter.
    """

    def __init__(
        self,
        kernel: KernelVips,
        lan: Lan,
        post: Post,
        holding_group: Callable[[Vip], GroupName | None],
    ) -> None:
        self._kernel, self._lan, self._post = kernel, lan, post
        self._holding_group = holding_group
        self._defend = RateLimiter(self._defend_now, DEFEND_INTERVAL_S)
        self._report = RateLimiter(self._report_now, REPORT_INTERVAL_S)
        self._restore = RateLimiter(self._restore_now, RESTORE_INTERVAL_S)

    def handle_conflict(self, vip: Vip, mac: bytes) -> None:
        """Announce a held VIP again and report that the host with `mac` announced it.

        Clients follow the most recent announcement. The holder therefore always responds, even if
        the other host is the previous holder and is about to remove the VIP.
        """
        if self._holding_group(vip) is None:
            return
        self._defend(vip)
        self._report((vip, mac))

    def handle_removal(self, vip: Vip) -> None:
        """Add a held VIP again if it is missing from its interface."""
        if self._holding_group(vip) is not None:
            self._restore(vip)

    def close(self) -> None:
        """Cancel all deferred actions."""
        for limiter in (self._defend, self._report, self._restore):
            limiter.close()

    def _defend_now(self, vip: Vip) -> None:
        if self._holding_group(vip) is not None:
            self._lan.announce(vip)

    def _report_now(self, conflict: tuple[Vip, bytes]) -> None:
        vip, mac = conflict
        group = self._holding_group(vip)
        if group is not None:
            detail = _describe_conflict(vip, mac)
            self._post(AddressesDisturbed(group=group, what="conflict", detail=detail))

    def _restore_now(self, vip: Vip) -> None:
        group = self._holding_group(vip)
        if group is None:
            return
        try:
            was_missing = self._kernel.restore(vip)
        except OSError as error:
            logger.error(
                "VIP %s was removed and cannot be restored: %s", vip.address, error.strerror
            )
            return
        if self._holding_group(vip) is None:
            # The process was frozen between the lease check and the netlink request.
            removal_error = self._kernel.remove([vip], reset=False)
            logger.error(
                "the lease expired while VIP %s was being restored; %s",
                vip.address,
                removal_error or "removed it again",
            )
        elif was_missing:
            self._lan.announce(vip)
            self._post(AddressesDisturbed(group=group, what="removed", detail=vip.address))


class Addresses:
    """Manages the VIPs of all groups on this node, in the agent's event loop (ports.Addresses).

    `lifetime_s` is the lifetime of a VIP in the kernel. `interfaces_changed` is called by `start`,
    by `configure`, and whenever the result of `removal_messages` or `macs` changes. The constructor
    raises OSError if a netlink socket cannot be opened.
    """

    def __init__(
        self,
        groups: Mapping[GroupName, tuple[Vip, ...]],
        post: Post,
        *,
        lifetime_s: int = 2,
        renew_interval_s: float = 0.5,
        interfaces_changed: Callable[[], None] = lambda: None,
    ) -> None:
        self._groups = {name: VipGroup(name, vips) for name, vips in groups.items()}
        self._index_vips()
        self._post, self._interfaces_changed = post, interfaces_changed
        self.renewal = PeriodicTask(renew_interval_s, self._renew)
        self._deadline: Instant = NEVER
        self._last_renewal_error = ""
        self._last_scan_error = ""
        self._pending_conflicts: dict[Vip, bytes] = {}
        """The MAC addresses of other hosts that announced newly configured VIPs."""
        self._kernel = KernelVips(lifetime_s)
        self._lan = Lan(conflict=self._conflict_detected, frames_changed=self.announce_again)
        self._links = LinkTracker(post)
        self._bindings = BindingTable(self._kernel, self._links, self._lan)
        self._announcer = Announcer(self._announce)
        self._guard = VipGuard(self._kernel, self._lan, post, self._holding_group)
        self._request_rescan = RateLimiter(self._rescan_or_retry, RESCAN_INTERVAL_S)
        self._monitor = ChangeMonitor(
            address_changed=self._address_changed,
            link_changed=self._link_changed,
            overflowed=self._notifications_lost,
        )
        self._delayed_rescan: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        """Choose the interfaces, open all sockets and prepare all frames and netlink requests.

        Raises OSError. A VIP without an interface is not an error and causes ConditionChanged.
        """
        self._monitor.start()
        self._rescan()
        self._interfaces_changed()
        await self._lan.start()
        self.renewal.start()

    async def configure(
        self,
        groups: Mapping[GroupName, tuple[Vip, ...]],
        *,
        lifetime_s: int,
        renew_interval_s: float,
    ) -> None:
        """Apply a new set of groups and VIPs. Raises OSError, after which it can be called again.

        VIPs that are no longer configured are removed. A new VIP of a held group is added and
        announced after its frames are ready and its removal request was passed to the deadman.
        Other VIPs are not affected.
        """
        self._kernel.set_lifetime(lifetime_s)
        self.renewal.every_s = renew_interval_s
        for name, vips in groups.items():
            group = self._groups.setdefault(name, VipGroup(name, ()))
            group.pending = tuple(vip for vip in vips if vip not in group.vips)
        self._index_vips()
        self._rescan()
        self._interfaces_changed()
        await self._lan.ready()
        await self._probe_pending()
        errors = [
            self._replace_vips(group, groups.get(name))
            for name, group in list(self._groups.items())
        ]
        self._rescan()
        self._interfaces_changed()
        if any(errors):
            raise OSError(_join(*errors))

    async def clean(self, keep: frozenset[GroupName]) -> None:
        """Remove the VIPs of all groups except `keep`. May be called before `start`.

        Raises OSError if a VIP remains.
        """
        groups = [group for name, group in self._groups.items() if name not in keep]
        for group in groups:
            self._stop_holding(group, VipState.IDLE)
        error = self._kernel.remove([vip for group in groups for vip in group.vips], reset=False)
        if error:
            raise OSError(f"leftover VIPs could not be removed: {error}")

    async def close(self) -> None:
        """Stop renewing and close all sockets. Remaining VIPs expire unless they are pinned."""
        self.renewal.stop()
        if self._delayed_rescan is not None:
            self._delayed_rescan.cancel()
        for group in self._groups.values():
            self._stop_holding(group, VipState.IDLE)
        self._request_rescan.close()
        self._guard.close()
        self._links.close()
        self._monitor.close()
        await self._lan.close()
        self._kernel.close()

    def hold_until(self, deadline: Instant) -> None:
        """Set the lease deadline. No VIP is added, renewed or announced after this instant."""
        self._deadline = deadline

    def add(self, group: GroupName, epoch: Epoch, probe: ProbeMode) -> None:
        """Add and announce a group's VIPs. AddressesAdded follows.

        `probe` selects whether a conflict probe runs first, runs concurrently, or is skipped.
        """
        vip_group = self._groups[group]
        vip_group.epoch = epoch
        probing = (
            probe != ProbeMode.NONE
            and vip_group.state is not VipState.HELD
            and self._send_probes(vip_group.vips)
        )
        if probing and probe == ProbeMode.BEFORE:
            vip_group.enter(VipState.PROBING)
            vip_group.call_later(PROBE_TIMEOUT_S, self._start_holding, vip_group)
        else:
            self._start_holding(vip_group)
        if probing and vip_group.state is not VipState.IDLE:
            for delay_s in PROBE_REPEATS_S:
                vip_group.call_later(delay_s, self._repeat_probes, vip_group)

    def remove(self, group: GroupName, epoch: Epoch) -> None:
        """Reset connections, remove a group's VIPs and verify it. AddressesRemoved follows."""
        vip_group = self._groups[group]
        if vip_group.state is VipState.PROBING:
            reason = "cancelled during the address conflict probe"
            self._post(AddressesAdded(group=group, epoch=vip_group.epoch, ok=False, reason=reason))
        self._stop_holding(vip_group, VipState.IDLE)
        error = self._kernel.remove_addresses(vip_group.vips, reset=self._lease_is_valid())
        self._post(AddressesRemoved(group=group, epoch=epoch, ok=not error, reason=error))
        # The successor is waiting for that event, so the remaining sockets are destroyed later.
        asyncio.get_running_loop().call_soon(self._kernel.destroy_sockets, vip_group.vips)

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
            missing = self._kernel.describe_missing(vip_group.vips)
        except OSError as error:
            missing = f"netlink: {error}"
        if missing:
            self._fail(vip_group, missing)
            return
        self._start_holding(vip_group)

    def announce_again(self, group: GroupName | None = None) -> None:
        """Restart the announcement schedule of a held group, or of all held groups."""
        for vip_group in self._groups.values():
            if vip_group.state is VipState.HELD and group in (None, vip_group.name):
                self._announcer.start(vip_group.name)

    def removal_messages(self) -> dict[GroupName, tuple[bytes, ...]]:
        """Return the rtnetlink requests with which the deadman removes each group's VIPs.

        The requests have NLM_F_ACK set. They are valid until `interfaces_changed` is next called.
        """
        return {
            name: self._kernel.removal_messages((*group.vips, *group.pending))
            for name, group in self._groups.items()
        }

    def assigned_vips(self) -> dict[GroupName, list[AssignedVip]]:
        """Return the VIPs of each group that are present on any interface. Raises OSError."""
        return {name: self._kernel.assigned(group.vips) for name, group in self._groups.items()}

    def interfaces(self) -> dict[str, str]:
        """Return the name of the interface chosen for each VIP, by address."""
        return self._bindings.interfaces()

    def macs(self) -> tuple[str, ...]:
        """Return the sorted MAC addresses with which this node answers for VIPs."""
        return self._bindings.macs()

    async def _probe_pending(self) -> None:
        """Probe the new VIPs of held groups. On a conflict, drop all new VIPs and raise OSError."""
        self._pending_conflicts.clear()
        pending = [
            vip
            for group in self._groups.values()
            if group.state is VipState.HELD
            for vip in group.pending
        ]
        if self._send_probes(pending):
            await asyncio.sleep(PROBE_TIMEOUT_S)
        conflicts = [
            _describe_conflict(vip, self._pending_conflicts[vip])
            for vip in pending
            if vip in self._pending_conflicts
        ]
        if conflicts:
            for group in self._groups.values():
                group.pending = ()
            self._index_vips()
            self._rescan()
            raise OSError(_join(*conflicts))

    def _replace_vips(self, group: VipGroup, vips: tuple[Vip, ...] | None) -> str:
        """Set a group's VIPs, or delete it if `vips` is None. Returns an error message, or ""."""
        removed = [vip for vip in group.vips if vip not in (vips or ())]
        if vips is None:
            self._stop_holding(group, VipState.IDLE)
        error = self._kernel.remove(removed, reset=self._lease_is_valid()) if removed else ""
        if error:
            return error
        added, group.pending = group.pending, ()
        group.vips = vips or ()
        if vips is None:
            del self._groups[group.name]
            self._links.untrack(group.name)
        self._bindings.unbind(removed)
        self._index_vips()
        if added and group.state is VipState.HELD:
            error = self._add_under_lease(added)
            self._announcer.start(group.name)
        return error

    def _index_vips(self) -> None:
        self._group_by_vip = {vip: group for group in self._groups.values() for vip in group.vips}
        self._vip_by_packed = {
            vip.packed: vip
            for group in self._groups.values()
            for vip in (*group.vips, *group.pending)
        }

    def _lease_is_valid(self) -> bool:
        return time.monotonic_ns() < self._deadline

    def _add_under_lease(self, vips: Sequence[Vip]) -> str:
        """Add or renew VIPs if the lease is valid. Returns an error message, or "" on success."""
        if not self._lease_is_valid():
            return "the lease expired before the VIP was added"
        error = self._kernel.add_or_renew(vips)
        if self._lease_is_valid():
            return error
        removal_error = self._kernel.remove(vips, reset=False)
        return _join("the lease expired while the VIP was being added", removal_error)

    def _try_pin(self, group: VipGroup, previous_error: str) -> None:
        error = self._kernel.pin(group.vips)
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
        if error := group.unbound_reason or self._add_under_lease(group.vips):
            self._fail(group, error)
            return
        group.enter(VipState.HELD)
        self._announcer.start(group.name)
        self._post(AddressesAdded(group=group.name, epoch=group.epoch, ok=True))

    def _fail(self, group: VipGroup, reason: str) -> None:
        self._stop_holding(group, VipState.IDLE)
        reason = _join(reason, self._kernel.remove(group.vips, reset=False))
        self._post(AddressesAdded(group=group.name, epoch=group.epoch, ok=False, reason=reason))

    def _stop_holding(self, group: VipGroup, state: VipState) -> None:
        group.enter(state)
        self._announcer.stop(group.name)

    def _send_probes(self, vips: Sequence[Vip]) -> bool:
        """Send a conflict probe for every VIP. Returns whether any probe was sent."""
        sent = [self._lan.probe(vip) for vip in vips]
        return any(sent)

    def _repeat_probes(self, group: VipGroup) -> None:
        self._send_probes(group.vips)

    def _announce(self, name: GroupName, first: bool) -> None:
        if not self._lease_is_valid():
            return
        vips = self._groups[name].vips
        for vip in vips:
            self._lan.announce(vip)
        if not first:
            # A probe detects a host that has the address but never announces it.
            self._send_probes(vips)

    def _conflict_detected(self, vip: Vip, mac: bytes) -> None:
        group = self._group_by_vip.get(vip)
        if group is None:
            self._pending_conflicts[vip] = mac
        elif group.state is VipState.PROBING:
            self._fail(group, _describe_conflict(vip, mac))
        else:
            self._guard.handle_conflict(vip, mac)

    def _holding_group(self, vip: Vip) -> GroupName | None:
        group = self._group_by_vip.get(vip)
        if group is not None and group.state is VipState.HELD and self._lease_is_valid():
            return group.name
        return None

    def _renew(self) -> None:
        held = [vip for vip, group in self._group_by_vip.items() if group.state is VipState.HELD]
        if held and self._lease_is_valid():
            self._log_renewal_error(self._add_under_lease(held))
            # Each renewal causes a notification. Reading it now saves a wake-up.
            self._monitor.read()

    def _log_renewal_error(self, error: str) -> None:
        if error and error != self._last_renewal_error:
            logger.error("cannot renew the lifetime of a VIP: %s", error)
        self._last_renewal_error = error

    def _address_changed(self, packed: bytes, exists: bool) -> None:
        vip = self._vip_by_packed.get(packed)
        if vip is None:
            if self._delayed_rescan is None:
                self._delayed_rescan = asyncio.get_running_loop().call_later(
                    ADDRESS_CHANGE_DELAY_S, self._rescan_after_address_change
                )
        elif not exists:
            self._guard.handle_removal(vip)

    def _rescan_after_address_change(self) -> None:
        self._delayed_rescan = None
        self._request_rescan("an address changed")

    def _link_changed(self, nic: Nic, exists: bool) -> None:
        old = self._bindings.update_nic(nic, exists)
        if not exists or old is None or (nic.name, nic.mac) != (old.name, old.mac):
            self._request_rescan(f"{nic.name} changed")
        elif old.problem and not nic.problem:
            for group in self._groups.values():
                if self._bindings.uses(group, nic):
                    self.announce_again(group.name)

    def _notifications_lost(self) -> None:
        self._request_rescan("netlink notifications were lost")
        for vip in self._group_by_vip:
            self._guard.handle_removal(vip)

    def _rescan_or_retry(self, cause: str) -> None:
        before = self.removal_messages(), self.macs()
        try:
            self._rescan()
            self._last_scan_error = ""
        except OSError as error:
            self._request_rescan(cause)
            if str(error) != self._last_scan_error:
                self._last_scan_error = str(error)
                logger.error("cannot rescan the interfaces after %s: %s; retrying", cause, error)
        if (self.removal_messages(), self.macs()) != before:
            self._interfaces_changed()

    def _rescan(self) -> None:
        """Bind all VIPs again and move held VIPs to their new interfaces. Raises OSError."""
        moved = self._bindings.rescan(self._groups.values(), self._vip_by_packed.keys())
        held = [vip for vip in moved if self._holding_group(vip) is not None]
        if held:
            self._log_renewal_error(self._add_under_lease(held))
            self._kernel.remove_misplaced(held)
        self._bindings.update_lan()


def _describe_conflict(vip: Vip, mac: bytes) -> str:
    return f"{mac.hex(':')} answers for {vip.address}"


def _join(*messages: str) -> str:
    return "; ".join(filter(None, messages))
