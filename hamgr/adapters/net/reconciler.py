"""Bring the kernel in line with the state of each group, after any change by anyone.

A notification never says what to do. It only triggers `reconcile`, which reads the kernel's state
and compares it with what the groups need. A lost or reordered notification therefore does no harm.

When a frozen process resumes, a renewal may be due before the engine has noticed that the lease
expired. Every addition therefore checks the lease deadline itself. The process can also freeze
between that check and the netlink request, so the deadline is checked again afterwards, and VIPs
that were added too late are removed without being announced.
"""

import asyncio
import logging
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Protocol

from hamgr.adapters.net import messages
from hamgr.adapters.net.conditions import ConditionReporter
from hamgr.adapters.net.desired import NetlinkStep, Steps, subnet_metric
from hamgr.adapters.net.group import VipGroup, VipState
from hamgr.adapters.net.kernel import AddResult, Kernel
from hamgr.adapters.net.lan import Lan
from hamgr.adapters.net.model import NetworkModel, Problem
from hamgr.adapters.net.monitor import ChangeMonitor
from hamgr.adapters.net.route_backups import RouteBackups
from hamgr.adapters.net.rtnetlink import PROTOCOL, InterfaceAddress, KernelRoute, Rtnetlink
from hamgr.adapters.net.timers import RateLimiter
from hamgr.adapters.net.vip import LINK_LOCAL, GroupRoute, Nic, text_of
from hamgr.model.events import AddressesDisturbed
from hamgr.model.types import NEVER, GroupName, Instant
from hamgr.ports import Post

logger = logging.getLogger(__name__)

RECONCILE_INTERVAL_S = 0.1
"""Minimum interval between passes. Changes come in bursts, and a program may keep making them."""
LOG_INTERVAL_S = 5.0
"""Minimum interval between equal log messages."""


class ReconcilerListener(Protocol):
    """What the reconciler needs from the owner of the groups."""

    def announce_again(self, group: GroupName) -> None:
        """Restart the announcements of a held group."""

    def bindings_changed(self) -> None:
        """Pass the removal requests to the deadman. Called before the new requests are used."""

    def is_managed(self, group: GroupName) -> bool:
        """Return whether the group is known not to be in maintenance."""


