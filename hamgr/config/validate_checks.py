"""Validation of the health checks, of their uses, and of the order of services and VIPs."""

import os
import re
from ipaddress import ip_address
from urllib.parse import urlsplit

from hamgr.config.quiescing import pooled_group
from hamgr.config.schema import Config, Group, Service
from hamgr.drivers.checks.settings import (
    KINDS,
    QUERY_DRIVERS,
    SECRET_PLACE,
    Check,
    broken_attribute,
)
from hamgr.drivers.settings import QuiesceUse
from hamgr.model.spec import DENSE_NODES_MAX
from hamgr.options.issues import Issues, KeyPath, closest_match
from hamgr.options.values import ZooKeeperAddress

_QUERY_USES = ("monitor_checks", "status_checks")
_QUERY_KEYS = ("database_group", "database", "user", "password_file", "max_age")
_KINDS_OF_KEY = {
    **dict.fromkeys(("status", "body", "host", "secret_file", "verify"), ("http",)),
    **dict.fromkeys(("headers", "busy_timeout"), ("http",)),
    **dict.fromkeys(_QUERY_KEYS, ("query",)),
    "ca_file": ("http", "query"),
    "interface": ("ping", "arp"),
}


def check_health_checks(config: Config, issues: Issues) -> None:
    """Check the [check.NAME] tables and the keys that refer to them."""
    used: set[str] = set()
    for name, group in config.group.items():
        path: KeyPath = ("group", name)
        _references(config, group.track_checks, (*path, "track_checks"), issues)
        _references(config, group.status_checks, (*path, "status_checks"), issues)
        used.update(group.track_checks, group.status_checks)
        if group.end_to_end_check:
            _references(config, (group.end_to_end_check,), (*path, "end_to_end_check"), issues)
            used.add(group.end_to_end_check)
        if group.track_gateway:
            _address(group.track_gateway, (*path, "track_gateway"), issues)
        _interfaces(config, name, group, issues)
        _weights(config, group, path, issues)
        _order(group, path, issues)
        for here, service in issues.items((*path, "service"), group.service):
            _service(config, service, here, issues)
            _restart_with_primary(config, name, service, here, issues)
            used.update(service.checks)
            broken = broken_attribute((name, service.name))
            has_choice = group.mode == "clone" or broken in group.node_attributes
            if service.pool_checks and (service.promotable or not has_choice):
                issues.error(
                    (*here, "pool_checks"),
                    "chooses among the instances of a clone; name the check in monitor_checks",
                )
    for name, check in config.check.items():
        _kind(check, ("check", name), issues)
        if check.kind == "query":
            _query(config, check, ("check", name), issues)
        if name not in used:
            issues.warn(
                ("check", name),
                "is never run; name it in track_checks, monitor_checks, ready_checks, "
                "pool_checks, status_checks or end_to_end_check",
            )


def check_health_check_files(config: Config, issues: Issues) -> None:
    """Warn about missing programs and CA files. Only the nodes that run a check need them."""
    for name, check in config.check.items():
        if check.command and not os.access(check.command[0], os.X_OK):
            problem = f"{check.command[0]} is missing or not executable"
            issues.warn(("check", name, "command"), f"the check fails on this node: {problem}")
        for key in ("ca_file", "password_file", "secret_file"):
            if (file := getattr(check, key)) and not os.path.isfile(file):
                problem = f"{file} does not exist"
                issues.warn(("check", name, key), f"the check fails on this node: {problem}")


def _references(config: Config, names: tuple[str, ...], path: KeyPath, issues: Issues) -> None:
    for index, name in enumerate(names):
        if name in names[:index]:
            issues.error(path, f'"{name}" is listed twice; remove one')
        elif name not in config.check and not issues.rejected(("check", name)):
            match = closest_match(name, config.check)
            hint = f'did you mean "{match}"?' if match else f"add a table [check.{name}]"
            issues.error(path, f'no check is named "{name}"; {hint}')
        elif config.check.get(name, Check()).query and path[-1] not in _QUERY_USES:
            issues.error(
                path,
                f'"{name}" is a query, whose result is the same on all nodes; name it in '
                + " or ".join(_QUERY_USES),
            )


