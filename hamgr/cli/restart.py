"""`hamgr restart`: the rolling restart of a clone group."""

from pathlib import Path

import click

from hamgr.cli import completion, screen
from hamgr.cli.options import EXIT_REFUSED, EXIT_UNKNOWN, run_dir_option, yes_option
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.client.restart import RestartError, RestartTimeoutError, RollingRestart


@click.command()
@click.argument("group", shell_complete=completion.groups)
@click.option(
    "--node", default="", metavar="NODE", shell_complete=completion.nodes, help="Restart only NODE."
)
@click.option(
    "--timeout",
    type=click.FloatRange(0),
    default=300,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait for each node.",
)
@yes_option
@run_dir_option
def restart(group: str, node: str, timeout: float, yes: bool, run_dir: Path) -> None:
    """Restart the clone group GROUP on one node at a time.

    Each node is drained first. The next one follows when the group is ready again and the load
    balancers use it. Groups that must be colocated with GROUP are switched over. The first failure
    ends the command.

    Exit status: 0 done; 1 refused, cancelled or failed; 3 result unknown.
    """
    rolling = RollingRestart(run_dir, group, timeout, screen.echo)
    try:
        nodes = rolling.plan(node)
        if not yes:
            screen.confirm(f"{group} will be restarted on {', then '.join(nodes)}.")
        rolling.run(nodes)
    except (RestartError, AgentRefused, screen.Cancelled) as error:
        screen.fail(f"restart {group}: {error}", EXIT_REFUSED)
    except (RestartTimeoutError, AgentDown) as error:
        screen.fail(f"restart {group}: {error}", EXIT_UNKNOWN)
    screen.echo(f"restart {group}: done")
