"""Validation of a parsed configuration, beyond the types of its values.

Each error message states a remedy. A warning marks a setting that works but is probably a mistake.
`check` needs only the configuration. `check_files` and `check_secrets` also read local files, so
they run only on a node.
"""

import re
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime

import msgspec

from hamgr.config.jobs import check_jobs
from hamgr.config.monitoring import check_addresses, check_consul
from hamgr.config.probes import check_probes
from hamgr.config.schema import SERVER_ID_MAX, Config, Fence, Group, Service, WatchdogSettings
from hamgr.config.specs import group_spec, service_config
from hamgr.config.validate_checks import check_health_checks
from hamgr.config.validate_network import check_networks
from hamgr.config.web import check_web
from hamgr.drivers import registry
from hamgr.drivers.protocols import as_database
from hamgr.engine.attribute_rules import COMPARISONS, parse_number
from hamgr.model.heartbeat import BODY_MAX, REASON_MAX, ROOM_MIN, VOTERS_MAX, fixed_bytes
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
    expiry_notice,
    exposed_secret_message,
    is_secret,
    load_client_certificate,
    read_password,
    read_private,
    read_secret,
)
from hamgr.options.values import Address, TimeSpan, ZooKeeperAddress
from hamgr.placement import validate

FILES = ("ca_file", "cert_file", "key_file", "password_file")
PAIRS = (
    ("cert_file", "key_file"),
    ("key_file", "cert_file"),
    ("user", "password_file"),
    ("password_file", "user"),
)
_CHROOT = re.compile(r"(?!/zookeeper(/|$))(/(?!\.\.?(/|$))[!-.0-~]+)+")
_USER = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")


def check_access(config: Config, issues: Issues) -> None:
    """Check that the TLS and login keys of [zookeeper] are complete and consistent."""
    zookeeper = config.zookeeper
    given = {name for name in (*FILES, "user") if getattr(zookeeper, name) is not None}
    for name in FILES:
        path = getattr(zookeeper, name)
        if path is not None and not path.startswith(("/", CREDENTIAL_PREFIX)):
            issues.reject(
                _zookeeper_key(name),
                f'"{path}" is not an absolute path; begin it with /, or with %d/ for a '
                "systemd credential",
            )
    for name, other in PAIRS:
        if name in given and other not in given:
            issues.error(
                _zookeeper_key(name), f"has no effect without {other}; add it, or remove {name}"
            )
    for name in ("cert_file", "key_file"):
        if name in given and "ca_file" not in given:
            issues.error(
                _zookeeper_key(name),
                f"has no effect without ca_file, which enables TLS; add it, or remove {name}",
            )
    if zookeeper.user is not None and not _USER.fullmatch(zookeeper.user):
        issues.reject(
            _zookeeper_key("user"),
            f'"{zookeeper.user}" is not a valid ZooKeeper user name; use only '
            'letters, digits, "_", "." and "-"',
        )
    if zookeeper.chroot is not None and not _CHROOT.fullmatch(zookeeper.chroot):
        issues.error(
            _zookeeper_key("chroot"),
            f'"{zookeeper.chroot}" is not a valid chroot; write a path such as "/teams/crm", '
            "outside /zookeeper and without a trailing slash",
        )
    if zookeeper.set_acls and "user" not in given:
        issues.error(
            _zookeeper_key("set_acls"),
            "has no effect without user; add user and password_file, or remove set_acls",
        )
    if "user" in given and "ca_file" not in given:
        issues.warn(
            _zookeeper_key("user"),
            "logs in without TLS, so an attacker on the network could take over the "
            "session; add ca_file",
        )


def check_files(config: Config, issues: Issues) -> None:
    """Check the local files that [zookeeper] names. The configuration must be valid otherwise."""
    zookeeper = config.zookeeper
    ca_file = zookeeper.ca_file
    cert_file = zookeeper.cert_file
    key_file = zookeeper.key_file
    if ca_file is not None and _usable(issues, "ca_file", lambda: context_with_ca(ca_file)):
        _warn_if_expiring(issues, "ca_file", ca_file)
    if cert_file is not None and key_file is not None:
        if _usable(issues, "cert_file", lambda: expiry_dates(cert_file)):
            _warn_if_expiring(issues, "cert_file", cert_file)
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
                _zookeeper_key("password_file"),
                f"{password_file}: a password of {length} characters can be guessed from a "
                f"captured login; use at least {PASSWORD_LENGTH_MIN} (openssl rand -hex 24)",
            )


def _usable(issues: Issues, name: str, read: Callable[[], object]) -> bool:
    try:
        read()
    except SecretFileError as error:
        issues.unusable_file(_zookeeper_key(name), error)
        return False
    return True


