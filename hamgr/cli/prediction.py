"""Renders the result of `hamgr simulate` as text or JSON."""

from collections.abc import Iterator
from typing import Any

import msgspec

from hamgr.cli.layout import printable, table, wrap
from hamgr.model.records import GroupPlan
from hamgr.model.types import MILLISECOND, SECOND, Maintenance
from hamgr.simulation.prediction import GroupResult, InjectedEvent, Prediction, Stage
from hamgr.status.formatting import format_duration
from hamgr.status.initial_state import InitialState

SCHEMA = 2
EXIT = {"stays": 0, "moves": 1, "down": 2, "unknown": 3}
"""The exit status for each overall result."""


def as_text(state: InitialState, prediction: Prediction, width: int | None) -> str:
    """Return the complete text output, wrapped to `width` and ending with a newline."""
    parts = [_initial_state(state, prediction, width)]
    parts += [
        _stage(number, stage, width)
        for number, stage in enumerate(prediction.stages)
        if stage.events
    ]
    if prediction.groups:
        parts.append(
            table(
                ("GROUP", "BEFORE", "AFTER", "DOWNTIME", "SUCCESSOR"),
                [_row(result) for result in prediction.groups],
            )
        )
    if prediction.assumptions:
        parts.append(
            "\n".join(
                [
                    "assumptions:",
                    *(wrap(f"  {text}", width, "    ") for text in prediction.assumptions),
                ]
            )
        )
    parts.append(
        "\n".join(
            [
                f"result: {prediction.outcome}",
                *(wrap(f"  {line}", width, "    ") for line in _summary(prediction)),
            ]
        )
    )
    return printable("\n\n".join(parts) + "\n")


def _initial_state(state: InitialState, prediction: Prediction, width: int | None) -> str:
    nodes = [node.name for node in state.spec.nodes]
    down = [name for name in nodes if name not in state.up]
    lines = [f"cluster {state.cluster} at {state.at}, as reported by {state.source}"]
    parts = [f"up: {', '.join(state.up) or 'none'}"]
    parts += [f"down: {', '.join(down)}"] if down else []
    standby = [name for name in state.plan.standby if name in nodes]
    parts += [f"in standby: {', '.join(standby)}"] if standby else []
    parts.append(f"ZooKeeper is {'available' if state.zookeeper else 'unavailable'}")
    lines.append(wrap("; ".join(parts), width))
    lines += [
        wrap(f"{group.name}: {_group_state(state, group.name)}", width)
        for group in state.spec.groups
    ]
    lines += [
        wrap(f"{entry.node} cannot run {entry.group}: {entry.reason or 'not eligible'}", width)
        for entry in state.ineligible
    ]
    if prediction.differences:
        lines.append(
            "the simulation differs from the real cluster, so the prediction may be wrong:"
        )
        lines += [wrap(f"  {text}", width, "    ") for text in prediction.differences]
    return "\n".join(lines)


def _group_state(state: InitialState, name: str) -> str:
    planned = state.plan.groups.get(name) or GroupPlan()
    active = " and ".join(state.active.get(name, ()))
    parts = [f"active on {active}" if active else "not active"]
    if (spec := state.spec.group(name)) is not None and not spec.clone:
        parts.append(f"successor {planned.successor.node}" if planned.successor else "no successor")
    if planned.maintenance is not Maintenance.OFF:
        parts.append("in maintenance")
    return ", ".join(parts)


def _stage(number: int, stage: Stage, width: int | None) -> str:
    head = f"{'then, ' if number else ''}if {_describe_events(stage.events)}:"
    rows = [
        (
            f"  {step.at / SECOND:8.3f} s",
            ", ".join(step.nodes) or "-",
            _step_text(step.group, step.kind, step.text),
        )
        for step in stage.steps
    ]
    return "\n".join([wrap(head, width), *table(("", "", ""), rows, width).splitlines()[1:]])


def _step_text(group: str, kind: str, text: str) -> str:
    return f"{group}: {text}" if group and kind not in ("down", "served") else text


def _describe_events(events: tuple[InjectedEvent, ...]) -> str:
    return ", and ".join(event.text for event in events)


def _row(result: GroupResult) -> tuple[str, ...]:
    if not result.after:
        downtime = "stays down"
    elif result.before and not result.downtime:
        downtime = "none"
    else:
        downtime = format_duration(result.downtime / SECOND)
    return (
        result.name,
        result.before or "-",
        result.after or "-",
        downtime,
        result.successor or "-",
    )


def _summary(prediction: Prediction) -> Iterator[str]:
    if prediction.error:
        yield f"the simulation was aborted by a bug in hamgr: {prediction.error}"
    if prediction.differences:
        yield "the live state could not be reproduced"
    for result in prediction.groups:
        yield _describe_result(result)


def _describe_result(result: GroupResult) -> str:
    if not result.after:
        return f"{result.name} stays down: {result.reason}"
    warning = "" if result.successor or result.clone else "; it then has no successor"
    if result.stays:
        return f"{result.name} stays on {result.after}{warning}"
    if not result.before:
        return f"{result.name} starts on {result.after}{warning}"
    downtime = (
        f" with {format_duration(result.downtime / SECOND)} of downtime" if result.downtime else ""
    )
    if result.before == result.after:
        return f"{result.name} restarts on {result.after}{downtime}{warning}"
    return f"{result.name} moves from {result.before} to {result.after}{downtime}{warning}"


def as_json(state: InitialState, prediction: Prediction) -> str:
    """Return the prediction as one line of JSON."""
    return msgspec.json.encode(
        {
            "schema": SCHEMA,
            "cluster": state.cluster,
            "source": state.source,
            "at": state.at,
            "result": prediction.outcome,
            "differences": prediction.differences,
            "stages": [_stage_as_json(stage) for stage in prediction.stages],
            "groups": [_result_as_json(result) for result in prediction.groups],
            "assumptions": prediction.assumptions,
            "error": prediction.error,
        }
    ).decode()


def _stage_as_json(stage: Stage) -> dict[str, Any]:
    return {
        "events": [{"kind": event.kind, "node": event.node} for event in stage.events],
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


def _result_as_json(result: GroupResult) -> dict[str, Any]:
    return {
        "name": result.name,
        "before": result.before,
        "after": result.after,
        "successor": result.successor,
        "downtime_ms": round(result.downtime / MILLISECOND, 1),
        "reason": result.reason,
    }
