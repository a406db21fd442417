"""`hamgr history`: what changed in the cluster, and why; or what one node saw."""

import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
import msgspec
from msgspec import convert

from hamgr.cli.layout import printable
from hamgr.cli.options import config_option
from hamgr.model.reasons import Reason

SCHEMA = 1
STATE_DIR = Path("/var/lib/hamgr")


@click.command()
@click.option(
    "-n", "--last", type=click.IntRange(1), default=50, show_default=True, help="How many entries."
)
@click.option(
    "--local",
    is_flag=True,
    help="From this node's flight recorder: what it reported, to the millisecond.",
)
@click.option(
    "--all",
    "everything",
    is_flag=True,
    help="With --local: every event and effect, heartbeats too.",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (schema 1), one line an entry.")
@config_option("Names ZooKeeper's servers.")
@click.option(
    "--state-dir",
    type=click.Path(path_type=Path),
    default=STATE_DIR,
    envvar="HAMGR_STATE_DIR",
    show_default=True,
    show_envvar=True,
    help="With --local: where the agent keeps its recorder.",
)
def history(
    last: int, local: bool, everything: bool, as_json: bool, config: Path, state_dir: Path
) -> None:
    """Show what changed in the cluster, and why, from ZooKeeper.

    Exit status: 0 it is shown, 3 it cannot be read.
    """
    if everything and not local:
        raise click.UsageError(
            "--all goes with --local alone: ZooKeeper has the plan's changes, "
            "and of them all; add --local for this node's flight recorder"
        )
    try:
        entries = (list(_local(state_dir, everything)) if local else list(_shared(config, last)))[
            -last:
        ]
    except (OSError, LookupError) as error:
        click.echo(f"cannot tell: {error}", err=True)
        sys.exit(3)
    for entry in entries:
        click.echo(
            msgspec.json.encode({"schema": SCHEMA, **entry}).decode()
            if as_json
            else printable(f"{entry['time']}  {entry['text']}")
        )


def _shared(config: Path, last: int) -> Iterator[dict[str, Any]]:
    from hamgr.client import zookeeper
    from hamgr.config.load import load
    from hamgr.options.issues import ConfigError

    try:
        entries = zookeeper.read_history(load(config), last)
    except ConfigError as error:
        raise LookupError(str(error)) from None
    except zookeeper.ZooKeeperUnavailable as error:
        raise LookupError(f"{error}; `hamgr history --local` shows what this node saw") from None
    for created_ms, entry in entries:
        for line in entry.lines:
            yield {
                "time": _time(created_ms / 1000),
                "revision": entry.revision,
                "by": entry.by,
                "text": f"plan {entry.revision} by {entry.by}: {line}",
                "line": line,
            }


def _local(state_dir: Path, everything: bool) -> Iterator[dict[str, Any]]:
    from hamgr.agent.recorder import read

    found = False
    for entry in read(state_dir):
        found = True
        when = {"time": _time(entry.wall_ns / 1e9), "monotonic_ns": entry.at}
        if everything:
            wanted = ", ".join(name for name, _ in entry.effects) or "-"
            yield {
                **when,
                "event": entry.event,
                "fields": entry.fields,
                "effects": entry.effects,
                "text": f"{entry.event} -> {wanted}",
            }
            continue
        for name, effect in entry.effects:
            if name == "Log":
                yield {**when, **_log_entry(effect)}
    if not found:
        raise LookupError(f"no agent has recorded anything in {state_dir}")


def _log_entry(report: dict[str, Any]) -> dict[str, Any]:
    """Return the text, reason code and fields of a recorded log effect."""
    subject = ": ".join(part for part in (report["group"], report["node"]) if part)
    reason = convert(report["reason"], Reason)
    text = f"{subject}: {reason}" if subject else str(reason)
    return {"text": text, **report, "reason": reason.name, "facts": reason.facts}


def _time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).astimezone().isoformat(timespec="milliseconds")