def _warn_if_expiring(issues: Issues, name: str, file: str) -> None:
    """Warn about each certificate in a file that has expired or will expire soon.

    A file can hold several certificates: the old and new CA during a rotation, or a chain.
    """
    expiries = expiry_dates(file)
    for position, end in enumerate(expiries, 1):
        if when := expiry_notice(end, datetime.now(UTC)):
            several = len(expiries) > 1
            which = f"certificate {position} of {len(expiries)} " if several else ""
            or_else = ", or remove it if it has been replaced" if several else ""
            issues.warn(
                _zookeeper_key(name),
                f"{file}: {which}{when}; ZooKeeper connections that depend on it fail after that "
                f"time, so renew it (docs/how-to/secrets.md){or_else}",
            )


def _zookeeper_key(name: str) -> KeyPath:
    return ("zookeeper", name)


def check_services(group: Group, path: KeyPath, issues: Issues) -> None:
    """Check the keys that all services have, whatever their driver."""
    names: set[str] = set()
    for here, service in issues.items((*path, "service"), group.service):
        if service.name and service.name in names:
            issues.error(
                (*here, "name"),
                f'another service of this group is already named "{service.name}"; rename one',
            )
        names.add(service.name)
        if service.settings is not None:
            _driver_capabilities(service, here, issues)
    _self_electing_services(group, path, issues)


def _self_electing_services(group: Group, path: KeyPath, issues: Issues) -> None:
    services = [
        (here, service)
        for here, service in issues.items((*path, "service"), group.service)
        if service.settings is not None and service.promotable
    ]
    for here, service in services:
        if as_database(service.driver_class).self_electing and len(services) > 1:
            issues.error(
                (*here, "promotable"),
                "the group follows the primary that this database elects, so it cannot have "
                "another promotable service; use a separate group",
            )
        if as_database(service.driver_class).self_electing and service.after_vips:
            issues.error((*here, "after_vips"), "would put the VIPs on a replica; remove the key")


def _driver_capabilities(service: Service, path: KeyPath, issues: Issues) -> None:
    driver = service.driver_class
    if service.promotable and not driver.supports_promotion:
        issues.error(
            (*path, "promotable"),
            f'driver "{service.driver}" does not support promotion; use a group with '
            'mode = "clone", or another driver',
        )
    if service.secrets and not driver.accepts_secrets:
        issues.error(
            (*path, "secrets"),
            f'driver "{service.driver}" cannot pass secrets to its services; remove the key, and '
            "let the service read them itself, for example with LoadCredential= in its unit",
        )
    _named_secrets(service.secrets, path, issues)
    monitor = service.monitor
    if monitor is not None and monitor.command and not driver.accepts_monitor_command:
        issues.error(
            (*path, "monitor"),
            f'driver "{service.driver}" has its own health check; remove the monitor\'s command',
        )


CLEANUP_TIME = TimeSpan(15 * SECOND)
"""Covers WatchdogSec and TimeoutAbortSec of hamgr.service, and the start of its cleanup."""


def moves_before_cleanup(config: Config, name: str) -> bool:
    """Return whether a successor relies on the deadman's kill alone if an agent freezes."""
    return config.group[name].fencing != "required" and 0 < config.stop_within(name) < CLEANUP_TIME


def late_starts(config: Config, name: str) -> list[str]:
    """Describe each service of a group that can start processes after `stop_within` (rule 14.7)."""
    group = config.group[name]
    if not moves_before_cleanup(config, name):
        return []
    return [
        f"{name}/{each.name} can have processes until systemd has ended a frozen agent, so they "
        f"could run on two nodes; set stop_within to {CLEANUP_TIME} or more, or set fencing = "
        '"required"'
        for each in group.service
        if each.settings is not None and each.driver_class.survives_kill(each.settings)
    ]


def check_stop_within(config: Config, issues: Issues) -> None:
    """Reject a `stop_within` that a driver cannot meet, and point out a derived one (rule 14.1)."""
    for name, group in config.group.items():
        path: KeyPath = ("group", name, "stop_within")
        wait = config.stop_within(name)
        needed = sum(service.declared_stop_time or 0 for service in group.service)
        if group.stop_within is not None and wait < needed and group.fencing != "required":
            issues.error(
                path,
                f"is less than the {TimeSpan(needed)} in which a former primary can still accept "
                'writes; remove the key, raise it, or set fencing = "required"',
            )
        for error in late_starts(config, name):
            issues.refuse(path, error)
        is_declared = all(service.declared_stop_time is not None for service in group.service)
        if wait and group.fencing != "required" and not (is_declared or issues.is_set(path)):
            issues.warn(
                path,
                f"is not set, so a failover after a crash waits {TimeSpan(wait)} for the services' "
                'stop timeouts; set the longest real stop time, such as stop_within = "10s", or '
                'fencing = "required"',
            )


_FENCE_AGENT = re.compile(r"fence_\w+")
_KEY = re.compile(r"\w[\w-]*")
_RESERVED_OPTIONS = {
    "action": "is set by hamgr; remove it, and use the device's own `action` key to choose "
    "between reboot and off",
    "plug": 'is set per node; write nodes = {{ {node} = "{value}" }} instead',
    "port": 'is set per node; write nodes = {{ {node} = "{value}" }} instead, or use ipport '
    "for the TCP or UDP port of the device",
}
"""Fence agent options that hamgr sets itself, with the error message for each."""
_STORAGE_AGENTS = ("fence_mpath", "fence_scsi")
"""Fence agents that revoke access to shared disks but leave the node running."""


