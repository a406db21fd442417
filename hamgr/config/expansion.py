"""Expands each `[app]` table into ordinary groups and checks. The result depends only on the text.

A table of the file that has the name of a generated one is merged into it by `config.overrides`.
"""

import shlex
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_network
from typing import Any
from urllib.parse import urlsplit

from hamgr.config import sizing
from hamgr.config.apps import application as names
from hamgr.config.apps.application import DATABASE_PASSWORD, Application, bracketed
from hamgr.config.apps.profile import MAIN_SERVER, HttpEvidence
from hamgr.config.apps.restrictions import restriction_rules
from hamgr.config.apps.table import (
    COPYING,
    INITIALIZING,
    POSTGRESQL,
    REMOVED,
    RESTARTING,
    TESTED,
    TESTING,
)
from hamgr.config.apps.validate import check_application, check_conflicts
from hamgr.config.overrides import Overrides
from hamgr.config.schema import Config
from hamgr.drivers.checks.settings import KINDS, broken_attribute
from hamgr.drivers.draining import RequestFault, fault_attribute
from hamgr.model.timing import watchdog_reset_time
from hamgr.model.types import SECOND
from hamgr.options.convert import convert
from hamgr.options.issues import Issues, KeyPath
from hamgr.options.values import TimeSpan

Table = dict[str, Any]
STOP_WITHIN = 4 * SECOND
"""The time that a process on a single node gets to stop. Its unit is killed after half of it."""
_MARIADB_DEFAULTS = {
    # Otherwise a login would wait for DNS, although no account has a host name.
    "skip_name_resolve": True,
}
_MAINTENANCE_PAGE = (
    "http-error status 503 content-type text/html hdr Retry-After 30 hdr Cache-Control no-store "
    'string "<!DOCTYPE html><html lang=en><title>Maintenance</title><h1>Maintenance</h1>'
    '<p>This application is not available at the moment. Please try again in a few minutes."'
)
"""HAProxy's answer while no server gets users. A profile's directives can replace it."""
_DROP_FORGED_HEADERS = (
    "http-request del-header ^(x.real.ip|x.forwarded.port|forwarded|proxy)$ -m reg"
)
DROP_FORGED_ADDRESS = (
    "http-request del-header ^((.*[^a-z])?(client.?ip|connecting.ip(v6)?|forwarded.for)"
    "|x.(forwarded|originating.ip|remote.ip|remote.addr|proxyuser.ip|envoy.external.address))$"
    " -m reg"
)
"""Many applications believe the first address, which the client could choose. Some read "_" as
"-". This follows a profile's directives, which may take the address from a trusted proxy."""
_FINAL_HBA_RULES = (
    "host replication,all all 127.0.0.0/8 md5",
    "host replication,all all ::1/128 md5",
    "host replication,all all all reject",
)
"""Debian's policy for TCP, which hides an adopted server's rules. One with `trust` would make the
application, or a host with a node's address, a superuser. `md5` uses SCRAM if the password can."""
_COPY_ONLY = "hamgr-copy-only"
_DATA_GROUPS = ("db", "data", "services")
_EARLY_GROUPS = {
    INITIALIZING: _DATA_GROUPS,
    RESTARTING: ("db",),
    COPYING: _DATA_GROUPS,
    TESTING: (*_DATA_GROUPS, "app"),
    TESTED: _DATA_GROUPS,
}
"""The groups that exist at each stage before users can connect."""


