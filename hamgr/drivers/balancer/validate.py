"""Validation of the load balancer drivers' keys."""

import re
from collections.abc import Sequence
from ipaddress import ip_address
from typing import Any

from hamgr.drivers.balancer.nginx_http import statements
from hamgr.drivers.balancer.pool import candidates, role_of
from hamgr.drivers.balancer.settings import (
    Algorithm,
    AwsSettings,
    BackendRole,
    Backends,
    GcpSettings,
    HaproxySettings,
    HealthCheck,
    ProxySettings,
    parse_endpoint,
)
from hamgr.drivers.settings import BackendGroup, ServiceConfig
from hamgr.model.types import SECOND
from hamgr.options.issues import Issues, KeyPath
from hamgr.options.values import TimeSpan, parse_network

Service = ServiceConfig[Any]
_TARGET_GROUP = r"arn:[\w-]+:elasticloadbalancing:[\w-]+:\d{12}:targetgroup/[\w-]+/\w+"
_HTTP_KEYS = ("redirect_port", "sticky_sessions", "retry_requests")
_GENERATED_KEYS = (
    *_HTTP_KEYS,
    "access_log",
    "vip_drain_timeout",
    "cert_file",
    "key_file",
    "idle_timeout",
    "max_connections",
    "directives",
)


def check_balancer(service: Service, algorithms: Sequence[str], issues: Issues) -> bool:
    """Check the keys of all balancers, and return whether the backends can be listed."""
    settings = service.settings
    path = service.path
    if settings.algorithm not in ("", *algorithms) and not issues.rejected((*path, "protocol")):
        problem = "is not an algorithm"
        if settings.algorithm in tuple(Algorithm):
            problem = f"is not possible with {service.driver} in this {settings.protocol} setup"
        remedy = "write " + " or ".join(f'"{name}"' for name in algorithms)
        issues.error((*path, "algorithm"), f'"{settings.algorithm}" {problem}; {remedy}')
    errors = len(issues.errors)
    backends = settings.backends
    here = (*path, "backends")
    if bool(backends.group) == bool(backends.addresses):
        issues.error(here, 'needs either a group or addresses; write { group = "app", port = 80 }')
    elif backends.addresses:
        _addresses(backends, here, issues)
    elif service.backend_group is None:
        issues.error((*here, "group"), f'no group is named "{backends.group}"; correct the name')
    else:
        _group(service, service.backend_group, issues)
        _role(service, service.backend_group, issues)
    return len(issues.errors) == errors and not issues.rejected_below(here)


def _addresses(backends: Backends, path: KeyPath, issues: Issues) -> None:
    for index, text in enumerate(backends.addresses):
        _endpoint(text, (*path, "addresses"), issues)
        if text in backends.addresses[:index]:
            issues.error((*path, "addresses"), f'"{text}" is listed twice; remove one')
    for key in ("role", "port", "ring", "max_lag_bytes"):
        if getattr(backends, key) != getattr(Backends(), key):
            issues.error((*path, key), "applies only to a group; remove it")


def _endpoint(text: str, path: KeyPath, issues: Issues) -> tuple[str, int] | None:
    try:
        return parse_endpoint(text)
    except ValueError as error:
        issues.error(path, str(error))
        return None


def _group(service: Service, group: BackendGroup, issues: Issues) -> None:
    backends = service.settings.backends
    path = (*service.path, "backends")
    if not 0 < backends.port < 65536:
        issues.error((*path, "port"), "must be the port of the group's service; write port = 8000")
    if not all(1 <= backends.ring <= len(addresses) for addresses in group.addresses.values()):
        issues.error((*path, "ring"), "is not the number of a ring; write 1 for the first ring")
    if group.name == service.group:
        issues.error(
            (*path, "group"),
            "is the balancer's own group, which could not be drained; move the balancer to a "
            "separate group",
        )
    all_vote = ({*nodes} <= {*service.voters} for nodes in (service.nodes, group.addresses))
    if group.is_sparse and not any(all_vote):
        issues.error(
            (*path, "group"),
            "has non-voters, whose heartbeats reach only voters in a cluster of this size; run the "
            "balancer on voters",
        )
    if group.stop_timeout and 2 * service.settings.drain_time > group.stop_timeout:
        issues.error(
            (*service.path, "drain_timeout"),
            f"draining is part of a stop and may take half of its time; lower it, or raise "
            f"stop_timeout and demote_timeout in group {group.name} to at least "
            f"{TimeSpan(2 * service.settings.drain_time)}",
        )