def check_fencing(config: Config, issues: Issues) -> None:
    """Check the fence devices and the [fencing] table."""
    for name, fence in config.fence.items():
        path: KeyPath = ("fence", name)
        _program(fence, path, issues)
        _device_nodes(config, fence, path, issues)
        _options(fence, path, issues)
        _secrets(fence, path, issues)
    _duplicate_devices(config, issues)
    _fence_coverage(config, issues)


def check_secrets(config: Config, issues: Issues) -> None:
    """Check the local secret files of fence devices. The configuration must be valid otherwise."""
    for name, fence in config.fence.items():
        for key, path in fence.secrets.items():
            try:
                read_secret(path)
            except SecretFileError as error:
                issues.unusable_file(("fence", name, "secrets", key), error)


def _program(fence: Fence, path: KeyPath, issues: Issues) -> None:
    if issues.rejected((*path, "agent")) or issues.rejected((*path, "command")):
        return
    if fence.agent and fence.command:
        issues.error(path, "has both agent and command; remove one of them")
    elif not (fence.agent or fence.command):
        issues.error(
            (*path, "agent"),
            'is missing; write agent = "fence_ipmilan" (or another agent from '
            "/usr/sbin/fence_*), or command = [...]",
        )
    elif fence.agent and not _FENCE_AGENT.fullmatch(fence.agent):
        issues.error(
            (*path, "agent"),
            f'"{fence.agent}" is not a fence agent; name one of /usr/sbin/fence_*, such as '
            '"fence_ipmilan", or use command for a custom program',
        )
    elif fence.agent in _STORAGE_AGENTS:
        issues.error(
            (*path, "agent"),
            f"{fence.agent} only revokes disk access, so the fenced node would keep its VIPs "
            "and services; use a device that switches its power",
        )


def _device_nodes(config: Config, fence: Fence, path: KeyPath, issues: Issues) -> None:
    path = (*path, "nodes")
    for name in fence.nodes:
        if name not in config.node and not issues.lost_item(("node",)):
            suggestion = closest_match(name, config.node)
            remedy = (
                f'did you mean "{suggestion}"?'
                if suggestion
                else "write a table [node.NAME] for it"
            )
            issues.error(path, f'"{name}" is not a configured node; {remedy}')
    if not fence.nodes and not issues.rejected_below(path):
        issues.error(path, "is empty; name the nodes that this device can fence")
    plugs = [plug for plug in fence.nodes.values() if plug]
    for plug in dict.fromkeys(plugs):
        if plugs.count(plug) > 1:
            issues.error(
                path,
                f'several nodes have plug "{plug}", so fencing one would power off the others; '
                "give each node its own plug",
            )
    if len(fence.nodes) > 1 and not all(fence.nodes.values()):
        issues.warn(
            path,
            "names several nodes without plugs, so the device cannot tell them apart unless it "
            'knows their node names; give the plugs, such as { n1 = "3", n2 = "4" }',
        )


def _duplicate_devices(config: Config, issues: Issues) -> None:
    """Warn if two devices for different nodes have equal settings, which suggests a copy error."""
    seen: dict[object, tuple[str, str]] = {}
    for name, fence in config.fence.items():
        for node, plug in fence.nodes.items() if fence.agent and len(fence.nodes) == 1 else ():
            settings = (fence.agent, plug, tuple(sorted(fence.options.items())))
            first_device, other = seen.setdefault(settings, (name, node))
            if other != node:
                issues.warn(
                    ("fence", name, "nodes"),
                    f"has the same settings for {node} as [fence.{first_device}] has for "
                    f"{other}, so it "
                    "may fence the wrong node; correct the address or the plug",
                )


def _options(fence: Fence, path: KeyPath, issues: Issues) -> None:
    for key, value in fence.options.items():
        here = (*path, "options", key)
        normalized = key.replace("-", "_").lower()
        if key in _RESERVED_OPTIONS:
            node = next(iter(fence.nodes), "n1")
            issues.error(here, _RESERVED_OPTIONS[key].format(node=node, value=value))
        elif is_secret(key, value):
            issues.error(here, exposed_secret_message(normalized, f"{path[1]}.{normalized}"))
        elif not _KEY.fullmatch(key) or not value.isprintable():
            issues.error(
                here,
                "has an invalid name or a value that is not one line; name the option as in the "
                "agent's --help, with _ for -",
            )


def _secrets(fence: Fence, path: KeyPath, issues: Issues) -> None:
    for key, file in fence.secrets.items():
        here = (*path, "secrets", key)
        if key in fence.options:
            issues.error(here, "is in options as well; remove it there")
        elif key in _RESERVED_OPTIONS or not _KEY.fullmatch(key):
            issues.error(
                here,
                "is not a valid name for a secret option; name the option as in the agent's "
                "--help, with _ for -",
            )
        else:
            _secret_location(file, here, issues)


