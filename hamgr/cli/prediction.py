"""Renders the result of `hamgr simulate` as text or JSON."""

from collections.abc import Iterator
from typing import Any

import msgspec

from hamgr.cli.layout import printable, table, wrap
from hamgr.model.records import GroupPlan
from hamgr.model.types import MILLISECOND, SECOND, Maintenance
from hamgr.simulation.initial_state import Present
from hamgr.simulation.prediction import Fate, Foresight, Happening, Round
from hamgr.status.formatting import format_duration

SCHEMA = 2
EXIT = {"stays": 0, "moves": 1, "down": 2, "unknown": 3}
"""The exit status for each overall result."""


def shown(present: Present, foresight: Foresight, width: int | None) -> str:
    """Return the complete text output, wrapped to `width` and ending with a newline."""
    parts = [_beginning(present, foresight, width)]
    parts += [
        _round(number, stage, width)
        for number, stage in enumerate(foresight.rounds)
        if stage.happenings
    ]
    if foresight.fates:
        parts.append(
            table(
                ("GROUP", "BEFORE", "AFTER", "DOWNTIME", "SUCCESSOR"),
                [_row(fate) for fate in foresight.fates],
            )
        )
    if foresight.assumptions:
        parts.append(
            "\n".join(
                [
                    "assumptions:",
                    *(wrap(f"  {text}", width, "    ") for text in foresight.assumptions),
                ]
            )
        )
    parts.append(
        "\n".join(
            [
                f"result: {foresight.verdict}",
                *(wrap(f"  {line}", width, "    ") for line in _verdict(foresight)),
            ]
        )
    )
    return printable("\n\n".join(parts) + "\n")


def _beginning(present: Present, foresight: Foresight, width: int | None) -> str:
    nodes = [node.name for node in present.spec.nodes]
    down = [name for name in nodes if name not in present.up]
    lines = [f"cluster {present.cluster} at {present.at}, as reported by {present.asked}"]
    words = [f"up: {', '.join(present.up) or 'none'}"]
    words += [f"down: {', '.join(down)}"] if down else []
    words += [f"in standby: {', '.join(present.plan.standby)}"] if present.plan.standby else []
    words.append(f"ZooKeeper is {'available' if present.zookeeper else 'unavailable'}")
    lines.append(wrap("; ".join(words), width))
    lines += [
        wrap(f"{group.name}: {_now(present, group.name)}", width) for group in present.spec.groups
    ]
    lines += [
        wrap(f"{entry.node} cannot run {entry.group}: {entry.reason or 'not eligible'}", width)
        for entry in present.unfit
    ]
    if foresight.differences:
        lines.append("this state could not be reproduced, so the prediction may be wrong:")
        lines += [wrap(f"  {text}", width, "    ") for text in foresight.differences]
    return "\n".join(lines)


def _now(present: Present, name: str) -> str:
    planned = present.plan.groups.get(name) or GroupPlan()
    active = " and ".join(present.active.get(name, ()))
    words = [f"active on {active}" if active else "not active"]
    if (spec := present.spec.group(name)) is not None and not spec.clone:
        words.append(f"successor {planned.successor.node}" if planned.successor else "no successor")
    if planned.maintenance is not Maintenance.OFF:
        words.append("in maintenance")
    return ", ".join(words)


def _round(number: int, stage: Round, width: int | None) -> str:
    head = f"{'then, ' if number else ''}if {_what(stage.happenings)}:"
    rows = [
        (
            f"  {step.at / SECOND:8.3f} s",
            ", ".join(step.nodes) or "-",
            _said(step.group, step.kind, step.text),
        )
        for step in stage.steps
    ]
    return "\n".join([wrap(head, width), *table(("", "", ""), rows, width).splitlines()[1:]])


def _said(group: str, kind: str, text: str) -> str:
    return f"{group}: {text}" if group and kind not in ("down", "served") else text


def _what(happenings: tuple[Happening, ...]) -> str:
    return ", and ".join(event.text for event in happenings)


def _row(fate: Fate) -> tuple[str, ...]:
    if not fate.after:
        downtime = "stays down"
    elif fate.before and not fate.dark:
        downtime = "none"
    else:
        downtime = format_duration(fate.dark / SECOND)
    return (fate.name, fate.before or "-", fate.after or "-", downtime, fate.successor or "-")


def _verdict(foresight: Foresight) -> Iterator[str]:
    if foresight.broken:
        yield f"the simulation was aborted by a bug in hamgr: {foresight.broken}"
    if foresight.differences:
        yield "the live state could not be reproduced"
    for fate in foresight.fates:
        yield _sentence(fate)


def _sentence(fate: Fate) -> str:
    if not fate.after:
        return f"{fate.name} stays down: {fate.reason}"
    warning = "" if fate.successor or fate.clone else "; it then has no successor"
    if fate.stays:
        return f"{fate.name} stays on {fate.after}{warning}"
    if not fate.before:
        return f"{fate.name} starts on {fate.after}{warning}"
    downtime = f" with {format_duration(fate.dark / SECOND)} of downtime" if fate.dark else ""
    if fate.before == fate.after:
        return f"{fate.name} restarts on {fate.after}{downtime}{warning}"
    return f"{fate.name} moves from {fate.before} to {fate.after}{downtime}{warning}"


def as_json(present: Present, foresight: Foresight) -> str:
    """Return the prediction as one line of JSON."""
    return msgspec.json.encode(
        {
            "schema": SCHEMA,
            "cluster": present.cluster,
            "source": present.asked,
            "at": present.at,
            "result": foresight.verdict,
            "differences": foresight.differences,
            "stages": [_round_as_json(stage) for stage in foresight.rounds],
            "groups": [_fate_as_json(fate) for fate in foresight.fates],
            "assumptions": foresight.assumptions,
            "error": foresight.broken,
        }
    ).decode()


def _round_as_json(stage: Round) -> dict[str, Any]:
    return {
        "events": [{"kind": event.kind, "node": event.node} for event in stage.happenings],
        "steps": [
            {
                "ms": round(step.at / MILLISECOND, 1),
                "nodes": step.nodes,
                "group": step.group,
                "kind": step.kind,
                "text": step.text,
            }
            for step in stage.steps
        ],
    }


def _fate_as_json(fate: Fate) -> dict[str, Any]:
    return {
        "name": fate.name,
        "before": fate.before,
        "after": fate.after,
        "successor": fate.successor,
        "downtime_ms": round(fate.dark / MILLISECOND, 1),
        "reason": fate.reason,
    }
