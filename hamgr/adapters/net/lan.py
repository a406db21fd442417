"""Send announcements and probes for VIPs, and detect other hosts that use them.

Opening a packet socket (packet(7)) takes about 14 ms and sending a frame takes 3 us, so sockets and
frames are prepared before a failover needs them. A socket that is bound to one protocol receives
only incoming frames. A classic BPF filter drops frames that do not announce a VIP, so unrelated
traffic does not wake the agent.
"""

import asyncio
import ctypes
import errno
import logging
import socket
import struct
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from hamgr.adapters.net.frames import (
    ETH_P_ARP,
    ETH_P_IPV6,
    Announcement,
    Frames,
    Templates,
    ethertype,
    frames_for,
    parse_advertisement,
    parse_arp,
)
from hamgr.adapters.net.templates import build_templates
from hamgr.adapters.net.vip import Binding, Nic, Vip

logger = logging.getLogger(__name__)

_SO_ATTACH_FILTER = 26
_LOAD_WORD, _LOAD_BYTE, _IF_EQUAL, _RETURN = 0x20, 0x30, 0x15, 0x06
_FRAMES_PER_READ = 64
_READY_TIMEOUT_S = 10.0
"""How long `Lan.ready` waits for templates. The build continues in the background afterwards."""
_RETRY_S = 5.0
"""Delay before a failed template build is retried."""
_Parser = Callable[[bytes], Announcement | None]


class PacketSockets:
    """The ARP and IPv6 packet sockets of one interface.

    `received` is called for each frame that announces one of the packed `addresses`. The
    constructor raises OSError if a socket cannot be opened.
    """

    def __init__(
        self, nic: Nic, addresses: Sequence[bytes], received: Callable[[Announcement], None]
    ) -> None:
        self.nic, self.addresses = nic, frozenset(addresses)
        self._received, self._loop = received, asyncio.get_running_loop()
        self._sockets: dict[int, socket.socket] = {}
        ipv4 = [address for address in addresses if len(address) == 4]
        ipv6 = [address for address in addresses if len(address) == 16]
        if ipv4:
            self._listen(ETH_P_ARP, arp_filter(ipv4), parse_arp)
        if ipv6:
            self._listen(ETH_P_IPV6, advertisement_filter(ipv6), parse_advertisement)

    def send(self, frame: bytes) -> None:
        """Send a frame. Errors are ignored, because VIPs are announced again when a link is up."""
        try:
            self._sockets[ethertype(frame)].send(frame)
        except OSError as error:
            logger.debug("cannot send a frame on %s: %s", self.nic.name, error)

    def close(self) -> None:
        """Close the sockets."""
        for sock in self._sockets.values():
            self._loop.remove_reader(sock)
            sock.close()

    def _listen(self, protocol: int, program: bytes, parse: _Parser) -> None:
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        self._sockets[protocol] = sock
        try:
            _attach_filter(sock, program)
            sock.bind((self.nic.name, protocol))
        except OSError:
            self.close()
            raise
        self._loop.add_reader(sock, self._read, sock, parse)

    def _read(self, sock: socket.socket, parse: _Parser) -> None:
        for _ in range(_FRAMES_PER_READ):
            try:
                frame = sock.recv(2048)
            except BlockingIOError:
                return
            except OSError as error:
                # ENETDOWN means that the interface is down or removed, which netlink also reports.
                if error.errno != errno.ENETDOWN:
                    raise
                return
            announcement = parse(frame)
            if announcement is not None and announcement.packed in self.addresses:
                self._received(announcement)


def arp_filter(addresses: Sequence[bytes]) -> bytes:
    """Return a BPF program that accepts ARP frames whose sender is one of the packed addresses."""
    return _instruction(_LOAD_WORD, 28) + _accept_any_of(addresses)


def advertisement_filter(addresses: Sequence[bytes]) -> bytes:
    """Return a BPF program that accepts neighbor advertisements for the packed addresses.

    The program compares only the last 32 bits of the target. The receiver must check all 128.
    """
    drop = _instruction(_RETURN, 0)
    return (
        _instruction(_LOAD_BYTE, 20)  # IPv6 next header
        + _instruction(_IF_EQUAL, socket.IPPROTO_ICMPV6, 1, 0)
        + drop
        + _instruction(_LOAD_BYTE, 54)  # ICMPv6 type
        + _instruction(_IF_EQUAL, 136, 1, 0)
        + drop
        + _instruction(_LOAD_WORD, 74)  # end of the target address
        + _accept_any_of([address[-4:] for address in addresses])
    )


def _accept_any_of(values: Sequence[bytes]) -> bytes:
    comparisons = b"".join(
        _instruction(_IF_EQUAL, int.from_bytes(value), 0, 1) + _instruction(_RETURN, 0xFFFF)
        for value in values
    )
    return comparisons + _instruction(_RETURN, 0)


def _instruction(operation: int, value: int, if_true: int = 0, if_false: int = 0) -> bytes:
    return struct.pack("=HBBI", operation, if_true, if_false, value)


