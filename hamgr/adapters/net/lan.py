"""Send announcements and probes for VIPs, and detect other hosts that use them.

Opening a packet socket (packet(7)) takes about 14 ms and sending a frame takes 3 us, so sockets and
frames are prepared before a failover needs them. A socket that is bound to one protocol receives
only incoming frames. A classic BPF filter drops frames that do not announce a VIP, so unrelated
traffic does not wake the agent.
"""

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial

from hamgr.adapters.net import bpf, macvlan, sysctl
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
    parse_refresh_request,
    refresh_request,
)
from hamgr.adapters.net.templates import build_templates
from hamgr.adapters.net.vip import Binding, GroupVip, Nic

logger = logging.getLogger(__name__)

PROBE_REPEATS_S = (0.08, 0.16)
"""Times after the first conflict probe at which it is repeated, in case a frame is lost."""
PROBE_TIMEOUT_S = 0.24
"""How long a conflict probe waits for a reply.

RFC 5227 waits 5 to 7 s and RFC 4862 waits 1 s, which is too long while a service is down.
"""
_FRAMES_PER_READ = 64
_Parser = Callable[[bytes], Announcement | None]


class PacketSockets:
    """The ARP and IPv6 packet sockets of one interface.

    `received` is called for each frame that announces one of the packed `addresses`, and with an
    empty MAC address for a request to announce one. The constructor raises OSError if a socket
    cannot be opened.
    """

    def __init__(
        self, nic: Nic, addresses: Sequence[bytes], received: Callable[[Announcement], None]
    ) -> None:
        self.nic = nic
        self.addresses = frozenset(addresses)
        self._received = received
        self._loop = asyncio.get_running_loop()
        self._sockets: dict[int, socket.socket] = {}
        ipv4 = [address for address in addresses if len(address) == 4]
        ipv6 = [address for address in addresses if len(address) == 16]
        if ipv4:
            self._listen(ETH_P_ARP, arp_filter(ipv4), _parse_arp)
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
            bpf.attach(sock, program)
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


def _parse_arp(frame: bytes) -> Announcement | None:
    requested = parse_refresh_request(frame)
    return parse_arp(frame) if requested is None else Announcement(requested, b"")


def arp_filter(addresses: Sequence[bytes]) -> bytes:
    """Return a BPF program that accepts ARP frames from the packed addresses, and their probes."""
    return (
        bpf.instruction(bpf.LOAD_32, 28)  # sender address
        + bpf.instruction(bpf.IF_EQUAL, 0, 0, 1)
        + bpf.instruction(bpf.LOAD_32, 38)  # target address
        + bpf.accept_any_of(map(int.from_bytes, addresses))
    )


def advertisement_filter(addresses: Sequence[bytes]) -> bytes:
    """Return a BPF program that accepts neighbor advertisements for the packed addresses.

    The program compares only the last 32 bits of the target. The receiver must check all 128.
    """
    return (
        bpf.instruction(bpf.LOAD_8, 20)  # IPv6 next header
        + bpf.instruction(bpf.IF_EQUAL, socket.IPPROTO_ICMPV6, 1, 0)
        + bpf.DROP
        + bpf.instruction(bpf.LOAD_8, 54)  # ICMPv6 type
        + bpf.instruction(bpf.IF_EQUAL, 136, 1, 0)
        + bpf.DROP
        + bpf.instruction(bpf.LOAD_32, 74)  # end of the target address
        + bpf.accept_any_of(int.from_bytes(address[-4:]) for address in addresses)
    )


