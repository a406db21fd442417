"""`hamgr status`: show the state of the cluster and its problems."""

import atexit
import contextlib
import gc
import signal
import sys
import time
from collections.abc import Iterable
from pathlib import Path

import click
import msgspec

from hamgr.cli import screen
from hamgr.cli.options import config_option, json_option, run_dir_option
from hamgr.client.status import read_status, wait_until_healthy, watch_status
from hamgr.status.model import ClusterStatus, Health

EXIT = {Health.HEALTHY: 0, Health.DEGRADED: 1, Health.FAILED: 2, Health.UNKNOWN: 3}


@click.command()
@click.option("--watch", is_flag=True, help="Refresh every second until interrupted, then exit 0.")
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0),
    is_flag=False,
    flag_value=300.0,
    metavar="[SECONDS]",
    help="First wait until new evidence shows a healthy cluster, for at most SECONDS (300).",
)
@click.option("--verbose", "-v", is_flag=True, help="Also show services, checks, probes and keys.")
@json_option
@config_option
@run_dir_option
def status(
    watch: bool, wait_s: float | None, verbose: bool, as_json: bool, config: Path, run_dir: Path
) -> None:
    """Show whether users are served, the problems with their remedies, and the last failover.

    The cluster is healthy only if recent evidence meets every requirement of its configuration.
    The command queries the local agent, or ZooKeeper if the agent is down.

    Exit status: 0 healthy; 1 degraded; 2 failed (users are not served, or data is at risk);
    3 unknown.
    """
    if watch and wait_s is not None:
        raise click.UsageError("--watch and --wait exclude each other; use one of them")
    if not watch:
        atexit.register(gc.freeze)  # The collections at exit would take a tenth of the time.
        current = (
            wait_until_healthy(run_dir, config, wait_s) if wait_s else read_status(run_dir, config)
        )
        _echo(current, as_json, verbose)
        sys.exit(EXIT[current.health])
    # Handle SIGTERM like Ctrl-C, so that the terminal is restored.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        updates = watch_status(run_dir, config)
        if screen.is_terminal() and not as_json:
            _show_full_screen(updates, verbose)
        else:
            for update in updates:
                if isinstance(update, ClusterStatus):
                    _echo(update, as_json, verbose)


def _echo(current: ClusterStatus, as_json: bool, verbose: bool) -> None:
    if as_json:
        click.echo(msgspec.json.encode(current).decode())
    else:
        from hamgr.cli import render  # Loads Rich.

        screen.echo_styled(render.styled(current, screen.width(), verbose=verbose))


def _show_full_screen(updates: Iterable[ClusterStatus | Exception], verbose: bool) -> None:
    """Redraw the screen on each update. If the agent fails, mark the display as stale."""
    from hamgr.cli import render

    updated_at = ""
    text = None
    with screen.full_screen() as draw:
        for update in updates:
            if isinstance(update, ClusterStatus):
                updated_at = time.strftime("%H:%M:%S")
                text = render.styled(update, screen.width(), verbose=verbose)
                draw(f"hamgr status at {updated_at}; press Ctrl-C to exit", text)
            elif text is not None:
                draw(f"STALE SINCE {updated_at}, querying ZooKeeper: {update}", text)