def _named_secrets(secrets: dict[str, str], path: KeyPath, issues: Issues) -> None:
    for key, file in secrets.items():
        if not (key.isascii() and key.isidentifier()):
            issues.error((*path, "secrets", key), "is not a valid name; use letters, digits and _")
        _secret_location(file, (*path, "secrets", key), issues)


def _secret_location(file: str, path: KeyPath, issues: Issues) -> None:
    if not file.startswith(("/", CREDENTIAL_PREFIX, CREDENTIAL_SCHEME)):
        issues.error(
            path,
            "must give the location of the secret, not its value; write the absolute path "
            'of a file, or "credential:NAME" for a systemd credential',
        )


def _fence_coverage(config: Config, issues: Issues) -> None:
    """Check that each node of a group that needs fencing has a fence device."""
    if issues.lost_item(("fence",)) or any(
        issues.rejected_below(("fence", name, "nodes")) for name in config.fence
    ):
        return
    covered = {node for fence in config.fence.values() for node in fence.nodes}
    fenced_groups = [
        name
        for name, group in config.group.items()
        if group.fencing == "required" and group.mode != "clone"
    ]
    for name in fenced_groups:
        uncovered = [
            node for node in config.group[name].nodes if node not in covered and node in config.node
        ]
        if uncovered:
            issues.error(
                ("group", name, "fencing"),
                f"no fence device covers {', '.join(uncovered)}, so the group could never fail "
                "over "
                f'from there; add a [fence.NAME] table with nodes = ["{uncovered[0]}"], or set '
                'fencing = "lease"',
            )
    for name, group in config.group.items():
        uncovered = [node for node in group.nodes if node not in covered and node in config.node]
        for here, service in issues.items(("group", name, "service"), group.service):
            if service.on_failure == "fence" and uncovered:
                issues.error(
                    (*here, "on_failure"),
                    f"no fence device covers {', '.join(uncovered)}; add a [fence.NAME] table with "
                    f'nodes = ["{uncovered[0]}"], or set on_failure = "move"',
                )
    if config.fence and not fenced_groups and not issues.lost_item(("group",)):
        issues.warn(
            ("fence",),
            "no group waits for fencing when a node becomes unreachable, so the devices are used "
            'only after a failed stop; set fencing = "required" in the groups that should wait',
        )


PLAN_BYTES_MAX = 1_000_000
"""ZooKeeper disconnects a client whose request exceeds 1,048,575 bytes (jute.maxbuffer). The margin
is for the other operations of the transaction.
"""


def check_groups(config: Config, issues: Issues) -> None:
    """Check each group, and check that no two groups share a VIP or a service."""
    if not (config.group or config.app) and not issues.rejected_below(("group",)):
        issues.warn(
            ("group",),
            "no group is configured, so hamgr manages nothing; run `hamgr app install`, or add a "
            "[group.NAME] table with nodes and vips",
        )
    for name, group in config.group.items():
        path: KeyPath = ("group", name)
        _group(config, group, path, issues)
    check_networks(config, issues)
    _driver_settings(config, issues)
    _plan_size(config, issues)


def _driver_settings(config: Config, issues: Issues) -> None:
    """Let each driver validate all of its services."""
    services = (
        service_config(config, name, service, path)
        for name, group in config.group.items()
        for path, service in issues.items(("group", name, "service"), group.service)
        if service.settings is not None
    )
    for driver, configs in registry.by_driver(services).items():
        try:
            registry.resolve(driver).validate(configs, issues)
        except Exception as error:  # third-party code can raise anything
            message = registry.describe_exception(driver, "validate its services", error)
            issues.reject_driver(configs[0].path, driver, message)


def _drivers_describe_services(config: Config, issues: Issues) -> bool:
    """Return whether the driver methods that other code calls unguarded work for every service."""
    is_usable = True
    for name, group in config.group.items():
        for path, service in issues.items(("group", name, "service"), group.service):
            if service.settings is None:
                continue
            try:
                service_config(config, name, service)
                hash(service.driver_class.identity(service.settings))
            except Exception as error:  # third-party code can raise anything
                message = registry.describe_exception(service.driver, "describe a service", error)
                issues.reject_driver(path, service.driver, message)
                is_usable = False
    return is_usable