def _query(config: Config, check: Check, path: KeyPath, issues: Issues) -> None:
    for key in _QUERY_KEYS:
        if not getattr(check, key) and not issues.rejected((*path, key)):
            issues.error((*path, key), "is required for a query; add the key")
    if (name := check.database_group) and not issues.rejected_below(("group", name)):
        groups = pooled_group(config, QuiesceUse(0, name))
        drivers = [driver for group in groups for driver, _ in group.ports]
        if len(drivers) != 1 or drivers[0] not in QUERY_DRIVERS:
            issues.error(
                (*path, "database_group"),
                f'"{name}" is not a group with one primary database; name one whose driver is '
                + " or ".join(QUERY_DRIVERS),
            )
        else:
            _visible(config, name, (*path, "database_group"), issues)


def _restart_with_primary(
    config: Config, name: str, service: Service, path: KeyPath, issues: Issues
) -> None:
    other = service.restart_with_primary
    path = (*path, "restart_with_primary")
    if not other or issues.rejected(("group", other)):
        return
    if other == name or other not in config.group or config.group[other].mode == "clone":
        issues.error(path, f'"{other}" is not another active-passive group; name the database\'s')
    elif config.group[name].mode == "clone" or service.promotable:
        issues.error(
            path,
            "would restart the service on all nodes at once, or demote it; use an active-passive "
            "group and a service that is not promotable",
        )
    else:
        _visible(config, other, path, issues)


def _visible(config: Config, name: str, path: KeyPath, issues: Issues) -> None:
    """Require that all nodes learn where a group is up (rule 1.3)."""
    nodes = (config.node[node] for node in config.group[name].nodes if node in config.node)
    if len(config.node) > DENSE_NODES_MAX and not all(node.voter for node in nodes):
        issues.error(
            path,
            "has non-voters, whose heartbeats reach only voters in a cluster of this size; run the "
            "database on voters",
        )


def _interfaces(config: Config, name: str, group: Group, issues: Issues) -> None:
    used = [*group.track_checks, *group.status_checks]
    for service in group.service:
        used += service.checks
    for check in dict.fromkeys(used):
        link = config.check.get(check, Check()).interface
        if link and (missing := [node for node in group.nodes if not link.on(node)]):
            issues.error(
                ("check", check, "interface"),
                f"names no interface for {', '.join(missing)} of group {name}; add one per node",
            )


def _weights(config: Config, group: Group, path: KeyPath, issues: Issues) -> None:
    weighted = [name for name in group.track_checks if config.check.get(name, Check()).weight]
    if weighted and group.failback == "never" and not issues.is_set((*path, "failback")):
        issues.warn(
            (*path, "track_checks"),
            f"the weight of {weighted[0]} never moves the running group, because failback is off; "
            'write failback = "after 5s", or failback = "never" to only rank the successors',
        )


def _service(config: Config, service: Service, path: KeyPath, issues: Issues) -> None:
    for key in ("monitor_checks", "pool_checks", "ready_checks"):
        _references(config, getattr(service, key), (*path, key), issues)
        if getattr(service, key) and service.settings is not None and not service.actions:
            issues.error(
                (*path, key),
                "needs a service that hamgr starts; add start and stop, or name the check in the "
                "group's track_checks",
            )


def _order(group: Group, path: KeyPath, issues: Issues) -> None:
    earlier = ""
    for here, service in issues.items((*path, "service"), group.service):
        if service.after_vips and not group.vips and not issues.rejected_below((*path, "vips")):
            issues.error(
                (*here, "after_vips"), "the group has no VIPs; add one, or remove this key"
            )
        elif earlier and not service.after_vips:
            issues.error(
                here,
                f"follows {earlier}, which starts after the VIPs; write after_vips = true here "
                f"too, or move this service above {earlier}",
            )
        earlier = earlier or (service.name if service.after_vips else "")