def _role(service: Service, group: BackendGroup, issues: Issues) -> None:
    backends = service.settings.backends
    path = (*service.path, "backends")
    roles = [BackendRole.INSTANCES if group.clone else BackendRole.PRIMARY]
    if group.promotable:
        roles.append(BackendRole.REPLICAS)
    if backends.role not in ("", *roles):
        remedy = " or ".join(f'"{role}"' for role in roles)
        issues.error((*path, "role"), f"is not a role of group {group.name}; write {remedy}")
        return
    has_lag = role_of(backends, group) is BackendRole.REPLICAS and bool(group.database)
    if backends.max_lag_bytes is not None and not (has_lag and backends.max_lag_bytes >= 0):
        issues.error(
            (*path, "max_lag_bytes"),
            'needs a number from 0, role = "replicas", and a driver that reports the lag, such as '
            "postgresql; correct or remove it",
        )
    if has_lag and (others := {*service.nodes} - {*service.voters, *group.addresses}):
        issues.error(
            (*path, "role"),
            f"the state of the replicas is unknown on {', '.join(sorted(others))}; run the "
            f"balancer on voters or on the nodes of {group.name}",
        )


def check_proxy(service: Service, own_key: str, issues: Issues) -> None:
    """Check the keys of HAProxy and NGINX. `own_key` selects the user's own configuration."""
    settings = service.settings
    path = service.path
    if bool(settings.listen) == bool(getattr(settings, own_key)):
        issues.error(
            (*path, "listen"),
            f'write either listen = "0.0.0.0:80" for a generated configuration, or {own_key} for '
            "your own",
        )
    elif settings.listen:
        _listener(service, issues)
        _web_keys(service, issues)
    else:
        defaults = ProxySettings(backends=settings.backends)
        for key in _GENERATED_KEYS:
            if getattr(settings, key) != getattr(defaults, key):
                issues.error((*path, key), "needs listen; set it in your own configuration instead")
    for key in ("user", "backend"):
        if not re.fullmatch(r"[\w.:-]*", getattr(settings, key, ""), re.ASCII):
            issues.error((*path, key), 'is not a name; use letters, digits, "-", "_" and "."')
    if settings.has_weights and not settings.health_check.path:
        issues.error(
            (*path, "algorithm"),
            'needs a request to measure; write health_check = { path = "/health" }',
        )
    _health_check(settings.health_check, (*path, "health_check"), issues)


def _listener(service: Service, issues: Issues) -> None:
    settings = service.settings
    path = service.path
    listener = _endpoint(settings.listen, (*path, "listen"), issues)
    group = service.backend_group
    # A database listens on all addresses, including that of a local proxy.
    is_shared = listener and (
        ip_address(listener[0]).is_unspecified
        or any(listener[1] == port for each in service.quiesced_groups for _, port in each.ports)
    )
    if listener and group and is_shared:
        shares_node = not group.addresses.keys().isdisjoint(service.nodes)
        if shares_node and listener[1] == settings.backends.port:
            issues.error(
                (*path, "listen"), "has the port of the backends on the same nodes; choose another"
            )
    if settings.key_file and not settings.cert_file:
        issues.error((*path, "key_file"), "has no effect without cert_file; add that key")


def _web_keys(service: Service, issues: Issues) -> None:
    settings = service.settings
    path = service.path
    if settings.vip_drain_time > 30 * SECOND:
        issues.error((*path, "vip_drain_timeout"), 'is too long; write at most "30s"')
    if not settings.is_http:
        for key in _HTTP_KEYS:
            if getattr(settings, key) != getattr(ProxySettings(backends=Backends()), key):
                issues.error((*path, key), 'needs protocol = "http"; remove it')
    elif port := settings.redirect_port:
        group = service.backend_group
        here = (*path, "redirect_port")
        shares_node = group and not group.addresses.keys().isdisjoint(service.nodes)
        if not settings.cert_file:
            issues.error(here, "redirects to HTTPS, which needs cert_file; add that key")
        elif not 0 < port < 65536 or settings.redirect_listen == settings.listen:
            issues.error(here, "must be a port other than that of listen; write 80")
        elif shares_node and port == settings.backends.port:
            issues.error(here, "is the port of the backends on the same nodes; choose another")


def share_port(first: ProxySettings, second: ProxySettings) -> bool:
    """Return whether two proxies could not both open their listeners on one node."""
    try:
        hosts = [ip_address(parse_endpoint(each.listen)[0]) for each in (first, second)]
    except ValueError:
        return False
    is_covered = any(a.is_unspecified and a.version >= b.version for a, b in (hosts, hosts[::-1]))
    return (hosts[0] == hosts[1] or is_covered) and not {*first.ports}.isdisjoint(second.ports)


