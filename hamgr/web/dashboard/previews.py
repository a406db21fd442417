"""Describes what an action would do. The agent and the leader still decide whether it happens."""

from dataclasses import dataclass, field
from typing import Literal

from hamgr.admin.operations.database import RestartDatabase
from hamgr.admin.operations.execution import OperationError
from hamgr.admin.operations.groups import (
    RestartGroup,
    StartCluster,
    StartGroup,
    StopCluster,
    StopGroup,
)
from hamgr.admin.operations.procedure import Procedure
from hamgr.agent.standby import standby_refusal
from hamgr.client.operator_requests import slot_warnings, switchover_warnings
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.model import Explanation
from hamgr.status.formatting import listed
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import GroupRow, Health
from hamgr.status.what_if import WhatIf
from hamgr.web.dashboard.cluster import DashboardView

Action = Literal[
    "switchover",
    "standby",
    "resume",
    "maintenance-on",
    "maintenance-off",
    "start",
    "stop",
    "restart",
    "restart-database",
    "start-cluster",
    "stop-cluster",
    "cancel",
]


@dataclass
class Preview:
    """An action's effects, and its request to `endpoint` below /api/v1/actions."""

    title: str
    endpoint: str
    body: dict[str, object]
    effects: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    refusal: str = ""
    watched: list[GroupName] = field(default_factory=list)
    """The groups whose locations show the progress."""


def switchover(
    view: DashboardView, group: GroupRow, to: NodeName, explanation: Explanation
) -> Preview:
    """Return the preview of a move. The request names the target that the operator has seen."""
    name = group.name
    to = to or group.successor or ""
    result = Preview(f"Switch over {name}", "switchover", {"group": name, "to": to}, watched=[name])
    if not to or not view.agent:
        result.refusal = f"{name} has no successor; its page shows why each node is excluded"
        return result
    result.effects = [
        f"{name} stops on {listed(group.active or ()) or 'its holder'} and starts on {to}.",
        "Its clients are interrupted, and must connect again.",
    ]
    result.watched = view.agent.spec.moving_with(name)
    result.effects += (
        f"{each} is colocated with it, and also moves." for each in result.watched[1:]
    )
    candidates = explanation.decision.candidates if explanation.decision else ()
    result.warnings = [
        *switchover_warnings(explanation),
        *slot_warnings(view.agent, group=name),
        *(f"{to} is excluded: {c.ban.reason}." for c in candidates if c.node == to and c.ban),
        *(each.text for each in view.group_problems(name)),
    ]
    return result


def preview(view: DashboardView, action: Action, subject: str) -> Preview:
    """Return the preview of any other action. Raises KeyError for an unknown subject."""
    match action:
        case "standby":
            return _standby(view, view.nodes[subject].name)
        case "resume":
            text = f"{view.nodes[subject].name} can run groups again. Failback may move some to it."
            return Preview(f"Resume {subject}", "standby", {"node": subject, "on": False}, [text])
        case "maintenance-on" | "maintenance-off":
            name = view.groups[subject].name
            on = action == "maintenance-on"
            title = f"{'Begin' if on else 'End'} maintenance of {name}"
            text = f"hamgr manages {name} again, and recovers any service that has failed."
            if on:
                text = f"{name} stays where it is. It does not fail over, and is not restarted."
            return Preview(title, "maintenance", {"group": name, "on": on}, [text])
        case "cancel":
            title = {each.id: each.title for each in view.operations}[subject]
            text = "The operation ends early. Its result describes the state that it leaves."
            return Preview(f"Cancel {title}", "cancel", {"id": subject}, [text])
        case "start-cluster" | "stop-cluster":
            return _operation(view, StartCluster() if action == "start-cluster" else StopCluster())
        case "restart-database":
            return _operation(view, RestartDatabase(subject))
    kind = {"start": StartGroup, "stop": StopGroup, "restart": RestartGroup}[action]
    return _operation(view, kind(view.groups[subject].name))


def _operation(view: DashboardView, procedure: Procedure) -> Preview:
    assert view.agent is not None
    endpoint, verb = procedure.name.split()
    group = getattr(procedure, "group", "")
    # A short wait returns the operation's ID, with which the page follows its steps.
    body = {"action": verb, "wait_s": 1} | ({"group": group} if group else {})
    result = Preview(f"{verb.capitalize()} {group or 'all groups'}", endpoint, body)
    try:
        effect = procedure.check(StatusInputs.from_agent(view.agent))
        result.effects = [effect or "The stopped groups start, on their former nodes if possible."]
    except OperationError as error:
        result.refusal = str(error)
    return result


def _standby(view: DashboardView, node: NodeName) -> Preview:
    result = Preview(f"Put {node} in standby", "standby", {"node": node, "on": True})
    assert view.agent is not None
    result.refusal = standby_refusal(view.agent, node)
    result.warnings += slot_warnings(view.agent, node=node)
    result.watched = [each.name for each in view.status.groups if node in (each.active or ())]
    for level, text in WhatIf(view.agent, view.status).node_enters_standby(node):
        (result.effects if level is Health.HEALTHY else result.warnings).append(text)
    if any(not view.groups[name].clone for name in result.watched):
        result.effects.append("The clients of a group that moves are interrupted.")
    for name, database, *_ in view.databases:
        if node in view.members[name]:
            result.effects.append(f"The member of {database} on {node} stops.")
    result.effects.append(f"{node} gets no groups until you resume it.")
    return result
