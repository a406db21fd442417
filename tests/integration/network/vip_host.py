"""Run the Addresses adapter without an agent or a cluster, controlled through standard input.

Usage: vip_host.py '{"GROUP": [["ADDRESS", PREFIX, "INTERFACE" or null], ...]}'

A group can also be a table with the keys of [group.NAME], except `nodes`.

Each input line is a JSON list of a method name and its arguments. Each result and each event is
printed as one line of JSON.
"""

import ast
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
from pyroute2.netlink.rtnl import RTM_NEWADDR

from hamgr.adapters.net import lan, netlink
from hamgr.adapters.net.addresses import KernelAddresses
from hamgr.adapters.net.lan import PacketSockets
from hamgr.adapters.net.rtnetlink import Rtnetlink
from hamgr.adapters.net.vip import GroupNetwork, GroupVip
from hamgr.model.events import Event
from hamgr.model.types import ProbeMode
from hamgr.options.convert import convert
from hamgr.options.issues import Issues

failed: list[bool] = []
in_maintenance: set[str] = set()


def emit(**fields: object) -> None:
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


def post(event: Event) -> None:
    emit(event=type(event).__name__, at=time.monotonic(), **msgspec.to_builtins(event))


def freeze_before_netlink(sock: Rtnetlink) -> None:
    """Make the process stop itself with SIGSTOP just before it next adds an address."""
    apply = sock.apply

    def frozen(messages: Sequence[bytes]) -> list[int]:
        if not any(message[4] == RTM_NEWADDR for message in messages):
            return apply(messages)
        vars(sock).pop("apply")
        os.kill(os.getpid(), signal.SIGSTOP)
        return apply(messages)

    vars(sock)["apply"] = frozen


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


def network(settings: Any) -> GroupNetwork:
    if isinstance(settings, list):
        return GroupNetwork(tuple(GroupVip(*vip) for vip in settings))
    from hamgr.config import schema
    from hamgr.config.network import group_network

    issues = Issues({})
    group = convert(schema.Group, {"nodes": ["here"], **settings}, issues)
    assert group is not None and not issues.errors, issues.errors
    return group_network(group, "here")


async def execute(addresses: KernelAddresses, method: str, *arguments: Any) -> Any:
    if method == "modules":
        return sorted(name for name in sys.modules if name.partition(".")[0] == "scapy")
    if method == "clean":
        return await addresses.clean(frozenset(arguments[0]))
    if method == "configure":
        groups, lifetime_s = arguments
        return await addresses.configure(
            {group: network(settings) for group, settings in groups.items()},
            lifetime_s=lifetime_s,
            renew_interval_s=0.5,
        )
    if method == "removal_messages":
        return {
            group: [message.hex() for message in messages]
            for group, messages in addresses.removal_messages().items()
        }
    if method == "freeze_before_netlink":
        return freeze_before_netlink(addresses._reconciler.netlink)
    if method == "allow_packet_sockets":
        return allow_packet_sockets(*arguments)
    if method == "present":
        return [vip.address for vip, status in addresses.statuses().items() if status.present]
    if method == "maintenance":
        in_maintenance.clear()
        return in_maintenance.update(arguments)
    if method == "break_socket":
        return addresses._reconciler.netlink._socket.close()
    if method == "may_change_addresses":
        return set_net_admin(*arguments)
    if method == "remove_and_add":
        addresses.remove(arguments[0], 1)
        return addresses.add(arguments[0], 2, ProbeMode.NONE)
    return getattr(addresses, method)(*arguments)


async def main() -> None:
    groups = {group: network(settings) for group, settings in json.loads(sys.argv[1]).items()}
    reported: list[bool] = []

    def interfaces_changed() -> None:
        reported.append(True)

    addresses = KernelAddresses(
        groups,
        post,
        interfaces_changed=interfaces_changed,
        is_managed=lambda group: group not in in_maintenance,
    )
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(lines), sys.stdin
    )
    if os.environ.get("SMALL_BUFFERS"):
        vars(netlink)["SOCKET_BUFFER_SIZE"] = 212992 // 2  # The kernel doubles the value.
        addresses._reconciler.netlink._reopen()
    if cached := os.environ.get("TEMPLATES"):
        addresses._lan._templates = ast.literal_eval(cached)
    in_maintenance.update(os.environ.get("IN_MAINTENANCE", "").split())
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
