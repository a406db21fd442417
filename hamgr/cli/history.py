"""`hamgr history`: show past changes of the plan, or the local node's log."""

from pathlib import Path

import click

from hamgr.cli import screen
from hamgr.cli.options import EXIT_UNKNOWN, STATE_DIR, config_option, json_option
from hamgr.client.history import HistoryUnavailable, cluster_history, local_history


@click.command()
@click.option(
    "-n",
    "--last",
    type=click.IntRange(1),
    metavar="COUNT",
    default=50,
    show_default=True,
    help="Number of entries.",
)
@click.option("--local", is_flag=True, help="Read this node's flight recorder instead.")
@click.option(
    "--all",
    "all_events",
    is_flag=True,
    help="With --local: show every event and effect, including heartbeats.",
)
@click.option(
    "--state-dir",
    type=click.Path(path_type=Path, readable=False),
    default=STATE_DIR,
    envvar="HAMGR_STATE_DIR",
    show_default=True,
    show_envvar=True,
    help="With --local: the agent's state directory.",
)
@json_option
@config_option
def history(
    last: int, local: bool, all_events: bool, as_json: bool, config: Path, state_dir: Path
) -> None:
    """Show past changes of the plan with their causes, and the results of drills.

    The history is read from ZooKeeper. The flight recorder holds the local agent's log with
    millisecond timestamps, and can be read while the agent and ZooKeeper are down.

    Exit status: 0 shown; 3 the history cannot be read.
    """
    if all_events and not local:
        raise click.UsageError("--all requires --local")
    try:
        if local:
            entries = local_history(state_dir, last, all_events=all_events)
        else:
            entries = cluster_history(config, last)
    except HistoryUnavailable as error:
        screen.fail(f"error: {error}", EXIT_UNKNOWN)
    for entry in entries:
        if as_json:
            screen.echo_json(**entry)
        else:
            screen.echo(f"{entry['time']}  {entry['text']}")
