"""What [zookeeper] must fulfil where it says who may come in: its keys, and the files they name.

The files are those of this machine, so they are looked at only where they must be there: before an
agent starts, and by `hamgr config check` on a node.

What the services of a group must fulfil, by their drivers.

What fence devices must fulfil: who asks them, whom they cut off, and no secret in the file.

What the groups of a document must fulfil: nodes, choices, services, and addresses that move.

What [watchdog] must fulfil: a device, and a timeout that goes with lease and stop_within.

What a document that can be read must also fulfil: names, times, nodes, rings, voters, servers.

Every fault names its remedy. A warning is for what works but is likely not what was meant.
"""

import re
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import msgspec

from hamgr.config.schema import (
    COMMANDS,
    Document,
    Fence,
    Group,
    Monitor,
    Service,
    Vip,
    WatchdogSettings,
)
from hamgr.config.specs import group_spec
from hamgr.engine.eligibility import COMPARISONS, parse_number
from hamgr.model.heartbeat import BODY_MAX, REASON_MAX, ROOM_MIN, VOTERS_MAX, frame_bytes
from hamgr.model.records import Grant, GroupPlan, Plan, Voters
from hamgr.model.timing import Timing, timing_violations, watchdog_reset_time
from hamgr.model.types import MILLISECOND, SECOND, Duration
from hamgr.options.issues import Issues, KeyPath, closest_match, dotted
from hamgr.options.secrets import (
    CREDENTIAL_PREFIX,
    CREDENTIAL_SCHEME,
    KEY_REMEDY,
    PASSWORD_LENGTH_MIN,
    SecretFileError,
    bare_context,
    context_with_ca,
    expiry_dates,
    load_client_certificate,
    read_password,
    read_private,
    read_secret,
)
from hamgr.options.values import Address, Interface, Server, TimeSpan
from hamgr.placement import validate

FILES = ("ca_file", "cert_file", "key_file", "password_file")
PAIRS = (
    ("cert_file", "key_file"),
    ("key_file", "cert_file"),
    ("user", "password_file"),
    ("password_file", "user"),
)
EXPIRES_SOON = timedelta(days=14)
_USER = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")


def check_access(document: Document, issues: Issues) -> None:
    """Note keys that do not go together."""
    zookeeper = document.zookeeper
    given = {name for name in (*FILES, "user") if getattr(zookeeper, name) is not None}
    for name in FILES:
        path = getattr(zookeeper, name)
        if path is not None and not path.startswith(("/", CREDENTIAL_PREFIX)):
            issues.reject(
                _at(name),
                f'"{path}" is not a full path; write one that begins with '
                "/, or with %d/ for a credential that systemd gives the agent",
            )
    for name, other in PAIRS:
        if name in given and other not in given:
            issues.error(_at(name), f"has no effect without {other}; add it, or remove {name}")
    for name in ("cert_file", "key_file"):
        if name in given and "ca_file" not in given:
            issues.error(
                _at(name),
                f"has no effect without ca_file, with which TLS begins; add it, or remove {name}",
            )
    if zookeeper.user is not None and not _USER.fullmatch(zookeeper.user):
        issues.reject(
            _at("user"),
            f'"{zookeeper.user}" cannot be a user of ZooKeeper; write '
            'letters, digits, "_", "." and "-", as in the servers\' JAAS file',
        )
    if zookeeper.set_acls and "user" not in given:
        issues.error(
            _at("set_acls"),
            "has no effect without user, who alone may write then; add "
            "user and password_file, or remove protect",
        )
    if "user" in given and "ca_file" not in given:
        issues.warn(
            _at("user"),
            "logs in without TLS: the password stays secret, but whoever is "
            "on the way can go on in the name of this node; add ca_file",
        )


def check_files(document: Document, issues: Issues) -> None:
    """Note what is wrong with the files on this machine. Only for a document without a fault."""
    zookeeper = document.zookeeper
    ca_file, cert_file, key_file = zookeeper.ca_file, zookeeper.cert_file, zookeeper.key_file
    if ca_file is not None and _usable(issues, "ca_file", lambda: context_with_ca(ca_file)):
        _valid_by(issues, "ca_file", ca_file)
    if cert_file is not None and key_file is not None:
        if _usable(issues, "cert_file", lambda: expiry_dates(cert_file)):
            _valid_by(issues, "cert_file", cert_file)
            _usable(
                issues,
                "key_file",
                lambda: load_client_certificate(bare_context(), cert_file, key_file),
            )
        else:
            _usable(issues, "key_file", lambda: read_private(key_file, KEY_REMEDY))
    password_file = zookeeper.password_file
    if password_file is not None and (
        _usable(issues, "password_file", lambda: read_password(password_file))
    ):
        length = len(read_password(password_file))
        if length < PASSWORD_LENGTH_MIN:
            issues.warn(
                _at("password_file"),
                f"{password_file}: a password of {length} "
                f"characters can be guessed by who sees a login; use {PASSWORD_LENGTH_MIN} or more "
                "(openssl rand -hex 24)",
            )


def _usable(issues: Issues, name: str, read: Callable[[], object]) -> bool:
    try:
        read()
    except SecretFileError as error:
        issues.unusable_file(_at(name), error)
        return False
    return True


