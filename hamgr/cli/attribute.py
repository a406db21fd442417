"""`hamgr attribute`: show and set node attributes."""

from pathlib import Path

import click

from hamgr.cli import completion, screen
from hamgr.cli.database_output import reported_errors
from hamgr.cli.layout import styled_table
from hamgr.cli.options import EXIT_REFUSED, json_option, run_dir_option
from hamgr.client import agent

CLUSTER = "@cluster"
"""Selects the cluster-wide attributes. It is not a valid node name."""


@click.command()
@click.argument("node", shell_complete=completion.nodes)
@click.argument("name", default="")
@click.argument("value", required=False)
@click.option("--delete", is_flag=True, help="Delete NAME.")
@click.option(
    "--reboot",
    is_flag=True,
    help="Set or delete a value that lasts until NODE reboots. Default: a permanent value.",
)
@json_option
@run_dir_option
def attribute(
    node: str,
    name: str,
    value: str | None,
    delete: bool,
    reboot: bool,
    as_json: bool,
    run_dir: Path,
) -> None:
    """List the attributes of NODE, print the value of NAME, or set it to VALUE.

    Use `@cluster` as NODE for cluster-wide attributes. Values come from the local agent. Changes
    reach the other nodes through ZooKeeper as soon as it is available.

    Exit status: 0 done; 1 no such node or attribute, or the change was refused; 3 the agent did not
    respond.
    """
    is_change = delete or value is not None
    if delete and (not name or value is not None):
        raise click.UsageError("--delete requires NAME and does not accept VALUE")
    if reboot and not is_change:
        raise click.UsageError("--reboot requires VALUE or --delete")
    target = "" if node == CLUSTER else node
    with reported_errors():
        if is_change:
            attributes = agent.set_attribute(run_dir, target, name, value, until_reboot=reboot)
        else:
            attributes = agent.attributes(run_dir, target)
    selected = [entry for entry in attributes if name in ("", entry.name)]
    if as_json:
        screen.echo_json(node=node, attributes=selected)
    elif not name and selected:
        rows = [(entry.name, entry.value, entry.kept) for entry in selected]
        screen.echo_styled(styled_table(("NAME", "VALUE", "LIFETIME"), rows))
    elif not name:
        screen.echo(f"{node} has no attributes")
    elif not is_change:
        for entry in selected:
            screen.echo(entry.value)
    if name and not selected and not is_change:
        screen.fail(f"{node} has no attribute {name}", EXIT_REFUSED)
