"""`hamgr node`: add, remove, replace and readdress nodes."""

import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamgr.admin.changes.configuration import ChangeRefused, StateUnknown
from hamgr.admin.operations.execution import OperationError
from hamgr.admin.provision import bundle as bundles
from hamgr.admin.provision.files import Changes, ProvisionError
from hamgr.cli import completion, screen
from hamgr.cli.options import (
    EXIT_REFUSED,
    EXIT_UNKNOWN,
    force_option,
    run_dir_option,
    seconds_option,
    timeout_option,
    with_options,
    yes_option,
)
from hamgr.cli.ssh import checked_machines, join_machine, ssh_options
from hamgr.client.agent import AgentError

if TYPE_CHECKING:
    from hamgr.admin.nodes.changes import NodeChanges

_REVOCATION = """\
If you cannot erase a disk, rotate the cluster key with `hamgr key` to end its access to the data.
It then still has access to ZooKeeper, and the key of the applications' secrets. To end that too,
follow "Revoke all secrets" in docs/how-to/secrets.md."""
_EXIT_HELP = "Exit status: 0 done; 1 refused or cancelled; 3 not finished, so repeat the command."


def _parse_addresses(_: click.Context, __: click.Parameter, texts: Sequence[str]) -> list[str]:
    try:
        return [str(ip_address(part.strip())) for text in texts for part in text.split(",")]
    except ValueError as error:
        raise click.BadParameter(f"{error}; write one address for each ring") from None


def _parse_nodes(
    context: click.Context, argument: click.Parameter, texts: Sequence[str]
) -> dict[str, list[str]]:
    """Return the addresses by node. A single node can also be written as NODE ADDRESS..."""
    if "=" not in texts[0]:
        texts = [f"{texts[0]}={','.join(texts[1:])}"]
    nodes = {}
    for text in texts:
        name, _, addresses = text.partition("=")
        if not addresses or name in nodes:
            raise click.BadParameter(f"write {name} once, with its address, as in n2=10.0.0.12")
        nodes[name] = _parse_addresses(context, argument, [addresses])
    return nodes


_options = with_options(yes_option, timeout_option, run_dir_option)
_long_options = with_options(
    yes_option,
    seconds_option("How long a step may make no progress.", 300, 1, 3600),
    run_dir_option,
)
_node_argument = click.argument("name", metavar="NODE", shell_complete=completion.nodes)
_addresses_argument = click.argument(
    "addresses", metavar="ADDRESS...", nargs=-1, required=True, callback=_parse_addresses
)
bundle_option = click.option(
    "--bundle",
    "destination",
    type=click.Path(dir_okay=False, path_type=Path),
    default=bundles.DEFAULT_FILE,
    show_default=True,
    help="Where to write the join bundle.",
)


@click.group(epilog=_EXIT_HELP)
def node() -> None:
    """Add, remove, replace and readdress nodes while the cluster runs.

    The commands change the configuration, the voters, and the ZooKeeper servers of `hamgr init`. If
    one is interrupted, run it again.
    """


@node.command(short_help="Add a node, or grow one node to three.", epilog=_EXIT_HELP)
@click.argument("nodes", metavar="NODE=ADDRESS...", nargs=-1, required=True, callback=_parse_nodes)
@click.option(
    "--vip", default="", metavar="ADDRESS/PREFIX", help="With two nodes: a VIP for users."
)
@click.option(
    "--group",
    "groups",
    multiple=True,
    metavar="GROUP",
    shell_complete=completion.groups,
    help="A group that the node may run. May be repeated. Default: those that run on every node.",
)
@click.option("--witness", is_flag=True, help="The node, or the second of two, only votes.")
@click.option("--no-vote", is_flag=True, help="The node neither votes nor runs ZooKeeper.")
@ssh_options
@bundle_option
@_long_options
def add(
    nodes: dict[str, list[str]],
    vip: str,
    groups: Sequence[str],
    witness: bool,
    no_vote: bool,
    ssh: bool,
    ssh_user: str | None,
    destination: Path,
    **options: Any,
) -> None:
    """Add nodes. For several rings, separate a node's addresses with commas.

    A cluster of one node takes two new nodes at once. The command joins them with ssh, and copies
    the database and the files while users work. `hamgr node remove` with both names cancels that.

    A larger cluster takes one node at a time, and the command writes its bundle for `hamgr join`.
    The node votes unless there are seven voters, and runs a ZooKeeper server unless there are five.
    Neither counts before the node has joined. An existing node gets the roles that it lacks.
    """
    if witness and (groups or no_vote):
        raise click.UsageError("--witness excludes --group and --no-vote")
    *further, (name, addresses) = nodes.items()
    if further and (groups or no_vote):
        raise click.UsageError("--group and --no-vote apply to a single new node")
    if vip and not further:
        raise click.UsageError("--vip needs two new nodes; use `hamgr app configure --address`")
    with node_changes(**options) as changes:
        if further or changes.has_one_node():
            from hamgr.app.growth import GrowCluster
            from hamgr.cli.growth import grow

            grow(changes, nodes, GrowCluster(witness=name if witness else "", vip=vip), ssh_user)
            return
        with _delivery(name, addresses, destination, ssh, ssh_user) as deliver:
            deliver(changes.add(name, addresses, groups, votes=not no_vote, is_witness=witness))


