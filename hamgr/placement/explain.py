"""Render a placement `Decision` as text for `hamgr explain` and the history."""

from hamgr.model.types import NodeName
from hamgr.placement.model import Candidate, Decision, Immovable

_IMMOVABLE = {
    Immovable.MAINTENANCE: "the group is in maintenance",
    Immovable.STOP_FAILED: "the group failed to stop and its node has no fence device",
    Immovable.HOLDER_UNREACHABLE: "the holder is unreachable and may still be running the group",
}


def explain(decision: Decision) -> list[str]:
    """Return the lines of `hamgr explain`: the headline, a row per node, and the failover order.

    A row shows the node's score, the terms of the score, and the reason against the node. An
    asterisk marks the selected nodes, and a banned node has "-" as its score.
    """
    assignment = decision.assignment
    width = max([len(candidate.node) for candidate in decision.candidates], default=0)
    lines = [headline(decision)]
    if assignment.wait_reason:
        lines.append(f"start is delayed: {assignment.wait_reason}")
    lines += [_row(decision, candidate, width) for candidate in decision.candidates]
    if assignment.successors:
        lines.append(f"failover order: {', '.join(assignment.successors)}")
    return lines


def headline(decision: Decision) -> str:
    """Return one line that names the group and states where it is placed and why."""
    return f"{decision.group} {summary(decision)}"


def summary(decision: Decision) -> str:
    """Return where a group is placed and why, without its name, such as "stays on n1: ..."."""
    return f"{_outcome(decision)}: {_reason(decision)}"


def move_reason(decision: Decision) -> str:
    """Return why the group moves from its holder to another node."""
    holder = _candidate(decision, decision.holder)
    is_failback = holder is not None and holder.ban is None and not holder.rejection
    return f"failback, because {_reason(decision)}" if is_failback else _reason(decision)


def why_not(decision: Decision, node: NodeName, problem: str = "") -> str:
    """Return the main reason why the group is not on the node, for `hamgr explain GROUP NODE`.

    `problem` is the reason that the node itself reports for not having started the group.
    """
    group = decision.group
    assignment = decision.assignment
    if node not in assignment.nodes:
        return f"{group} is not placed on {node}: {_reason_against(decision, node)}"
    if node in decision.up:
        return f"{group} is running on {node}: {_reason(decision)}"
    if decision.immovable or not (decision.clone or node == decision.holder):
        return headline(decision)
    line = f"{group} is assigned to {node} but has not started yet"
    cause = problem or assignment.wait_reason
    return f"{line}: {cause}" if cause else line


def _candidate(decision: Decision, node: NodeName) -> Candidate | None:
    return next((candidate for candidate in decision.candidates if candidate.node == node), None)


def _outcome(decision: Decision) -> str:
    holder = decision.holder
    nodes = decision.assignment.nodes
    if not nodes:
        return f"must stop on {holder}" if holder else "is not placed"
    ban = decision.candidates[0].ban if decision.candidates else None
    is_last_resort = ban is not None and ban.last_resort and not decision.immovable
    suffix = " as a last resort" if is_last_resort else ""
    is_unchanged = decision.immovable is not None or all(node in decision.up for node in nodes)
    if decision.clone:
        return f"{'runs' if is_unchanged else 'will run'} on {', '.join(nodes)}{suffix}"
    if decision.immovable and not decision.up:
        return f"remains assigned to {nodes[0]}"
    if holder == nodes[0]:
        return f"{'stays on' if is_unchanged else 'is assigned to'} {holder}{suffix}"
    if holder:
        return f"moves from {holder} to {nodes[0]}{suffix}"
    return f"will start on {nodes[0]}{suffix}"


def _reason(decision: Decision) -> str:
    if decision.immovable:
        return _IMMOVABLE[decision.immovable]
    holder = decision.holder
    node = decision.assignment.node
    if not node:
        return decision.reason or "no node is eligible"
    if holder and holder != node:
        return _reason_for_leaving(decision)
    if holder == node and (rejected := _best_rejected(decision)) is not None:
        return f"{_higher_score(rejected, decision.candidates[0])}, but {rejected.rejection}"
    return decision.reason


def _reason_for_leaving(decision: Decision) -> str:
    holder = _candidate(decision, decision.holder)
    if holder is None:
        return f"{decision.holder} is not in the group's node list"
    if holder.ban is None and not holder.rejection:
        return _higher_score(decision.candidates[0], holder)
    cause = holder.ban.reason if holder.ban is not None else holder.rejection
    return f"{holder.node} is excluded ({cause})"


def _best_rejected(decision: Decision) -> Candidate | None:
    """Return the top node that outscores the selected node but was dropped by a rule, or None."""
    better = [
        candidate
        for candidate in decision.candidates
        if candidate.rejection and candidate.score > decision.candidates[0].score
    ]
    return max(better, key=lambda candidate: candidate.score, default=None)


def _reason_against(decision: Decision, node: NodeName) -> str:
    candidate = _candidate(decision, node)
    if candidate is None:
        return f"{node} is not in the group's node list"
    if decision.immovable:
        return _IMMOVABLE[decision.immovable]
    selected = decision.candidates[0]
    if candidate.ban is not None:
        if candidate.ban.last_resort and decision.assignment.nodes:
            return (
                f"{candidate.ban.reason}; {node} is only a last resort, and {selected.node} can "
                "run the group"
            )
        return candidate.ban.reason
    is_holder = selected.node == decision.holder
    verb = "running on" if selected.node in decision.up else "assigned to"
    current = f"the group is already {verb} {selected.node}"
    if candidate.rejection:
        if candidate.score > selected.score:
            return f"{_higher_score(candidate, selected)}, but {candidate.rejection}"
        return f"{current} and {candidate.rejection}" if is_holder else candidate.rejection
    if candidate.score < selected.score:
        return _higher_score(selected, candidate)
    deciding = current if is_holder else f"{selected.node} is listed first"
    return f"{node} and {selected.node} have the same score ({candidate.score}), and {deciding}"


def _higher_score(higher: Candidate, lower: Candidate) -> str:
    return f"{higher.node} scores higher than {lower.node} ({higher.score} vs. {lower.score})"


def _row(decision: Decision, candidate: Candidate, width: int) -> str:
    ban = candidate.ban
    if ban is not None and not ban.last_resort:
        score = "-"
        details = ban.reason
    else:
        terms = ", ".join(f"{label} {value:+}" for label, value in candidate.score_parts)
        remark = candidate.rejection if ban is None else f"{ban.reason} (last resort)"
        score = str(candidate.score)
        details = "; ".join(filter(None, (terms, remark)))
    mark = "*" if candidate.node in decision.assignment.nodes else " "
    return f"{mark} {candidate.node:{width}} {score:>7}  {details}".rstrip()