def _valid_by(issues: Issues, name: str, file: str) -> None:
    """Warn of certificates that are, or will be, no longer accepted: the agent starts with them.

    Several in ca_file are one that comes and one that goes; what follows one's own in cert_file
    are those of who signed it.
    """
    ends = expiry_dates(file)
    for position, end in enumerate(ends, 1):
        left = end - datetime.now(UTC)
        if left < EXPIRES_SOON:
            several = len(ends) > 1
            which = f"certificate {position} of {len(ends)} " if several else ""
            signed = " whose certificate it signed" if name == "ca_file" else ""
            or_else = ", or take it out if another one stands for it" if several else ""
            when = "expired on" if left < timedelta() else f"expires in {left.days} days, on"
            issues.warn(
                _at(name),
                f"{file}: {which}{when} {end:%Y-%m-%d %H:%M} UTC, and no "
                f"server{signed} is reached with it then; renew it{or_else} (it is read "
                "again at each connection)",
            )


def _at(name: str) -> KeyPath:
    return ("zookeeper", name)


DRIVERS = {"hook": "", "systemd": "", "ocf": ""}
ON_FAILURE = {"move": "", "block": "", "fence": "", "ignore": ""}
_OWN: dict[str, tuple[str, ...]] = {
    "hook": COMMANDS,
    "systemd": ("unit",),
    "ocf": ("agent", "parameters", "notify", "check_level"),
}
"""Keys that say what a driver works with; those of the others say nothing to it."""
_AGENT = re.compile(r"ocf:[\w.-]+:[\w.-]+")
_UNIT = re.compile(r"[\w.@:\\-]+\.(service|socket|timer|target|path|mount)")
_DOWN = {"start": "stop", "promote": "demote"}


def choice(possible: dict[str, str], value: str, path: KeyPath, issues: Issues) -> None:
    """Note a value that is not possible. `possible`: nothing, or why not and what to do instead."""
    refusal = possible.get(value)
    if refusal is None:
        usable = [f'"{word}"' for word, reason in possible.items() if not reason]
        issues.error(
            path, f'"{value}" is not possible in this version; write {" or ".join(usable)}'
        )
    elif refusal:
        issues.error(path, f'"{value}": {refusal}')


def check_services(group: Group, path: KeyPath, issues: Issues) -> None:
    """Note everything that is wrong with the services of a group."""
    names: set[str] = set()
    for here, service in issues.items((*path, "service"), group.service):
        if service.name and service.name in names:
            issues.error(
                (*here, "name"),
                f'"{service.name}" is the name of another service of this group; give each its own',
            )
        names.add(service.name)
        choice(DRIVERS, service.driver, (*here, "driver"), issues)
        choice(ON_FAILURE, service.on_failure, (*here, "on_failure"), issues)
        if service.driver in _OWN:
            _keys(service, here, issues)
            _CHECKS[service.driver](service, here, issues)
        _limits(service, here, issues)
    if group.mode != "clone":
        _stop_within(group, path, issues)


def _keys(service: Service, path: KeyPath, issues: Issues) -> None:
    """Keys of another driver are there by mistake."""
    for driver, keys in _OWN.items():
        for key in keys if driver != service.driver else ():
            if (given := getattr(service, key)) or given is False:
                issues.error(
                    (*path, key),
                    f'is for driver = "{driver}", and this service has '
                    f'"{service.driver}"; remove it, or change the driver',
                )
    monitor = service.monitor
    if service.driver != "hook" and monitor is not None and monitor.command:
        issues.error(
            (*path, "monitor"),
            f'driver = "{service.driver}" looks by itself; write monitor without a command',
        )


def _hook(service: Service, path: KeyPath, issues: Issues) -> None:
    if any(issues.rejected((*path, key)) for key in (*COMMANDS, "monitor")):
        return
    for up, down in _DOWN.items():
        if getattr(service, up) and not getattr(service, down):
            issues.error(
                (*path, down),
                f"is missing; what {up} starts must be stopped "
                f"before another node may start it: write {down} = ...",
            )
    if (
        service.monitor is not None
        and not service.monitor.command
        and (not issues.rejected((*path, "monitor", "command")))
    ):
        issues.error(
            (*path, "monitor", "command"), 'is missing; write command = "/usr/local/lib/app/check"'
        )
    if service.promotable and not (service.start and service.promote):
        issues.error(
            (*path, "promotable"),
            "has replicas that are started on every node, and "
            "promoted on one: write start, stop, promote and demote",
        )
    if not (service.actions or service.monitor):
        issues.error(path, "does nothing; write start and stop, promote and demote, or monitor")


def _systemd(service: Service, path: KeyPath, issues: Issues) -> None:
    if not service.unit:
        issues.error((*path, "unit"), 'is missing; write unit = "nginx.service"')
    elif not _UNIT.fullmatch(service.unit):
        issues.error(
            (*path, "unit"),
            f'"{service.unit}" is no name of a unit; write it in full, such as "nginx.service"',
        )
    if service.promotable:
        issues.error(
            (*path, "promotable"),
            "is not possible: units are not promoted; use a "
            'group with mode = "clone", or another driver',
        )


def _ocf(service: Service, path: KeyPath, issues: Issues) -> None:
    if not service.agent:
        issues.error((*path, "agent"), 'is missing; write agent = "ocf:heartbeat:nginx"')
    elif not _AGENT.fullmatch(service.agent):
        issues.error(
            (*path, "agent"),
            f'"{service.agent}" is no agent; write class, provider '
            'and type, such as "ocf:heartbeat:nginx"',
        )
    if service.notify and not service.promotable:
        issues.error(
            (*path, "notify"),
            "is for replicas, and this service has none; remove it, or write promotable = true",
        )
    if service.check_level < 0:
        issues.error(
            (*path, "check_level"),
            f"{service.check_level} is negative; write 0, or a "
            "level that the agent's documentation names, such as 10",
        )


