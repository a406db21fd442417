"""`hamgr history`: show past incidents, the changes of the plan, or the local node's log."""

import os
import sqlite3
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec

from hamgr.admin.history import HistoryEntry, HistoryUnavailable, cluster_history, local_history
from hamgr.cli import screen
from hamgr.cli.options import EXIT_UNKNOWN, STATE_DIR, config_option, json_option, path_option
from hamgr.status.drills import describe_drill
from hamgr.web.monitoring import store
from hamgr.web.monitoring.report import build_report, parse_time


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
@click.option(
    "--since", metavar="TIME", help="An age such as 90m or 30d, or a date such as 2026-03-01T12:00."
)
@click.option("--plan", is_flag=True, help="Show each change of the plan instead.")
@click.option("--local", is_flag=True, help="Read this node's flight recorder instead.")
@click.option(
    "--all",
    "all_events",
    is_flag=True,
    help="With --local: show every event and effect, including heartbeats.",
)
@path_option(
    "--state-dir", STATE_DIR, "HAMGR_STATE_DIR", "With --local: the agent's state directory."
)
@path_option(
    "--web-state-dir", store.STATE_DIR, "HAMGR_WEB_STATE_DIR", "The directory of the event log."
)
@json_option
@config_option
def history(
    *,
    since: str | None,
    plan: bool,
    web_state_dir: Path,
    last: int,
    local: bool,
    all_events: bool,
    as_json: bool,
    config: Path,
    state_dir: Path,
) -> None:
    """Show incidents with their cause and outage, configuration changes, and drills.

    They come from the event log of `hamgr web`. If that cannot be read, or with --plan, the changes
    of the plan are read from ZooKeeper. The flight recorder holds the local agent's log with
    millisecond timestamps. Both logs can be read while the agent and ZooKeeper are down.

    Exit status: 0 shown; 3 the history cannot be read.
    """
    if all_events and not local:
        raise click.UsageError("--all requires --local")
    if plan and local:
        raise click.UsageError("--plan and --local cannot be combined")
    try:
        start = parse_time(since, time.time()) if since else 0.0
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if start > time.time():
        raise click.UsageError("--since must be in the past")
    try:
        if local:
            entries = local_history(state_dir, last, all_events=all_events)
        elif not plan and (incidents := _incidents(web_state_dir, start)) is not None:
            entries = incidents[-last:]
        else:
            entries = cluster_history(config, last)
    except HistoryUnavailable as error:
        screen.fail(f"error: {error}", EXIT_UNKNOWN)
    for entry in entries:
        if entry.get("ended", datetime.fromisoformat(entry["time"]).timestamp()) < start:
            continue
        if as_json:
            screen.echo_json(**entry)
        else:
            screen.echo(f"{entry['time']}  {entry['text']}")


def _incidents(directory: Path, since: float) -> list[HistoryEntry] | None:
    """Return the incidents and drills, oldest first, or None if the event log cannot be read."""
    try:
        with closing(store.MonitoringStore(directory, read_only=True)) as database:
            report = build_report(database, since, time.time())
    except sqlite3.Error as error:
        if os.path.lexists(directory):
            problem = f"cannot read the event log, which needs root and `hamgr web`: {error}"
            click.echo(f"{problem}; showing the changes of the plan", err=True)
        return None
    found = [(each.began, each.text, msgspec.to_builtins(each)) for each in report.incidents]
    found += [(d.at, describe_drill(d), {"drill": d}) for g in report.groups for d in g.drills]
    return [
        {
            "time": datetime.fromtimestamp(int(at), UTC).astimezone().isoformat(),
            "text": text,
            **rest,
        }
        for at, text, rest in sorted(found, key=lambda each: each[0])
    ]