class NetworkReconciler:
    """Performs all changes of addresses, routes, rules and macvlans, and reports their failures.

    A posted event can make the engine call back immediately. Events are therefore posted from the
    event loop, never in the middle of an operation. The constructor raises OSError.
    """

    def __init__(
        self,
        groups: Mapping[GroupName, VipGroup],
        lan: Lan,
        post: Post,
        listener: ReconcilerListener,
    ) -> None:
        self._groups = groups
        self._lan = lan
        self._post = post
        self._listener = listener
        self.deadline: Instant = NEVER
        """The lease deadline."""
        self.lifetime_s = 2
        self._monitor = ChangeMonitor(
            address_changed=self._address_changed,
            link_changed=self._link_changed,
            route_changed=self._route_changed,
            overflowed=self._notifications_lost,
        )
        self.netlink = Rtnetlink(self._monitor.read)
        self.kernel = Kernel(self.netlink)
        self.model = NetworkModel(groups, self.netlink, self.kernel)
        self.conditions = ConditionReporter(post)
        self._backups = RouteBackups(self.netlink)
        self._limiter: RateLimiter[None] = RateLimiter(self._reconcile_if_due, RECONCILE_INTERVAL_S)
        self._warn: RateLimiter[str] = RateLimiter(
            lambda text: logger.warning("%s", text), LOG_INTERVAL_S
        )
        self._is_running = False
        self._is_due = False
        """The kernel's state has changed since it was last read."""
        self._is_evaluation_due = False
        self._postponed: set[GroupName] = set()
        """Groups that have something on this node that should not be there."""
        self._link_problems: set[GroupName] = set()
        self._last_error = ""

    def start(self) -> None:
        """Subscribe to notifications and make the first pass. Raises OSError."""
        self._monitor.start()
        self.reconcile()
        self._is_running = True
        self._evaluate()

    def close(self) -> None:
        """Close the sockets without removing anything."""
        self._is_running = False
        for part in (self._limiter, self._warn, self.conditions, self._monitor, self.kernel):
            part.close()
        self.netlink.close()

    def is_lease_valid(self) -> bool:
        """Return whether VIPs may be added, renewed and announced now."""
        # This reads the clock, not the engine's state. A frozen agent that resumes would otherwise
        # add a VIP that the deadman has removed and the successor already has.
        return time.monotonic_ns() < self.deadline

    def reconcile(self) -> None:
        """Read the kernel's state and correct it. Raises OSError, and then tries again later."""
        self._monitor.read()
        self._is_due = False
        try:
            self._reconcile()
        except OSError:
            self._request()
            raise
        finally:
            self.evaluate_soon()

    def tick(self) -> None:
        """Renew the held VIPs, and check what the kernel sends no notifications for."""
        self._monitor.read()
        retries = self.model.macvlan_errors or any(map(self._listener.is_managed, self._postponed))
        self._is_due |= bool(retries)
        self._reconcile_if_due(None)
        self._maintain(self._held(), is_unchanged=True)
        # Each renewal causes a notification. Reading it now saves a wake-up.
        self._monitor.read()
        if self.model.run_trials() or any(group.failure.error for group in self._groups.values()):
            self.evaluate_soon()

    def add(self, group: VipGroup) -> str:
        """Add everything that a group needs. Returns an error message, or "" if it has its VIPs.

        A route or rule that fails is only reported as a condition. Every node may share that
        failure, and the group then serves better without the route than not at all (rule 12.16).
        """
        if len(group.desired.bindings) < len(group.network.vips):
            return group.desired.error
        if not self.is_lease_valid():
            return "the lease expired before the VIP was added"
        results = self._add_under_lease([group])
        if not results:
            return "the lease expired while the VIP was being added"
        return "" if results[0].only_routes_failed else results[0].error

    def remove(self, group: VipGroup, *, was_held: bool, reset: bool) -> str:
        """Remove everything of a group. Returns "" if its VIPs are verified to be absent.

        With `reset`, connections are destroyed first, while the kernel can still send TCP resets
        from the VIP. Call `read_notifications` before, and `after_removal` afterwards.
        """
        is_known = not self._is_due and group.name not in self._postponed
        if not is_known:
            self._protect_routes()
        if reset:
            self._destroy_sockets(group)
        group.obsolete, error = self.kernel.remove(group.all_steps)
        is_confirmed = was_held and not group.obsolete.addresses
        if error:
            self._postponed.add(group.name)
        if is_confirmed and is_known:
            return ""  # The replies prove it, which saves reading all addresses of the node.
        try:
            return self._remove_copies({group.name})
        except OSError as failure:
            return "" if is_confirmed else f"netlink: {failure}"

    def read_notifications(self) -> None:
        """Take note of the changes so far, before a new group state gives them another meaning."""
        if not self._monitor.read():
            self._request()

    def after_removal(self, group: VipGroup) -> None:
        """Do the part of a removal for which the successor need not wait."""
        if not self._is_running or group.is_in_use:
            return
        self._destroy_sockets(group)
        if self.model.problem(group) or group.failure.error:
            self._request()  # A VIP that is not in use may get another interface.

    def clean(self, groups: Sequence[VipGroup]) -> None:
        """Remove everything of groups that an earlier process may have held. Raises OSError."""
        self.model.refresh(self.lifetime_s, provision=False)
        names = {group.name for group in groups}
        self._backups.is_needed = True
        self._protect_routes()
        present = self._copies(names, self.model.vip_addresses)
        error = self._remove_copies(names) if present else ""
        removed = {(copy.packed, copy.ifindex) for copy in present}
        closing = [group for group in groups if not group.keeps_connections]
        self._reset_connections(removed | self._absent_vips(closing))
        _, route_error = self.kernel.remove(Steps(routes=tuple(self._leftover_routes(groups))))
        if route_error:
            logger.warning("%s", route_error)
        self.model.delete_macvlans(groups)
        self._protect_routes()
        if error:
            raise OSError(f"leftover VIPs could not be removed: {error}")
        if self._is_running:
            self.reconcile()

    def present_vips(self, group: VipGroup) -> list[InterfaceAddress]:
        """Return the addresses of a group that are on their interfaces. Raises OSError."""
        copies = self._copies({group.name}, self.netlink.addresses())
        return [copy for copy in copies if self.model.is_as_bound(copy)]

    def evaluate_soon(self) -> None:
        """Report changed conditions when the event loop next runs."""
        if not self._is_evaluation_due:
            self._is_evaluation_due = True
            asyncio.get_running_loop().call_soon(self._evaluate)

    # Notifications

    def _address_changed(self, address: InterfaceAddress, exists: bool) -> None:
        is_vip_removed = not exists and address.packed in self.model.by_packed
        if is_vip_removed:
            self._backups.vip_removed(address.packed)
        if self.model.is_affected_by_address(address, exists) or (
            is_vip_removed and self._backups.is_needed
        ):
            self._request()

    def _link_changed(self, nic: Nic, exists: bool) -> None:
        if self.model.update_link(nic, exists):
            self.evaluate_soon()  # A link failure must not wait for the rate limit.
            self._request()

    def _route_changed(self, route: KernelRoute) -> None:
        has_vip_source = len(route.source) == 4 and route.source in self.model.by_packed
        self._backups.is_needed |= has_vip_source
        if self._backups.is_needed or self.model.is_affected_by_route(route):
            self._request()

    def _notifications_lost(self) -> None:
        self._backups.is_needed = True
        self._request()

    def _request(self) -> None:
        if not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._limiter, None)

    # Reconciliation

    def _reconcile_if_due(self, _key: None) -> None:
        if not (self._is_due and self._is_running):
            return
        try:
            self.reconcile()
            self._last_error = ""
        except OSError as error:
            if str(error) != self._last_error:
                self._last_error = str(error)
                logger.error("cannot rescan the interfaces: %s; retrying", error)

    def _reconcile(self) -> None:
        model = self.model
        former = {(vip.packed, binding.device) for vip, binding in model.bindings.items()}
        in_use = {
            (vip.packed, binding.device)
            for group in self._held()
            for vip, binding in group.desired.bindings.items()
        }
        changed = model.refresh(self.lifetime_s, provision=True)
        self._listener.bindings_changed()
        self._protect_routes()
        self._remove_strays()
        unconfigured = {place for place in in_use if place[0] not in model.by_packed}
        if unconfigured and self.is_lease_valid():
            self._reset_connections(unconfigured)
        lost = self._lost_vips(former)
        for group in lost:
            # An IPv6 route stays, but loses its source address.
            self.kernel.remove(Steps(routes=group.steps.routes))
        link_problems = {group.name for group in self._held() if self._has_link_problem(group)}
        recovered = self._link_problems - link_problems
        self._link_problems = link_problems
        repaired = self._maintain(
            [
                group
                for group in self._held()
                if group in lost or group.name in recovered or self._needs_repair(group)
            ]
            + [group for group in changed if group.state is VipState.HELD],
            is_unchanged=False,
        )
        self._reset_connections(unconfigured)
        for group in repaired:
            for address in lost.get(group, ()):
                self._post_soon(
                    AddressesDisturbed(group=group.name, what="removed", detail=address)
                )
        new_frames = self._lan.update(model.bindings, model.nics)
        announced = {group.name for group in (*lost, *(model.group_of[vip] for vip in new_frames))}
        for name in announced | recovered:
            self._listener.announce_again(name)

    def _held(self) -> list[VipGroup]:
        return [group for group in self._groups.values() if group.state is VipState.HELD]

    def _has_link_problem(self, group: VipGroup) -> bool:
        return any(binding.nic.problem for binding in group.desired.bindings.values())

    def _needs_repair(self, group: VipGroup) -> bool:
        is_down = any(not self.model.nics[index].is_up for index in group.desired.macvlans)
        return is_down or bool(group.steps.routes or group.failure.error)

    def _lost_vips(self, former: Collection[tuple[bytes, int]]) -> dict[VipGroup, list[str]]:
        """Return the held VIPs that are missing, except those that are new on their interface."""
        model = self.model
        present = {
            (address.packed, address.ifindex)
            for address in model.vip_addresses
            if model.is_as_bound(address)
        }
        lost: dict[VipGroup, list[str]] = {}
        for group in self._held():
            for vip, binding in group.desired.bindings.items():
                place = vip.packed, binding.device
                if place in former and place not in present:
                    lost.setdefault(group, []).append(vip.address)
        return lost

    def _maintain(self, groups: Iterable[VipGroup], *, is_unchanged: bool) -> list[VipGroup]:
        """Add what held groups need and remove what is obsolete. Returns those that have all VIPs.

        With `is_unchanged`, every route should have been present already.
        """
        unique = list(dict.fromkeys(groups))
        for group in unique:
            # Old routes go first, because a removal request can match the new route too.
            if group.obsolete.routes:
                remaining, _ = self.kernel.remove(Steps(routes=group.obsolete.routes))
                group.obsolete = group.obsolete._replace(routes=remaining.routes)
        results = self._add_under_lease(unique) if unique and self.is_lease_valid() else []
        for group in unique:
            # Old addresses go last, because the kernel flushes the routes of an interface that
            # has no IPv4 address.
            if any(group.obsolete):
                group.obsolete, error = self.kernel.remove(group.obsolete)
                if error:
                    self._warn(f"{group.name}: {error}; retrying")
                self._listener.bindings_changed()
        complete = []
        for group, result in zip(unique, results, strict=False):
            for label in result.new_routes if is_unchanged else ():
                self._warn(f"{group.name}: {label} was missing and has been added again")
            if not result.error or result.only_routes_failed:
                complete.append(group)
        return complete

    def _add_under_lease(self, groups: Sequence[VipGroup]) -> list[AddResult]:
        """Add or renew, and record the results. Returns no results if the lease has expired."""
        results = self.kernel.add([group.steps for group in groups])
        if not self.is_lease_valid():
            errors = [self.kernel.remove(group.steps)[1] for group in groups]
            logger.error(
                "the lease expired while VIPs were being added; %s",
                next(filter(None, errors), "removed them again"),
            )
            return []
        for group, result in zip(groups, results, strict=True):
            if result.error:
                group.failure.record(result.error, time.monotonic_ns())
                group.only_routes_failed = result.only_routes_failed
                self.evaluate_soon()
                continue
            if group.failure.error:
                self.evaluate_soon()
                if group.state is VipState.HELD:
                    self._listener.announce_again(group.name)
            group.failure.clear()
        return results

    def _remove_strays(self) -> None:
        """Remove VIPs, and set macvlans down, that are on this node but should not be."""
        model = self.model
        self._postponed = set()
        for address in model.vip_addresses:
            group = model.owner(address)
            if group is None or (group.is_in_use and model.is_as_bound(address)):
                continue
            if group.is_in_use and address.is_marked:
                continue  # The VIP is moving to another interface, and is in `group.obsolete`.
            if group.state is not VipState.PINNED and self._listener.is_managed(group.name):
                self._remove_stray(group, address)
            else:
                self._postponed.add(group.name)
        for group in self._groups.values():
            is_up = any(model.nics[index].is_up for index in group.desired.macvlans)
            if group.is_in_use or not (is_up or any(group.obsolete)):
                continue
            if self._listener.is_managed(group.name):
                group.obsolete, _ = self.kernel.remove(group.all_steps)
            if any(group.obsolete) or not self._listener.is_managed(group.name):
                self._postponed.add(group.name)

    def _remove_stray(self, group: VipGroup, address: InterfaceAddress) -> None:
        [error] = self.kernel.remove_copies([address])
        where = f"{text_of(address.packed)}/{address.prefix} on {self._name(address.ifindex)}"
        if error:
            self._postponed.add(group.name)
            self._warn(f"{group.name}: cannot remove the unexpected VIP {where}: {error}")
            return
        self._warn(
            f"{group.name}: removed the unexpected VIP {where}; find the program that added it"
        )
        for vip in group.desired.bindings:
            if vip.packed == address.packed and not group.is_in_use:
                self._lan.request_refresh(vip)

    def _remove_copies(self, names: Collection[GroupName]) -> str:
        """Remove the groups' VIPs in any form. Returns what remains, or "". Raises OSError."""
        copies = self._copies(names, self.netlink.addresses())
        errors = dict(zip(copies, self.kernel.remove_copies(copies), strict=True))
        for copy in copies:
            if not errors[copy]:
                where = f"{text_of(copy.packed)}/{copy.prefix} on {self._name(copy.ifindex)}"
                logger.info("removed the leftover VIP %s", where)
        causes = {copy.packed: error for copy, error in errors.items() if error}
        return "; ".join(
            f"cannot remove {text_of(copy.packed)}: "
            f"{causes.get(copy.packed, 'another program added it again')}"
            for copy in (self._copies(names, self.netlink.addresses())[:3] if copies else ())
        )

    def _copies(
        self, names: Collection[GroupName], addresses: Iterable[InterfaceAddress]
    ) -> list[InterfaceAddress]:
        owners = ((address, self.model.owner(address)) for address in addresses)
        return [address for address, group in owners if group and group.name in names]

    def _absent_vips(self, groups: Sequence[VipGroup]) -> set[tuple[bytes, int]]:
        """Return the VIPs that are on no interface, with the index of their own interface or 0.

        Such a VIP can still have connections, because the deadman and the kernel remove only the
        address. The connections of an equal address on another interface are not hamgr's.
        """
        present = {address.packed for address in self.model.vip_addresses}
        bindings = self.model.bindings
        return {
            (vip.packed, bindings[vip].device if vip in bindings else 0)
            for group in groups
            for vip in group.network.vips
            if vip.packed not in present
        }

    def _leftover_routes(self, groups: Sequence[VipGroup]) -> Iterable[NetlinkStep]:
        """Yield the removal of the groups' routes and rules, whichever interface they are on."""
        metrics = {subnet_metric(group.name) for group in groups}
        routes = [route for group in groups for route in group.network.routes] + [
            GroupRoute(route.destination, metric=route.metric, table=route.table)
            for route in self.netlink.routes(PROTOCOL)
            if route.metric in metrics
        ]
        for route in routes:
            yield NetlinkStep(
                f"the route to {route.destination}", b"", messages.remove_route(route)
            )
        for rule in (rule for group in groups for rule in group.network.rules):
            yield NetlinkStep(f"rule {rule.priority}", b"", messages.remove_rule(rule))

    def _destroy_sockets(self, group: VipGroup) -> None:
        if group.keeps_connections:
            return
        bindings = group.desired.bindings
        self._reset_connections({(vip.packed, bindings[vip].device) for vip in bindings})

    def _reset_connections(self, places: set[tuple[bytes, int]]) -> None:
        """Destroy the sockets of VIPs, except those that another program's copy still serves."""
        shared = {
            address.packed
            for address in self.model.vip_addresses
            if (address.packed, address.ifindex) not in places
            and not (address.is_marked or self.model.owner(address))
            # A link-local address on another interface has its own connections.
            and not LINK_LOCAL.covers(address.packed)
        }
        self.kernel.destroy_sockets({place for place in places if place[0] not in shared})

    def _protect_routes(self) -> None:
        try:
            self._backups.reconcile(self.model.by_packed, self.model.node_addresses)
        except OSError as error:
            self._warn(f"cannot check the routes that have a VIP as their source: {error}")

    def _name(self, ifindex: int) -> str:
        nic = self.model.nics.get(ifindex)
        return nic.name if nic else f"interface {ifindex}"

    # Reports

    def _post_soon(self, event: AddressesDisturbed) -> None:
        asyncio.get_running_loop().call_soon(self._post, event)

    def _evaluate(self) -> None:
        self._is_evaluation_due = False
        now = time.monotonic_ns()
        for group in list(self._groups.values()) if self._is_running else ():
            problem = self.model.problem(group) if group.network.is_member else Problem("")
            if problem is not None:
                group.failure.clear()  # The visible problem explains it, and shows when it ends.
            else:
                is_tolerable = group.is_in_use and group.only_routes_failed
                problem = Problem(group.failure.problem(now), is_tolerable)
            self.conditions.update(group.name, problem.text, is_tolerable=problem.is_tolerable)
