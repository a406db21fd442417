"""Holds an action to a pace, without ever losing the last occasion for it.

When a group's addresses are announced: at once, after 0.2, 1 and 5 s, then every minute.

One interface's Ethernet: packet sockets (packet(7)) that are open before they are needed.

Theory. Opening a packet socket takes about 14 ms, sending on one 3 us. A socket bound to ETH_P_ARP
sees incoming ARP alone, never our own frames. In the kernel a classic BPF program drops whatever
does not speak as the owner of one of our addresses, so a busy network wakes nobody here.

What this node says and hears about its VIPs on all of its interfaces.
"""

import asyncio
import ctypes
import errno
import logging
import socket
import struct
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from pathlib import Path
from typing import Generic, TypeVar

from hamgr.adapters.net.frames import (
    FrameRequest,
    Frames,
    Voice,
    build_frames,
    hear_advertisement,
    hear_arp,
)
from hamgr.adapters.net.vip import Nic, Place, Vip
from hamgr.model.types import GroupName

Key = TypeVar("Key", bound=Hashable)


class Paced(Generic[Key]):
    """Acts at once, and then at most every `gap_s` for the same key.

    What is asked for within the gap is done once, at its end: between two nodes that answer one
    another this leaves a bounded number of frames a second, and each has the last word.
    """

    def __init__(self, action: Callable[[Key], None], gap_s: float) -> None:
        self._action, self._gap_s = action, gap_s
        self._timers: dict[Key, asyncio.TimerHandle] = {}
        self._again: set[Key] = set()

    def __call__(self, key: Key) -> None:
        """Act now, or at the end of the gap."""
        if key in self._timers:
            self._again.add(key)
            return
        self._timers[key] = asyncio.get_running_loop().call_later(
            self._gap_s, self._end_of_gap, key
        )
        self._action(key)

    def close(self) -> None:
        """Act no more."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self._again.clear()

    def _end_of_gap(self, key: Key) -> None:
        del self._timers[key]
        if key in self._again:
            self._again.discard(key)
            self(key)


WAITS_S = (0.2, 0.8, 4.0)
"""From each of the first announcements to the next: one frame can be lost, and a switch that has
just learned of a new path may drop more."""
STEADY_S = 60.0
"""A neighbour that missed all of them, or was told otherwise, is put right within a minute."""


class Announcer:
    """Calls `say` for each group that is on, at the times above. Must run in the loop's thread."""

    def __init__(self, say: Callable[[GroupName, bool], None]) -> None:
        """The bool says whether it is the first announcement of the schedule."""
        self._say = say
        self._timers: dict[GroupName, asyncio.TimerHandle] = {}

    def begin(self, group: GroupName) -> None:
        """Announce at once, and go on from there; begins anew if it is going on."""
        self._step(group, 0)

    def stop(self, group: GroupName) -> None:
        """Be silent."""
        timer = self._timers.pop(group, None)
        if timer is not None:
            timer.cancel()

    def _step(self, group: GroupName, step: int) -> None:
        self.stop(group)
        wait = WAITS_S[step] if step < len(WAITS_S) else STEADY_S
        self._timers[group] = asyncio.get_running_loop().call_later(
            wait, self._step, group, step + 1
        )
        self._say(group, step == 0)


logger = logging.getLogger(__name__)

ETH_P_ARP, ETH_P_IPV6 = 0x0806, 0x86DD
_SO_ATTACH_FILTER = 26
_LOAD_WORD, _LOAD_BYTE, _IF_EQUAL, _RETURN = 0x20, 0x30, 0x15, 0x06
_AT_ONCE = 64
_Hear = Callable[[bytes], Voice | None]


