"""The document as plain tables, lists, text and numbers: for TOML, JSON, and the digest.

Which node of the configuration this machine is.

Loading the configuration file, and what the rest of hamgr takes from it.
"""

import os
import shlex
import socket
import tomllib
from collections.abc import Iterable
from hashlib import blake2b
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct, structs

from hamgr.config.schema import Constraint, Document, Vip
from hamgr.config.specs import device_spec, group_spec, server_nodes
from hamgr.config.validate import check, check_files, check_secrets
from hamgr.model.spec import FORBIDDEN, MANDATORY, ClusterSpec, NodeSpec
from hamgr.model.types import NodeName
from hamgr.options.convert import document_from
from hamgr.options.issues import ConfigError, ConfigIssue, Issues, closest_match
from hamgr.options.lines import key_lines, syntax_issue
from hamgr.options.values import Address, Command, Plugs, Server, TimeSpan


def to_tables(document: Document, *, defaults: bool) -> dict[str, Any]:
    """Return the document as it would be written, with every default in it or with none.

    The times that follow from others (lease, detection, claim) are filled in always.
    """
    tables = _plain(_with_times(document), defaults)
    assert isinstance(tables, dict), "a document is a table"
    return tables


def _with_times(document: Document) -> Document:
    times = document.timing
    beat = structs.replace(
        document.heartbeat, lease=TimeSpan(times.lease), detection=TimeSpan(times.detection)
    )
    session = structs.replace(document.zookeeper, claim=TimeSpan(times.claim))
    return structs.replace(document, heartbeat=beat, zookeeper=session)


def _plain(value: object, defaults: bool) -> Any:
    match value:
        case Server() | TimeSpan():
            return str(value)
        case Vip(interface=""):
            return str(value.address)
        case Constraint(score=score) if score >= MANDATORY:
            return value.group
        case Command() if len(value) == 1 and shlex.split(value[0]) == [value[0]]:
            return value[0]
        case Struct():
            return {
                info.encode_name: _plain(item, defaults)
                for info in structs.fields(value)
                if (item := getattr(value, info.name)) is not None
                and (defaults or item != _default(info))
            }
        case Plugs() if not any(value.values()):
            return [*value]
        case dict():
            return {key: _plain(item, defaults) for key, item in value.items()}
        case tuple():
            return [_plain(item, defaults) for item in value]
        case int() if value <= FORBIDDEN:
            return "never"
        case bool() | int() | str():
            return value
        case _:
            return str(value)  # an IP address


def _default(info: structs.FieldInfo) -> Any:
    return info.default_factory() if callable(info.default_factory) else info.default


class IdentityError(Exception):
    """It cannot be told which node this is; the message says what was tried, and the remedy."""


class NoMatchingNodeError(IdentityError):
    """No node has a name or an address of this machine. That may pass: addresses come late."""


def identify_node(
    document: Document,
    wanted: str | None,
    hostnames: Iterable[str],
    local_addresses: Iterable[Address],
) -> NodeName:
    """Return this node's name: the one that is wanted, else by host name, else by address.

    `wanted` is what --node or HAMGR_NODE says. Raises IdentityError if it is no node's name or if
    more than one node fits, NoNodeFitsError if none does by now.
    """
    if wanted:
        return _wanted(document, wanted)
    names = [name.lower() for name in hostnames]
    named = sorted({name for name in names if name in document.node})
    if named:
        return _single(named, f"the host names {', '.join(names)}")
    local = set(local_addresses)
    owners = [name for name, node in document.node.items() if local.intersection(node.addresses)]
    if not owners:
        raise NoMatchingNodeError(
            f"no node is named {' or '.join(names) or 'as this host'}, and none has an address "
            f"that this machine has by now (nodes: {', '.join(document.node)}); give --node NAME "
            "or set HAMGR_NODE, or wait for the address"
        )
    return _single(owners, "the addresses of this machine")


def host_names() -> tuple[str, ...]:
    """Return the kernel's host name, and the part of it before the first dot. No DNS is asked."""
    full = os.uname().nodename
    return tuple(dict.fromkeys((full, full.partition(".")[0])))


def local_node_addresses(document: Document) -> tuple[Address, ...]:
    """Return the configured addresses that this machine (this network namespace) has."""
    return tuple(
        address
        for node in document.node.values()
        for address in node.addresses
        if _is_here(address)
    )


def _wanted(document: Document, wanted: str) -> NodeName:
    if wanted not in document.node:
        meant = closest_match(wanted, document.node)
        hint = f'; did you mean "{meant}"?' if meant else ""
        raise IdentityError(
            f'no node is named "{wanted}"{hint} (nodes: {", ".join(document.node)})'
        )
    return wanted


