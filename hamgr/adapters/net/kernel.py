"""Send each group's prepared netlink requests to the kernel, and interpret the replies."""

import errno
import logging
import os
import socket
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from hamgr.adapters.net import messages, sysctl
from hamgr.adapters.net.desired import NetlinkStep, Steps
from hamgr.adapters.net.rtnetlink import UNLIMITED, InterfaceAddress, Rtnetlink
from hamgr.adapters.net.sockets import SocketDestroyer
from hamgr.adapters.net.vip import Nic, text_of

logger = logging.getLogger(__name__)

_ABSENT = frozenset(
    {0, errno.EADDRNOTAVAIL, errno.ENODEV, errno.ENXIO, errno.ESRCH, errno.ENOENT}
    | {errno.EOPNOTSUPP, errno.EAFNOSUPPORT}  # The kernel has no IPv6.
)
"""Results of a removal request that imply that the item is absent."""


class AddResult(NamedTuple):
    """The outcome of adding or renewing what one group needs."""

    error: str
    """The first error, or ""."""
    only_routes_failed: bool
    new_routes: tuple[str, ...]
    """The labels of the routes and rules that were missing."""


class Kernel:
    """Changes addresses, routes, rules and links. All methods are synchronous."""

    def __init__(self, netlink: Rtnetlink) -> None:
        self._netlink = netlink
        self._destroyer = SocketDestroyer()

    def close(self) -> None:
        """Close the socket that destroys connections."""
        self._destroyer.close()

    def add(self, groups: Sequence[Steps]) -> list[AddResult]:
        """Add or renew everything that the groups need, and return the result for each group."""
        requests = [step.add for steps in groups for part in steps for step in part]
        results = iter(self._apply(requests))
        return [_add_result(steps, list(islice(results, sum(map(len, steps))))) for steps in groups]

    def remove(self, steps: Steps) -> tuple[Steps, str]:
        """Undo steps. Returns those that failed, and the first error or ""."""
        removals = steps.removals
        results = self._apply([step.remove for step in removals])
        failed = {
            step: result
            for step, result in zip(removals, results, strict=True)
            if result not in _ABSENT
        }
        if not failed:
            return Steps(), ""
        step, result = next(iter(failed.items()))
        remaining = Steps(*(tuple(step for step in part if step in failed) for part in steps))
        return remaining, f"cannot remove {step.label}: {os.strerror(result)}"

    def remove_copies(self, copies: Sequence[InterfaceAddress]) -> list[str]:
        """Remove addresses with any prefix length. Returns an error or "" for each."""
        for copy in copies:
            if len(copy.packed) == 4 and not copy.subnet.is_host:
                _protect_secondaries(copy.ifindex)
        results = self._apply([messages.remove_copy(copy) for copy in copies])
        return ["" if result in _ABSENT else os.strerror(result) for result in results]

    def pin(self, addresses: Sequence[InterfaceAddress]) -> str:
        """Give addresses an unlimited lifetime. Returns the first error, or ""."""
        requests = [messages.add_address(one.packed, one.ifindex, UNLIMITED) for one in addresses]
        errors = (
            f"{text_of(address.packed)}: {os.strerror(result)}"
            for address, result in zip(addresses, self._apply(requests), strict=True)
            if result
        )
        return next(errors, "")

    def try_adding(self, nic: Nic, version: int) -> str:
        """Return why the kernel would refuse a VIP on an interface, or "". Changes nothing."""
        family = socket.AF_INET if version == 4 else socket.AF_INET6
        try:
            result = self._netlink.ask(messages.trial_address(family, nic.index))
        except OSError:
            return ""  # This says nothing about the interface, and the socket has been replaced.
        if result not in (0, errno.EADDRNOTAVAIL):
            cause = os.strerror(result)
        elif version == 6 and sysctl.read(6, nic.name, "disable_ipv6"):
            cause = f"{os.strerror(errno.EACCES)} (disable_ipv6 is set)"
        else:
            return ""
        return f"cannot add IPv{version} to {nic.name}: {cause}"

    def destroy_sockets(self, addresses: Collection[tuple[bytes, int]]) -> None:
        """Destroy the TCP connections of packed addresses with their interface indexes.

        Errors are logged and not raised.
        """
        try:
            count = self._destroyer.destroy(addresses)
        except OSError as error:
            # This failure must not prevent the removal of the VIP, which safety depends on.
            logger.error("cannot close the TCP connections of a removed VIP: %s", error)
            return
        if count:
            names = ", ".join(text_of(packed) for packed, _ in islice(addresses, 10))
            logger.info("closed %d TCP connections of %s", count, names)

    def _apply(self, requests: Sequence[bytes]) -> list[int]:
        """Return the errno of each request. All are idempotent, so a socket error is retried."""
        with suppress(OSError):
            return self._netlink.apply(requests)
        try:
            return self._netlink.apply(requests)
        except OSError as error:
            return [error.errno or errno.EIO] * len(requests)


def _add_result(steps: Steps, results: list[int]) -> AddResult:
    first_route = len(steps.links) + len(steps.addresses)
    if not steps.routes and not any(results):
        return AddResult("", only_routes_failed=False, new_routes=())
    ordered: list[NetlinkStep] = [step for part in steps for step in part]
    new_routes = tuple(
        step.label
        for step, result in zip(steps.routes, results[first_route:], strict=True)
        if not result
    )
    for at, result in enumerate(results):
        if result and (at < first_route or result != errno.EEXIST):
            error = f"cannot add {ordered[at].label}: {os.strerror(result)}"
            return AddResult(error, at >= first_route, new_routes)
    return AddResult("", only_routes_failed=False, new_routes=new_routes)


def _protect_secondaries(ifindex: int) -> None:
    """Keep the kernel from deleting a subnet's other addresses along with its primary address."""
    try:
        sysctl.write(4, socket.if_indextoname(ifindex), "promote_secondaries", 1)
    except OSError as error:
        logger.warning("cannot set promote_secondaries on interface %d: %s", ifindex, error)
