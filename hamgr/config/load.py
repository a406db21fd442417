"""Loading of the configuration file, its canonical form, and identification of the local node."""

import os
import re
import shlex
import tomllib
from collections.abc import Iterable
from contextlib import suppress
from copy import deepcopy
from functools import cache
from hashlib import blake2b
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct, structs

from hamgr.adapters.net.source_address import source_address
from hamgr.config.apps.stored import with_current_profiles
from hamgr.config.expansion import expand
from hamgr.config.local_files import check_commands, check_service_secrets
from hamgr.config.schema import Config, Constraint, Vip
from hamgr.config.specs import device_spec, group_specs, server_nodes
from hamgr.config.validate import check, check_files, check_secrets
from hamgr.config.validate_checks import check_health_check_files
from hamgr.drivers.settings import PlaceholderSettings
from hamgr.model.errors import HamgrError
from hamgr.model.spec import FORBIDDEN, MANDATORY, ClusterSpec, NodeSpec
from hamgr.model.types import NodeName
from hamgr.options.convert import convert
from hamgr.options.issues import ConfigError, ConfigIssue, Issues, closest_match
from hamgr.options.line_numbers import key_lines, syntax_issue
from hamgr.options.permissions import unsafe_path
from hamgr.options.values import Address, Command, LinkName, Plugs, TimeSpan, ZooKeeperAddress

FILE_BYTES_MAX = 384 << 10
"""JSON escaping can double the size, and the result must fit into one znode."""


def to_tables(config: Config, *, defaults: bool) -> dict[str, Any]:
    """Return the configuration as TOML-compatible tables, lists, strings and numbers.

    Keys that have their default value are included only if `defaults` is true. The derived times
    (lease, failure_timeout and lease_ttl) are always included.
    """
    tables = _plain(_with_times(config), defaults)
    assert isinstance(tables, dict), "the top level of a configuration is a table"
    return tables


def _with_times(config: Config) -> Config:
    times = config.timing
    heartbeat = structs.replace(
        config.heartbeat,
        lease=TimeSpan(times.lease),
        failure_timeout=TimeSpan(times.failure_timeout),
    )
    session = structs.replace(config.zookeeper, lease_ttl=TimeSpan(times.lease_ttl))
    return structs.replace(config, heartbeat=heartbeat, zookeeper=session)


def _plain(value: object, defaults: bool) -> Any:
    match value:
        case ZooKeeperAddress() | TimeSpan():
            return str(value)
        case LinkName():
            return dict(value) if value.nodes else value.on("") or ""
        case Vip() if not value.interface:
            return str(value.address)
        case Constraint(score=score) if score >= MANDATORY:
            return value.group
        case Command() if len(value) == 1 and shlex.split(value[0]) == [value[0]]:
            return value[0]
        case PlaceholderSettings():
            return value.table
        case Struct():
            return _table(value, defaults)
        case Plugs() if not any(value.values()):
            return [*value]
        case dict():
            return {key: _plain(item, defaults) for key, item in value.items()}
        case tuple():
            return [_plain(item, defaults) for item in value]
        case int() if value <= FORBIDDEN:
            return "never"
        case _:
            return value if isinstance(value, int | str) else str(value)  # an address or a subnet


def _table(value: Struct, defaults: bool) -> dict[str, Any]:
    table = {}
    for info in structs.fields(value):
        item = getattr(value, info.name)
        if _is_set(item) and (defaults or item != _default(info)):
            table[info.encode_name] = _plain(item, defaults)
    inlined: dict[str, Any] = table.pop(getattr(value, "INLINE", ""), {})
    return table | inlined


def _is_set(value: object) -> bool:
    """Return False for the values that stand for an omitted key, which TOML cannot express."""
    return bool(value) if isinstance(value, LinkName) else value is not None


def _default(info: structs.FieldInfo) -> Any:
    return info.default_factory() if callable(info.default_factory) else info.default


class IdentityError(HamgrError):
    """The local node cannot be identified. The message gives the cause and the remedy."""


class NoMatchingNodeError(IdentityError):
    """No configured node matches this machine. This can be temporary while the network starts."""


def identify_node(
    config: Config,
    wanted: str | None,
    hostnames: Iterable[str],
    local_addresses: Iterable[Address],
) -> NodeName:
    """Return the name of the local node: `wanted` if given, else by host name, else by address.

    `wanted` is the value of --node or HAMGR_NODE. Raises IdentityError if it is not a configured
    node or if several nodes match, and NoMatchingNodeError if no node matches.
    """
    if wanted:
        return _wanted(config, wanted)
    names = [name.lower() for name in hostnames]
    named = sorted(name for name in config.node if name.lower() in names)
    if named:
        return _single(named, f"the host names {', '.join(names)}")
    local = set(local_addresses)
    matching = [name for name, node in config.node.items() if local.intersection(node.addresses)]
    if not matching:
        raise NoMatchingNodeError(
            f"no configured node is named {' or '.join(names) or 'like this host'} or has an "
            f"address of this machine (nodes: {', '.join(config.node)})",
            "use --node NAME, set HAMGR_NODE, or wait until the address is up",
        )
    return _single(matching, "the addresses of this machine")


