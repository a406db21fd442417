"""`hamgr explain`: the reasons for a group's placement."""

import sys
from pathlib import Path

import click

from hamgr.cli import completion, screen
from hamgr.cli.options import EXIT_OK, EXIT_REFUSED, EXIT_UNKNOWN, json_option, run_dir_option
from hamgr.client import agent
from hamgr.client.agent import AgentDown, AgentRefused

EXIT_HELP = "Exit status: 0 explained; 1 no such group or node; 3 the agent did not respond."


@click.command(epilog=EXIT_HELP)
@click.argument("group", shell_complete=completion.groups)
@click.argument("node", default="", shell_complete=completion.nodes)
@json_option
@run_dir_option
def explain(group: str, node: str, as_json: bool, run_dir: Path) -> None:
    """Explain the placement of GROUP, or why it is not on NODE.

    Shows the chosen node and, for each candidate, its score or the reason for its exclusion,
    according to the local agent.
    """
    try:
        explanation = agent.explain(run_dir, group, node)
    except (AgentDown, AgentRefused) as error:
        screen.fail(f"error: {error}", EXIT_UNKNOWN)
    if as_json:
        screen.echo_json(
            group=group,
            node=node,
            lines=explanation.lines,
            now=explanation.now,
            decision=explanation.decision,
        )
    else:
        screen.echo("\n".join(explanation.lines))
    sys.exit(EXIT_OK if explanation.decision is not None else EXIT_REFUSED)