class Wire:
    """Sends prepared frames, and hears who else speaks as the owner of our addresses."""

    def __init__(
        self, nic: Nic, addresses: Sequence[bytes], heard: Callable[[Voice], None]
    ) -> None:
        """Open the sockets. Raises OSError."""
        self.nic, self.addresses = nic, frozenset(addresses)
        self._heard, self._loop = heard, asyncio.get_running_loop()
        self._sockets: dict[int, socket.socket] = {}
        four = [address for address in addresses if len(address) == 4]
        six = [address for address in addresses if len(address) == 16]
        if four:
            self._listen(ETH_P_ARP, arp_filter(four), hear_arp)
        if six:
            self._listen(ETH_P_IPV6, advertisement_filter(six), hear_advertisement)

    def send(self, frame: bytes) -> None:
        """Send a frame. What a link that is down refuses is lost; once up, it is announced anew."""
        try:
            self._sockets[int.from_bytes(frame[12:14])].send(frame)
        except OSError as error:
            logger.debug("nothing goes out on %s: %s", self.nic.name, error)

    def close(self) -> None:
        """Close the sockets."""
        for opened in self._sockets.values():
            self._loop.remove_reader(opened)
            opened.close()

    def _listen(self, protocol: int, program: bytes, hear: _Hear) -> None:
        opened = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        self._sockets[protocol] = opened
        try:
            _attach(opened, program)
            opened.bind((self.nic.name, protocol))
        except OSError:
            self.close()
            raise
        self._loop.add_reader(opened, self._read, opened, hear)

    def _read(self, opened: socket.socket, hear: _Hear) -> None:
        for _ in range(_AT_ONCE):
            try:
                frame = opened.recv(2048)
            except BlockingIOError:
                return
            except OSError as error:
                # The interface went down or away; the monitor tells what is to be done.
                if error.errno != errno.ENETDOWN:
                    raise
                return
            voice = hear(frame)
            if voice is not None and voice.packed in self.addresses:
                self._heard(voice)


def arp_filter(addresses: Sequence[bytes]) -> bytes:
    """Return the BPF program that lets ARP pass whose sender address is one of these."""
    return _code(_LOAD_WORD, 28) + _any_of(addresses)


def advertisement_filter(addresses: Sequence[bytes]) -> bytes:
    """Return the BPF program that lets advertisements pass for, nearly, one of these.

    Their last 32 bits are compared here, the whole address by who reads the frame.
    """
    drop = _code(_RETURN, 0)
    return (
        _code(_LOAD_BYTE, 20)
        + _code(_IF_EQUAL, socket.IPPROTO_ICMPV6, 1, 0)
        + drop
        + _code(_LOAD_BYTE, 54)
        + _code(_IF_EQUAL, 136, 1, 0)
        + drop
        + _code(_LOAD_WORD, 74)
        + _any_of([address[-4:] for address in addresses])
    )


def _any_of(words: Sequence[bytes]) -> bytes:
    passes = b"".join(
        _code(_IF_EQUAL, int.from_bytes(word), 0, 1) + _code(_RETURN, 0xFFFF) for word in words
    )
    return passes + _code(_RETURN, 0)


def _code(operation: int, value: int, if_true: int = 0, if_false: int = 0) -> bytes:
    return struct.pack("=HBBI", operation, if_true, if_false, value)