def _single(fitting: list[NodeName], what: str) -> NodeName:
    if len(fitting) > 1:
        raise IdentityError(
            f"{what} fit several nodes ({', '.join(fitting)}); give --node NAME or set HAMGR_NODE"
        )
    return fitting[0]


def _is_here(address: Address) -> bool:
    """Tell whether the kernel would talk to an address from that very address.

    Asking the routing table so sends nothing, and unlike bind() is not misled by ip_nonlocal_bind.
    """
    family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((str(address), 9))
        except OSError:
            return False  # no route leads there
        return bool(probe.getsockname()[0] == str(address))


DEFAULT_FILE = "/etc/hamgr/hamgr.toml"


class ParseResult(msgspec.Struct, frozen=True, kw_only=True):
    """What came of reading a file: the document if there is no fault, and all that was found."""

    document: Document | None
    text: str = ""
    errors: tuple[ConfigIssue, ...] = ()
    warnings: tuple[ConfigIssue, ...] = ()


def load(path: str | Path, *, files: bool = False) -> Document:
    """Return the document in a file. Raises ConfigError with every fault if there is any."""
    reading = read(path, files=files)
    if reading.document is None:
        raise ConfigError(str(path), reading.errors)
    return reading.document


def read(path: str | Path, *, files: bool = False, agent: bool = True) -> ParseResult:
    """Read and check a file. A file that cannot be read is a fault like any other.

    files: check those on this machine too that it names, but for the cluster's key.
    agent: it is the agent that asks. To others a credential that they cannot see is no fault.
    """
    try:
        text = Path(path).read_bytes().decode()
    except OSError as error:
        return _only(ConfigIssue(line=None, key="", text=f"cannot be read: {error.strerror}"))
    except UnicodeDecodeError as error:
        line = error.object[: error.start].count(b"\n") + 1
        return _only(
            ConfigIssue(
                line=line,
                key="",
                text="not valid TOML: this line is not UTF-8; save the file in that encoding",
            )
        )
    return parse(text, files=files, agent=agent)


def parse(text: str, *, files: bool = False, agent: bool = True) -> ParseResult:
    """Read and check the text of a file, whatever it is."""
    try:
        return _parsed(text, files, agent)
    except RecursionError:
        return _only(
            ConfigIssue(
                line=None,
                key="",
                text="not valid TOML for hamgr: lists or tables lie "
                "in each other far too deep; write them as docs/configuration.md has "
                "them",
            )
        )


def _parsed(text: str, files: bool, agent: bool) -> ParseResult:
    try:
        tree = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        return _only(syntax_issue(text, error))
    except ValueError:  # int() refuses, and the parser lets that through
        return _only(
            ConfigIssue(
                line=None,
                key="",
                text="not valid TOML: a number has thousands of digits; write text in quotes",
            )
        )
    issues = Issues(key_lines(text), agent=agent)
    document = document_from(tree, issues)
    if document is not None:
        check(document, issues)
        if files and not issues.errors:
            check_files(document, issues)
            check_secrets(document, issues)
    return ParseResult(
        document=None if issues.errors else document,
        text=text,
        errors=issues.errors,
        warnings=issues.warnings,
    )


def cluster_spec(document: Document) -> ClusterSpec:
    """Return what decisions depend on, in plain numbers: records and heartbeats carry them."""
    return ClusterSpec(
        name=document.cluster.name,
        nodes=tuple(
            NodeSpec(
                name=name,
                voter=node.voter,
                witness=node.witness,
                start_clean=node.start == "clean",
                attributes=dict(node.attributes),
            )
            for name, node in document.node.items()
        ),
        groups=tuple(group_spec(name, group) for name, group in document.group.items()),
        devices=tuple(device_spec(name, fence) for name, fence in document.fence.items()),
        fences_per_hour=document.fencing.max_per_hour,
        priority_delay=int(document.fencing.priority_delay),
        timing=document.timing,
        servers=server_nodes(document),
    )


def digest(document: Document) -> str:
    """Return 16 hex digits that are equal for documents of one meaning.

    Comments, the order of tables and keys, and the spelling of values do not count, nor does it
    matter whether a default is written out: a later version that adds a key with a default agrees
    with this one during a rolling upgrade.
    """
    canonical = msgspec.json.encode(to_tables(document, defaults=False), order="deterministic")
    return blake2b(canonical, digest_size=8).hexdigest()


def _only(fault: ConfigIssue) -> ParseResult:
    return ParseResult(document=None, errors=(fault,))