def check_policies(config: Config, issues: Issues) -> None:
    """Check the placement rules of the groups.

    Checks that depend on an invalid group or node list are skipped, and no key is reported twice.
    """
    # Services do not affect placement rules, and may themselves be invalid.
    groups = {
        name: msgspec.structs.replace(group, service=()) for name, group in config.group.items()
    }
    for name, group in groups.items():
        if not _has_valid_failback(group):
            issues.error(
                ("group", name, "failback"),
                f'"{group.failback}" is not valid; write "never", or the time for which the '
                'preferred node must have been eligible, such as "after 5m"',
            )
            groups[name] = msgspec.structs.replace(group, failback="never")
    reported = {error.key for error in issues.errors}
    nodes = tuple(dotted(("group", name, "nodes")) for name in groups)
    if issues.lost_item(("group",)):
        return
    find_errors = (
        validate.find_reference_errors
        if issues.rejected_below(("group",)) or any(key.startswith(nodes) for key in reported)
        else validate.find_errors
    )
    for error in find_errors(group_spec(*item) for item in groups.items()):
        path: KeyPath = ("group", error.group, error.key)
        if dotted(path) not in reported:
            issues.error(path, error.text)


def _has_valid_failback(group: Group) -> bool:
    """Return whether the group's `failback` value can be parsed."""
    try:
        return group.failback == "never" or group.failback_after is not None
    except ValueError:
        return False


def _group(config: Config, group: Group, path: KeyPath, issues: Issues) -> None:
    _group_nodes(config, group, path, issues)
    for name, rule in group.node_attributes.items():
        sign = next((sign for sign in COMPARISONS if rule.startswith(sign)), "")
        if sign and parse_number(rule[len(sign) :]) is None:
            issues.error(
                (*path, "node_attributes", name),
                f'"{rule}" is not valid: {sign} must be followed by a number, as in "{sign} 100"',
            )
    check_services(group, path, issues)
    for here, job in issues.items((*path, "job"), group.job):
        _named_secrets(job.secrets, here, issues)
    if group.mode == "clone":
        _clone(group, path, issues)
    backup_groups = [f"{name}-backup" for name, app in config.app.items() if app.backup]
    has_job = group.job or path[-1] in backup_groups
    if not (group.vips or group.service or has_job) and not issues.rejected_below(path):
        issues.error(
            path,
            "has neither vips nor a service, so there is nothing to move; "
            'write vips = ["10.0.0.100/24"], or [[group.NAME.service]]',
        )


def _plan_size(config: Config, issues: Issues) -> None:
    size = plan_bytes(config)
    if size > PLAN_BYTES_MAX:
        fit = len(config.group) * PLAN_BYTES_MAX // size - 1
        issues.error(
            ("group",),
            f"{len(config.group)} groups need a plan of up to {size:,} bytes, but ZooKeeper "
            f"accepts only {PLAN_BYTES_MAX:,}; use {fit} groups or fewer, shorter names, or a "
            "second cluster",
        )


def plan_bytes(config: Config) -> int:
    """Return the size in bytes that the plan record can reach in the worst case."""
    names = [*config.node, ""]
    longest = max(names, key=len)
    grant = Grant(node=longest, incarnation=2**31, generation=2**31, epoch=2**40)
    reason = f"successor {longest} is revoked: {'w' * REASON_MAX}"
    worst = {
        name: GroupPlan(
            holder=grant,
            successor=grant,
            revoked=(grant,),
            unclean=(grant,),
            max_epoch=grant.epoch,
            reason=reason,
        )
        for name in config.group
    }
    voters = Voters(number=2**31, names=(longest,) * VOTERS_MAX)
    plan = Plan(
        revision=2**31,
        by=longest,
        voters=voters,
        times=Timing(),
        groups=worst,
        standby=tuple(config.node),
    )
    return len(msgspec.json.encode(plan))


def _group_nodes(config: Config, group: Group, path: KeyPath, issues: Issues) -> None:
    path = (*path, "nodes")
    seen: set[str] = set()
    for here, name in issues.items(path, group.nodes):
        if name in seen:
            issues.error(here, f'"{name}" is named twice; name each node once')
        elif name in config.node and config.node[name].witness:
            issues.error(
                here,
                f'"{name}" is a witness, which runs no group; remove it here, or '
                f"remove witness = true from [node.{name}]",
            )
        elif name not in config.node and not issues.rejected(("node", name)):
            suggestion = closest_match(name, config.node)
            remedy = (
                f'did you mean "{suggestion}"?' if suggestion else f"write a table [node.{name}]"
            )
            issues.error(here, f'"{name}" is not configured; {remedy}')
        seen.add(name)
    if issues.rejected_below(path):
        return
    if not group.nodes:
        issues.error(
            path, "is empty; name the nodes that may run this group, the preferred one first"
        )
    elif len(group.nodes) == 1 and not config.has_one_node:
        issues.warn(
            path,
            f"only {group.nodes[0]} can run this group, so it cannot fail over; add a second node",
        )


def _clone(group: Group, path: KeyPath, issues: Issues) -> None:
    """Check that a clone group uses no setting that needs a single holder."""
    if group.vips:
        issues.error(
            (*path, "vips"),
            "a clone group runs on all of its nodes and cannot have VIPs; set mode = "
            '"active-passive", or move the VIPs to a separate group',
        )
    for key in ("fencing", "failback", "stop_within"):
        if issues.is_set((*path, key)):
            issues.warn((*path, key), "has no effect in a clone group; remove it")
    for here, service in issues.items((*path, "service"), group.service):
        if service.promotable:
            issues.error(
                (*here, "promotable"),
                'is not possible in a clone group; set mode = "active-passive" for this group',
            )