_CHECKS = {"hook": _hook, "systemd": _systemd, "ocf": _ocf}


def _limits(service: Service, path: KeyPath, issues: Issues) -> None:
    for key in (*(f"{action}_timeout" for action in COMMANDS), "window"):
        _positive(service, key, path, issues)
    if service.monitor is not None:
        for key in ("interval", "timeout"):
            _positive(service.monitor, key, (*path, "monitor"), issues)
    if service.restarts < 0:
        issues.error(
            (*path, "restarts"),
            f"{service.restarts} is negative; write 0 to move the group at the first failure",
        )


def _positive(table: Service | Monitor, key: str, path: KeyPath, issues: Issues) -> None:
    if getattr(table, key) <= 0:
        issues.error((*path, key), f'{key} must be more than 0; write a duration such as "5s"')


def _stop_within(group: Group, path: KeyPath, issues: Issues) -> None:
    """Rule 14: how long a service may still be stopping is for its operator to say."""
    path = (*path, "stop_within")
    stopped = [service.name for service in group.service if service.actions]
    if stopped and group.fencing != "required" and not issues.is_set(path):
        issues.warn(
            path,
            f"is missing, so {', '.join(stopped)} may be started on another node "
            "while one that lost its lease is still stopping it; write the time by which "
            'it has certainly stopped, such as stop_within = "30s" (the other node waits '
            'so long), or "0s", which says that two may overlap for that time',
        )


ACTIONS = {"reboot": "", "off": ""}
PER_HOUR_MIN = 1
_FENCE_AGENT = re.compile(r"fence_\w+")
_KEY = re.compile(r"\w[\w-]*")
_SECRET = re.compile(
    r"(.*_)?(pass|token|key|community|hexadecimal_kg)"
    r"|.*(passwd|password|passphrase|secret|(api|access|secret)key)"
)
"""What Debian's 85 agents call a secret; `community` is that of SNMP, versions 1 and 2c."""
_SAID = {
    "action": "hamgr says what to do; remove it (what becomes of a node that was cut off is the "
    "key action of the table)",
    "plug": 'write it with its node: nodes = {{ {node} = "{value}" }}',
    "port": 'write it with its node: nodes = {{ {node} = "{value}" }} (the port that a device '
    "listens on is ipport)",
}
"""Options that are no one's to write, and what to do instead."""
_STORAGE = ("fence_mpath", "fence_scsi")
"""Agents that take a node's key off shared disks, and leave the node running."""


def check_fencing(document: Document, issues: Issues) -> None:
    """Note everything that is wrong with the fence devices."""
    for name, fence in document.fence.items():
        path: KeyPath = ("fence", name)
        _program(fence, path, issues)
        _device_nodes(document, fence, path, issues)
        _options(fence, path, issues)
        _secrets(fence, path, issues)
        _fencing_limits(fence, path, issues)
    _twins(document, issues)
    if document.fencing.max_per_hour < PER_HOUR_MIN:
        issues.error(
            ("fencing", "max_per_hour"),
            f"{document.fencing.max_per_hour} would let nobody be cut off; write a number from 1",
        )
    _required(document, issues)


def check_secrets(document: Document, issues: Issues) -> None:
    """Note which secrets cannot be used on this machine. Only for a document without a fault."""
    for name, fence in document.fence.items():
        for key, path in fence.secrets.items():
            try:
                read_secret(path)
            except SecretFileError as error:
                issues.unusable_file(("fence", name, "secrets", key), error)


def _program(fence: Fence, path: KeyPath, issues: Issues) -> None:
    if issues.rejected((*path, "agent")) or issues.rejected((*path, "command")):
        return
    if fence.agent and fence.command:
        issues.error(path, "has both agent and command; remove the one that shall not be used")
    elif not (fence.agent or fence.command):
        issues.error(
            (*path, "agent"),
            'is missing; write agent = "fence_ipmilan", or another '
            "of /usr/sbin/fence_*, or command = [...]",
        )
    elif fence.agent and not _FENCE_AGENT.fullmatch(fence.agent):
        issues.error(
            (*path, "agent"),
            f'"{fence.agent}" is no fence agent; write the name of '
            'one of /usr/sbin/fence_*, such as "fence_ipmilan", or a program of your '
            "own as command",
        )
    elif fence.agent in _STORAGE:
        issues.error(
            (*path, "agent"),
            f"{fence.agent} takes disks from a node and leaves it "
            "running, while hamgr takes a node that was cut off for stopped, addresses "
            "and all; write a device that switches its power",
        )


def _device_nodes(document: Document, fence: Fence, path: KeyPath, issues: Issues) -> None:
    path = (*path, "nodes")
    for name in fence.nodes:
        if name not in document.node and not issues.lost_item(("node",)):
            close = closest_match(name, document.node)
            remedy = f'did you mean "{close}"?' if close else "write a table [node.NAME] for it"
            issues.error(path, f'"{name}" is not a node that is configured; {remedy}')
    if not fence.nodes and not issues.rejected_below(path):
        issues.error(path, "is empty; name the nodes that this device can cut off")
    plugs = [plug for plug in fence.nodes.values() if plug]
    for plug in dict.fromkeys(plugs):
        if plugs.count(plug) > 1:
            issues.error(
                path,
                f'gives several nodes plug "{plug}": whoever is cut off takes '
                "the others along; give each its own, as the device calls it",
            )
    if len(fence.nodes) > 1 and not all(fence.nodes.values()):
        issues.warn(
            path,
            "names several nodes without a plug for each, so the device cannot "
            "tell them apart unless it knows them by their names here (nodename); write "
            'their plugs, such as { n1 = "3", n2 = "4" }, or a table for each',
        )