def check_haproxy(service: ServiceConfig[HaproxySettings], issues: Issues) -> None:
    """Check the keys that only HAProxy has."""
    settings = service.settings
    path = service.path
    for key in ("queue_timeout", "queue_port"):
        if getattr(settings, key) and not settings.max_requests:
            issues.error((*path, key), "has no effect without max_requests; add that key")
    _check_peer_files(service, issues)
    for text in settings.trusted_proxies:
        try:
            parse_network(text)
        except ValueError as error:
            issues.error((*path, "trusted_proxies"), str(error))
    for key in (
        "routes",
        "response_timeout",
        "max_requests",
        "trusted_proxies",
        "measure_requests",
    ):
        if getattr(settings, key) and not (settings.listen and settings.is_http):
            issues.error((*path, key), 'needs listen and protocol = "http"; remove it')
    if settings.routes and settings.backends.addresses:
        issues.error((*path, "routes"), "needs backends with a group; remove it, or name a group")
    paths = [route.path.rstrip("/") for route in settings.routes]
    for here, route in issues.items((*path, "routes"), settings.routes):
        if not re.fullmatch(r"(/[\w.~%@:+-]+)+/?", route.path, re.ASCII):
            issues.error((*here, "path"), 'is not a path below "/"; write one such as "/websocket"')
        elif paths.count(route.path.rstrip("/")) > 1:
            issues.error((*here, "path"), "has two routes; remove one")


def _check_peer_files(service: ServiceConfig[HaproxySettings], issues: Issues) -> None:
    settings = service.settings
    path = service.path
    if bool(settings.peer_cert_file) != bool(settings.peer_ca_file):
        issues.error(path, "TLS needs peer_cert_file and peer_ca_file; set both")
    is_generated = settings.listen and settings.backends.group
    if settings.peer_cert_file and (settings.has_weights or not is_generated):
        issues.error(
            (*path, "peer_cert_file"),
            "needs listen, backends with a group, and another algorithm than least-response-time; "
            "change these keys",
        )


def check_nginx(service: Service, issues: Issues) -> None:
    """Report the settings that a generated configuration of NGINX cannot honor."""
    settings = service.settings
    path = service.path
    if not (settings.listen and settings.is_http):
        return
    if not settings.retry_requests:
        issues.error(
            (*path, "retry_requests"),
            "NGINX cannot retry a failed connection without also repeating safe requests; remove "
            'the key, or use driver = "haproxy"',
        )
    elif not issues.is_set((*path, "retry_requests")):
        issues.warn(
            (*path, "driver"),
            "unlike HAProxy, NGINX also repeats a PUT or DELETE that got no response; write "
            'retry_requests = true if the application tolerates that, or use driver = "haproxy"',
        )
    if any(arguments[0] == "include" for arguments in statements(settings.directives)):
        issues.warn(
            (*path, "directives"),
            "proxy_set_header has no effect in an included file; write such lines in directives",
        )


def _health_check(check: HealthCheck, path: KeyPath, issues: Issues) -> None:
    if check.host and not check.path:
        issues.error((*path, "host"), 'has no effect without path; add path = "/"')
    elif not re.fullmatch(r"[\w.:\[\]-]*", check.host, re.ASCII):
        issues.error((*path, "host"), 'is not a host name; write one such as "crm.example.com"')
    if check.path and not re.fullmatch(r"/[!-&(-~]*", check.path):
        issues.error(
            (*path, "path"),
            'is not a path; write one such as "/health", and percent-encode spaces and quotes',
        )


def check_cloud(service: Service, has_backends: bool, issues: Issues) -> None:
    """Check the keys of a cloud balancer. `has_backends` is the result of `check_balancer`."""
    settings: AwsSettings | GcpSettings = service.settings
    path = service.path
    group = service.backend_group
    if service.clone:
        issues.error(
            (*path, "driver"),
            'must run on one node at a time; use a group with mode = "active-passive", which '
            "needs no VIP",
        )
    if group is not None and not group.role_port:
        issues.error(
            (*path, "backends"),
            "the cloud's health check needs the role endpoints; write probe_listen = "
            '"0.0.0.0:7412" in [web]',
        )
    if settings.endpoint and not settings.endpoint.startswith(("https://", "http://")):
        issues.error((*path, "endpoint"), "is not a URL; begin it with https://")
    is_aws = isinstance(settings, AwsSettings)
    if isinstance(settings, AwsSettings) and not re.fullmatch(_TARGET_GROUP, settings.target_group):
        issues.error(
            (*path, "target_group"),
            "is not the ARN of a target group; see `aws elbv2 describe-target-groups`",
        )
    if has_backends and (settings.instances or not is_aws):
        pattern, form = (r"i-\w+", "i-0123abcd") if is_aws else (r"[\w-]+/[\w-]+", "ZONE/INSTANCE")
        for backend in candidates(settings.backends, group):
            if not re.fullmatch(pattern, settings.instances.get(backend.name, "")):
                issues.error(
                    (*path, "instances"),
                    f'has no valid entry for {backend.name}; write "{backend.name}" = "{form}"',
                )