def _kind(check: Check, path: KeyPath, issues: Issues) -> None:
    kinds = [kind for kind in KINDS if getattr(check, kind)]
    if len(kinds) != 1:
        if not issues.rejected_below(path):
            found = f"has {' and '.join(kinds)}" if kinds else "has no target"
            issues.error(path, f"{found}; write exactly one of {', '.join(KINDS)}")
        return
    for key, allowed in _KINDS_OF_KEY.items():
        if issues.is_set((*path, key)) and check.kind not in allowed and _is_changed(check, key):
            issues.error((*path, key), f"applies only to {' and '.join(allowed)}; remove it")
    if check.tcp:
        _tcp(check.tcp, (*path, "tcp"), issues)
    elif check.http:
        _url(check.http, (*path, "http"), issues)
        _http_options(check, path, issues)
    elif check.ping or check.arp:
        _address(check.ping or check.arp, (*path, check.kind), issues, bool(check.interface))
    if check.arp and not check.interface:
        issues.error((*path, "arp"), 'needs an interface; write interface = "eth0"')


def _is_changed(check: Check, key: str) -> bool:
    return bool(getattr(check, key) != getattr(Check(), key))


def _tcp(target: str, path: KeyPath, issues: Issues) -> None:
    try:
        is_valid = str(ZooKeeperAddress.parse(target)) == target
    except ValueError:
        is_valid = False
    if not is_valid:
        issues.error(
            path, f'"{target}" is not a host and port; write "127.0.0.1:5432" or "[::1]:5432"'
        )


def _url(text: str, path: KeyPath, issues: Issues) -> None:
    try:
        url = urlsplit(text)
        is_valid = url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not re.fullmatch(r"[!-~]+", text):
        issues.error(
            path,
            'is not a valid URL; write one such as "http://127.0.0.1:8080/health", and '
            "percent-encode spaces and non-ASCII characters",
        )
    elif "@" in urlsplit(text).netloc:
        issues.error(
            path,
            "contains credentials, which would be stored in ZooKeeper; put the Authorization "
            "header into a file, and set secret_file",
        )


def _http_options(check: Check, path: KeyPath, issues: Issues) -> None:
    if not all(100 <= status <= 599 for status in check.status):
        issues.error((*path, "status"), "must list HTTP status codes; write [200, 204]")
    try:
        re.compile(check.body)
    except (re.error, OverflowError) as error:
        issues.error((*path, "body"), f"is not a regular expression ({error}); escape it with \\")
    if not re.fullmatch(r"[\w.:\[\]-]*", check.host, re.ASCII):
        issues.error((*path, "host"), 'is not a host name; write one such as "www.example.com"')
    for name, value in check.headers.items():
        if not re.fullmatch(r"[\w-]+:[ -~]*", f"{name}:{value}", re.ASCII):
            issues.error((*path, "headers", name), "is not an HTTP header; write one line of ASCII")
    if SECRET_PLACE in "".join(check.http.split("/")[:3]).partition("?")[0]:
        issues.error((*path, "http"), f"has {SECRET_PLACE} in the host; put it after that")
    elif SECRET_PLACE in check.http and not check.secret_file:
        issues.error((*path, "http"), f"has {SECRET_PLACE}; set secret_file")
    if check.ca_file and not (check.verify and check.http.lower().startswith("https:")):
        issues.error(
            (*path, "ca_file"), "has no effect without an https:// URL and verify = true; remove it"
        )


def _address(text: str, path: KeyPath, issues: Issues, has_interface: bool = False) -> None:
    try:
        address = ip_address(text)
    except ValueError:
        issues.error(path, f'"{text}" is not an IP address; write one such as "10.0.0.1"')
        return
    if address.is_multicast or address.is_unspecified:
        issues.error(path, f'"{text}" is not a unicast address; write the address of one host')
    elif address.version == 6 and address.is_link_local and not (has_interface or "%" in text):
        issues.error(path, f'"{text}" is link-local; add its interface, as in "{text}%eth0"')