_TIMEOUT: KeyPath = ("watchdog", "timeout")


def check_watchdog(config: Config, issues: Issues) -> None:
    """Check the watchdog device, and its timeout against failure_timeout and stop_within."""
    watchdog = config.watchdog
    if watchdog.device is None:
        if watchdog != WatchdogSettings():
            issues.error(_TIMEOUT, 'has no effect without a device; add device = "/dev/watchdog"')
        return
    if issues.rejected(_TIMEOUT):
        return
    if watchdog.timeout < SECOND or watchdog.timeout % SECOND:
        issues.error(
            _TIMEOUT,
            f'timeout ({watchdog.timeout}) must be a whole number of seconds, such as "10s"',
        )
        return
    _watchdog_minimum(config, issues)
    for name, group in config.group.items():
        path: KeyPath = ("group", name, "stop_within")
        bounded = group.mode != "clone" and group.fencing != "required"
        limit = TimeSpan(config.stop_within(name))
        if bounded and 0 < limit < watchdog_reset_time(watchdog.timeout):
            _stop_within_too_short(limit, watchdog.timeout, path, issues)


def _watchdog_minimum(config: Config, issues: Issues) -> None:
    shortest = 2 * config.timing.failure_timeout
    if config.watchdog.timeout < shortest:
        issues.error(
            _TIMEOUT,
            f"timeout ({config.watchdog.timeout}) must be at least twice "
            f"failure_timeout ({TimeSpan(shortest)}), or a short pause would reset the machine; "
            "raise timeout or lower failure_timeout",
        )


def _stop_within_too_short(
    stop_within: TimeSpan, timeout: Duration, path: KeyPath, issues: Issues
) -> None:
    issues.error(
        path,
        f"stop_within ({stop_within}) must be 0s or at least 2.2 x the watchdog timeout + 1s "
        f"({TimeSpan(watchdog_reset_time(timeout))}), so that a hung machine is reset before "
        "another "
        "node starts the group; raise stop_within or lower the watchdog timeout",
    )


# Upper limits. They also keep the derived lease_ttl within the longest duration, one day.
INTERVAL_MAX = 10 * SECOND
FAILURE_TIMEOUT_MAX = 600 * SECOND

INTERVAL_PER_GROUP = MILLISECOND // 2
"""With this share of the interval, 1,000 groups fail over reliably (`many_groups` benchmark)."""

_TIMING_REMEDIES = {
    "interval": ", because ordinary scheduling delays would otherwise make leases expire",
    "lease": ", or one lost heartbeat would stop all groups; raise lease or lower interval",
    "failure_timeout": ", so that the old holder's lease expires before the successor starts, "
    "even if a clock is being slewed; raise failure_timeout or lower lease",
    "lease_ttl": ", so that the lease can outlast a ZooKeeper election; raise lease_ttl",
}
"""The reason and remedy that complete the message for each violated timing rule."""

_TIMES: dict[str, KeyPath] = {
    "interval": ("heartbeat", "interval"),
    "lease": ("heartbeat", "lease"),
    "failure_timeout": ("heartbeat", "failure_timeout"),
    "lease_ttl": ("zookeeper", "lease_ttl"),
}
"""The key of each time in the file."""
_COMPARED_TIMES = {
    "interval": ("interval",),
    "lease": ("lease", "interval"),
    "failure_timeout": ("failure_timeout", "lease"),
    "lease_ttl": ("lease_ttl", "failure_timeout"),
}
"""The times that each rule compares. A rule is skipped if one of them is invalid."""


_NAME = re.compile(r"[a-z0-9][a-z0-9_.-]{0,31}")
_NODE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
"""Linux limits a host name to 64 characters (HOST_NAME_MAX in gethostname(2))."""


def check(config: Config, issues: Issues) -> None:
    """Run all checks that need only the configuration itself, recording results in `issues`."""
    if not _drivers_describe_services(config, issues):
        return
    _cluster(config, issues)
    _times(config, issues)
    _nodes(config, issues)
    _rings(config, issues)
    _voters(config, issues)
    check_groups(config, issues)
    check_health_checks(config, issues)
    check_fencing(config, issues)
    check_access(config, issues)
    check_stop_within(config, issues)
    check_watchdog(config, issues)
    check_web(config.web, issues)
    check_consul(config.consul, set(config.group), issues)
    check_addresses(config.datadog, config.log, issues)
    _names(config, issues)
    check_policies(config, issues)
    check_probes(config, issues)
    check_jobs(config, issues)


def _node_names(config: Config, issues: Issues) -> None:
    seen: dict[str, str] = {}
    for name in config.node:
        if not _NODE_NAME.fullmatch(name):
            issues.error(
                ("node", name),
                f'"{name}" is not a valid name; use a host name of 1 to 64 letters, digits, "-", '
                '"_" and ".", beginning with a letter or a digit',
            )
        elif (other := seen.setdefault(name.lower(), name)) != name:
            issues.error(
                ("node", name),
                f'"{name}" and "{other}" are the same host name, because case does not matter; '
                "rename one of the nodes",
            )


