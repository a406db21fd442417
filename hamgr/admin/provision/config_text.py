"""Composes the text of a new cluster's configuration file, or completes a given one."""

import difflib
import re
import tomllib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from hamgr.admin.provision import files, zookeeper
from hamgr.admin.provision.files import ProvisionError
from hamgr.config.load import ParseResult, parse
from hamgr.config.schema import AddressSettings, Config, HeartbeatSettings, ZooKeeperSettings
from hamgr.model.heartbeat import VOTERS_MAX
from hamgr.model.timing import timing_for_interval
from hamgr.model.types import MILLISECOND, SECOND
from hamgr.options.issues import ConfigError, ConfigIssue
from hamgr.options.values import TimeSpan, ZooKeeperAddress

PRESETS = {
    "bare-metal": HeartbeatSettings().interval,
    "virtual-machine": TimeSpan(500 * MILLISECOND),
    "emulated": TimeSpan(2 * SECOND),
}
"""The heartbeat interval of each timing preset. All other times follow from it."""
DEFAULT_NAME = "main"
SERVERS_MAX = 5
_INTERVALS_PER_SESSION = 16
_TIMING_KEYS = {
    "heartbeat": ("lease", "failure_timeout"),
    "zookeeper": ("session_timeout", "lease_ttl"),
    "address": ("lifetime", "renew_interval"),
}
"""The keys whose values follow from the interval."""
_HEADER = """\
# To change this file on all nodes, run `hamgr config edit` on one of them.
# `hamgr config show` prints all keys with their defaults.
"""
MANAGED_ACCESS = {
    "ca_file": files.CA_CERTIFICATE,
    "cert_file": files.NODE_IDENTITY,
    "key_file": files.NODE_IDENTITY,
    "user": zookeeper.USER,
    "password_file": files.PASSWORD,
    "set_acls": True,
}


class NodeEntry(NamedTuple):
    """A node as given on the command line, with one address per ring."""

    name: str
    addresses: tuple[str, ...]
    witness: bool = False


class ExistingEnsemble(NamedTuple):
    """ZooKeeper servers that hamgr does not manage."""

    servers: tuple[str, ...]
    settings: Mapping[str, object]
    """The keys of the [zookeeper] table."""


def compose(name: str, nodes: Sequence[NodeEntry], vips: Sequence[str]) -> str:
    """Return the nodes, and one group with the VIPs, as input for `complete`.

    Raises ProvisionError if a node name is repeated.
    """
    names = [node.name for node in nodes]
    if repeated := [node for node in names if names.count(node) > 1]:
        raise ProvisionError(f'node "{repeated[0]}" is given twice', "give each node once")
    voters = _majority_members(nodes, VOTERS_MAX) if len(nodes) > 2 else nodes
    tables = [_table("cluster", {"name": name})]
    for node in nodes:
        keys: dict[str, object] = {"addresses": node.addresses}
        if node.witness:
            keys["witness"] = True
        elif node not in voters:
            keys["voter"] = False
        tables.append(_table(f"node.{_key(node.name)}", keys))
    if vips:
        hosts = [node.name for node in nodes if not node.witness]
        tables.append(_table(f"group.{_key(name)}", {"nodes": hosts, "vips": vips}))
    return "\n".join([_HEADER, *tables])


def complete(
    text: str, source: str, interval: TimeSpan | None, ensemble: ExistingEnsemble | None
) -> str:
    """Add the keys that a configuration lacks, keeping its own keys and comments.

    Unless `ensemble` or the text describes an existing ensemble, the result has a secured one on
    the nodes. `source` names the text in messages. Raises ProvisionError.
    """
    try:
        tree = tomllib.loads(text)
    except (ValueError, RecursionError):
        validated(text, source)
        raise
    additions: dict[str, dict[str, object]] = {
        "cluster": {"key_file": files.CLUSTER_KEY},
        "zookeeper": {},
    }
    if ensemble is not None:
        if "zookeeper" in _subtable(tree, "cluster"):
            raise ProvisionError(f"{source} already names ZooKeeper servers", "omit --zookeeper")
        additions["cluster"]["zookeeper"] = ensemble.servers
        additions["zookeeper"] |= ensemble.settings
    elif not _names_existing_ensemble(tree):
        if "zookeeper" not in _subtable(tree, "cluster"):
            additions["cluster"]["zookeeper"] = _colocated_servers(_nodes(tree))
        additions["zookeeper"] |= MANAGED_ACCESS
    if interval is not None:
        for table, keys in timing_tables(interval).items():
            additions.setdefault(table, {}).update(keys)
    for table, keys in additions.items():
        missing = {key: value for key, value in keys.items() if key not in _subtable(tree, table)}
        if missing:
            text = _insert(text, source, table, missing, exists=table in tree)
    return text


def parse_completed(text: str, source: str) -> ParseResult:
    """Validate `text` as `complete` would extend it. The line numbers refer to `text`.

    Raises ProvisionError.
    """
    completed = complete(text, source, None, None)
    matcher = difflib.SequenceMatcher(None, completed.split("\n"), text.split("\n"), autojunk=False)
    lines: dict[int | None, int] = {
        new + offset: old + offset
        for new, old, size in matcher.get_matching_blocks()
        for offset in range(1, size + 1)
    }

    def relocated(issues: Sequence[ConfigIssue]) -> tuple[ConfigIssue, ...]:
        return tuple(replace(issue, line=lines.get(issue.line)) for issue in issues)

    result = parse(completed).as_proposal()
    return replace(result, errors=relocated(result.errors), warnings=relocated(result.warnings))