def _twins(document: Document, issues: Issues) -> None:
    """Two tables that ask the same board for two nodes: one was copied, and not changed enough."""
    asked: dict[object, tuple[str, str]] = {}
    for name, fence in document.fence.items():
        for node, plug in fence.nodes.items() if fence.agent and len(fence.nodes) == 1 else ():
            whom = (fence.agent, plug, tuple(sorted(fence.options.items())))
            twin, other = asked.setdefault(whom, (name, node))
            if other != node:
                issues.warn(
                    ("fence", name, "nodes"),
                    f"asks the same device in the same way for "
                    f"{node} as [fence.{twin}] does for {other}, so it may cut off the "
                    "wrong one; write the address or the plug that is this node's own",
                )


def _options(fence: Fence, path: KeyPath, issues: Issues) -> None:
    for key, value in fence.options.items():
        here, meant = (*path, "options", key), key.replace("-", "_").lower()
        if key in _SAID:
            node = next(iter(fence.nodes), "n1")
            issues.error(here, _SAID[key].format(node=node, value=value))
        elif _SECRET.fullmatch(meant) and value:
            # The value is not repeated: what is wrong is that it can be read.
            issues.error(
                here,
                "is a secret, and this file can be read by many and is copied to "
                "ZooKeeper; put it into a file that only root may read, write secrets = "
                f'{{ {meant} = "/etc/hamgr/{path[1]}.{meant}" }}, and remove it here',
            )
        elif not _KEY.fullmatch(key) or not value.isprintable():
            issues.error(
                here,
                "must be one line, key and value; write the option as the "
                "agent's --help calls it, with _ for -",
            )


def _secrets(fence: Fence, path: KeyPath, issues: Issues) -> None:
    for key, file in fence.secrets.items():
        here = (*path, "secrets", key)
        if key in fence.options:
            issues.error(here, "is in options as well; remove it there")
        elif key in _SAID or not _KEY.fullmatch(key):
            issues.error(
                here,
                "is no option that could be a secret; write it as the agent's "
                "--help calls it, with _ for -",
            )
        elif not file.startswith(("/", CREDENTIAL_PREFIX, CREDENTIAL_SCHEME)):
            issues.error(
                here,
                "must say where the secret is, not what it is; write the full "
                'path of a file, or "credential:NAME" for one that systemd gives the '
                "agent",
            )


def _fencing_limits(fence: Fence, path: KeyPath, issues: Issues) -> None:
    choice(ACTIONS, fence.action, (*path, "action"), issues)
    if fence.level < 1:
        issues.error(
            (*path, "level"),
            f"{fence.level} is no level; write a number from 1, which is tried first",
        )
    if fence.timeout <= 0:
        issues.error(
            (*path, "timeout"), 'timeout must be more than 0; write a duration such as "60s"'
        )
    if fence.retries < 0:
        issues.error((*path, "retries"), f"{fence.retries} is negative; write 0 to try once")


def _required(document: Document, issues: Issues) -> None:
    """Whose group needs fencing must be in reach of a device, or nobody takes over from it."""
    if issues.lost_item(("fence",)) or any(
        issues.rejected_below(("fence", name, "nodes")) for name in document.fence
    ):
        return
    reached = {node for fence in document.fence.values() for node in fence.nodes}
    wanted = [
        name
        for name, group in document.group.items()
        if group.fencing == "required" and group.mode != "clone"
    ]
    for name in wanted:
        bare = [
            node
            for node in document.group[name].nodes
            if node not in reached and node in document.node
        ]
        if bare:
            issues.error(
                ("group", name, "fencing"),
                f"no fence device cuts off "
                f"{', '.join(bare)}, so nobody would ever take over from there; write "
                f'a table [fence.NAME] with nodes = ["{bare[0]}"], or fencing = "lease"',
            )
    for name, group in document.group.items():
        bare = [node for node in group.nodes if node not in reached and node in document.node]
        for here, service in issues.items(("group", name, "service"), group.service):
            if service.on_failure == "fence" and bare:
                issues.error(
                    (*here, "on_failure"),
                    f"no fence device cuts off "
                    f"{', '.join(bare)}, so nothing would come of it there; write a "
                    f'table [fence.NAME] with nodes = ["{bare[0]}"], or on_failure = '
                    '"move"',
                )
    if document.fence and not wanted and not issues.lost_item(("group",)):
        issues.warn(
            ("fence",),
            "devices are asked where a service cannot be stopped, and no "
            'group waits for them when a node falls silent; write fencing = "required" '
            "in those that shall",
        )


PLAN_BYTES_MAX = 1_000_000
"""ZooKeeper refuses requests of more than 1,048,575 bytes (jute.maxbuffer), and drops whoever sends
them; the difference is for what else a transaction checks and writes."""

_CHOICES: dict[str, dict[str, str]] = {
    "mode": {"active-passive": "", "clone": ""},
    "fencing": {"lease": "", "required": ""},
}