def _names(config: Config, issues: Issues) -> None:
    _node_names(config, issues)
    named: list[tuple[KeyPath, str]] = [(("cluster", "name"), config.cluster.name)]
    named += [(("fence", name), name) for name in config.fence]
    named += [(("check", name), name) for name in config.check]
    for name, group in config.group.items():
        named.append((("group", name), name))
        named += [
            ((*path, "name"), service.name)
            for path, service in issues.items(("group", name, "service"), group.service)
        ]
        jobs = issues.items(("group", name, "job"), group.job)
        named += [((*path, "name"), job.name) for path, job in jobs]
    for path, name in named:
        if not _NAME.fullmatch(name):
            issues.error(
                path,
                f'"{name}" is not a valid name; use 1 to 32 of the characters a-z, 0-9, "-", "_" '
                'and ".", beginning with a letter or a digit',
            )


def _cluster(config: Config, issues: Issues) -> None:
    cluster = config.cluster
    servers: KeyPath = ("cluster", "zookeeper")
    seen: list[ZooKeeperAddress] = []
    for path, server in issues.items(servers, cluster.zookeeper):
        if server in seen:
            issues.error(path, f'"{server}" is named twice; name each server once')
        seen.append(server)
    if issues.rejected_below(servers):
        return
    count = len(cluster.zookeeper)
    ids = cluster.zookeeper_ids
    if ids and not len(ids) == len({n for n in ids if 0 < n <= SERVER_ID_MAX}) == count:
        issues.error(
            ("cluster", "zookeeper_ids"),
            f"needs a different number from 1 to {SERVER_ID_MAX} for each of the {count} servers; "
            "restore the value that `hamgr node` wrote",
        )
    if count == 0:
        issues.error(servers, "names no server; name every server of the ensemble")
    elif count == 1 and not config.has_one_node:
        issues.warn(
            servers,
            "with one server, switchovers and configuration changes are impossible while it is "
            "down; use an ensemble of three",
        )
    elif count % 2 == 0:
        issues.warn(
            servers,
            f"{count} servers tolerate no more failures than {count - 1}; use an odd number",
        )


def _times(config: Config, issues: Issues) -> None:
    known = _known_times(config, issues)
    for name, text in timing_violations(config.timing):
        if known.issuperset(_COMPARED_TIMES[name]):
            issues.error(_TIMES[name], text + _TIMING_REMEDIES[name])
    heartbeat = config.heartbeat
    for name, value, longest in (
        ("interval", heartbeat.interval, INTERVAL_MAX),
        ("failure_timeout", heartbeat.failure_timeout or 0, FAILURE_TIMEOUT_MAX),
    ):
        if value > longest:
            issues.error(
                _TIMES[name],
                f"{name} ({value}) must be at most {TimeSpan(longest)}, because every failover "
                f"takes at least that long; lower {name}",
            )
    if known.issuperset(_TIMES):
        _warn_of_tight_timeout(config.timing, issues)
        _warn_of_many_groups(config, issues)
    _address_lifetime(config, issues)


def _known_times(config: Config, issues: Issues) -> set[str]:
    """Return the names of the times that are valid, or are derived from valid times."""
    heartbeat = config.heartbeat
    known = set[str]()
    for name, value, follows_from in (
        ("interval", heartbeat.interval, ()),
        ("lease", heartbeat.lease, ("interval",)),
        ("failure_timeout", heartbeat.failure_timeout, ("interval",)),
        ("lease_ttl", config.zookeeper.lease_ttl, ("interval", "failure_timeout")),
    ):
        given = value is not None or known.issuperset(follows_from)
        if given and not issues.rejected(_TIMES[name]):
            known.add(name)
    return known