def _attach_filter(sock: socket.socket, program: bytes) -> None:
    buffer = ctypes.create_string_buffer(program, len(program))
    # struct sock_fprog holds the number of 8-byte instructions and a pointer to them.
    sock.setsockopt(
        socket.SOL_SOCKET,
        _SO_ATTACH_FILTER,
        struct.pack("HxxxxxxQ", len(program) // 8, ctypes.addressof(buffer)),
    )


class Lan:
    """Maintains frames and packet sockets for every VIP that is bound to an Ethernet interface.

    `conflict` is called with a VIP and the MAC address of another host that announces it.
    `frames_changed` is called after `start` whenever a VIP has new frames.

    The templates are built once, when the first VIP needs them.
    """

    def __init__(
        self, *, conflict: Callable[[Vip, bytes], None], frames_changed: Callable[[], None]
    ) -> None:
        self._conflict, self._frames_changed = conflict, frames_changed
        self._bindings: dict[Vip, Binding] = {}
        self._templates: dict[int, Templates] = {}
        """By IP version."""
        self._frames: dict[Vip, Frames] = {}
        self._pending: dict[Vip, Nic] = {}
        """VIPs that still need frames, with their interfaces."""
        self._sockets: dict[int, PacketSockets] = {}
        """By interface index."""
        self._vips: dict[bytes, Vip] = {}
        self._local_macs: Collection[bytes] = ()
        self._started = False
        self._build_task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Build the frames for the VIPs that were passed to `update`. Raises OSError."""
        await self._build()
        self._started = True

    def update(self, bindings: Mapping[Vip, Binding], nics: Mapping[int, Nic]) -> None:
        """Open the sockets and, after `start`, prepare the frames for the current bindings.

        Raises OSError if a socket cannot be opened. The previous sockets then stay open, and VIPs
        whose interface or MAC address changed are not announced until a later call succeeds.
        """
        self._set_bindings(bindings, nics)
        if not self._started:
            return
        if self._fill_pending():
            self._frames_changed()
        if self._pending and (self._build_task is None or self._build_task.done()):
            self._build_task = asyncio.get_running_loop().create_task(self._build_with_retries())

    async def ready(self) -> None:
        """Wait up to 10 seconds until every VIP has frames."""
        if self._build_task is not None:
            await asyncio.wait((self._build_task,), timeout=_READY_TIMEOUT_S)

    def announce(self, vip: Vip) -> None:
        """Send gratuitous ARP or a neighbor advertisement. Does nothing without frames."""
        if vip in self._frames:
            for frame in self._frames[vip].announcements:
                self._sockets[self._bindings[vip].nic.index].send(frame)

    def probe(self, vip: Vip) -> bool:
        """Send a conflict probe. Returns False if the VIP has no frames and nothing was sent."""
        if vip not in self._frames:
            return False
        self._sockets[self._bindings[vip].nic.index].send(self._frames[vip].probe)
        return True

    async def close(self) -> None:
        """Cancel a running template build and close the sockets."""
        if self._build_task is not None:
            self._build_task.cancel()
            await asyncio.gather(self._build_task, return_exceptions=True)
        for sockets in self._sockets.values():
            sockets.close()
        self._sockets.clear()

    def _set_bindings(self, bindings: Mapping[Vip, Binding], nics: Mapping[int, Nic]) -> None:
        # This node may reply through another interface on the same network ("ARP flux").
        self._local_macs = frozenset(nic.mac for nic in nics.values())
        for vip in {**self._bindings, **bindings}:
            if _frame_key(self._bindings.get(vip)) != _frame_key(bindings.get(vip)):
                # Drop outdated frames first, in case opening a socket fails. Their MAC address
                # would misdirect clients.
                self._frames.pop(vip, None)
                self._pending.pop(vip, None)
        ethernet = {vip: binding for vip, binding in bindings.items() if binding.nic.ethernet}
        self._open_sockets(ethernet)
        self._bindings, self._vips = ethernet, {vip.packed: vip for vip in ethernet}
        self._pending = {
            vip: binding.nic for vip, binding in ethernet.items() if vip not in self._frames
        }

    def _open_sockets(self, bindings: Mapping[Vip, Binding]) -> None:
        """Open the sockets that `bindings` need and close the others. No change on failure."""
        wanted = {binding.nic.index: binding.nic for binding in bindings.values()}
        opened: dict[int, PacketSockets] = {}
        try:
            for index, nic in wanted.items():
                addresses = [
                    vip.packed for vip, binding in bindings.items() if binding.nic.index == index
                ]
                old = self._sockets.get(index)
                if old is None or old.addresses != frozenset(addresses):
                    opened[index] = PacketSockets(nic, addresses, self._received)
        except OSError:
            for sockets in opened.values():
                sockets.close()
            raise
        for index in [index for index in self._sockets if index in opened or index not in wanted]:
            self._sockets.pop(index).close()
        self._sockets |= opened

    def _fill_pending(self) -> bool:
        """Create frames for the pending VIPs whose templates exist. Returns whether any did."""
        fillable = [vip for vip in self._pending if vip.version in self._templates]
        for vip in fillable:
            nic = self._pending[vip]
            router = vip.version == 6 and _forwards_ipv6(nic.name)
            templates = self._templates[vip.version]
            self._frames[vip] = frames_for(templates, vip.packed, nic.mac, router=router)
            del self._pending[vip]
        return bool(fillable)

    async def _build(self) -> None:
        if self._pending and not self._templates:
            self._templates = await build_templates()
        self._fill_pending()

    async def _build_with_retries(self) -> None:
        while True:
            try:
                await self._build()
            except OSError as error:
                logger.error("cannot announce new VIPs: %s; retrying in %g s", error, _RETRY_S)
                await asyncio.sleep(_RETRY_S)
            else:
                self._frames_changed()
                return

    def _received(self, announcement: Announcement) -> None:
        if announcement.mac not in self._local_macs and announcement.packed in self._vips:
            self._conflict(self._vips[announcement.packed], announcement.mac)


def _frame_key(binding: Binding | None) -> tuple[int, bytes] | None:
    return None if binding is None else (binding.nic.index, binding.nic.mac)


def _forwards_ipv6(interface: str) -> bool:
    path = Path("/proc/sys/net/ipv6/conf") / interface / "forwarding"
    return path.exists() and path.read_text().strip() != "0"
