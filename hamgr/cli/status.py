"""`hamgr status`: show the state of the cluster and its problems."""

import atexit
import contextlib
import gc
import signal
import sys
import time
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path

import click
import msgspec

from hamgr.cli import screen
from hamgr.cli.options import config_option, json_option, run_dir_option
from hamgr.client.status import read_status, watch_status
from hamgr.status.model import ClusterStatus, Health

EXIT = {Health.HEALTHY: 0, Health.DEGRADED: 1, Health.FAILED: 2, Health.UNKNOWN: 3}


@click.command()
@click.option("--watch", is_flag=True, help="Refresh every second until interrupted, then exit 0.")
@json_option
@config_option
@run_dir_option
def status(watch: bool, as_json: bool, config: Path, run_dir: Path) -> None:
    """Show nodes, groups, VIPs and problems.

    The command compares the plan with the nodes' reports, the local kernel's addresses and the
    replies to ARP/ND probes. It queries the local agent, or ZooKeeper if the agent is down.

    Exit status: 0 healthy; 1 degraded; 2 failed (a group is not running, or a VIP is missing or
    misplaced); 3 unknown.
    """
    if not watch:
        atexit.register(gc.freeze)  # The collections at exit would take a tenth of the time.
        current = read_status(run_dir, config, lambda: None if as_json else _load_renderer())
        _echo(current, as_json)
        sys.exit(EXIT[current.health])
    # Handle SIGTERM like Ctrl-C, so that the terminal is restored.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        updates = watch_status(run_dir, config)
        if screen.is_terminal() and not as_json:
            _show_full_screen(updates)
        else:
            for update in updates:
                if isinstance(update, ClusterStatus):
                    _echo(update, as_json)


def _load_renderer() -> None:
    """Import Rich, which takes about as long as the probes of the VIPs."""
    for module in ("hamgr.cli.render", "rich.console", "rich.table"):
        import_module(module)


def _echo(current: ClusterStatus, as_json: bool) -> None:
    if as_json:
        click.echo(msgspec.json.encode(current).decode())
    else:
        from hamgr.cli import render  # Loads Rich.

        screen.echo_styled(render.styled(current, screen.width()))


def _show_full_screen(updates: Iterable[ClusterStatus | Exception]) -> None:
    """Redraw the screen on each update. If the agent fails, mark the display as stale."""
    from hamgr.cli import render

    updated_at, text = "", None
    with screen.full_screen() as draw:
        for update in updates:
            if isinstance(update, ClusterStatus):
                updated_at, text = time.strftime("%H:%M:%S"), render.styled(update, screen.width())
                draw(f"hamgr status at {updated_at}; press Ctrl-C to exit", text)
            elif text is not None:
                draw(f"STALE SINCE {updated_at}, querying ZooKeeper: {update}", text)
