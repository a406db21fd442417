"""Translates each `virtual_server` into an HAProxy service, because hamgr does not use IPVS."""

import re
from collections.abc import Iterator, Mapping
from ipaddress import ip_address
from typing import Any

from hamgr.admin.importer.directives import Directive
from hamgr.admin.importer.draft import ConfigDraft, Table, duration, unique_name
from hamgr.admin.importer.notes import Kind
from hamgr.drivers.balancer.settings import Algorithm, format_endpoint, parse_endpoint

_ALGORITHMS = {
    **dict.fromkeys(("rr", "wrr"), Algorithm.ROUND_ROBIN),
    **dict.fromkeys(("lc", "wlc"), Algorithm.LEAST_CONNECTIONS),
    **dict.fromkeys(("sh", "mh"), Algorithm.IP_HASH),
}
_LISTENERS_MAX = 32
"""Each listener of a `virtual_server_group` gets its own HAProxy."""
_RANGE = re.compile(r"(\d+\.\d+\.\d+\.)(\d{1,3})-(\d{1,3})")


def add_balancers(draft: ConfigDraft, roots: Mapping[str, Directive]) -> None:
    """Add clone groups with the proxies, and colocate the groups of their VIPs with them."""
    services: dict[str, Table] = {}
    for root in roots.values():
        for block in root.take_all("virtual_server"):
            listeners = _listeners(root, block)
            keys = _keys(block) if listeners else {}
            for listen in listeners if keys else ():
                values = {"driver": "haproxy", "listen": listen, **keys}
                origin = f"virtual_server {' '.join(block.arguments)} ({block.location})"
                if services.setdefault(listen, Table(origin, values)).values != values:
                    block.note(Kind.DROPPED, f"it differs from the first definition of {listen}")
    owners = {
        vip["address"].partition("/")[0]: name
        for name, group in draft.groups.items()
        for vip in group.values.get("vips", ())
    }
    clones: dict[str, Table] = {}
    for listen, service in services.items():
        address, port = parse_endpoint(listen)
        owner = owners.get(address, "")
        if owner not in clones:
            clones[owner] = _add_clone(draft, owner)
        taken = [other.values["name"] for other in clones[owner].services]
        service.values = {"name": unique_name(f"port-{port}", taken), **service.values}
        clones[owner].services.append(service)


def _add_clone(draft: ConfigDraft, owner: str) -> Table:
    name = unique_name(f"{owner}-proxy" if owner else "proxy", draft.groups)
    clone = draft.groups[name] = Table(f"The proxies for the VIPs of {owner}.")
    if owner:
        draft.groups[owner].set("colocate_with", [name], "virtual_server")
    else:
        clone.origin = "No vrrp_instance has the addresses of these proxies."
    clone.set("nodes", draft.groups[owner].values["nodes"] if owner else draft.hosts)
    clone.set("mode", "clone")
    return clone


def _listeners(root: Directive, block: Directive) -> list[str]:
    """Return the addresses and ports of a virtual server, after noting those that are dropped."""
    protocol = block.take_value("protocol", "TCP")
    if protocol.upper() != "TCP":
        block.discard(Kind.DROPPED, f"HAProxy cannot balance {protocol}")
        return []
    entries = [(block, block.arguments)]
    if block.value == "group":
        groups = [
            g for g in root.children if g.tokens == ["virtual_server_group", *block.tokens[2:]]
        ]
        entries = [(entry, entry.tokens) for group in groups for entry in group.take_all()]
        for group in groups:
            group.handled = True
    listeners: list[str] = []
    for entry, tokens in entries:
        found = [_endpoint(host, tokens[1:]) for host in _hosts(tokens[0])]
        if found and all(found) and len(listeners) + len(found) <= _LISTENERS_MAX:
            listeners += found
        elif entry is not block:
            entry.note(
                Kind.DROPPED, f"a proxy needs an address and a port, {_LISTENERS_MAX} at most"
            )
    if not listeners:
        block.discard(Kind.DROPPED, "a proxy needs an address and a port to listen on")
    return listeners