def validated(text: str, source: str | None) -> Config:
    """Return the configuration in `text`. Raises ProvisionError with all of its errors.

    If `source` is None, the text was generated, so the messages have no line numbers.
    """
    result = parse(text)
    if result.config is not None:
        return result.config
    if source is not None:
        raise ProvisionError(str(ConfigError(source, result.errors)))
    raise ProvisionError("\n".join(f"{error.key}: {error.text}" for error in result.errors))


def timing_tables(interval: TimeSpan) -> dict[str, dict[str, object]]:
    """Return the keys that let ZooKeeper and the VIPs survive any pause that a lease survives."""
    tables: dict[str, dict[str, object]] = {"heartbeat": {"interval": str(interval)}}
    session = TimeSpan(_INTERVALS_PER_SESSION * interval)
    if session > ZooKeeperSettings().session_timeout:
        tables["zookeeper"] = {"session_timeout": str(session)}
    # A VIP is renewed after a quarter of its lifetime, so three quarters must cover a lease.
    lifetime = TimeSpan(-(-timing_for_interval(interval).lease * 4 // (3 * SECOND)) * SECOND)
    if lifetime > AddressSettings().lifetime:
        renewal = TimeSpan(lifetime // 4)
        tables["address"] = {"lifetime": str(lifetime), "renew_interval": str(renewal)}
    return tables


def with_timing(text: str, interval: TimeSpan) -> str:
    """Return a valid configuration with the times of a new cluster that has this interval."""
    import tomlkit

    tree: Any = tomlkit.parse(text)
    for table, keys in _TIMING_KEYS.items():
        for key in keys:
            tree.get(table, {}).pop(key, None)
    added = ""
    for table, values in timing_tables(interval).items():
        if table in tree:
            tree[table].update(values)
        else:
            added += f"\n{_table(table, values)}"
    changed = tomlkit.dumps(tree) + added
    return text if tomllib.loads(changed) == tomllib.loads(text) else changed


def _names_existing_ensemble(tree: Mapping[str, Any]) -> bool:
    """Return whether a file has its own credentials, or servers that are not on its nodes."""
    servers = _subtable(tree, "cluster").get("zookeeper")
    if not isinstance(servers, list):
        return False
    addresses = {address for node in _nodes(tree) for address in node.addresses}
    try:
        on_nodes = all(ZooKeeperAddress.parse(server).host in addresses for server in servers)
    except ValueError:
        return True  # Validation reports the server.
    return not on_nodes or not {"ca_file", "user"}.isdisjoint(_subtable(tree, "zookeeper"))


def _colocated_servers(nodes: Sequence[NodeEntry]) -> list[str]:
    if len(nodes) == 2:
        raise ProvisionError(
            "ZooKeeper cannot survive the failure of one of two nodes",
            "add a third machine with "
            "--witness NAME=ADDRESS, or use an existing ensemble with --zookeeper",
        )
    members = _majority_members(nodes, SERVERS_MAX)
    return [str(ZooKeeperAddress(node.addresses[0], zookeeper.CLIENT_PORT)) for node in members]


def _majority_members(nodes: Sequence[NodeEntry], limit: int) -> list[NodeEntry]:
    """Return the largest odd number of nodes up to `limit`, preferring witnesses."""
    count = min(limit, len(nodes) - 1 + len(nodes) % 2)
    chosen = sorted(nodes, key=lambda node: not node.witness)[:count]
    return [node for node in nodes if node in chosen]


def _nodes(tree: Mapping[str, Any]) -> list[NodeEntry]:
    """Return the nodes of an unvalidated file. Validation later reports those that are skipped."""
    tables = _subtable(tree, "node")
    entries = []
    for name in tables:
        addresses = _subtable(tables, name).get("addresses")
        if isinstance(addresses, list) and addresses:
            is_witness = bool(tables[name].get("witness"))
            entries.append(NodeEntry(name, tuple(map(str, addresses)), is_witness))
    return entries


def _subtable(tree: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    table = tree.get(name)
    return table if isinstance(table, dict) else {}


def _insert(text: str, source: str, table: str, keys: Mapping[str, object], *, exists: bool) -> str:
    if not exists:
        # Settings go before the groups, so that an edit of the groups does not remove them.
        first_group = re.search(r"^(#.*\n)*\[group\.[^]\n]*\]$", text, re.M)
        if first_group is None or re.search("'''|\"\"\"", text[: first_group.start()]):
            return f"{text.rstrip()}\n\n{_table(table, keys)}"
        at = first_group.start()
        return f"{text[:at]}{_table(table, keys)}\n{text[at:]}"
    header = re.search(rf"^[ \t]*\[[ \t]*{table}[ \t]*\].*\n(name *=.*\n)?", text + "\n", re.M)
    if header is None:
        raise ProvisionError(
            f"{source}: cannot add {', '.join(keys)} to {table}",
            f"write that table with a [{table}] header",
        )
    before = (text + "\n")[: header.end()]
    after = text[header.end() :]
    return before + _assignments(keys) + after


def _table(name: str, keys: Mapping[str, object]) -> str:
    return f"[{name}]\n{_assignments(keys)}"


def _assignments(keys: Mapping[str, object]) -> str:
    return "".join(f"{key} = {_value(value)}\n" for key, value in keys.items())


def _key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _value(name)


def _value(value: object) -> str:
    """Format a string, a boolean or a list of strings, whose JSON form is also valid TOML."""
    return msgspec.json.format(msgspec.json.encode(value), indent=0).decode()
