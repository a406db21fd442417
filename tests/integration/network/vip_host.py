"""Run the Addresses adapter without an agent or a cluster, controlled through standard input.

Usage: vip_host.py '{"GROUP": [["ADDRESS", PREFIX, "INTERFACE" or null], ...]}'

Each input line is a JSON list of a method name and its arguments. Each result and each event is
printed as one line of JSON.
"""

import asyncio
import ctypes
import errno
import json
import os
import signal
import struct
import sys
import time
from collections.abc import Sequence
from typing import Any

import msgspec

from hamgr.adapters.net import lan
from hamgr.adapters.net.addresses import Addresses
from hamgr.adapters.net.lan import PacketSockets
from hamgr.adapters.net.rtnetlink import Rtnetlink
from hamgr.adapters.net.vip import Vip
from hamgr.model.events import Event
from hamgr.model.types import ProbeMode

failed: list[bool] = []


def emit(**fields: object) -> None:
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


def post(event: Event) -> None:
    emit(event=type(event).__name__, at=time.monotonic(), **msgspec.to_builtins(event))


def freeze_before_netlink(netlink: Rtnetlink) -> None:
    """Make the process stop itself with SIGSTOP just before its next netlink request."""
    apply = netlink.apply

    def frozen(messages: Sequence[bytes]) -> list[int]:
        vars(netlink).pop("apply")
        os.kill(os.getpid(), signal.SIGSTOP)
        return apply(messages)

    vars(netlink)["apply"] = frozen


def allow_packet_sockets(possible: bool) -> int:
    """Make opening packet sockets succeed or fail. Returns the number of failures so far."""
    original = PacketSockets

    def refused(*arguments: Any) -> PacketSockets:
        failed.append(True)
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    vars(lan)["PacketSockets"] = original if possible else refused
    return len(failed)


def set_net_admin(wanted: bool) -> None:
    """Add or remove CAP_NET_ADMIN in this thread's effective capabilities (capget(2))."""
    libc, header = ctypes.CDLL(None, use_errno=True), struct.pack("=Ii", 0x20080522, 0)
    sets = ctypes.create_string_buffer(24)
    assert libc.capget(header, sets) == 0
    fields = list(struct.unpack("=6I", sets.raw))
    fields[0] = fields[0] | 1 << 12 if wanted else fields[0] & ~(1 << 12)
    assert libc.capset(header, struct.pack("=6I", *fields)) == 0, ctypes.get_errno()


async def execute(addresses: Addresses, method: str, *arguments: Any) -> Any:
    if method == "modules":
        return sorted(name for name in sys.modules if name.partition(".")[0] == "scapy")
    if method == "clean":
        return await addresses.clean(frozenset(arguments[0]))
    if method == "configure":
        groups, lifetime_s = arguments
        return await addresses.configure(
            {group: tuple(Vip(*vip) for vip in vips) for group, vips in groups.items()},
            lifetime_s=lifetime_s,
            renew_interval_s=0.5,
        )
    if method == "removal_messages":
        return {
            group: [message.hex() for message in messages]
            for group, messages in addresses.removal_messages().items()
        }
    if method == "freeze_before_netlink":
        return freeze_before_netlink(addresses._kernel._netlink)
    if method == "allow_packet_sockets":
        return allow_packet_sockets(*arguments)
    if method == "break_socket":
        return addresses._kernel._netlink._socket.close()
    if method == "may_change_addresses":
        return set_net_admin(*arguments)
    if method == "remove_and_add":
        addresses.remove(arguments[0], 1)
        return addresses.add(arguments[0], 2, ProbeMode.NONE)
    return getattr(addresses, method)(*arguments)


async def main() -> None:
    groups = {
        group: tuple(Vip(*vip) for vip in vips) for group, vips in json.loads(sys.argv[1]).items()
    }
    reported: list[bool] = []

    def interfaces_changed() -> None:
        reported.append(True)
        if len(reported) > 1:
            emit(event="interfaces")

    addresses = Addresses(groups, post, interfaces_changed=interfaces_changed)
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(lines), sys.stdin
    )
    await addresses.start()
    emit(answer="ready" if reported else "interfaces_changed was not called", at=time.monotonic())
    while line := await lines.readline():
        try:
            answer = await execute(addresses, *json.loads(line))
        except OSError as error:
            answer = f"OSError: {error}"
        emit(answer=answer, at=time.monotonic())
    await addresses.close()


asyncio.run(main())