@node.command(short_help="Take this node out of the cluster.", epilog=_EXIT_HELP)
@click.option("--check", is_flag=True, help="Only test whether the cluster can do without it.")
@click.option("--keep-units", is_flag=True, help="Only test that, and put it in standby.")
@force_option
@_options
def leave(check: bool, keep_units: bool, **options: Any) -> None:
    """Hand over this node's groups, then stop and disable its units.

    Run this before `remove`, `replace` or `readdress`, unless the machine is dead. The node remains
    in the configuration, and keeps its data.
    """
    with node_changes(**options) as changes:
        if check:
            screen.echo(f"the cluster can do without {changes.check_leave()}")
            return
        if keep_units:
            changes.hand_over()
            return
        changes.leave()
    screen.echo("Next, run `hamgr node remove`, `replace` or `readdress` on another node.")


@node.command(short_help="Remove a node, or return to one node.", epilog=_EXIT_HELP)
@click.argument(
    "names", metavar="NODE...", nargs=-1, required=True, shell_complete=completion.nodes
)
@click.option("--ssh-user", metavar="USER", help="With two nodes: the user who stops hamgr there.")
@force_option
@_long_options
def remove(names: Sequence[str], ssh_user: str | None, **options: Any) -> None:
    """Remove NODE, which has left or is dead, with its ZooKeeper server and database members.

    To return from three nodes to this one, name both others while they still run. That also
    cancels an unfinished `hamgr node add` of the two.
    """
    name, *further = names
    with node_changes(**options) as changes:
        if further:
            from hamgr.cli.growth import return_to_one

            return_to_one(changes, names, ssh_user)
        else:
            changes.remove(name)
            screen.echo(f"{name} is removed. Erase its disks, which contain the cluster's secrets.")
    screen.echo(_REVOCATION)


@node.command(short_help="Replace a node with an empty machine.", epilog=_EXIT_HELP)
@_node_argument
@click.argument("addresses", metavar="[ADDRESS]...", nargs=-1, callback=_parse_addresses)
@ssh_options
@bundle_option
@force_option
@_options
def replace(
    name: str,
    addresses: list[str],
    ssh: bool,
    ssh_user: str | None,
    destination: Path,
    **options: Any,
) -> None:
    """Write the bundle with which an empty machine replaces NODE, which has left or is dead.

    Give one ADDRESS for each ring if the new machine does not take over the old addresses.
    """
    with (
        node_changes(**options) as changes,
        _delivery(name, addresses, destination, ssh, ssh_user) as deliver,
    ):
        deliver(changes.replace(name, addresses, keeps_data=False))


@node.command(short_help="Change the addresses of a node.", epilog=_EXIT_HELP)
@_node_argument
@_addresses_argument
@bundle_option
@_options
def readdress(name: str, addresses: list[str], destination: Path, **options: Any) -> None:
    """Give NODE, which has left, one new ADDRESS for each ring, and write its bundle.

    The node keeps its data. The command does not configure the machine's network.
    """
    with node_changes(**options) as changes:
        bundles.check_destination(destination)
        _save(changes.replace(name, addresses, keeps_data=True), destination, name)


@contextmanager
def node_changes(
    run_dir: Path, timeout: float, yes: bool, force: bool = False
) -> Iterator["NodeChanges"]:
    """Yield the operations on nodes. If one fails, print the reason and exit."""
    from hamgr.admin.nodes.changes import NodeChanges

    def confirm(effects: str) -> None:
        for line in effects.splitlines():
            screen.echo(line)
        if not yes:
            screen.confirm("")

    try:
        yield NodeChanges(run_dir, timeout, lambda step: screen.echo(f"  {step}"), confirm, force)
    except (ChangeRefused, OperationError, ProvisionError, screen.Cancelled) as error:
        screen.fail(f"refused: {error}", EXIT_REFUSED)
    except (StateUnknown, AgentError) as error:
        screen.fail(f"not finished: {error}; repeat this command to continue", EXIT_UNKNOWN)


@contextmanager
def _delivery(
    name: str, addresses: Sequence[str], destination: Path, ssh: bool, user: str | None
) -> Iterator[Callable[[bundles.Bundle], None]]:
    """Verify that a node's bundle can be delivered, and yield the function that does it."""
    from hamgr.admin.provision.node import in_use

    if not ssh and not user:
        bundles.check_destination(destination)
        yield lambda bundle: _save(bundle, destination, name)
        return
    known = in_use(Changes(Path("/"))).node.get(name)
    if not addresses and known is None:
        raise ChangeRefused(f'no node is named "{name}"', "see `hamgr status`")
    address = str(known.addresses[0]) if known and not addresses else addresses[0]
    with checked_machines({name: address}, user) as (machine,):
        yield lambda bundle: join_machine(machine, bundles.encode(bundle))
    screen.echo(f"{name} has joined. `hamgr status` shows when its services are ready.")


def _save(bundle: bundles.Bundle, destination: Path, name: str) -> None:
    bundles.save(bundle, destination)
    screen.echo(
        f"Next, run `ssh {name} hamgr join - <{shlex.quote(str(destination))}`. The bundle gives "
        "root access to all nodes, so delete it afterwards."
    )