def expand(tree: Table, issues: Issues, *, is_preview: bool) -> bool:
    """Add the generated tables to a parsed file. Return whether they are all that it will have.

    With `is_preview`, each application is expanded as if its installation had finished.
    """
    if "app" not in tree:
        return True
    scratch = Issues({})  # The caller reports these errors when it converts the result.
    config = convert(Config, {key: tree[key] for key in tree if key != "group"}, scratch)
    if config is None:
        return True
    valid = []
    for name, table in config.app.items():
        app = config.application(name)
        path = ("app", name)
        if scratch.rejected_below(path) or not _has_valid_nodes(config, name, issues):
            continue
        if app.state.stage == REMOVED:
            issues.warn(path, f"is not installed; run `hamgr app install --name {name}`")
        elif not app.texts:
            issues.error((*path, "profile"), f"{table.profile} cannot be read; correct the name")
        if app.texts and check_application(app, issues):
            valid.append(app)
    valid = valid if check_conflicts(valid, issues) else []
    for app in valid:
        groups = _groups(app, _stop_within(config))
        if not (is_preview or app.is_installed):
            kept = _EARLY_GROUPS.get(app.state.stage, ())
            groups = {name: groups[name] for name in map(app.group, kept) if name in groups}
            if groups and app.is_adopting and app.old_server:
                _spare_old_server(app, groups)
        if config.stored.pinned_to:
            _pin(tree, app, groups, config.stored.pinned_to)
        _add(tree, "group", groups, app, issues)
        _check_directives(tree, app, issues)
        _add(tree, "check", _used(dict(_checks(app)), groups), app, issues)
    finished = [app.name for app in valid if is_preview or app.is_installed]
    _drop_unused_overrides(tree, config.app.keys() - finished)
    return all(app.is_installed for app in valid)


def generated_names(config: Config) -> dict[str, set[str]]:
    """Return the names of the generated tables in `group` and in `check`."""
    apps = config.applications.values()
    return {
        "group": {name for app in apps for name in _groups(app, "")},
        "check": {name for app in apps for name, _ in _checks(app)},
    }


def _spare_old_server(app: Application, groups: dict[str, Table]) -> None:
    """Leave the old installation its node's ports, and the primary that it connects to."""
    database = groups[app.group("db")]
    if app.state.stage == RESTARTING:
        # A database's first start waits for all of its members (rules R6 and M2). If one failed
        # now, the old server would stay read-only.
        database["nodes"] = [app.old_server]
    elif not app.is_tried_in_place:
        database["prefer"] = dict.fromkeys(app.server_nodes, "never")
    fixed = {each.port for each in app.profile.server.values()}
    database["service"][0]["private_ports"] = [p for p in app.internal_ports if p not in fixed]
    for name in groups.keys() & map(app.group, ("services", "app")):
        groups[name]["nodes"] = [*app.server_nodes]


def _pin(tree: Table, app: Application, groups: dict[str, Table], node: str) -> None:
    """Keep all that serves users on one node. The others only have copies of the data."""
    others = [each for each in app.nodes if each != node]
    for name, group in groups.items():
        if name == app.group("db"):
            group["prefer"] = dict.fromkeys(others, "never")
        elif name == app.group("data"):
            # A start on a new node would wait for the switch of the files. That switch needs a stop
            # of the group, which would wait for the start while users have no service.
            group["node_attributes"] = {_COPY_ONLY: "!=1"}
            for each in others:
                tree["node"][each].setdefault("attributes", {})[_COPY_ONLY] = "1"
        else:
            group["nodes"] = [node]


def _has_valid_nodes(config: Config, name: str, issues: Issues) -> bool:
    nodes = config.app[name].nodes
    wrong = [node for node in nodes if node not in config.node or config.node[node].witness]
    for node in wrong:
        issues.error(("app", name, "nodes"), f'"{node}" is unknown or a witness; remove it here')
    return not wrong


def _stop_within(config: Config) -> str:
    reset = watchdog_reset_time(config.watchdog.timeout) if config.watchdog.device else 0
    return str(TimeSpan(STOP_WITHIN + reset))