def _attach(opened: socket.socket, program: bytes) -> None:
    buffer = ctypes.create_string_buffer(program, len(program))
    # struct sock_fprog: how many instructions of 8 bytes, and where they are.
    opened.setsockopt(
        socket.SOL_SOCKET,
        _SO_ATTACH_FILTER,
        struct.pack("HxxxxxxQ", len(program) // 8, ctypes.addressof(buffer)),
    )


_READY_S = 10.0
"""What waits for frames goes on without them then: they are built when they can be."""
_RETRY_S = 5.0
"""Until frames are asked for again that could not be built."""


class Lan:
    """Frames and wires for every VIP that has a place; rebuilt when a place changes."""

    def __init__(self, *, heard: Callable[[Vip, bytes], None], rebuilt: Callable[[], None]) -> None:
        """heard: another machine, of this MAC, speaks for a VIP. rebuilt: frames are new."""
        self._heard, self._rebuilt = heard, rebuilt
        self._places: dict[Vip, Place] = {}
        self._frames: dict[Vip, Frames] = {}
        """Of VIPs that have a place, with the MAC that this has."""
        self._requests: dict[Vip, FrameRequest] = {}
        self._wires: dict[int, Wire] = {}
        """By index: one for each interface that a place is on."""
        self._vips: dict[bytes, Vip] = {}
        self._own_macs: Collection[bytes] = ()
        self._started = False
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Build the frames that are wanted by now. Raises OSError."""
        await self._build()
        self._started = True

    def follow(self, places: Mapping[Vip, Place], nics: Mapping[int, Nic]) -> None:
        """Open the wires of these interfaces, and ask for frames: they take half a second.

        Before start() nothing is built yet. Raises OSError if a wire cannot be opened; the wires
        are the former ones then, and whoever has moved is silent until a later call succeeds.
        """
        self._settle(places, nics)
        if self._started and self._requests and (self._task is None or self._task.done()):
            self._task = asyncio.get_running_loop().create_task(self._build_until_done())

    async def ready(self) -> None:
        """Wait until the frames that were asked for last are built, or cannot be for now."""
        if self._task is not None:
            await asyncio.wait((self._task,), timeout=_READY_S)

    def announce(self, vip: Vip) -> None:
        """Tell everybody that the VIP is here."""
        if vip in self._frames:
            for frame in self._frames[vip].announcements:
                self._wires[self._places[vip].nic.index].send(frame)

    def ask(self, vip: Vip) -> bool:
        """Ask whose the VIP is; return whether there is a wire to ask on."""
        if vip not in self._frames:
            return False
        self._wires[self._places[vip].nic.index].send(self._frames[vip].question)
        return True

    async def close(self) -> None:
        """Close the wires."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        for wire in self._wires.values():
            wire.close()
        self._wires.clear()

    def _settle(self, places: Mapping[Vip, Place], nics: Mapping[int, Nic]) -> None:
        # One's own answer through another interface on the same network ("ARP flux") is no rival.
        self._own_macs = frozenset(nic.mac for nic in nics.values())
        for vip in {**self._places, **places}:
            if _frame_key(self._places.get(vip)) != _frame_key(places.get(vip)):
                # Whatever comes next: with a MAC of before, they would lead clients astray.
                self._frames.pop(vip, None)
                self._requests.pop(vip, None)
        wired = {vip: place for vip, place in places.items() if place.nic.ethernet}
        self._open_wires(wired)
        self._places, self._vips = wired, {vip.packed: vip for vip in wired}
        for vip, place in wired.items():
            if vip not in self._frames and vip not in self._requests:
                self._requests[vip] = FrameRequest(
                    vip.address, place.nic.mac.hex(":"), _routes(place.nic.name)
                )

    def _open_wires(self, places: Mapping[Vip, Place]) -> None:
        """Open those that these places need, and close the others: all of it or nothing."""
        wanted = {place.nic.index: place.nic for place in places.values()}
        opened: dict[int, Wire] = {}
        try:
            for index, nic in wanted.items():
                addresses = [
                    vip.packed for vip, place in places.items() if place.nic.index == index
                ]
                old = self._wires.get(index)
                if old is None or old.addresses != frozenset(addresses):
                    opened[index] = Wire(nic, addresses, self._hear)
        except OSError:
            for wire in opened.values():
                wire.close()
            raise
        for index in [index for index in self._wires if index in opened or index not in wanted]:
            self._wires.pop(index).close()
        self._wires |= opened

    async def _build(self) -> None:
        while requests := dict(self._requests):
            built = await build_frames(list(requests.values()))
            for (vip, request), frames in zip(requests.items(), built, strict=True):
                if self._requests.get(vip) == request:
                    self._frames[vip] = frames
                    del self._requests[vip]

    async def _build_until_done(self) -> None:
        while True:
            try:
                await self._build()
            except OSError as error:
                logger.error("VIPs cannot be announced from their new interface: %s", error)
                await asyncio.sleep(_RETRY_S)
            else:
                self._rebuilt()
                return

    def _hear(self, voice: Voice) -> None:
        if voice.mac not in self._own_macs and voice.packed in self._vips:
            self._heard(self._vips[voice.packed], voice.mac)


def _frame_key(place: Place | None) -> tuple[int, bytes] | None:
    return None if place is None else (place.nic.index, place.nic.mac)


def _routes(interface: str) -> bool:
    path = Path("/proc/sys/net/ipv6/conf") / interface / "forwarding"
    return path.exists() and path.read_text().strip() != "0"