def check_groups(document: Document, issues: Issues) -> None:
    """Note everything that is wrong with the groups."""
    if not document.group and not issues.rejected_below(("group",)):
        issues.warn(
            ("group",),
            "no group is configured, so nothing is guarded; write a table "
            "[group.NAME] with nodes and vips",
        )
    taken: dict[Address, str] = {
        address: f"the address of node {name}"
        for name, node in document.node.items()
        for address in node.addresses
    }
    for name, group in document.group.items():
        path: KeyPath = ("group", name)
        _group(document, group, path, issues)
        for here, vip in issues.items((*path, "vips"), group.vips):
            _vip(vip, here, issues)
            _subnet(document, group, vip, here, issues)
            if vip.address.ip in taken:
                issues.error(
                    here,
                    f'"{vip.address.ip}" is {taken[vip.address.ip]} already; a '
                    "VIP belongs to one group and to no machine: choose another",
                )
            taken.setdefault(vip.address.ip, f"a VIP of group {name}")
    _instances(document, issues)
    _units(document, issues)
    _plan_size(document, issues)


def _instances(document: Document, issues: Issues) -> None:
    """Resource agents call their files and attributes by group and service together: `instance`
    of the driver."""
    owners: dict[str, str] = {}
    for name, group in document.group.items():
        for here, service in issues.items(("group", name, "service"), group.service):
            if service.driver != "ocf":
                continue
            called = f"{name}-{service.name}"
            if called in owners:
                issues.error(
                    (*here, "name"),
                    f'"{service.name}" in group {name} is {called} to '
                    f"resource agents, and so is {owners[called]}: they would take "
                    "each other's files for their own; call it otherwise",
                )
            owners.setdefault(called, f'"{service.name}" in group {name}')


def _units(document: Document, issues: Issues) -> None:
    """A unit that two groups have on one node is stopped with the one, under the other."""
    owners: dict[str, list[tuple[str, str, Group]]] = {}
    for name, group in document.group.items():
        for here, service in issues.items(("group", name, "service"), group.service):
            others = owners.setdefault(service.unit, []) if service.unit else []
            for owner, called, other in others:
                if not {*other.nodes}.isdisjoint(group.nodes):
                    issues.error(
                        (*here, "unit"),
                        f"{service.unit} is {called} of group {owner} "
                        "already, and would be stopped with the one under the other; "
                        "name it once",
                    )
                    break
            others.append((name, service.name, group))


def check_policies(document: Document, issues: Issues) -> None:
    """Note everything that is wrong with what groups want of their places.

    Nothing is said that rests on a group or its nodes where these are wrong, or of a key twice.
    """
    # Services have no say in that, and may be wrong themselves.
    groups = {
        name: msgspec.structs.replace(group, service=()) for name, group in document.group.items()
    }
    for name, group in groups.items():
        if not _goes_back(group):
            issues.error(
                ("group", name, "failback"),
                f'"{group.failback}" is not possible; '
                'write "never", or how long the better node must have been fit, such '
                'as "after 5m"',
            )
            groups[name] = msgspec.structs.replace(group, failback="never")
    told = {fault.key for fault in issues.errors}
    nodes = tuple(dotted(("group", name, "nodes")) for name in groups)
    if issues.lost_item(("group",)):
        return
    wrong = (
        validate.find_reference_errors
        if issues.rejected_below(("group",)) or any(key.startswith(nodes) for key in told)
        else validate.find_errors
    )
    for fault in wrong(group_spec(*one) for one in groups.items()):
        path: KeyPath = ("group", fault.group, fault.key)
        if dotted(path) not in told:
            issues.error(path, fault.text)


def _goes_back(group: Group) -> bool:
    """Tell whether a group's failback can be read."""
    try:
        return group.failback == "never" or group.failback_after is not None
    except ValueError:
        return False


def _group(document: Document, group: Group, path: KeyPath, issues: Issues) -> None:
    _group_nodes(document, group, path, issues)
    for key, possible in _CHOICES.items():
        choice(possible, getattr(group, key), (*path, key), issues)
    for name, need in group.node_attributes.items():
        sign = next((sign for sign in COMPARISONS if need.startswith(sign)), "")
        if sign and parse_number(need[len(sign) :]) is None:
            issues.error(
                (*path, "node_attributes", name),
                f'"{need}" is never met: after {sign} comes a number, such as "{sign} 100"',
            )
    check_services(group, path, issues)
    if group.mode == "clone":
        _everywhere(group, path, issues)
    if not group.vips and not group.service and not issues.rejected_below(path):
        issues.error(
            path,
            "has neither vips nor a service, so there is nothing to move; "
            'write vips = ["10.0.0.100/24"], or [[group.NAME.service]]',
        )


def _plan_size(document: Document, issues: Issues) -> None:
    size = plan_bytes(document)
    if size > PLAN_BYTES_MAX:
        fit = len(document.group) * PLAN_BYTES_MAX // size - 1
        issues.error(
            ("group",),
            f"{len(document.group)} groups: their plan may come to {size:,} "
            f"bytes, and ZooKeeper takes {PLAN_BYTES_MAX:,} at once; use {fit} groups "
            "at most, shorter names, or a second cluster",
        )


def plan_bytes(document: Document) -> int:
    """Return how long the plan record of such a cluster may become, after a loss of nodes."""
    names = [*document.node, ""]
    longest = max(names, key=len)
    right = Grant(node=longest, incarnation=2**31, generation=2**31, epoch=2**40)
    reason = f"heir {longest} is withdrawn: {'w' * REASON_MAX}"
    worst = {
        name: GroupPlan(
            holder=right,
            successor=right,
            revoked=(right,),
            unclean=(right,),
            max_epoch=right.epoch,
            reason=reason,
        )
        for name in document.group
    }
    voters = Voters(number=2**31, names=(longest,) * VOTERS_MAX)
    plan = Plan(
        revision=2**31,
        by=longest,
        voters=voters,
        times=Timing(),
        groups=worst,
        standby=tuple(document.node),
    )
    return len(msgspec.json.encode(plan))


