"""Encode the rtnetlink requests that change addresses, routes, rules and links.

pyroute2's message classes encode routes, rules and links. Addresses are packed directly, because a
configuration can have thousands of them, and encoding runs in the event loop.
"""

import socket
import struct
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
from pyroute2.netlink.rtnl.ifaddrmsg import IFA_F_NODAD, IFA_F_NOPREFIXROUTE
from pyroute2.netlink.rtnl.ifinfmsg import IFF_UP, ifinfmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from hamgr.adapters.net.netlink import request
from hamgr.adapters.net.rtnetlink import (
    IFA_ADDRESS,
    IFA_CACHEINFO,
    IFA_FLAGS,
    IFA_LOCAL,
    IFA_PROTO,
    IFADDRMSG,
    PROTOCOL,
    RTN_UNICAST,
    InterfaceAddress,
)
from hamgr.adapters.net.vip import Nic, Route, Rule, family_of, text_of

_SCOPE_UNIVERSE, _SCOPE_LINK, _SCOPE_ANY = 0, 253, 255
_Attributes = Sequence[tuple[str, object]]


def add_address(packed: bytes, ifindex: int, lifetime_s: int) -> bytes:
    """Return the request that adds or renews a VIP.

    The VIP is always a /32 or /128. With the prefix of its subnet, an IPv4 VIP could become the
    primary address, and the kernel would delete the subnet's other addresses along with it.

    An IPv6 VIP is added without the kernel's duplicate address detection, which can leave an
    address permanently unusable after a layer 2 disturbance. hamgr sends its own probes instead.
    Its preferred lifetime is 0, so that the node does not choose it as the source address of
    outgoing connections (RFC 6724, rule 3).
    """
    is_ipv6 = len(packed) == 16
    attributes = {
        IFA_LOCAL: packed,
        IFA_CACHEINFO: struct.pack("=4I", 0 if is_ipv6 else lifetime_s, lifetime_s, 0, 0),
        IFA_PROTO: bytes([PROTOCOL]),
    }
    if is_ipv6:
        attributes[IFA_FLAGS] = struct.pack("=I", IFA_F_NODAD | IFA_F_NOPREFIXROUTE)
    fixed = IFADDRMSG.pack(family_of(packed), 8 * len(packed), 0, 0, ifindex)
    return request(RTM_NEWADDR, NLM_F_CREATE | NLM_F_REPLACE, fixed, attributes)


def remove_address(packed: bytes, ifindex: int) -> bytes:
    """Return the request that removes a VIP that `add_address` has added."""
    return remove_copy(InterfaceAddress(packed, 8 * len(packed), ifindex))


def remove_copy(address: InterfaceAddress) -> bytes:
    """Return the request that removes exactly this address."""
    fixed = IFADDRMSG.pack(family_of(address.packed), address.prefix, 0, 0, address.ifindex)
    attributes = {IFA_LOCAL: address.packed}
    if len(address.packed) == 4:  # Without this attribute, any prefix length would match.
        attributes[IFA_ADDRESS] = address.peer or address.packed
    return request(RTM_DELADDR, 0, fixed, attributes)


def add_route(route: Route, ifindex: int) -> bytes:
    """Return the request that adds a route, and fails with EEXIST if it is present.

    It never replaces another route. An IPv4 route goes before others with the same metric.
    """
    attributes: list[tuple[str, object]] = [("RTA_OIF", ifindex)]
    if route.source:
        attributes.append(("RTA_PREFSRC", text_of(route.source)))
    scope = _SCOPE_UNIVERSE if route.gateway else _SCOPE_LINK
    return _route(RTM_NEWROUTE, NLM_F_CREATE, route, scope, attributes)


def remove_route(route: Route) -> bytes:
    """Return the request that removes a route from any interface, if hamgr added it."""
    return _route(RTM_DELROUTE, 0, route, _SCOPE_ANY, [])


def _route(kind: int, flags: int, route: Route, scope: int, more: _Attributes) -> bytes:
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


def add_rule(rule: Rule) -> bytes:
    """Return the request that adds a rule, and fails with EEXIST if it is present."""
    return _rule(RTM_NEWRULE, NLM_F_CREATE | NLM_F_EXCL, rule)


def remove_rule(rule: Rule) -> bytes:
    """Return the request that removes a rule, if hamgr added it."""
    return _rule(RTM_DELRULE, 0, rule)


def _rule(kind: int, flags: int, rule: Rule) -> bytes:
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
