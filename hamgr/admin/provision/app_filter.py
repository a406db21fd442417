"""The packet filter that keeps an application from metadata services and other applications.

The rules select by user, so they also cover containers and a package's own units. systemd's
IPAddressDeny= knows no ports, and is silently ignored on a node that is itself a container.
"""

import pwd
from collections.abc import Collection, Iterable, Iterator
from ipaddress import ip_address

from hamgr.config.apps.application import Application
from hamgr.config.schema import Config
from hamgr.options.values import Address

METADATA_SERVICES = (
    "169.254.169.254",  # Most providers
    "169.254.170.2",  # Amazon ECS
    "fd00:ec2::254",  # Amazon EC2
    "fd20:ce::254",  # Google
    "168.63.129.16",  # Azure
    "fe80::a9fe:a9fe",  # OpenStack
    "fd00:a9fe:a9fe::1",  # Linode
    "fd00:c1::a9fe:a9fe",  # Oracle
    "169.254.42.42",  # Scaleway
    "fd00:42::42",  # Scaleway
    "100.100.100.200",  # Alibaba
    "169.254.0.23",  # Tencent
)
_REFUSE = "counter reject with tcp reset"


def confined_users(config: Config, local: Collection[Address]) -> dict[int, list[Application]]:
    """Return the applications of the node with the addresses `local`, by user ID.

    Without any address, the node is unknown, and all applications count. During an adoption, the
    rules also restrict an old installation with the same user, which can read the same secrets.
    """
    users: dict[int, list[Application]] = {}
    for app in config.applications.values():
        is_here = not local or not _addresses(app).isdisjoint(local)
        if is_here and (user := _user_id(app)):
            users.setdefault(user, []).append(app)
    return users


def without_metadata(users: dict[int, list[Application]]) -> list[int]:
    """Return those of the `confined_users` that may not use a metadata service."""
    return [user for user, own in users.items() if not any(a.table.cloud_metadata for a in own)]


def output_rules(config: Config, users: dict[int, list[Application]]) -> Iterator[str]:
    """Yield the rules of an output chain for the `confined_users`."""
    if users:
        yield "tcp flags & syn == 0 accept"
    for user in without_metadata(users):
        for target in _destinations({*map(ip_address, METADATA_SERVICES)}):
            # Some providers have their name server at the same address.
            yield f"meta skuid {user} {target} tcp dport != 53 {_REFUSE}"
    for user, own in users.items():
        for name in sorted(config.applications.keys() - {app.name for app in own}):
            yield from _separating_rules(user, own, config.applications[name])


def _separating_rules(user: int, own: list[Application], other: Application) -> Iterator[str]:
    connects = f"meta skuid {user} tcp flags & ack == 0"
    for target in _destinations(_addresses(other)):
        yield f"{connects} {target} tcp dport {_set(other.internal_ports)} {_REFUSE}"
    # Applications without a common node can have the same ports.
    if ports := {*other.internal_ports}.difference(*(app.internal_ports for app in own)):
        yield f"{connects} fib daddr type local tcp dport {_set(ports)} {_REFUSE}"
        # By listening on the port of a stopped server, the user would get that server's requests.
        yield f"meta skuid {user} tcp flags & ack != 0 tcp sport {_set(ports)} counter drop"


def _user_id(app: Application) -> int:
    """Return the ID that the user has, or that the setup will give it, or else 0."""
    try:
        return pwd.getpwnam(app.user).pw_uid
    except KeyError:
        return 0 if app.profile.user else app.state.user_id


def _addresses(app: Application) -> set[Address]:
    own = {address for addresses in app.nodes.values() for address in addresses}
    return own | {ip_address(app.vip)} if app.vip else own


def _destinations(addresses: Collection[Address]) -> Iterator[str]:
    for version, family in ((4, "ip"), (6, "ip6")):
        if selected := [each for each in addresses if each.version == version]:
            yield f"{family} daddr {_set(selected)}"


def _set(values: Iterable[object]) -> str:
    return "{ " + ", ".join(sorted({*map(str, values)})) + " }"
