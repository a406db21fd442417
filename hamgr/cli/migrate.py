"""`hamgr import`: translate the configuration of Keepalived or Pacemaker."""

import sys
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import click

from hamgr.admin.importer.draft import SECRETS_DIRECTORY, ImportResult, Options
from hamgr.admin.importer.notes import InputError, Kind
from hamgr.admin.provision.config_text import NodeEntry
from hamgr.cli import screen
from hamgr.cli.options import with_options
from hamgr.cli.provision import node_options, parse_interval
from hamgr.files import make_directory, write_file
from hamgr.options.values import TimeSpan

EXIT_UNREADABLE = 1
EXIT_INCOMPLETE = 2
_FILE = click.Path(path_type=Path, readable=False)
_COMMON = with_options(
    click.option(
        "--secrets-dir",
        type=click.Path(file_okay=False, path_type=Path),
        help=f"Write the passwords to files in this directory. The result expects them in "
        f"{SECRETS_DIRECTORY}.",
    ),
    click.option("--name", default="", help="Name of the cluster."),
    node_options,
    click.option(
        "--zookeeper",
        metavar="HOST:PORT,...",
        default="",
        help="The ZooKeeper servers. Omit it to let `hamgr init` run them on the nodes.",
    ),
    click.option(
        "--timing",
        "interval",
        metavar="PRESET",
        callback=parse_interval,
        help="The heartbeat interval, as for `hamgr init`. The default follows the input.",
    ),
)


@click.group("import")
def import_() -> None:
    """Translate the configuration of another cluster manager.

    The commands print a commented hamgr.toml, and change nothing in a cluster. Standard error lists
    every directive that was dropped, has changed its meaning or is unneeded, with its location.
    It also has each group's failover time, and the warnings of `hamgr config check`.
    Passwords are replaced by references to files.

    Exit status: 0 the result is valid; 1 the input cannot be read; 2 the result was printed, but
    lacks values or is invalid.
    """


@import_.command()
@click.argument("files", metavar="FILE...", type=_FILE, nargs=-1, required=True)
@_COMMON
def keepalived(files: tuple[Path, ...], secrets_dir: Path | None, **options: Any) -> None:
    """Translate keepalived.conf. Give one FILE per node, in the order of the --node options.

    Without --node, `router_id` and the unicast addresses identify the nodes. If there are more
    nodes than files, the last file applies to the rest, and `@NAME` selects lines by node name.
    An included path in /etc/keepalived is read from the directory of FILE.
    """
    from hamgr.admin.importer.keepalived.translate import translate

    _finish(_translated(lambda: translate(files, _options(**options))), secrets_dir)


@import_.command()
@click.argument("cib", type=_FILE)
@click.option(
    "--corosync", type=_FILE, metavar="FILE", help="corosync.conf, which has the node addresses."
)
@_COMMON
def pacemaker(cib: Path, corosync: Path | None, secrets_dir: Path | None, **options: Any) -> None:
    """Translate the file CIB, which `cibadmin --query` prints."""
    from hamgr.admin.importer.pacemaker.translate import translate

    _finish(_translated(lambda: translate(cib, corosync, _options(**options))), secrets_dir)


def _options(
    name: str,
    nodes: list[NodeEntry],
    witnesses: list[NodeEntry],
    zookeeper: str,
    interval: TimeSpan | None,
) -> Options:
    entries = [*nodes, *witnesses]
    if len({entry.name for entry in entries}) < len(entries):
        raise click.UsageError("a node is given twice; give each node once")
    servers = [server.strip() for server in zookeeper.split(",") if server.strip()]
    return Options(name, entries, servers, interval)


def _translated(translate: Callable[[], ImportResult]) -> ImportResult:
    try:
        return translate()
    except InputError as error:
        screen.fail(error, EXIT_UNREADABLE)


def _write_secrets(directory: Path, secrets: Mapping[str, str]) -> None:
    """Create the files. An existing file is never replaced, and must have the same content."""
    for name, value in secrets.items():
        path = directory / name
        try:
            make_directory(directory)
            if not path.exists() or path.read_text(errors="replace") != f"{value}\n":
                write_file(path, f"{value}\n".encode(), replace=False)
        except OSError as error:
            screen.fail(f"cannot create {path}: {error.strerror}", EXIT_UNREADABLE)
        click.echo(f"wrote {path}", err=True)


def _finish(result: ImportResult, secrets_dir: Path | None) -> None:
    if secrets_dir is not None:
        _write_secrets(secrets_dir, result.secrets)
        notes = tuple(note for note in result.notes if note.kind is not Kind.SECRET)
        result = result._replace(notes=notes)
    click.echo(result.text, nl=False)
    for note in result.notes:
        click.echo(str(note), err=True)
    counts = Counter[Kind](note.kind for note in result.notes if note.kind is not Kind.FAILOVER)
    summary = ", ".join(f"{counts[kind]} {kind}" for kind in Kind if counts[kind]) or "no notes"
    state = "is valid" if result.is_valid else "must be edited before use"
    click.echo(f"the result {state} ({summary})", err=True)
    sys.exit(0 if result.is_valid else EXIT_INCOMPLETE)
