"""Encode the rtnetlink requests that change addresses, routes, rules and links.

pyroute2's message classes encode all of them. It needs about 0.3 ms for each, which is too long for
addresses: a configuration can have thousands, and the real-time loop removes stray copies during a
failover. It therefore encodes each kind of address request once, as a template, when the agent
imports this module.
"""

import socket
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from pyroute2.netlink import NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST
from pyroute2.netlink.rtnl import (
    RTM_DELADDR,
    RTM_DELLINK,
    RTM_DELROUTE,
    RTM_DELRULE,
    RTM_NEWADDR,
    RTM_NEWLINK,
    RTM_NEWROUTE,
    RTM_NEWRULE,
    RTM_SETLINK,
)
from pyroute2.netlink.rtnl.fibmsg import FR_ACT_TO_TBL, fibmsg
from pyroute2.netlink.rtnl.ifaddrmsg import IFA_F_NODAD, IFA_F_NOPREFIXROUTE, ifaddrmsg
from pyroute2.netlink.rtnl.ifinfmsg import IFF_UP, ifinfmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from hamgr.adapters.net.rtnetlink import PROTOCOL, RTN_UNICAST, InterfaceAddress
from hamgr.adapters.net.vip import GroupRoute, GroupRule, Nic, family_of, text_of

_SCOPE_UNIVERSE = 0
_SCOPE_LINK = 253
_SCOPE_ANY = 255
_Attributes = Sequence[tuple[str, object]]
_PLACEHOLDERS = {b"local": 0xA1, b"peer": 0xA2, b"index": 0xA3, b"prefix": 0xA4, b"lifetime": 0xA5}
"""The byte that fills each variable field of a template. No constant field contains one."""


def add_address(packed: bytes, ifindex: int, lifetime_s: int) -> bytes:
    """Return the request that adds or renews a VIP.

    The VIP is always a /32 or /128. With the prefix of its subnet, an IPv4 VIP could become the
    primary address, and the kernel would delete the subnet's other addresses along with it.

    An IPv6 VIP is added without the kernel's duplicate address detection, which can leave an
    address permanently unusable after a layer 2 disturbance. hamgr sends its own probes instead.
    Its preferred lifetime is 0, so that the node does not choose it as the source address of
    outgoing connections (RFC 6724, rule 3).
    """
    return _ADD_ADDRESS[len(packed)] % {
        b"local": packed,
        b"prefix": bytes([8 * len(packed)]),
        b"index": ifindex.to_bytes(4, sys.byteorder),
        b"lifetime": lifetime_s.to_bytes(4, sys.byteorder),
    }


def remove_address(packed: bytes, ifindex: int) -> bytes:
    """Return the request that removes a VIP that `add_address` has added."""
    return remove_copy(InterfaceAddress(packed, 8 * len(packed), ifindex))


def remove_copy(address: InterfaceAddress) -> bytes:
    """Return the request that removes exactly this address."""
    return _REMOVE_ADDRESS[len(address.packed)] % {
        b"local": address.packed,
        b"peer": address.peer or address.packed,
        b"prefix": bytes([address.prefix]),
        b"index": address.ifindex.to_bytes(4, sys.byteorder),
    }


def _add_template(size: int) -> bytes:
    lifetime = int.from_bytes(_placeholder(b"lifetime", 4))
    lifetimes = {"ifa_preferred": 0 if size == 16 else lifetime, "ifa_valid": lifetime}
    attributes = [("IFA_CACHEINFO", lifetimes), ("IFA_PROTO", PROTOCOL)]
    if size == 16:
        attributes.append(("IFA_FLAGS", IFA_F_NODAD | IFA_F_NOPREFIXROUTE))
    return _template(RTM_NEWADDR, NLM_F_CREATE | NLM_F_REPLACE, size, attributes)


def _remove_template(size: int) -> bytes:
    # Without this attribute, an IPv4 address with any prefix length would match.
    peer = ("IFA_ADDRESS", text_of(_placeholder(b"peer", size)))
    return _template(RTM_DELADDR, 0, size, [peer] if size == 4 else [])


def _template(kind: int, flags: int, size: int, more: _Attributes) -> bytes:
    """Return a request for an address of `size` bytes, as a format for the operator `%`."""
    local = _placeholder(b"local", size)
    fields = {
        "family": family_of(local),
        "prefixlen": _PLACEHOLDERS[b"prefix"],
        "index": int.from_bytes(_placeholder(b"index", 4)),
    }
    request = _encode(ifaddrmsg(), kind, flags, fields, [("IFA_LOCAL", text_of(local)), *more])
    template = request.replace(b"%", b"%%")
    sizes = {b"local": size, b"peer": size, b"index": 4, b"prefix": 1, b"lifetime": 4}
    for name, length in sizes.items():
        template = template.replace(_placeholder(name, length), b"%(" + name + b")b")
    return template


def _placeholder(name: bytes, length: int) -> bytes:
    return bytes([_PLACEHOLDERS[name]]) * length