def _group_nodes(document: Document, group: Group, path: KeyPath, issues: Issues) -> None:
    path = (*path, "nodes")
    seen: set[str] = set()
    for here, name in issues.items(path, group.nodes):
        if name in seen:
            issues.error(here, f'"{name}" is named twice; name each node once')
        elif name in document.node and document.node[name].witness:
            issues.error(
                here,
                f'"{name}" is a witness, which runs no group; remove it here, or '
                f"remove witness = true from [node.{name}]",
            )
        elif name not in document.node and not issues.rejected(("node", name)):
            meant = closest_match(name, document.node)
            remedy = f'did you mean "{meant}"?' if meant else f"write a table [node.{name}]"
            issues.error(here, f'"{name}" is not configured; {remedy}')
        seen.add(name)
    if issues.rejected_below(path):
        return
    if not group.nodes:
        issues.error(
            path, "is empty; name the nodes that may run this group, the preferred one first"
        )
    elif len(group.nodes) == 1:
        issues.warn(
            path,
            f"only {group.nodes[0]} may run this group, so nothing takes over "
            "when it dies; name a second node",
        )


def _everywhere(group: Group, path: KeyPath, issues: Issues) -> None:
    """A group without an active node has nothing that only one node may have."""
    if group.vips:
        issues.error(
            (*path, "vips"),
            "cannot be on every node at once; write mode = "
            '"active-passive", or put them into a group of their own',
        )
    for key in ("fencing", "failback", "stop_within"):
        if issues.is_set((*path, key)):
            issues.warn(
                (*path, key), "says nothing for a group that runs on every node; leave it out"
            )
    for here, service in issues.items((*path, "service"), group.service):
        if service.promotable:
            issues.error(
                (*here, "promotable"),
                "needs an active node to be promoted on; write "
                'mode = "active-passive" for this group',
            )


def _vip(vip: Vip, path: KeyPath, issues: Issues) -> None:
    address, subnet = vip.address, vip.address.network
    hosts_only = subnet.prefixlen >= subnet.max_prefixlen - 1
    if not hosts_only and address.ip == subnet.network_address:
        kind = "the subnet-router anycast address" if address.version == 6 else "the network"
        issues.error(
            path,
            f'"{address}" is {kind} of its subnet, not a host; choose a free '
            f"address such as {subnet.network_address + 100}",
        )
    if not hosts_only and address.version == 4 and address.ip == subnet.broadcast_address:
        issues.error(
            path, f'"{address}" is the broadcast address of its subnet; choose a free address in it'
        )
    if address.version == 6 and address.ip.is_link_local and not vip.interface:
        issues.error(
            path,
            f'"{address}" is a link-local address, which every interface could '
            f'carry; write {{ address = "{address}", interface = "..." }}',
        )


def _subnet(document: Document, group: Group, vip: Vip, path: KeyPath, issues: Issues) -> None:
    """Warn where the interface cannot be found from the addresses that the file knows."""
    if vip.interface:
        return
    outside = [
        name
        for name in group.nodes
        if name in document.node
        and not issues.rejected_below(("node", name, "addresses"))
        and not _reaches(vip.address, document.node[name].addresses)
    ]
    if outside:
        issues.warn(
            path,
            f"no address of {', '.join(outside)} above lies in "
            f"{vip.address.network}; unless there is another in it, name the interface: "
            f'{{ address = "{vip.address}", interface = "eth0" }}',
        )


def _reaches(vip: Interface, addresses: tuple[Address, ...]) -> bool:
    return any(address in vip.network for address in addresses)


_DEVICE: KeyPath = ("watchdog", "device")
_TIMEOUT: KeyPath = ("watchdog", "timeout")


def check_watchdog(document: Document, issues: Issues) -> None:
    """Note everything that is wrong with the watchdog."""
    watchdog = document.watchdog
    if watchdog.device is None:
        if watchdog != WatchdogSettings():
            issues.error(_TIMEOUT, 'is for a device; write device = "/dev/watchdog" beside it')
        return
    if not watchdog.device.startswith("/"):
        issues.error(
            _DEVICE, f'"{watchdog.device}" is not a full path; write one such as "/dev/watchdog"'
        )
    if issues.rejected(_TIMEOUT):
        return
    if watchdog.timeout < SECOND or watchdog.timeout % SECOND:
        issues.error(
            _TIMEOUT,
            f"timeout ({watchdog.timeout}) must be a whole number of "
            'seconds, since the kernel counts it so; write "5s", "10s" or more',
        )
        return
    _against_lease(document, issues)
    for name, group in document.group.items():
        path: KeyPath = ("group", name, "stop_within")
        promised = group.mode != "clone" and group.fencing != "required"
        if promised and 0 < group.stop_within < watchdog_reset_time(watchdog.timeout):
            _against_stop(group.stop_within, watchdog.timeout, path, issues)


def _against_lease(document: Document, issues: Issues) -> None:
    shortest = 2 * document.timing.failure_timeout
    if document.watchdog.timeout < shortest:
        issues.error(
            _TIMEOUT,
            f"timeout ({document.watchdog.timeout}) must be at least twice "
            f"detection ({TimeSpan(shortest)}), or a pause that only costs the lease would "
            "cost the machine; raise timeout or lower detection",
        )


def _against_stop(promise: TimeSpan, timeout: Duration, path: KeyPath, issues: Issues) -> None:
    issues.error(
        path,
        f"stop_within ({promise}) must be 0s or at least 2.2 x timeout of [watchdog] + 1s "
        f"({TimeSpan(watchdog_reset_time(timeout))}), because another node starts the group when it has "
        "passed, and a machine that hangs must have been reset by then; raise stop_within, or "
        "lower timeout",
    )