def _hosts(text: str) -> Iterator[str]:
    if match := _RANGE.fullmatch(text):
        yield from (f"{match[1]}{last}" for last in range(int(match[2]), int(match[3]) + 1))
    else:
        yield text


def _endpoint(host: str, rest: list[str]) -> str:
    """Return "ADDRESS:PORT", or "" unless there are an IP address and a single port."""
    try:
        endpoint = format_endpoint(str(ip_address(host)), int(rest[0]))
        parse_endpoint(endpoint)
    except (ValueError, IndexError):
        return ""
    return endpoint


def _keys(block: Directive) -> dict[str, Any]:
    """Return the keys of the service, or {} after noting that it has no backends."""
    checks: dict[str, dict[str, Any]] = {}
    weights = set()
    for server in block.take_all("real_server"):
        endpoint = _endpoint(server.value, server.arguments[1:])
        if not endpoint:
            server.discard(Kind.DROPPED, "a backend needs an address and a port")
        elif not (weight := server.take_number("weight", 1)):
            server.discard(Kind.UNNEEDED, "it gets no traffic with weight 0")
        else:
            weights.add(weight)
            checks[endpoint] = _health_check(block, server)
            if checks[endpoint] != next(iter(checks.values())):
                server.note(Kind.CHANGED, "the check of the first real_server applies to all")
    if not checks:
        block.discard(Kind.DROPPED, "it has no usable real_server")
        return {}
    if len(weights) > 1:
        block.note(Kind.DROPPED, "its weights differ, but hamgr gives all backends the same")
    for line in block.take_all("lb_kind", "lvs_method"):
        line.note(Kind.UNNEEDED, "a proxy opens its own connections to the backends")
    block.note(
        Kind.CHANGED,
        "HAProxy replaces IPVS; install it, and note that backends see the proxy's address "
        "instead of the client's, and must listen on their own address",
    )
    keys = {"protocol": "tcp", "algorithm": _algorithm(block), "backends": {"addresses": [*checks]}}
    check = next(iter(checks.values()))
    return keys | ({"health_check": check} if check else {})


def _algorithm(block: Directive) -> str:
    line = block.take("lb_algo", "lvs_sched")
    persistence = block.take("persistence_timeout")
    scheduler = line.value if line else "wlc"
    if persistence and persistence.arguments != ["0"]:
        persistence.note(Kind.CHANGED, "the algorithm ip-hash keeps a client on one backend")
        return Algorithm.IP_HASH.value
    if line and scheduler not in _ALGORITHMS:
        line.note(Kind.CHANGED, "least-connections replaces this scheduler")
    return _ALGORITHMS.get(scheduler, Algorithm.LEAST_CONNECTIONS).value


def _health_check(block: Directive, server: Directive) -> dict[str, Any]:
    found = [child for child in server.children if child.keyword in ("HTTP_GET", "TCP_CHECK")]
    for child in found[:1]:
        child.handled = True
    # A check inherits its settings from the real server, and that from the virtual server.
    levels = [block, server, *found[:1]]

    def inherited(*keywords: str) -> float | None:
        values = [line.number() for level in levels if (line := level.take(*keywords))]
        return values[-1] if values else None

    keys: dict[str, Any] = {}
    urls = [child for check in found[:1] for child in check.children if child.keyword == "url"]
    for url in urls[:1]:
        keys["path"] = url.take_value("path", "/")
        url.handled = True
        for line in url.take_all("status_code"):
            line.note(Kind.CHANGED, "any status from 200 to 399 passes")
    for key, keyword in (("interval", "delay_loop"), ("timeout", "connect_timeout")):
        if seconds := inherited(keyword):
            keys[key] = duration(max(seconds, 0.1))
    if (retries := inherited("retry", "nb_get_retry")) is not None:
        keys["fall"] = int(retries) + 1
    for line in (line for level in levels for line in level.take_all("delay_before_retry")):
        line.note(Kind.CHANGED, "a failed check is repeated after its usual interval")
    for line in (line for level in levels for line in level.take_all("connect_port")):
        if line.arguments != server.arguments[1:]:
            line.note(Kind.DROPPED, "the check uses the port of the backend")
    return keys
