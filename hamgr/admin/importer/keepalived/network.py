"""Translates the lines of `virtual_ipaddress`, `virtual_routes` and `virtual_rules`."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from ipaddress import ip_address, ip_interface, ip_network
from typing import Any

from hamgr.admin.importer.directives import Directive
from hamgr.admin.importer.notes import Kind

_ROUTE_KEYS = {
    "to": "destination",
    "via": "gateway",
    "gw": "gateway",
    "dev": "interface",
    "src": "source",
    "metric": "metric",
    "preference": "metric",
    "table": "table",
}
_RULE_KEYS = {
    "from": "source",
    "to": "destination",
    "fwmark": "fwmark",
    "table": "table",
    "lookup": "table",
    "priority": "priority",
    "preference": "priority",
    "pref": "priority",
    "order": "priority",
}
_HARMLESS_ROUTE_KEYS = ("scope", "proto", "protocol")


def vip(entry: Directive, interface: str) -> dict[str, Any] | None:
    """Return the table of a VIP, or None after noting why the line was dropped."""
    try:
        address = ip_interface(entry.keyword)
    except ValueError:
        entry.note(Kind.DROPPED, "this is not an IP address")
        return None
    tokens = iter(entry.arguments)
    for token in tokens:
        if token == "dev":
            interface = next(tokens, interface)
        elif token in ("label", "brd", "broadcast", "scope", "preferred_lft"):
            entry.note(Kind.CHANGED, f"hamgr does not set {token} {next(tokens, '')}")
        else:
            entry.note(Kind.DROPPED, f"hamgr has no equivalent of the option {token}")
    return {"address": str(address), "interface": interface}


def route(entry: Directive, vips: Collection[str]) -> dict[str, Any] | None:
    """Return the table of a route, or None after noting why the line was dropped."""
    try:
        keys = _keys(entry, _ROUTE_KEYS)
        destination = keys.pop("destination", "")
        if destination in ("default", "default6"):
            is_ipv6 = destination == "default6" or ":" in keys.get("gateway", "")
            destination = "::/0" if is_ipv6 else "0.0.0.0/0"
        keys = {"destination": str(ip_network(destination, strict=False)), **keys}
        for key in keys.keys() & {"gateway", "source"}:
            keys[key] = str(ip_address(keys[key]))
    except ValueError as error:
        entry.note(Kind.DROPPED, f"the route was left out: {error}")
        return None
    if "source" in keys and keys["source"] not in vips:
        source = keys.pop("source")
        entry.note(Kind.DROPPED, f"the route lacks its source {source}, which is not a VIP")
    return keys


def rule(entry: Directive) -> dict[str, Any] | None:
    """Return the table of a rule, or None after noting why the line was dropped."""
    try:
        keys = _keys(entry, _RULE_KEYS)
        for key in ("source", "destination"):
            if keys.get(key) == "all":
                del keys[key]
            elif key in keys:
                keys[key] = str(ip_network(keys[key], strict=False))
        if "table" not in keys:
            raise ValueError("it names no table")
    except ValueError as error:
        entry.note(Kind.DROPPED, f"the rule was left out: {error}")
        return None
    if not keys.keys() & {"source", "destination"}:
        keys["source"] = "::/0" if "inet6" in entry.tokens else "0.0.0.0/0"
    if "priority" not in keys:
        entry.note(Kind.CHANGED, "the rule has no priority, so the import has chosen one")
    return keys


def _keys(entry: Directive, names: Mapping[str, str]) -> dict[str, Any]:
    """Parse arguments in the style of ip(8). Raises ValueError for an unsupported one."""
    keys: dict[str, Any] = {}
    tokens = iter(token for token in entry.tokens if token not in ("inet", "inet6", "unicast"))
    for token in tokens:
        if token in names:
            keys[names[token]] = next(tokens, "")
        elif token in _HARMLESS_ROUTE_KEYS:
            entry.note(Kind.CHANGED, f"hamgr does not set {token} {next(tokens, '')}")
        elif names is _ROUTE_KEYS and "destination" not in keys and _is_destination(token):
            keys["destination"] = token
        else:
            raise ValueError(f'hamgr has no equivalent of "{token}"')
    for key in keys.keys() & {"metric", "table", "priority", "fwmark"}:
        try:
            keys[key] = 254 if keys[key] == "main" else int(keys[key][:12], 0)
        except ValueError:
            raise ValueError(f'the {key} "{keys[key]}" is not a number') from None
    return keys


def _is_destination(token: str) -> bool:
    with suppress(ValueError):
        ip_network(token, strict=False)
        return True
    return token in ("default", "default6")