INTERVAL_MAX, DETECTION_MAX = 10 * SECOND, 600 * SECOND
"""Beyond these nobody waits for a failover; a claim, which follows, must fit into a day too."""
SESSION_MIN = 1 * SECOND
"""A ZooKeeper server raises a shorter session to two of its ticks anyway."""

_WHY = {
    "interval": ": below it the scheduling of an ordinary kernel alone would lose leases",
    "lease": ", or one lost heartbeat stops everything; raise lease or lower interval",
    "detection": ", because an heir acts when detection has passed and the old owner must have "
    "lost its lease by then, also with a clock that is slewed; raise detection or "
    "lower lease",
    "claim": ", because it is renewed through ZooKeeper, which may need an election meanwhile; "
    "raise claim",
}
"""Why each time must be what it must be, and what to do."""

_TIMES: dict[str, KeyPath] = {
    "interval": ("heartbeat", "interval"),
    "lease": ("heartbeat", "lease"),
    "detection": ("heartbeat", "failure_timeout"),
    "claim": ("zookeeper", "lease_ttl"),
}
"""Where each time is written."""
_RESTS_ON = {
    "interval": ("interval",),
    "lease": ("lease", "interval"),
    "detection": ("detection", "lease"),
    "claim": ("claim", "detection"),
}
"""The times that the inequality of each compares: where one cannot be read, nothing is said."""


_NAME = re.compile(r"[a-z0-9][a-z0-9_.-]{0,31}")


def check(document: Document, issues: Issues) -> None:
    """Note everything that is wrong with a document beyond the form of its values."""
    _cluster(document, issues)
    _times(document, issues)
    _nodes(document, issues)
    _rings(document, issues)
    _voters(document, issues)
    check_groups(document, issues)
    check_fencing(document, issues)
    check_access(document, issues)
    check_watchdog(document, issues)
    _names(document, issues)
    check_policies(document, issues)


def _names(document: Document, issues: Issues) -> None:
    named: list[tuple[KeyPath, str]] = [(("cluster", "name"), document.cluster.name)]
    named += [(("node", name), name) for name in document.node]
    named += [(("fence", name), name) for name in document.fence]
    for name, group in document.group.items():
        named.append((("group", name), name))
        named += [
            ((*path, "name"), service.name)
            for path, service in issues.items(("group", name, "service"), group.service)
        ]
    for path, name in named:
        if not _NAME.fullmatch(name):
            issues.error(
                path,
                f'"{name}" cannot be a name; write 1 to 32 of a-z, 0-9, "-", "_" '
                'and ".", beginning with a letter or a digit',
            )


def _cluster(document: Document, issues: Issues) -> None:
    cluster = document.cluster
    if not cluster.key_file.startswith("/"):
        issues.error(
            ("cluster", "key_file"),
            f'"{cluster.key_file}" is not a full path; write '
            "one that begins with /, and the same on every node",
        )
    servers: KeyPath = ("cluster", "zookeeper")
    seen: list[Server] = []
    for path, server in issues.items(servers, cluster.zookeeper):
        if server in seen:
            issues.error(path, f'"{server}" is named twice; name each server once')
        seen.append(server)
    if issues.rejected_below(servers):
        return
    count = len(cluster.zookeeper)
    if count == 0:
        issues.error(servers, "names no server; name every server of the ensemble")
    elif count == 1:
        issues.warn(
            servers,
            "one server: nothing can be planned while it is down; an ensemble "
            "of three survives the loss of one",
        )
    elif count % 2 == 0:
        issues.warn(
            servers, f"{count} servers survive no more losses than {count - 1}; use an odd number"
        )


def _times(document: Document, issues: Issues) -> None:
    known = _known_times(document, issues)
    for name, text in timing_violations(document.timing):
        if known.issuperset(_RESTS_ON[name]):
            issues.error(_TIMES[name], text + _WHY[name])
    beat = document.heartbeat
    for name, value, longest in (
        ("interval", beat.interval, INTERVAL_MAX),
        ("detection", beat.failure_timeout or 0, DETECTION_MAX),
    ):
        if value > longest:
            issues.error(
                _TIMES[name],
                f"{name} ({value}) must be at most {TimeSpan(longest)}, since "
                f"a group is down for longer than that when its node dies; lower {name}",
            )
    if known.issuperset(_TIMES):
        _detection(document.timing, issues)
    if not 1 <= document.heartbeat.port <= 65535:
        issues.error(
            ("heartbeat", "port"),
            f"{document.heartbeat.port} is not a port; write a number between 1 and 65535",
        )
    if document.zookeeper.session_timeout < SESSION_MIN:
        issues.error(
            ("zookeeper", "session_timeout"),
            f"session ({document.zookeeper.session_timeout}) must be "
            "at least 1s, because ZooKeeper counts it in ticks; raise session (failover "
            "does not wait for it)",
        )
    _address_life(document, issues)


def _known_times(document: Document, issues: Issues) -> set[str]:
    """Return the times that the file gives, or that follow from those that it gives."""
    beat, known = document.heartbeat, set[str]()
    for name, value, follows_from in (
        ("interval", beat.interval, ()),
        ("lease", beat.lease, ("interval",)),
        ("detection", beat.failure_timeout, ("interval",)),
        ("claim", document.zookeeper.lease_ttl, ("interval", "detection")),
    ):
        given = value is not None or known.issuperset(follows_from)
        if given and not issues.rejected(_TIMES[name]):
            known.add(name)
    return known