def add_route(route: GroupRoute, ifindex: int) -> bytes:
    """Return the request that adds a route, and fails with EEXIST if it is present.

    It never replaces another route. An IPv4 route goes before others with the same metric.
    """
    attributes: list[tuple[str, object]] = [("RTA_OIF", ifindex)]
    if route.source:
        attributes.append(("RTA_PREFSRC", text_of(route.source)))
    scope = _SCOPE_UNIVERSE if route.gateway else _SCOPE_LINK
    return _route(RTM_NEWROUTE, NLM_F_CREATE, route, scope, attributes)


def remove_route(route: GroupRoute) -> bytes:
    """Return the request that removes a route from any interface, if hamgr added it."""
    return _route(RTM_DELROUTE, 0, route, _SCOPE_ANY, [])


def _route(kind: int, flags: int, route: GroupRoute, scope: int, more: _Attributes) -> bytes:
    packed, prefix = route.destination
    attributes = [
        ("RTA_DST", text_of(packed)),
        ("RTA_TABLE", route.table),
        ("RTA_PRIORITY", route.metric),
        *more,
    ]
    if route.gateway:
        attributes.append(("RTA_GATEWAY", text_of(route.gateway)))
    fields = {
        "family": family_of(packed),
        "dst_len": prefix,
        "proto": PROTOCOL,
        "scope": scope,
        "type": RTN_UNICAST,
    }
    return _encode(rtmsg(), kind, flags, fields, attributes)


def add_rule(rule: GroupRule) -> bytes:
    """Return the request that adds a rule, and fails with EEXIST if it is present."""
    return _rule(RTM_NEWRULE, NLM_F_CREATE | NLM_F_EXCL, rule)


def remove_rule(rule: GroupRule) -> bytes:
    """Return the request that removes a rule, if hamgr added it."""
    return _rule(RTM_DELRULE, 0, rule)


def _rule(kind: int, flags: int, rule: GroupRule) -> bytes:
    attributes: list[tuple[str, object]] = [
        ("FRA_PRIORITY", rule.priority),
        ("FRA_TABLE", rule.table),
        ("FRA_PROTOCOL", PROTOCOL),
    ]
    for name, subnet in (("FRA_SRC", rule.source), ("FRA_DST", rule.destination)):
        if subnet.prefix:
            attributes.append((name, text_of(subnet.packed)))
    if rule.fwmark:
        attributes.append(("FRA_FWMARK", rule.fwmark))
    fields = {
        "family": family_of(rule.source.packed),
        "src_len": rule.source.prefix,
        "dst_len": rule.destination.prefix,
        "action": FR_ACT_TO_TBL,
    }
    return _encode(fibmsg(), kind, flags, fields, attributes)


def add_macvlan(name: str, parent: Nic, mac: bytes) -> bytes:
    """Return the request that creates a macvlan in bridge mode, which is down.

    In private mode, the parent would not receive the broadcasts of another node that uses `mac`.
    """
    mode = {"attrs": [("IFLA_MACVLAN_MODE", "bridge")]}
    attributes = [
        ("IFLA_IFNAME", name),
        ("IFLA_LINK", parent.index),
        ("IFLA_ADDRESS", mac.hex(":")),
        ("IFLA_LINKINFO", {"attrs": [("IFLA_INFO_KIND", "macvlan"), ("IFLA_INFO_DATA", mode)]}),
    ]
    return _encode(ifinfmsg(), RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, {}, attributes)


def remove_link(ifindex: int) -> bytes:
    """Return the request that deletes an interface."""
    return _encode(ifinfmsg(), RTM_DELLINK, 0, {"index": ifindex}, [])


def set_link(ifindex: int, *, up: bool) -> bytes:
    """Return the request that sets an interface up or down."""
    fields = {"index": ifindex, "flags": IFF_UP if up else 0, "change": IFF_UP}
    return _encode(ifinfmsg(), RTM_SETLINK, 0, fields, [])


def set_mtu(ifindex: int, mtu: int) -> bytes:
    """Return the request that sets the MTU of an interface, in bytes."""
    return _encode(ifinfmsg(), RTM_SETLINK, 0, {"index": ifindex}, [("IFLA_MTU", mtu)])


def trial_address(family: int, ifindex: int) -> bytes:
    """Return a request to add the unspecified address, which the kernel checks but never adds."""
    return add_address(bytes(4 if family == socket.AF_INET else 16), ifindex, 1)


def _encode(
    message: Any, kind: int, flags: int, fields: Mapping[str, int], attributes: _Attributes
) -> bytes:
    message["header"] = {
        "type": kind,
        "flags": NLM_F_REQUEST | NLM_F_ACK | flags,
        "sequence_number": 0,
        "pid": 0,
    }
    message.update(fields)
    message["attrs"] = list(attributes)
    message.encode()
    return bytes(message.data)


# By the size of the address in bytes.
_ADD_ADDRESS = {size: _add_template(size) for size in (4, 16)}
_REMOVE_ADDRESS = {size: _remove_template(size) for size in (4, 16)}
