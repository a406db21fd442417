"""Add, renew and remove VIPs in the kernel, and verify each removal."""

import errno
import logging
import os
import socket
from collections.abc import Collection, Sequence
from typing import NamedTuple

from hamgr.adapters.net.rtnetlink import (
    InterfaceAddress,
    Rtnetlink,
    VipMessages,
    encode_messages,
    encode_removal,
)
from hamgr.adapters.net.sockets import SocketDestroyer
from hamgr.adapters.net.vip import Binding, Nic, Vip

logger = logging.getLogger(__name__)

_ABSENT_AFTER_REMOVAL = frozenset({0, errno.EADDRNOTAVAIL, errno.ENODEV})
"""Results of a removal request that imply that the address is absent."""


class AssignedVip(NamedTuple):
    """A configured VIP that is present on some interface of this node."""

    address: str
    prefix: int
    interface: str
    matches_binding: bool
    """The VIP has the expected interface and prefix length."""
    lifetime_s: int | None
    """The remaining lifetime, or None if the VIP does not expire."""


class KernelVips:
    """Performs the kernel operations on this node's VIPs. All methods are synchronous."""

    def __init__(self, lifetime_s: int) -> None:
        self._lifetime_s = lifetime_s
        self._netlink = Rtnetlink()
        self._destroyer = SocketDestroyer()
        self._bindings: dict[Vip, Binding] = {}
        self._messages: dict[Vip, VipMessages] = {}

    def close(self) -> None:
        """Close the sockets without removing any address."""
        self._netlink.close()
        self._destroyer.close()

    def set_lifetime(self, lifetime_s: int) -> None:
        """Set the lifetime that VIPs get from their next renewal on."""
        self._lifetime_s = lifetime_s
        for vip, binding in self._bindings.items():
            self._messages[vip] = encode_messages(vip, binding, lifetime_s)

    def scan(self, vips: Collection[bytes]) -> tuple[dict[int, Nic], list[InterfaceAddress]]:
        """Return the interfaces by index, and all addresses except `vips`. Raises OSError."""
        nics = {nic.index: nic for nic in self._netlink.links()}
        return nics, self._netlink.addresses(lambda packed: packed not in vips)

    def bind(self, vip: Vip, binding: Binding | None) -> None:
        """Encode the requests for a VIP's new binding, or discard them if `binding` is None."""
        self._bindings.pop(vip, None)
        self._messages.pop(vip, None)
        if binding is not None:
            self._messages[vip] = encode_messages(vip, binding, self._lifetime_s)
            self._bindings[vip] = binding

    def removal_messages(self, vips: Sequence[Vip]) -> tuple[bytes, ...]:
        """Return the requests that remove the VIPs from their bound interfaces."""
        return tuple(self._messages[vip].remove for vip in vips if vip in self._messages)

    def add_or_renew(self, vips: Sequence[Vip]) -> str:
        """Add or renew the VIPs in one batch. Returns an error message, or "" on success."""
        bound = [vip for vip in vips if vip in self._messages]
        try:
            results = self._netlink.apply([self._messages[vip].add_or_renew for vip in bound])
        except OSError as error:
            return f"netlink: {error}"
        unbound = [f"{vip.address} has no interface" for vip in vips if vip not in self._messages]
        return "; ".join(self._errors(bound, results) + unbound)

    def restore(self, vip: Vip) -> bool:
        """Add a VIP if it is missing, and return whether it was. Raises OSError on failure."""
        if vip not in self._messages:
            raise OSError(errno.ENODEV, os.strerror(errno.ENODEV))
        [result] = self._netlink.apply([self._messages[vip].add_if_missing])
        if result not in (0, errno.EEXIST):
            raise OSError(result, os.strerror(result))
        return result == 0

    def pin(self, vips: Sequence[Vip]) -> str:
        """Give the VIPs that are present an unlimited lifetime. Returns an error message, or ""."""
        try:
            present = self._present_as_bound(vips)
            results = self._netlink.apply([self._messages[vip].pin for vip in present])
        except OSError as error:
            return f"netlink: {error}"
        return "; ".join(self._errors(present, results))

    def describe_missing(self, vips: Sequence[Vip]) -> str:
        """Return a message naming the VIPs that their interfaces lack, or "". Raises OSError."""
        present = self._present_as_bound(vips)
        return ", ".join(
            f"{vip.address} is missing from its interface" for vip in vips if vip not in present
        )

    def assigned(self, vips: Sequence[Vip]) -> list[AssignedVip]:
        """Return an entry for each occurrence of the VIPs on any interface. Raises OSError."""
        return [
            AssignedVip(
                vip.address,
                address.prefix,
                _interface_name(address.ifindex),
                self._matches_binding(vip, address),
                address.lifetime_s,
            )
            for vip, address in self._find(vips)
        ]

    def remove(self, vips: Sequence[Vip], *, reset: bool) -> str:
        """Remove the VIPs from all interfaces and destroy their TCP sockets.

        With `reset`, sockets are also destroyed before the removal, while the kernel can still send
        TCP resets from the VIP. Returns "" if all VIPs are verified to be absent, and an error
        message otherwise.
        """
        error = self.remove_addresses(vips, reset=reset)
        self.destroy_sockets(vips)
        return error

    def remove_addresses(self, vips: Sequence[Vip], *, reset: bool) -> str:
        """Like `remove`, but the caller must call `destroy_sockets` afterwards.

        That call destroys connections that were opened between the resets and the removal.
        """
        try:
            if reset:
                self.destroy_sockets(vips)
            self._netlink.apply(self.removal_messages(vips))
            return self._remove_remaining(vips)
        except OSError as error:
            return f"netlink: {error}"

    def remove_misplaced(self, vips: Sequence[Vip]) -> None:
        """Remove occurrences of the VIPs that do not match their binding. Raises OSError."""
        self._netlink.apply(
            [
                encode_removal(address)
                for vip, address in self._find(vips)
                if not self._matches_binding(vip, address)
            ]
        )

    def destroy_sockets(self, vips: Sequence[Vip]) -> None:
        """Destroy the TCP connections of the VIPs. Errors are logged and not raised."""
        try:
            count = self._destroyer.destroy([vip.packed for vip in vips])
        except OSError as error:
            # This failure must not prevent the removal of the VIP, which safety depends on.
            logger.error("cannot close the TCP connections of a removed VIP: %s", error)
            return
        if count:
            addresses = ", ".join(vip.address for vip in vips)
            logger.info("closed %d TCP connections of %s", count, addresses)

    def _remove_remaining(self, vips: Sequence[Vip]) -> str:
        """Remove copies that another program added on another interface or with another prefix."""
        remaining = self._find(vips)
        results = self._netlink.apply([encode_removal(address) for _, address in remaining])
        refused = {
            vip.address: os.strerror(result)
            for (vip, _), result in zip(remaining, results, strict=True)
            if result not in _ABSENT_AFTER_REMOVAL
        }
        still_present = {vip.address for vip, _ in self._find(vips)} if remaining else set()
        return "; ".join(
            f"cannot remove {address}: {refused.get(address, 'another program added it again')}"
            for address in sorted(still_present)
        )

    def _find(self, vips: Sequence[Vip]) -> list[tuple[Vip, InterfaceAddress]]:
        wanted = {vip.packed: vip for vip in vips}
        addresses = self._netlink.addresses(lambda packed: packed in wanted)
        return [(wanted[address.packed], address) for address in addresses]

    def _present_as_bound(self, vips: Sequence[Vip]) -> list[Vip]:
        return [vip for vip, address in self._find(vips) if self._matches_binding(vip, address)]

    def _matches_binding(self, vip: Vip, address: InterfaceAddress) -> bool:
        binding = self._bindings.get(vip)
        return (
            binding is not None
            and address.ifindex == binding.nic.index
            and address.prefix == binding.prefix
        )

    def _errors(self, vips: Sequence[Vip], results: Sequence[int]) -> list[str]:
        return [
            f"{vip.address} on {self._bindings[vip].nic.name}: {os.strerror(result)}"
            for vip, result in zip(vips, results, strict=True)
            if result
        ]


def _interface_name(ifindex: int) -> str:
    try:
        return socket.if_indextoname(ifindex)
    except OSError:
        return str(ifindex)  # The interface has just been removed.