def _detection(timing: Timing, issues: Issues) -> None:
    """A detection close above a whole number of intervals leaves the last of them no time."""
    if timing_violations(timing):
        return
    whole, rest = divmod(timing.failure_timeout, timing.interval)
    if rest * 10 < timing.interval:
        better = (timing.interval * whole + timing.interval // 2) // MILLISECOND
        issues.warn(
            ("heartbeat", "failure_timeout"),
            f"detection is just {whole} "
            "intervals, so a heartbeat that comes a little late counts as lost; write "
            f'"{better}ms", half an interval more',
        )


def _address_life(document: Document, issues: Issues) -> None:
    life = document.address
    if life.lifetime < SECOND or life.lifetime % SECOND:
        issues.error(
            ("address", "lifetime"),
            f"valid_lft ({life.lifetime}) must be a whole "
            'number of seconds, since the kernel counts it so; write "1s", "2s" or more',
        )
    if issues.rejected(("address", "lifetime")):
        return
    if life.renew_interval <= 0 or life.renew_interval * 3 > life.lifetime:
        issues.error(
            ("address", "renew_interval"),
            f"renewal ({life.renew_interval}) must be more than 0 and "
            f"at most a third of valid_lft ({life.lifetime}), or two late renewals "
            "would take a VIP off a healthy node; lower renewal or raise valid_lft",
        )


def _nodes(document: Document, issues: Issues) -> None:
    if not document.node and not issues.rejected_below(("node",)):
        issues.error(
            ("node",),
            "no node is configured; write a table [node.NAME] with its addresses for each",
        )
    owners: dict[object, KeyPath] = {}
    for name, node in document.node.items():
        path: KeyPath = ("node", name)
        for here, address in issues.items((*path, "addresses"), node.addresses):
            owner = owners.setdefault(address, here)
            if owner != here:
                issues.error(
                    here,
                    f'"{address}" is an address of {owner[1]} already; give '
                    "every node its own on every ring",
                )
        if not node.addresses and not issues.rejected_below((*path, "addresses")):
            issues.error(
                (*path, "addresses"),
                "is empty; give at least one address, to which the other nodes send heartbeats",
            )


def _rings(document: Document, issues: Issues) -> None:
    """Every node needs an address on every ring, of one family on each."""
    nodes = {
        name: node.addresses
        for name, node in document.node.items()
        if node.addresses and not issues.rejected_below(("node", name, "addresses"))
    }
    usual = Counter(len(addresses) for addresses in nodes.values()).most_common(1)
    for name, addresses in nodes.items():
        if len(addresses) != usual[0][0]:
            issues.error(
                ("node", name, "addresses"),
                f"lists {len(addresses)}, where the "
                f"others list {usual[0][0]}; the n-th address of each node forms ring "
                "n, so give every node equally many",
            )
    _loopback(document, issues)
    first: dict[int, int] = {}
    for name, node in document.node.items():
        for path, address in issues.items(("node", name, "addresses"), node.addresses):
            at = int(path[-1])
            if first.setdefault(at, address.version) != address.version:
                issues.error(
                    path,
                    f'"{address}" is IPv{address.version}, where ring {at + 1} '
                    f"is IPv{first[at]}; list the addresses of each node in the same "
                    "order",
                )


def _loopback(document: Document, issues: Issues) -> None:
    """On loopback a node reaches itself alone: all nodes of a ring live there, or none does."""
    found: dict[int, list[tuple[KeyPath, Address]]] = {}
    for name, node in document.node.items():
        for path, address in issues.items(("node", name, "addresses"), node.addresses):
            found.setdefault(int(path[-1]), []).append((path, address))
    for ring in found.values():
        if not all(address.is_loopback for _, address in ring):
            for path, address in ring:
                if address.is_loopback:
                    issues.error(
                        path,
                        f'"{address}" reaches this machine alone, and other nodes '
                        "of this ring are elsewhere; write the address by which they "
                        "reach it",
                    )


def _voters(document: Document, issues: Issues) -> None:
    for name, node in document.node.items():
        if node.witness and not node.voter:
            issues.error(
                ("node", name, "voter"),
                "a witness that does not vote does nothing; remove voter = false, or the node",
            )
    if (
        not document.node
        or issues.lost_item(("node",))
        or any(issues.rejected(("node", name, "voter")) for name in document.node)
    ):
        return
    voters = sum(node.voter for node in document.node.values())
    if voters == 0:
        issues.error(("node",), "no node votes; remove voter = false from three of them")
    elif voters > VOTERS_MAX:
        issues.error(
            ("node",),
            f"{voters} voters: more than {VOTERS_MAX} cost heartbeats and "
            f"make nothing safer; set voter = false on {voters - VOTERS_MAX} or more",
        )
    elif frame_bytes(document.node) > BODY_MAX - ROOM_MIN:
        issues.error(
            ("node",),
            f"the names of {len(document.node)} nodes do not fit into one "
            "heartbeat; use shorter names, or fewer nodes",
        )
    elif voters == 1:
        issues.warn(("node",), "one voter: when it dies, nothing takes over; configure three")
    elif voters == 2:
        issues.warn(
            ("node",),
            "two voters: when one dies, the other has no majority and must "
            "go through ZooKeeper, which takes seconds; add a third, such as the "
            "machine of the third ZooKeeper server, with witness = true",
        )
    elif voters % 2 == 0:
        issues.warn(
            ("node",),
            f"{voters} voters survive no more losses than {voters - 1}; add "
            "a witness, or set voter = false on one",
        )