def _groups(app: Application, stop_within: str) -> dict[str, Table]:
    profile = app.profile
    data = [app.group("data")]
    single = {"colocate_with": data, "stop_within": stop_within}
    users = {"end_to_end_check": app.group("users")}
    servers: Table = {"mode": "clone", "colocate_with": data}
    # The scheduler uses the same code as the server, so it leaves a node where that is broken.
    jobs: Table = single | {"node_attributes": _working_code(app)}
    if profile.single_server:
        servers = single | _single_server(app)
        # With its lower priority, a failing scheduler does not move the users' server.
        own = [app.group("app")]
        jobs = single | {"colocate_with": [*data, *own], "start_after": own, "priority": -2}
    tables: dict[str, Table | None] = {
        "db": {"service": [_database(app)]},
        "data": {"mode": "clone", "start_after": [app.group("db")], "service": [*_data(app)]},
        "services": single | {"service": [*_services(app)]} if profile.service else None,
        "app": servers | {"service": [*_servers(app)]},
        "jobs": jobs | _schedulers(app) if profile.scheduler else None,
        "proxy": {"mode": "clone", "service": [_proxy(app)], **({} if app.vip else users)},
        "address": (
            {"vips": [app.table.address], "colocate_with": [app.group("proxy")], **users}
            if app.vip
            else None
        ),
        # Its only job is in `config.jobs`. It also runs while the application is stopped.
        "backup": {"colocate_with": data} if app.backup else None,
        # In a group of its own, a failure of this proxy does not affect the users.
        "reporting": _reporting(app) if app.table.database.reporting_from else None,
    }
    return {
        app.group(suffix): {"nodes": [*app.nodes], **table}
        for suffix, table in tables.items()
        if table is not None
    }


def _working_code(app: Application) -> dict[str, str]:
    return {broken_attribute((app.group("app"), MAIN_SERVER)): "!=1"}


def _single_server(app: Application) -> Table:
    """Return the keys that place the one active server."""
    rules = _working_code(app)
    if app.profile.directory:
        files = fault_attribute((app.group("data"), names.FILES))
        rules[files] = f"!={RequestFault.FORBIDS_REQUESTS}"
    return {
        # Beside the primary, a query needs no round trip. The score also counts for the database,
        # so it is too low to outweigh the state of a replica.
        "colocate_with": [app.group("data"), {"group": app.group("db"), "score": 1}],
        "priority": -1,
        "node_attributes": rules,
        # This exceeds the interval of the health check, whose next sample can prevent the move.
        "dampen": "4s",
    }


def _database(app: Application) -> Table:
    service: Table = {
        "name": names.DATABASE,
        "driver": app.product,
        "promotable": True,
        "port": app.database_port,
        # This service exists first, so the filter is in place before any other port opens.
        "private_ports": app.internal_ports,
        "parameters": {
            **sizing.database_parameters(app),
            **app.profile.database.parameters,
            **app.adoption.parameters,
            **app.table.database_parameters,
        },
    }
    service |= {"backup": app.database_backup} if app.database_backup else {}
    instance = app.adoption.cluster or f"app-{app.name}"
    if app.product != POSTGRESQL and app.old_server:  # The server of Debian's package
        # Its accounts may need host names.
        return service | {"group_port": app.port(names.GALERA_OFFSET)}
    if app.product != POSTGRESQL:
        own = {"pid_file": f"/run/mysqld/{instance}.pid"}
        return service | {
            "parameters": _MARIADB_DEFAULTS | service["parameters"] | own,
            "group_port": app.port(names.GALERA_OFFSET),
            "data_directory": f"/var/lib/mysql-{instance}",
            "socket": f"/run/mysqld/{instance}.sock",
        }
    service["cluster"] = instance
    service["issue_certificate"] = True
    service["pg_hba"] = [
        f"hostssl all {app.database_user} {address}/{address.max_prefixlen} scram-sha-256"
        for addresses in app.nodes.values()
        for address in addresses
    ]
    if app.table.database.reporting_from:
        service["pg_hba"] += _reporting_rules(app)
    if app.old_server and app.is_installed:  # Until then, the old installation needs its rules.
        service["pg_hba"] += _FINAL_HBA_RULES
    return service | ({"version": app.state.database_version} if app.state.database_version else {})


def _reporting_rules(app: Application) -> Iterator[str]:
    """Yield the lines of pg_hba.conf for the clients of the reporting proxy.

    The server sees a node's address for them. The rejection keeps them from matching an adopted
    rule that trusts the nodes' subnet or does not require TLS.
    """
    for address in (each for addresses in app.nodes.values() for each in addresses):
        network = ip_network(address)
        yield f'hostssl "{app.database_name}" {app.reporting_user} {network} scram-sha-256'
        yield f"host replication,all all {network} reject"