def host_names() -> tuple[str, ...]:
    """Return the kernel's host name in full and short form, without querying DNS."""
    full = os.uname().nodename
    return tuple(dict.fromkeys((full, full.partition(".")[0])))


def local_node_addresses(config: Config) -> tuple[Address, ...]:
    """Return the configured node addresses that exist in this network namespace."""
    return tuple(
        address for node in config.node.values() for address in node.addresses if _is_here(address)
    )


def _wanted(config: Config, wanted: str) -> NodeName:
    if wanted not in config.node:
        suggestion = closest_match(wanted, config.node)
        hint = f'; did you mean "{suggestion}"?' if suggestion else ""
        raise IdentityError(f'no node is named "{wanted}"{hint} (nodes: {", ".join(config.node)})')
    return wanted


def _single(matches: list[NodeName], criterion: str) -> NodeName:
    if len(matches) > 1:
        raise IdentityError(
            f"{criterion} match several nodes ({', '.join(matches)})",
            "use --node NAME or set HAMGR_NODE",
        )
    return matches[0]


def _is_here(address: Address) -> bool:
    """Return whether `address` is local, by checking the source address of the route to it.

    This sends no packet. Unlike bind(), it is not affected by ip_nonlocal_bind.
    """
    return source_address(str(address)) == str(address)


DEFAULT_FILE = "/etc/hamgr/hamgr.toml"


class ParseResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of reading a configuration: its text, errors, warnings and, if valid, value."""

    config: Config | None
    text: str = ""
    errors: tuple[ConfigIssue, ...] = ()
    warnings: tuple[ConfigIssue, ...] = ()
    refusals: tuple[ConfigIssue, ...] = ()
    """The warnings about unsafe settings, which only an applied configuration may have."""

    def as_proposal(self, applied: "ParseResult | None" = None) -> "ParseResult":
        """Return the result with an error for each refusal that `applied` does not have too."""
        known = {issue.text for issue in applied.refusals} if applied else set()
        new = [issue for issue in self.refusals if issue.text not in known]
        return structs.replace(
            self,
            config=None if new else self.config,
            errors=(*self.errors, *new),
            warnings=tuple(issue for issue in self.warnings if issue not in new),
            refusals=tuple(issue for issue in self.refusals if issue not in new),
        )


def load(path: str | Path, *, files: bool = False) -> Config:
    """Return the configuration in a file. Raises ConfigError with all errors if it is invalid."""
    reading = read(path, files=files)
    if reading.config is None:
        raise ConfigError(str(path), reading.errors)
    return reading.config


def read(
    path: str | Path,
    *,
    files: bool = False,
    agent: bool = True,
    placeholders: bool = False,
    profiles: bool = False,
) -> ParseResult:
    """Read and validate a configuration file. An unreadable file is reported as an error.

    If `files` is true, also check the local files that it names, except the cluster key. If `agent`
    is false, a systemd credential that is not visible causes only a warning. If `placeholders` is
    true, a missing or broken driver is not an error, and a placeholder whose actions all fail takes
    its place. If `profiles` is true, the result has the profiles as they now are on this machine.
    """
    try:
        text = Path(path).read_bytes().decode()
    except OSError as error:
        return _failed(ConfigIssue(line=None, key="", text=f"cannot be read: {error.strerror}"))
    except UnicodeDecodeError as error:
        line = error.object[: error.start].count(b"\n") + 1
        return _failed(
            ConfigIssue(
                line=line,
                key="",
                text="not valid TOML: this line is not UTF-8; save the file in that encoding",
            )
        )
    if files and (problem := unsafe_path(str(path))):
        message = f"the file is not trusted, because it names commands that run as root: {problem}"
        return _failed(ConfigIssue(line=None, key="", text=message))
    text, missing = with_current_profiles(text) if profiles else (text, {})
    for name, cause in missing.items():
        number = key_lines(text).get(("app", name, "profile"))
        return _failed(ConfigIssue(line=number, key=f"app.{name}.profile", text=cause))
    return parse(text, files=files, agent=agent, placeholders=placeholders)


def parse(
    text: str, *, files: bool = False, agent: bool = True, placeholders: bool = False
) -> ParseResult:
    """Parse and validate configuration text. Never raises. The options are those of `read`."""
    if (size := len(text.encode(errors="replace"))) > FILE_BYTES_MAX:
        message = (
            f"the file has {size >> 10} KiB, but at most {FILE_BYTES_MAX >> 10} KiB can be stored "
            "in ZooKeeper; remove comments, or move groups to a second cluster"
        )
        return _failed(ConfigIssue(line=None, key="", text=message))
    try:
        return _parsed(text, files, agent, placeholders)
    except RecursionError:
        return _failed(
            ConfigIssue(
                line=None,
                key="",
                text="not valid TOML: lists or tables are nested too deeply; see "
                "docs/reference/configuration.md for the expected structure",
            )
        )


def _parsed(text: str, files: bool, agent: bool, placeholders: bool) -> ParseResult:
    try:
        tree = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        return _failed(syntax_issue(text, error))
    except ValueError:  # tomllib lets the digit limit of int() escape as ValueError.
        return _failed(
            ConfigIssue(
                line=None,
                key="",
                text="not valid TOML: a number has too many digits; put strings in quotes",
            )
        )
    lines = cache(lambda: key_lines(text))
    replaced = dict[str, str]()
    is_preview = True  # The mistakes in an application must show before it is installed.
    while True:  # One broken driver can hide another, so repeat until no new one is found.
        expanded = deepcopy(tree) if "app" in tree else tree
        issues = Issues(expanded, lines, agent=agent, placeholders=replaced)
        is_complete = expand(expanded, issues, is_preview=is_preview)
        config = convert(Config, expanded, issues)
        if config is not None:
            check(config, issues)
        if placeholders and not issues.broken_drivers.keys() <= replaced.keys():
            replaced |= issues.broken_drivers
        elif is_preview and not (is_complete or issues.errors):
            is_preview = False
        else:
            break
    if config is not None and files and not issues.errors:
        check_files(config, issues)
        check_secrets(config, issues)
        check_health_check_files(config, issues)
        check_service_secrets(config, issues)
        check_commands(config, issues)
    return ParseResult(
        config=None if issues.errors else config,
        text=text,
        errors=issues.errors,
        warnings=issues.warnings,
        refusals=issues.refusals,
    )


_PROFILE_TABLE = re.compile(r"(?m)^[ \t]*(\[server\b|\[?health\b)")
_SAMPLE_CLUSTER = """
cluster = { name = "a", zookeeper = ["192.0.2.1"], key_file = "/key" }
node.a.addresses = ["192.0.2.1"]
node.b.addresses = ["192.0.2.2"]
node.c.addresses = ["192.0.2.3"]
app.crm.address = "192.0.2.100/24"
app.crm.profile = """


def profile_errors(path: Path) -> tuple[ConfigIssue, ...] | None:
    """Return the errors of a profile in a sample cluster, or None if the file is no profile."""
    with suppress(OSError, UnicodeDecodeError):
        text = path.read_text()
        if _PROFILE_TABLE.search(text) and "[cluster]" not in text:
            name = msgspec.json.encode(str(path.absolute())).decode()
            text, missing = with_current_profiles(_SAMPLE_CLUSTER + name)
            errors = [ConfigIssue(line=None, key="", text=error) for error in missing.values()]
            errors += parse(text).errors
            return tuple(each if each.file else structs.replace(each, line=None) for each in errors)
    return None


def cluster_spec(config: Config) -> ClusterSpec:
    """Return the parts of the configuration that the engine needs, with times in nanoseconds."""
    return ClusterSpec(
        name=config.cluster.name,
        nodes=tuple(
            NodeSpec(
                name=name,
                voter=node.voter,
                witness=node.witness,
                standby_after_fencing=node.standby_after_fencing,
                attributes=dict(node.attributes),
            )
            for name, node in config.node.items()
        ),
        groups=group_specs(config),
        devices=tuple(device_spec(name, fence) for name, fence in config.fence.items()),
        fences_per_hour=config.fencing.max_per_hour,
        priority_delay=int(config.fencing.priority_delay),
        timing=config.timing,
        servers=server_nodes(config),
    )


def digest(config: Config) -> str:
    """Return a 16-digit hexadecimal digest that is equal for equivalent configurations.

    Comments, key order, the spelling of values and explicit defaults do not affect it. A newer
    version that adds a key with a default therefore computes the same digest during a rolling
    upgrade.
    """
    canonical = msgspec.json.encode(to_tables(config, defaults=False), order="deterministic")
    return blake2b(canonical, digest_size=8).hexdigest()


def _failed(issue: ConfigIssue) -> ParseResult:
    return ParseResult(config=None, errors=(issue,))
