"""The configuration keys of the driver `pgbouncer`, and their validation."""

import re
from collections.abc import Sequence
from ipaddress import ip_address
from typing import Annotated

from msgspec import Meta, Struct

from hamgr.drivers.balancer.settings import parse_endpoint
from hamgr.drivers.settings import ServiceConfig
from hamgr.drivers.units.definition import validate_limits
from hamgr.model.types import SECOND
from hamgr.options.constraints import ABSOLUTE_PATH, UNPRIVILEGED_USER, Range
from hamgr.options.issues import Issues
from hamgr.options.values import Scalar, TimeSpan

ADMIN = "hamgr_console"
"""The user as which hamgr logs in to PgBouncer's console."""
FILE_KEYS = ("cert_file", "key_file", "server_ca_file")
_MANAGED = re.compile(
    r"(auth|unix_socket)_\w+|listen_(addr|port)|(client|server)_tls_(sslmode|\w+_file)|admin_users"
    r"|user|pidfile|logfile|conffile|so_reuseport|pool_mode|default_pool_size|max_client_conn"
)


class PgbouncerSettings(Struct, frozen=True, kw_only=True):
    """The keys of a service with `driver = "pgbouncer"`."""

    database_group: Annotated[str, Meta(examples=['"crm"'])]
    """The group that has the `postgresql` service. The pooler connects to its first VIP or, if it
    has none, to the primary's address on the first ring."""
    session_databases: tuple[str, ...] = ()
    """Databases in which a client keeps its server connection, as `LISTEN` requires. `["*"]` means
    all. A move of the primary closes these sessions without waiting for them."""
    listen: str = "127.0.0.1:6432"
    """Address and port for clients. Any address but loopback needs `cert_file`. Cannot be changed
    for an existing service."""
    pool_size: Annotated[int, Range(1, 50000)] = 20
    """Maximum number of server connections of each node, for each pair of role and database."""
    max_connections: Annotated[int, Range(1, 50000)] = 1000
    """Maximum number of client connections on each node."""
    drain_timeout: Annotated[TimeSpan, Range(TimeSpan(0), TimeSpan(30 * SECOND))] = TimeSpan(
        5 * SECOND
    )
    """How long a planned move tries to find a moment without transactions. It then aborts those
    that remain."""
    pause_timeout: Annotated[TimeSpan, Range(TimeSpan(0), TimeSpan(60 * SECOND))] = TimeSpan(
        15 * SECOND
    )
    """Time after which a pause ends even if no primary is up."""
    check_database: str = "postgres"
    """The database in which hamgr tests the login of each role in `secrets`."""
    cert_file: Annotated[str, ABSOLUTE_PATH] = ""
    """Certificate chain (PEM). Clients must then use TLS. A renewed file is loaded
    automatically."""
    key_file: Annotated[str, ABSOLUTE_PATH] = ""
    """Private key of `cert_file`, unless that file contains it."""
    server_ca_file: Annotated[str, ABSOLUTE_PATH] = ""
    """Certificate of the authority that must have issued the database's certificates. Without it,
    connections to the database are encrypted, but only a server with `issue_certificate` is
    verified."""
    parameters: dict[str, Scalar] = {}
    """Further settings for the section `[pgbouncer]`."""
    limits: dict[str, int] = {}
    """[Limits of the server's unit](systemd-units.md#limits), such as `open_files`. They apply when
    the server starts."""
    user: Annotated[str, UNPRIVILEGED_USER] = "postgres"
    """System user that runs PgBouncer. The members of its primary group can read the passwords.
    Cannot be changed for an existing service."""


Service = ServiceConfig[PgbouncerSettings]


def server_ports(service: Service) -> list[int]:
    """Return the ports of the PostgreSQL services in `database_group`."""
    ports = (each for group in service.quiesced_groups for each in group.ports)
    return [port for driver, port in ports if driver == "postgresql"]


def validate(services: Sequence[Service], issues: Issues) -> None:
    """Report configuration errors."""
    for index, service in enumerate(services):
        if error := _database_error(service):
            issues.error((*service.path, "database_group"), error)
        if error := _listener_error(service, services[:index]):
            issues.error((*service.path, "listen"), error)
        _check_credentials(service, issues)
        _check_values(service, issues)
        validate_limits(service, issues)


def _database_error(service: Service) -> str:
    if not service.quiesced_groups:
        name = service.settings.database_group
        return f'no active-passive group is named "{name}"; correct the name'
    [group] = service.quiesced_groups
    if group.name == service.group:
        return "is the pooler's own group, so a move would stop it; use the application's group"
    if len(server_ports(service)) != 1:
        return 'needs exactly one service with driver = "postgresql"; name such a group'
    all_vote = ({*nodes} <= {*service.voters} for nodes in (service.nodes, group.nodes))
    if group.is_sparse and not any(all_vote):
        return (
            "has non-voters, whose heartbeats reach only voters in a cluster of this size; run the "
            "database on voters"
        )
    return ""


def _listener_error(service: Service, others: Sequence[Service]) -> str:
    try:
        host, port = parse_endpoint(service.settings.listen)
    except ValueError as error:
        return str(error)
    if port < 1024:
        return "has a privileged port, which PgBouncer cannot open; write a port such as 6432"
    if not ip_address(host).is_loopback and not service.settings.cert_file:
        return "would accept unencrypted connections from the network; add cert_file"
    nodes = {*service.nodes}
    if port in server_ports(service) and nodes & {*service.quiesced_groups[0].nodes}:
        return "has the port of the database on the same nodes; choose another"
    for other in others:
        if other.settings.listen.endswith(f":{port}") and nodes & {*other.nodes}:
            return f"has the port of service {other.name} of group {other.group}; choose another"
    return ""


def _check_credentials(service: Service, issues: Issues) -> None:
    settings = service.settings
    path = service.path
    if not service.secrets:
        issues.error(
            (*path, "secrets"),
            'must name the password of each role; write secrets = { crm = "/etc/hamgr/crm.pw" }',
        )
    for role in {ADMIN, "pgbouncer"} & {*service.secrets}:
        issues.error((*path, "secrets", role), "is reserved for the console; use another role")
    if settings.key_file and not settings.cert_file:
        issues.error((*path, "key_file"), "has no effect without cert_file; add that key")


def _check_values(service: Service, issues: Issues) -> None:
    settings = service.settings
    path = service.path
    is_known = not issues.rejected((*path, "drain_timeout"))
    if is_known and settings.pause_timeout <= settings.drain_timeout:
        issues.error((*path, "pause_timeout"), "is too short; write more than drain_timeout")
    for name in settings.session_databases:
        if name == "pgbouncer" or not re.fullmatch(r"\*|\w[\w.-]*", name, re.ASCII):
            issues.error(
                (*path, "session_databases"),
                f'"{name}" is not allowed; use letters, digits, "_", "-" and ".", or write "*"',
            )
    for name, value in settings.parameters.items():
        here = (*path, "parameters", name)
        if _MANAGED.fullmatch(name):
            issues.error(here, "is set by hamgr; remove it, and use the keys of the service")
        elif not re.fullmatch(r"[a-z][a-z0-9_]*", name) or not str(value).isprintable():
            issues.error(here, "is not a setting; write a lowercase name and a value on one line")