def _reporting(app: Application) -> Table:
    """Return the group whose proxies lead reporting tools to the primary."""
    networks = (ip_network(each) for each in app.table.database.reporting_from)
    proxy = {
        "name": "sql",
        "driver": "haproxy",
        "protocol": "tcp",
        "listen": f"{app.wildcard}:{app.port(names.REPORTING_OFFSET)}",
        "backends": {"group": app.group("db"), "port": app.database_port},
        **(_peer_files(app) if app.database_port in app.tls_targets else {}),
        # A planned move must not wait for a report.
        "drain_timeout": "0s",
        "access_log": True,
        "directives": [
            *(f"acl reporting src {each}" for each in networks),
            "tcp-request connection reject unless reporting",
        ],
    }
    return {"mode": "clone", "service": [proxy]}


def _data(app: Application) -> Iterator[Table]:
    """Yield the services through which a node reaches the database, the files and the services."""
    listen = app.port(names.POOLER_OFFSET)
    if app.product == POSTGRESQL:
        yield {
            "name": names.POOLER,
            "driver": "pgbouncer",
            "database_group": app.group("db"),
            "listen": f"127.0.0.1:{listen}",
            "secrets": {app.database_user: app.secret_file(DATABASE_PASSWORD)},
            "pool_size": sizing.pool_size(app),
            # An idle client costs 2 kB, and a worker can keep several.
            "max_connections": max(1000, 4 * sizing.pool_size(app)),
            "session_databases": app.session_databases,
            # One transaction can span a whole request, which loads code or saves an upload.
            "drain_timeout": "10s",
        }
    else:
        proxy = _local_proxy(names.POOLER, listen, app.group("db"), app.database_port)
        yield proxy | _peer_files(app)
    files: Table = {"name": names.FILES, "path": app.files, "user": app.user, "start_timeout": "3m"}
    if app.has_own_files:
        files |= _peer_files(app)
        files |= {"single_client": True} if app.profile.single_server else {}
        files |= {"copy_only": [*app.copy_only]} if app.copy_only else {}
        yield files | {"driver": "replicated-directory", "port": app.port(names.FILES_OFFSET)}
    elif app.profile.directory:
        yield files | {"driver": "shared-mount"}
    for name, port in app.local_ports.items():
        # The connections to a queue never end by themselves.
        proxy = _local_proxy(name, port, app.group("services"), app.ports[name])
        yield proxy | _peer_files(app) | {"drain_timeout": "0s"}


def _local_proxy(name: str, listen: int, group: str, port: int) -> Table:
    return {
        "name": name,
        "driver": "haproxy",
        "protocol": "tcp",
        "listen": f"127.0.0.1:{listen}",
        "backends": {"group": group, "port": port},
    }


def _peer_files(app: Application) -> Table:
    return {"peer_cert_file": app.peer_cert_file, "peer_ca_file": app.peer_ca_file}


def _unit(app: Application, name: str) -> Table:
    table: Table = {"name": name, "driver": "systemd", "unit": app.units[name]}
    lists = (f"/var/lib/dpkg/info/{package}[.:]*list" for package in app.profile.packages)
    if app.image(name):
        table["version_file"] = app.image_file(name)
    elif name not in app.profile.service and (file := app.profile.version_file or next(lists, "")):
        table["version_file"] = app.render(file)
    return table


def _services(app: Application) -> Iterator[Table]:
    for name, service in app.profile.service.items():
        yield _unit(app, name) | {
            "start_timeout": str(service.start_timeout),
            "ready_checks": [app.group(f"{name}-ready")],
        }


def _servers(app: Application) -> Iterator[Table]:
    """Yield the main server last, so that it gets requests only while the others run."""
    servers = {name: each for name, each in app.profile.server.items() if name in app.units}
    further_ports = [name for name in app.profile.server if name not in servers]
    for name in sorted(servers, key=lambda each: each == MAIN_SERVER):
        server = servers[name]
        awaited = [name] if server.routes or server.ready else []
        awaited = [name, *further_ports] if name == MAIN_SERVER else awaited
        yield _unit(app, name) | {
            "start_timeout": str(server.start_timeout),
            "ready_checks": [app.group(f"{each}-ready") for each in awaited],
            "monitor_checks": [app.group(f"{name}-alive")] if server.alive else [],
            "pool_checks": [app.group("health")] if name == MAIN_SERVER else [],
        }