class Lan:
    """Maintains frames and packet sockets for every VIP that is bound to an Ethernet interface.

    `conflict` is called with a VIP and the MAC address of another host that announces it.
    `refresh_requested` is called with a VIP that another node asks the holder to announce.
    """

    def __init__(
        self,
        *,
        conflict: Callable[[GroupVip, bytes], None],
        refresh_requested: Callable[[GroupVip], None],
    ) -> None:
        self._conflict = conflict
        self._refresh_requested = refresh_requested
        self._bindings: dict[GroupVip, Binding] = {}
        self._templates: dict[int, Templates] = {}
        """By IP version."""
        self._frames: dict[GroupVip, Frames] = {}
        self._sockets: dict[int, PacketSockets] = {}
        """By interface index."""
        self._vips: dict[tuple[bytes, int], GroupVip] = {}
        """By packed address and interface index."""
        self._nics: Mapping[int, Nic] = {}

    async def prepare(self) -> None:
        """Build the frame templates unless they exist. Must precede any VIP. Raises OSError."""
        if not self._templates:
            self._templates = await build_templates()

    def update(
        self, bindings: Mapping[GroupVip, Binding], nics: Mapping[int, Nic]
    ) -> list[GroupVip]:
        """Open the sockets and prepare the frames for the bindings. Returns VIPs with new frames.

        Raises OSError if a socket cannot be opened. The previous sockets then stay open, and VIPs
        whose interface or MAC address changed are not announced until a later call succeeds.
        """
        self._nics = nics
        # Drop outdated frames first, in case opening a socket fails. They would misdirect clients.
        self._frames = {
            vip: frames
            for vip, frames in self._frames.items()
            if vip in bindings and _frame_key(bindings[vip]) == _frame_key(self._bindings[vip])
        }
        ethernet = {vip: binding for vip, binding in bindings.items() if binding.nic.ethernet}
        self._open_sockets(ethernet)
        self._bindings = ethernet
        self._vips = {(vip.packed, binding.nic.index): vip for vip, binding in ethernet.items()}
        new = [vip for vip in ethernet if vip not in self._frames]
        routers = {
            nic.index: bool(sysctl.read(6, nic.name, "forwarding"))
            for nic in {ethernet[vip].nic for vip in new}
        }
        for vip in new:
            nic = ethernet[vip].nic
            self._frames[vip] = frames_for(
                self._templates[vip.version],
                vip.packed,
                nic.mac,
                router=routers[nic.index],
                virtual_mac=ethernet[vip].mac,
            )
        return new

    def announce(self, vip: GroupVip) -> None:
        """Send gratuitous ARP or a neighbor advertisement. Does nothing without frames."""
        if vip in self._frames:
            for frame in self._frames[vip].announcements:
                self._send(vip, frame)

    def probe(self, vip: GroupVip) -> bool:
        """Send a conflict probe. Returns False if the VIP has no frames and nothing was sent."""
        if vip in self._frames:
            self._send(vip, self._frames[vip].probe)
        return vip in self._frames

    def request_refresh(self, vip: GroupVip) -> None:
        """Ask the holder of a VIP to announce it, because clients may use another MAC address."""
        if vip in self._frames:
            self._send(vip, refresh_request(self._frames[vip].probe))

    async def find_conflicts(self, vips: Mapping[GroupVip, Nic]) -> dict[GroupVip, bytes]:
        """Probe VIPs that need not be bound, and return the MAC address of each that is in use.

        Raises OSError.
        """
        found: dict[GroupVip, bytes] = {}

        def received(by_packed: Mapping[bytes, GroupVip], announcement: Announcement) -> None:
            if announcement.mac and not self._is_local(announcement.mac):
                found[by_packed[announcement.packed]] = announcement.mac

        with ExitStack() as stack:
            probes = []
            for nic, own in _by_nic(vips.items()).items():
                callback = partial(received, {vip.packed: vip for vip in own})
                sockets = PacketSockets(nic, [vip.packed for vip in own], callback)
                stack.enter_context(closing(sockets))
                for vip in own:
                    templates = self._templates[vip.version]
                    frames = frames_for(templates, vip.packed, nic.mac, router=False)
                    probes.append((sockets, frames.probe))
            attempts = 1 + len(PROBE_REPEATS_S)
            for _ in range(attempts if probes else 0):
                for sockets, frame in probes:
                    sockets.send(frame)
                await asyncio.sleep(PROBE_TIMEOUT_S / attempts)
        return found

    def close(self) -> None:
        """Close the sockets."""
        for sockets in self._sockets.values():
            sockets.close()
        self._sockets.clear()
        self._frames.clear()

    def _send(self, vip: GroupVip, frame: bytes) -> None:
        self._sockets[self._bindings[vip].nic.index].send(frame)

    def _open_sockets(self, bindings: Mapping[GroupVip, Binding]) -> None:
        """Open the sockets that `bindings` need and close the others. No change on failure."""
        wanted = _by_nic((vip, binding.nic) for vip, binding in bindings.items())
        opened: dict[int, PacketSockets] = {}
        try:
            for nic, vips in wanted.items():
                addresses = [vip.packed for vip in vips]
                old = self._sockets.get(nic.index)
                if old is None or old.addresses != frozenset(addresses):
                    received = partial(self._received, nic.index)
                    opened[nic.index] = PacketSockets(nic, addresses, received)
        except OSError:
            for sockets in opened.values():
                sockets.close()
            raise
        kept = {nic.index for nic in wanted} - opened.keys()
        for index in self._sockets.keys() - kept:
            self._sockets.pop(index).close()
        self._sockets |= opened

    def _is_local(self, mac: bytes) -> bool:
        """Return whether a MAC address is this node's, which may reply on any interface.

        A virtual MAC address is not, because frames from it come from another node.
        """
        return any(nic.mac == mac and not macvlan.is_ours(nic) for nic in self._nics.values())

    def _received(self, ifindex: int, announcement: Announcement) -> None:
        vip = self._vips.get((announcement.packed, ifindex))
        if vip is None:
            return
        if not announcement.mac:
            self._refresh_requested(vip)
        elif not self._is_local(announcement.mac):
            self._conflict(vip, announcement.mac)


def _by_nic(vips: Iterable[tuple[GroupVip, Nic]]) -> dict[Nic, list[GroupVip]]:
    """Return the VIPs of each Ethernet interface."""
    result: dict[Nic, list[GroupVip]] = {}
    for vip, nic in vips:
        if nic.ethernet:
            result.setdefault(nic, []).append(vip)
    return result


def _frame_key(binding: Binding) -> tuple[int, bytes, bytes]:
    return binding.nic.index, binding.nic.mac, binding.mac
