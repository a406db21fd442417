"""`hamgr key`: create and rotate the cluster key."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from hamgr.admin.keys import (
    KeyRotation,
    PeerReadiness,
    ReloadUnconfirmed,
    RotationRefused,
    describe_keys,
    peers_accepting,
    peers_not_signing_with,
)
from hamgr.cli import screen
from hamgr.cli.options import (
    EXIT_REFUSED,
    EXIT_UNKNOWN,
    config_option,
    json_option,
    run_dir_option,
    yes_option,
)
from hamgr.config.keys import new_key
from hamgr.options.secrets import SecretFileError

EXIT_HELP = (
    "Exit status: 0 done; 1 refused or cancelled; 3 the file was changed, but the agent has not "
    "loaded it."
)


@click.group(epilog=EXIT_HELP)
def key() -> None:
    """Rotate the cluster key without interrupting the cluster.

    Create a key with `hamgr key new FILE` and copy FILE to all nodes. Then run `add`, `use`
    and `drop`, completing each step on all nodes before the next. A step that would disconnect a
    reachable node is refused, and repeating a step is harmless. Keys are identified by the
    fingerprints that `hamgr key show` prints. Each step restarts the node's ZooKeeper server.
    """


@key.command("new")
@click.argument("file", type=click.Path(path_type=Path), default="/etc/hamgr/cluster.key")
def create_key(file: Path) -> None:
    """Write a new cluster key to FILE.

    FILE defaults to /etc/hamgr/cluster.key. Run this on one node and copy the file to the others.

    Exit status: 0 created; 1 FILE exists or cannot be written.
    """
    try:
        new_key(file)
    except SecretFileError as error:
        screen.fail(error, 1)
    screen.echo(f"{file}: created, readable only by its owner; copy it to every cluster node")


@key.command()
@json_option
@config_option
@run_dir_option
def show(as_json: bool, config: Path, run_dir: Path) -> None:
    """Show the keys in the key file and on each node.

    Exit status: 0 shown; 1 the key file is unusable.
    """
    with _rotation(run_dir, config) as rotation:
        status = rotation.status
    if as_json:
        in_use = None if status is None else status.keys
        screen.echo_json(file=str(rotation.file), in_file=rotation.keys, in_use=in_use)
        return
    screen.echo(f"{rotation.file}: {describe_keys(rotation.keys)}")
    if status is None:
        screen.echo(f"keys in use are unknown: {rotation.agent_error}")
        return
    for node in status.spec.nodes:
        keys = status.keys.get(node.name)
        screen.echo(f"{node.name}: {describe_keys(keys) if keys else 'never seen'}")


@key.command(epilog=EXIT_HELP)
@click.argument("file", type=click.Path(path_type=Path))
@config_option
@run_dir_option
def add(file: Path, config: Path, run_dir: Path) -> None:
    """Step 1: also accept the new key in FILE."""
    with _rotation(run_dir, config) as rotation:
        new = rotation.add(file)
    _echo_result(rotation, f"accepts key {new}")
    if rotation.status is not None:
        _echo_next_step(peers_accepting(rotation.status, new), f"hamgr key use {new}")


@key.command(epilog=EXIT_HELP)
@click.argument("new", metavar="KEY")
@yes_option
@config_option
@run_dir_option
def use(new: str, yes: bool, config: Path, run_dir: Path) -> None:
    """Step 2: sign with KEY, which all nodes must accept."""
    with _rotation(run_dir, config) as rotation:
        rotation.use(new, _confirmation(yes))
    _echo_result(rotation, f"signs with key {new}")
    old = next((other for other in rotation.keys if other != new), "")
    if rotation.status is not None and old:
        _echo_next_step(peers_not_signing_with(rotation.status, old), f"hamgr key drop {old}")


@key.command(epilog=EXIT_HELP)
@click.argument("old")
@yes_option
@config_option
@run_dir_option
def drop(old: str, yes: bool, config: Path, run_dir: Path) -> None:
    """Step 3: remove the key OLD once no node signs with it.

    The records in ZooKeeper are first signed with the new key, so ZooKeeper must be available.
    """
    with _rotation(run_dir, config) as rotation:
        rotation.drop(old, _confirmation(yes))
    _echo_result(rotation, f"no longer accepts key {old}")


@contextmanager
def _rotation(run_dir: Path, config: Path) -> Iterator[KeyRotation]:
    """Yield the local rotation state, and exit with a message if a step fails."""
    try:
        yield KeyRotation(run_dir, config)
    except (RotationRefused, screen.Cancelled) as error:
        screen.fail(f"refused: {error}", EXIT_REFUSED)
    except ReloadUnconfirmed as error:
        screen.fail(error, EXIT_UNKNOWN)


def _confirmation(yes: bool) -> Callable[[str], None]:
    return (lambda warning: None) if yes else screen.confirm


def _echo_result(rotation: KeyRotation, result: str) -> None:
    if rotation.status is not None:
        screen.echo(f"{rotation.status.node} {result}")
    else:
        screen.echo(
            f"{rotation.file} is updated and takes effect when the agent starts "
            f"({rotation.agent_error})"
        )


def _echo_next_step(peers: PeerReadiness, command: str) -> None:
    if peers.ready:
        screen.echo(f"also done on: {', '.join(peers.ready)}")
    if pending := (*peers.behind, *peers.unreachable):
        screen.echo(f"pending or unreachable: {', '.join(pending)}")
        screen.echo(f"when this step is done on all nodes, run `{command}` on each node")
    else:
        screen.echo(f"this step is done on all nodes; now run `{command}` on each node")