def _schedulers(app: Application) -> Table:
    # A query cannot tell a dead scheduler from a long task, so its failure restarts nothing.
    table: Table = {"service": [], "job": [], "status_checks": []}
    for name, scheduler in app.profile.scheduler.items():
        if scheduler.query:
            table["status_checks"].append(app.group(f"{name}-ran"))
        if scheduler.schedule:
            # The launcher drops root, so it is the only file that must belong to root.
            argv = app.argv(scheduler.command, name)
            job: Table = {
                "name": name,
                "user": "root",
                "command": [argv[0], "-c", f"exec {shlex.join(argv)}"],
                "schedule": str(scheduler.schedule),
                "timeout": str(scheduler.timeout),
                "catch_up": True,
                "retry_after": "1m",
                "secrets": app.job_secrets,
            }
            if app.image(name):
                job["environment"] = {"HAMGR_CONTAINER": app.container(name)}
            elif app.has_scheduler_lock:
                job["environment"] = {names.SCHEDULER_VARIABLE: "1"}
            table["job"].append(job)
        else:
            restart = {"restart_with_primary": app.group("db")}
            table["service"].append(
                _unit(app, name) | (restart if scheduler.restart_with_primary else {})
            )
    return table


def _proxy(app: Application) -> Table:
    proxy = app.profile.proxy
    servers = app.profile.server
    return {
        "name": MAIN_SERVER,
        "driver": "haproxy",
        "listen": f"{bracketed(app.only_address) or app.wildcard}:{app.table.https_port}",
        "redirect_port": app.table.http_port,
        "cert_file": app.certificate_file,
        **({"acme_thumbprint_file": app.thumbprint_file} if app.uses_acme else {}),
        "algorithm": "least-connections",
        "access_log": True,
        "measure_requests": True,
        "backends": {"group": app.group("app"), "port": app.ports[MAIN_SERVER]},
        "routes": [
            {"path": path, "port": app.ports[name]}
            for name, server in servers.items()
            for path in server.routes
        ],
        "response_timeout": str(app.response_timeout),
        **_queue(app),
        **_peer_files(app),
        "trusted_proxies": [*app.table.trusted_proxies],
        "sticky_sessions": proxy.sticky_sessions,
        "directives": [
            _MAINTENANCE_PAGE,
            _DROP_FORGED_HEADERS,
            *map(app.render, proxy.directives),
            *restriction_rules(app),
            DROP_FORGED_ADDRESS,
        ],
    }


def _queue(app: Application) -> Table:
    """Return the proxy's keys that limit the requests of each server."""
    if not app.concurrency(MAIN_SERVER):
        return {}
    keys: Table = {"max_requests": app.concurrency(MAIN_SERVER)}
    if timeout := app.profile.proxy.queue_timeout:
        keys["queue_timeout"] = str(timeout)
    if not app.only_address:  # Otherwise only the VIP's proxy has users.
        keys["queue_port"] = app.port(names.QUEUE_OFFSET)
    return keys


def _checks(app: Application) -> Iterator[tuple[str, Table]]:
    profile = app.profile
    # `hamgr app` verifies the certificate, and the status reports its expiry.
    origin = f"https://{bracketed(app.vip) or '127.0.0.1'}:{app.table.https_port}"
    users = _request(app, origin, profile.health) | {"verify": False, "interval": "5s", "fall": 2}
    yield app.group("users"), users
    # A check goes straight to the server, where it gets the next free worker. The proxy sends no
    # more requests than there are workers, so one becomes free within the response timeout.
    patience = {"busy_timeout": str(app.response_timeout)}
    health = _request(app, f"http://127.0.0.1:{_health_port(app)}", profile.health)
    health["headers"] = {"X-Forwarded-Proto": "https"}  # A server may redirect other requests.
    yield app.group("health"), health | patience | {"interval": "3s", "fall": 2}
    for name, port in app.ports.items():
        server = profile.server.get(name)
        local = f"127.0.0.1:{port}"
        ready = server and server.ready and _request(app, f"http://{local}", server.ready)
        yield app.group(f"{name}-ready"), ready or {"tcp": local}
        if server and server.alive:
            alive = _request(app, f"http://{local}", server.alive)
            yield app.group(f"{name}-alive"), alive | patience
    for name, scheduler in profile.scheduler.items():
        check = {
            "query": app.render(scheduler.query),
            "max_age": str(scheduler.max_age),
            "database_group": app.group("db"),
            "database": app.database_name,
            "user": app.database_user,
            "password_file": app.secret_file(DATABASE_PASSWORD),
            "interval": "30s",
            "timeout": "10s",
        }
        yield app.group(f"{name}-ran"), check


