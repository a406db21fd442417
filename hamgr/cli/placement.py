"""`hamgr switchover`, `standby`, `resume`, `clear` and `maintenance`."""

from contextlib import suppress
from typing import Any

import click

from hamgr.cli import completion, screen
from hamgr.cli.options import force_option, node_option
from hamgr.cli.requests import EXIT_HELP, request_options, run_request
from hamgr.client import agent
from hamgr.client.agent import AgentError
from hamgr.client.operator_requests import new_request_id, slot_warnings, switchover_warnings
from hamgr.model.records import Request
from hamgr.model.types import RequestKind


@click.command(epilog=EXIT_HELP)
@click.argument("group", shell_complete=completion.groups)
@node_option("Target node. Default: the successor.", "--to", "target")
@request_options
def switchover(group: str, target: str, **options: Any) -> None:
    """Move GROUP to another node.

    The group is stopped on its holder and then started on the target. If the group has `failback`
    set, it may move back later. A PostgreSQL primary first waits for the target to catch up. If
    that takes too long, the switchover is refused and the primary keeps serving.
    """
    _warn_of_lost_slots(options, group=group)
    warnings = [f"{group} will be stopped and then started on {target or 'its successor'}."]
    if screen.is_interactive() and not options["yes"]:
        with suppress(AgentError):
            warnings += switchover_warnings(agent.explain(options["run_dir"], group, target))
    request = Request(id=new_request_id(), kind=RequestKind.SWITCHOVER, group=group, node=target)
    run_request(request, " ".join(warnings), **options)


def _warn_of_lost_slots(options: dict[str, Any], *, group: str = "", node: str = "") -> None:
    if not (options["yes"] or screen.is_interactive()):
        return  # The command is refused.
    with suppress(AgentError):
        for warning in slot_warnings(agent.status(options["run_dir"]), group=group, node=node):
            screen.echo(f"warning: {warning}", err=True)


@click.command()
@click.argument("node", shell_complete=completion.nodes)
@force_option
@request_options
def standby(node: str, force: bool, **options: Any) -> None:
    """Move all groups off NODE and keep them off until `hamgr resume`.

    The node continues to vote. A group stays if it is in maintenance, if no other node can run it,
    or until the target of a database has caught up. The command waits until clones and replicas
    have been drained and stopped.

    The command refuses if a database could not commit without the node's member, or if a local
    service reports a missing copy of its files.

    Exit status: 0 done; 1 refused or cancelled; 3 result unknown; 4 NODE is in standby but still
    runs groups, so do not power it off.
    """
    _warn_of_lost_slots(options, node=node)
    run_request(
        Request(id=new_request_id(), kind=RequestKind.STANDBY, node=node, confirmed=force),
        f"All groups on {node} will be moved to other nodes where possible.",
        **options,
    )


@click.command(epilog=EXIT_HELP)
@click.argument("node", shell_complete=completion.nodes)
@request_options
def resume(node: str, **options: Any) -> None:
    """Take NODE out of standby, so that it can run groups again."""
    run_request(Request(id=new_request_id(), kind=RequestKind.RESUME, node=node), **options)


@click.command(epilog=EXIT_HELP)
@click.argument("group", default="", shell_complete=completion.groups)
@node_option("Clear only this node. Default: all.")
@request_options
def clear(group: str, node: str, **options: Any) -> None:
    """Clear the recorded service failures of GROUP, or of all groups.

    Blocked services and failed replicas are retried, and nodes that were excluded because of
    failures become eligible again.
    """
    run_request(
        Request(id=new_request_id(), kind=RequestKind.CLEAR, group=group, node=node), **options
    )


@click.command(epilog=EXIT_HELP)
@click.argument("mode", type=click.Choice(["on", "off"]), metavar="on|off")
@click.option(
    "--group",
    default="",
    metavar="GROUP",
    shell_complete=completion.groups,
    help="Change only this group. Default: all.",
)
@click.option(
    "--holder-is-down",
    is_flag=True,
    help="With `off`: confirm that an unreachable holder is powered off.",
)
@click.option(
    "--stopped-on",
    metavar="NODE",
    multiple=True,
    help="With `off`: confirm that the group does not run on a node that cannot verify this. "
    "May be repeated.",
)
@request_options
def maintenance(
    mode: str, group: str, holder_is_down: bool, stopped_on: tuple[str, ...], **options: Any
) -> None:
    """Turn maintenance mode on or off.

    In maintenance, hamgr does not restart, stop, move or fail over a group. Its services and VIPs
    stay in place even if the agent stops.
    """
    if holder_is_down and mode == "on":
        raise click.UsageError("--holder-is-down is valid only with `maintenance off`")
    if stopped_on and mode == "on":
        raise click.UsageError("--stopped-on is valid only with `maintenance off`")
    warning = ""
    if mode == "on":
        warning = f"Failover of {group or 'all groups'} is disabled until `hamgr maintenance off`."
    elif holder_is_down:
        warning = (
            f"If the unreachable holder is still running, {group or 'its groups'} will be active "
            "on two nodes."
        )
    if stopped_on:
        nodes = ", ".join(stopped_on)
        warning = f"{warning} A service that still runs on {nodes} will be active on two nodes."
    kind = RequestKind.MAINTENANCE_ON if mode == "on" else RequestKind.MAINTENANCE_OFF
    request = Request(
        id=new_request_id(), kind=kind, group=group, confirmed=holder_is_down, stopped_on=stopped_on
    )
    run_request(request, warning.strip(), **options)