def _warn_of_tight_timeout(timing: Timing, issues: Issues) -> None:
    """Warn if failure_timeout is so close to a multiple of the interval that jitter matters."""
    if timing_violations(timing):
        return
    whole, rest = divmod(timing.failure_timeout, timing.interval)
    if rest * 10 < timing.interval:
        better = (timing.interval * whole + timing.interval // 2) // MILLISECOND
        issues.warn(
            ("heartbeat", "failure_timeout"),
            f"failure_timeout is almost exactly {whole} intervals, so a slightly late heartbeat "
            f'counts as lost; write "{better}ms", which adds half an interval',
        )


def _warn_of_many_groups(config: Config, issues: Issues) -> None:
    """Warn if starting all groups at once can occupy an agent until its lease expires."""
    needed = len(config.group) * INTERVAL_PER_GROUP
    if config.timing.interval < needed:
        issues.warn(
            ("heartbeat", "interval"),
            f"taking over {len(config.group)} groups can delay an agent's heartbeats until its "
            f'lease expires; write interval = "{-(-needed // MILLISECOND)}ms", or put more VIPs '
            "into each group",
        )


def _address_lifetime(config: Config, issues: Issues) -> None:
    settings = config.address
    if settings.lifetime < SECOND or settings.lifetime % SECOND:
        issues.error(
            ("address", "lifetime"),
            f'lifetime ({settings.lifetime}) must be a whole number of seconds, such as "2s"',
        )
    if issues.rejected(("address", "lifetime")):
        return
    if settings.renew_interval <= 0 or settings.renew_interval * 3 > settings.lifetime:
        issues.error(
            ("address", "renew_interval"),
            f"renew_interval ({settings.renew_interval}) must be more than 0 and at most a third "
            "of "
            f"lifetime ({settings.lifetime}), or two late renewals would remove a VIP from a "
            "healthy "
            "node; lower renew_interval or raise lifetime",
        )


def _nodes(config: Config, issues: Issues) -> None:
    if not config.node and not issues.rejected_below(("node",)):
        issues.error(
            ("node",),
            "no node is configured; write a table [node.NAME] with its addresses for each",
        )
    owners: dict[object, KeyPath] = {}
    for name, node in config.node.items():
        path: KeyPath = ("node", name)
        for here, address in issues.items((*path, "addresses"), node.addresses):
            owner = owners.setdefault(address, here)
            if owner != here:
                issues.error(
                    here,
                    f'"{address}" is already an address of {owner[1]}; give each node a unique '
                    "address on each ring",
                )
        if not node.addresses and not issues.rejected_below((*path, "addresses")):
            issues.error(
                (*path, "addresses"),
                "is empty; give at least one address, to which the other nodes send heartbeats",
            )


def _rings(config: Config, issues: Issues) -> None:
    """Check that every node has an address on every ring, and that each ring has one IP family."""
    nodes = {
        name: node.addresses
        for name, node in config.node.items()
        if node.addresses and not issues.rejected_below(("node", name, "addresses"))
    }
    usual = Counter(len(addresses) for addresses in nodes.values()).most_common(1)
    for name, addresses in nodes.items():
        if len(addresses) != usual[0][0]:
            issues.error(
                ("node", name, "addresses"),
                f"this node has {len(addresses)} addresses, but the others have {usual[0][0]}; "
                "give every node one address for each ring",
            )
    _loopback(config, issues)
    first: dict[int, int] = {}
    for name, node in config.node.items():
        for path, address in issues.items(("node", name, "addresses"), node.addresses):
            at = int(path[-1])
            if first.setdefault(at, address.version) != address.version:
                issues.error(
                    path,
                    f'"{address}" is IPv{address.version}, but ring {at + 1} is IPv{first[at]}; '
                    "list the addresses of all nodes in the same order",
                )


def _loopback(config: Config, issues: Issues) -> None:
    """Check that a ring uses loopback addresses for all of its nodes or for none."""
    found: dict[int, list[tuple[KeyPath, Address]]] = {}
    for name, node in config.node.items():
        for path, address in issues.items(("node", name, "addresses"), node.addresses):
            found.setdefault(int(path[-1]), []).append((path, address))
    for ring in found.values():
        if not all(address.is_loopback for _, address in ring):
            for path, address in ring:
                if address.is_loopback:
                    issues.error(
                        path,
                        f'"{address}" is a loopback address, which the other nodes cannot reach; '
                        "write the node's address on the heartbeat network",
                    )


def _voters(config: Config, issues: Issues) -> None:
    for name, node in config.node.items():
        if node.witness and not node.voter:
            issues.error(
                ("node", name, "voter"),
                "a witness must be a voter; remove voter = false, or remove the node",
            )
    if (
        not config.node
        or issues.lost_item(("node",))
        or any(issues.rejected(("node", name, "voter")) for name in config.node)
    ):
        return
    voters = sum(node.voter for node in config.node.values())
    if voters == 0:
        issues.error(("node",), "no node is a voter; remove voter = false from three nodes")
    elif voters > VOTERS_MAX:
        issues.error(
            ("node",),
            f"{voters} voters exceed the limit of {VOTERS_MAX}; set voter = false on "
            f"{voters - VOTERS_MAX} or more nodes",
        )
    elif fixed_bytes(config.node) > BODY_MAX - ROOM_MIN:
        issues.error(
            ("node",),
            f"the names of {len(config.node)} nodes do not fit into one "
            "heartbeat; use shorter names, or fewer nodes",
        )
    elif voters == 1 and not config.has_one_node:
        issues.warn(("node",), "with one voter, its failure stops the cluster; configure three")
    elif voters == 2:
        issues.warn(
            ("node",),
            "with two voters, the survivor of a failure has no majority and must fail over "
            "through ZooKeeper, which takes seconds, and a crash of the idle node can restart the "
            "services on the other; add a third node with witness = true",
        )
    elif voters % 2 == 0:
        issues.warn(
            ("node",),
            f"{voters} voters tolerate no more failures than {voters - 1}; add "
            "a witness, or set voter = false on one",
        )
