"""`hamgr explain`: the reasons for a group's placement."""

import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import click

from hamgr.cli import completion, screen
from hamgr.cli.options import EXIT_OK, EXIT_REFUSED, EXIT_UNKNOWN, json_option, run_dir_option
from hamgr.client import agent
from hamgr.client.agent import AgentError
from hamgr.model.reasons import CUT_MARK, Reason
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs, full_reasons
from hamgr.status.user_impact import can_judge
from hamgr.status.what_if import WhatIf

EXIT_HELP = "Exit status: 0 explained; 1 no such group or node; 3 the agent did not respond."


@click.command(epilog=EXIT_HELP)
@click.argument("group", shell_complete=completion.groups)
@click.argument("node", default="", shell_complete=completion.nodes)
@json_option
@run_dir_option
def explain(group: str, node: str, as_json: bool, run_dir: Path) -> None:
    """Explain the placement of GROUP, or why it is not on NODE.

    Shows the chosen node and, for each candidate, its score or the reason for its exclusion,
    according to the local agent. Without NODE, it also says what would follow if the group's holder
    failed.
    """
    try:
        explanation = agent.explain(run_dir, group, node)
    except AgentError as error:
        screen.fail(f"error: {error}", EXIT_UNKNOWN)
    next_failure = _next_failure(group, run_dir) if explanation.decision and not node else ""
    lines = explanation.lines
    if any(CUT_MARK in line for line in lines):
        lines = _completed(lines, group, run_dir)
    if as_json:
        screen.echo_json(
            group=group,
            node=node,
            lines=lines,
            now=explanation.now,
            decision=explanation.decision,
            next_failure=next_failure or None,
        )
    else:
        screen.echo("\n".join(lines))
        if next_failure:
            screen.echo(next_failure)
    sys.exit(EXIT_OK if explanation.decision is not None else EXIT_REFUSED)


def _completed(lines: tuple[str, ...], group: str, run_dir: Path) -> tuple[str, ...]:
    """Replace the reasons that heartbeats have shortened with those in the agents' status."""
    with suppress(AgentError):
        for node, status in StatusInputs.from_agent(
            agent.status(run_dir, peers=True)
        ).agents.items():
            # The reasons of two nodes can begin alike.
            named = re.compile(rf"(?<![\w-]){re.escape(node)}(?![\w-])")
            for (name, short), full in full_reasons(status).items():
                for old, new in _differences(short, full) if name == group else ():
                    lines = tuple(s.replace(old, new) if named.search(s) else s for s in lines)
    return lines


def _differences(short: Reason, full: Reason) -> Iterator[tuple[str, str]]:
    """Yield each text that was shortened, with its original."""
    for old, new in zip(short.values, full.values, strict=False):
        if isinstance(old, Reason) and isinstance(new, Reason):
            yield from _differences(old, new)
        elif str(old).endswith(CUT_MARK) and old != CUT_MARK:
            yield str(old), str(new)


def _next_failure(group: str, run_dir: Path) -> str:
    """Return what the failure of a group's holder would do, or "" if that is not known."""
    with suppress(AgentError):
        local = agent.status(run_dir, peers=True)
        status = build_status(StatusInputs.from_agent(local))
        for row in status.groups:
            if row.name == group and row.holder and row.active and can_judge(status):
                effects = WhatIf(local, status).node_fails(row.holder)
                return f"If {row.holder} fails: {' '.join(each.text for each in effects)}"
    return ""
