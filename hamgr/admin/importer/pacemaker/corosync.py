"""Reads the node addresses, the cluster name and the token timeout from corosync.conf(5)."""

from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from lark import Lark

from hamgr.admin.importer.directives import Directive, parse_blocks, report_unhandled
from hamgr.admin.importer.notes import Kind, Location, Notes, read_input

DEFAULT_TOKEN_S = 3.0
_LINKS = 8
_GRAMMAR = r"""
start: _entry*
_entry: section | setting
section: NAME "{" _entry* "}"
setting: NAME VALUE
NAME: /[^\s:{}]+/
VALUE: /:[^\n]*/
%ignore /\s+/
"""
_REASONS = {
    "secauth crypto_* key keyfile": (Kind.UNNEEDED, "the cluster key authenticates heartbeats"),
    "logging": (Kind.UNNEEDED, "hamgr logs to the journal"),
    "device": (Kind.DROPPED, "replace the quorum device with --witness NAME=ADDRESS"),
    "two_node wait_for_all last_man_standing* auto_tie_breaker* expected_votes quorum_votes": (
        Kind.CHANGED,
        "each voter has one vote, and a node without a majority needs ZooKeeper",
    ),
    "*": (Kind.UNNEEDED, "it configures Corosync, which hamgr does not use"),
}


class CorosyncNode(NamedTuple):
    """An entry of the node list."""

    id: str
    name: str
    addresses: tuple[str, ...]
    """One per link. Empty if a link has a host name."""


class Corosync(NamedTuple):
    """The settings that have an equivalent in hamgr."""

    name: str = ""
    token_s: float = DEFAULT_TOKEN_S
    nodes: tuple[CorosyncNode, ...] = ()


def read_corosync(path: Path, notes: Notes) -> Corosync:
    """Read a file, and note the settings without an equivalent. Raises InputError."""
    text = read_input(path).decode(errors="replace")
    lines = [
        (Location(str(path), number), line)
        for number, line in enumerate(text.split("\n"), 1)
        if not line.lstrip().startswith("#")
    ]
    root = parse_blocks(Lark(_GRAMMAR, parser="lalr"), str(path), lines, notes)
    name = ""
    token_s = DEFAULT_TOKEN_S
    for totem in root.take_all("totem"):
        name = _value(totem, "cluster_name")
        if token := totem.take("token"):
            token_s = token.number(token.value[1:].strip()) / 1000
    root.take_all("quorum")
    nodes = [_node(node) for block in root.take_all("nodelist") for node in block.take_all("node")]
    report_unhandled(root, _REASONS)
    return Corosync(name, token_s, tuple(nodes))


def _value(section: Directive, key: str) -> str:
    return section.take_value(key).removeprefix(":").strip()


def _node(section: Directive) -> CorosyncNode:
    hosts = [host for link in range(_LINKS) if (host := _value(section, f"ring{link}_addr"))]
    try:
        addresses = tuple(str(ip_address(host)) for host in hosts)
    except ValueError:
        section.note(Kind.CHANGED, "hamgr needs IP addresses instead of host names; use --node")
        addresses = ()
    name = _value(section, "name") or next(iter(hosts), "")
    return CorosyncNode(_value(section, "nodeid"), name, addresses)