def _health_port(app: Application) -> int:
    """Return the port to which the proxy would send the profile's health request."""
    path = urlsplit(app.render(app.profile.health.path)).path + "/"
    servers = app.profile.server.items()
    routes = {route.rstrip("/") + "/": name for name, each in servers for route in each.routes}
    longest = max((route for route in routes if path.startswith(route)), key=len, default="")
    return app.ports[routes.get(longest, MAIN_SERVER)]


def _request(app: Application, origin: str, evidence: HttpEvidence) -> Table:
    return {
        "http": origin + app.render(evidence.path),
        "host": app.url.removeprefix("https://"),
        "status": [*evidence.status],
        "body": evidence.body,
        "timeout": "10s",
    }


def _used(checks: dict[str, Table], groups: dict[str, Table]) -> dict[str, Table]:
    used = set()
    for group in groups.values():
        used |= {group.get("end_to_end_check"), *group.get("status_checks", ())}
        for service in group.get("service", ()):
            for key in ("ready_checks", "monitor_checks", "pool_checks"):
                used.update(service.get(key, ()))
    return {name: check for name, check in checks.items() if name in used}


def _add(
    tree: Table, kind: str, generated: dict[str, Table], app: Application, issues: Issues
) -> None:
    """Merge generated tables with the file's, and direct their errors to the responsible lines."""
    tables = tree.setdefault(kind, {})
    if not isinstance(tables, dict):
        return
    origin: KeyPath = ("app", app.name)
    late_entries = (DROP_FORGED_ADDRESS, *_FINAL_HBA_RULES)
    overrides = Overrides(issues=issues, origin=origin, late_entries=late_entries)
    for name, table in generated.items():
        own = tables.get(name)
        path = (kind, name)
        if own is None:
            issues.origins[path] = origin
        for key in table.keys() & {"service", "job"}:
            issues.origins.update({(*path, key, i): origin for i in range(len(table[key]))})
        tables[name] = table if own is None else overrides.merged(table, own, path, path)
    database = (kind, f"{app.name}-db", "service", 0)
    issues.origins[*database, "backup"] = (*origin, "backup")
    issues.origins[kind, app.group("address"), "vips"] = (*origin, "address")
    if app.table.trusted_proxies:
        proxy = (kind, app.group("proxy"), "service", 0)
        issues.origins[*proxy, "trusted_proxies"] = (*origin, "trusted_proxies")


def _check_directives(tree: Table, app: Application, issues: Issues) -> None:
    """Refuse the action that accepts a request without evaluating HAProxy's further rules."""
    group = app.group("proxy")
    # An unfinished installation has no proxy, and the conversion reports values of a wrong type.
    with suppress(LookupError, TypeError, AttributeError):
        for index, line in enumerate(tree["group"][group]["service"][0]["directives"]):
            if line.split()[:2] == ["http-request", "allow"]:
                issues.error(
                    ("group", group, "service", 0, "directives", index),
                    "`http-request allow` would skip the rules against forged headers; write "
                    "`http-request deny unless CONDITION`",
                )


def _drop_unused_overrides(tree: Table, unfinished: Iterable[str]) -> None:
    """Drop the overrides of tables that do not exist at this stage. Complete tables stay."""
    required = {"group": {"nodes"}, "check": {*KINDS}}
    prefixes = tuple(f"{name}-" for name in unfinished)
    for kind, keys in required.items():
        tables = tree.get(kind)
        for name, table in list(tables.items()) if isinstance(tables, dict) else ():
            if name.startswith(prefixes) and isinstance(table, dict) and keys.isdisjoint(table):
                del tree[kind][name]
