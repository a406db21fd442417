"""An account of a decision in words: the table of `hamgr explain`, the line of `hamgr why-not`."""

from hamgr.model.types import NodeName
from hamgr.placement.model import AS_IT_IS, Candidate, Decision


def explain(decision: Decision) -> list[str]:
    """Return what becomes of a group and why, then a line for each node: score, parts, remark."""
    nodes = [candidate.node for candidate in decision.candidates]
    width = max([len(node) for node in nodes], default=0)
    lines = [headline(decision)]
    if decision.assignment.waits:
        lines.append(f"it is not started yet: {decision.assignment.waits}")
    lines += [_line(decision, candidate, width) for candidate in decision.candidates]
    if decision.assignment.successors:
        lines.append(f"if {decision.assignment.node} dies: {_then(decision.assignment.successors)}")
    return lines


def headline(decision: Decision) -> str:
    """Return what becomes of a group and why, in one line."""
    return f"{decision.group} {_what(decision)}: {_because(decision)}"


def move_reason(decision: Decision) -> str:
    """Return why a group leaves its node for another one."""
    left = next((one for one in decision.candidates if one.node == decision.holder), None)
    fails_back = left is not None and left.ban is None and not left.rejection
    return f"{'it fails back, as ' if fails_back else ''}{_because(decision)}"


def why_not(decision: Decision, node: NodeName, trouble: str = "") -> str:
    """Return the one reason why a group is not on a node, or why it is.

    `trouble`: what keeps it from being started there, by the word of that node.
    """
    if node in decision.up and node in decision.assignment.nodes:
        return f"it is: {headline(decision)}"
    if node in decision.assignment.nodes:
        if decision.reason in AS_IT_IS or not (decision.clone or node == decision.holder):
            return headline(decision)
        because = trouble or decision.assignment.waits
        return (
            f"{decision.group} shall be on {node}, and is not up yet"
            f"{f': {because}' if because else ''}"
        )
    found = [candidate for candidate in decision.candidates if candidate.node == node]
    reason = _against(decision, found[0]) if found else "not among its nodes"
    return f"{decision.group} is not to be on {node}: {reason}"


def _what(decision: Decision) -> str:
    holder, nodes = decision.holder, decision.assignment.nodes
    if not nodes:
        return f"leaves {holder} and runs nowhere" if holder else "runs nowhere"
    ban = decision.candidates[0].ban if decision.candidates else None
    last = ban is not None and ban.last_resort and decision.reason not in AS_IT_IS
    resort = " as a last resort" if last else ""
    as_is = decision.reason in AS_IT_IS or all(node in decision.up for node in nodes)
    if decision.clone:
        return f"{'runs' if as_is else 'shall run'} on {', '.join(nodes)}{resort}"
    if decision.reason in AS_IT_IS and not decision.up:
        return f"is left to {nodes[0]}"
    if holder == nodes[0]:
        return f"{'stays' if as_is else 'shall be'} on {holder}{resort}"
    if holder:
        return f"moves from {holder} to {nodes[0]}{resort}"
    return f"goes to {nodes[0]}{resort}"


def _because(decision: Decision) -> str:
    holder, node = decision.holder, decision.assignment.node
    if not node:
        return decision.reason or "no node can have it"
    if holder and holder != node:
        left = [candidate for candidate in decision.candidates if candidate.node == holder]
        return f"{holder} " + (_left(decision, left[0]) if left else "is not among its nodes")
    best = _best_lost(decision)
    if best is not None:
        return f"{_would_score(decision, best)}, but {best.rejection}"
    return decision.reason


def _left(decision: Decision, holder: Candidate) -> str:
    if holder.ban is None and not holder.rejection:
        return (
            f"scores {holder.score}, and {decision.assignment.node} {decision.candidates[0].score}"
        )
    return f"is out ({holder.ban.reason if holder.ban is not None else holder.rejection})"


def _best_lost(decision: Decision) -> Candidate | None:
    """Return the node that would have won by its score alone, if one would have."""
    if decision.holder != decision.assignment.node:
        return None
    better = [
        candidate
        for candidate in decision.candidates
        if candidate.rejection and candidate.score > decision.candidates[0].score
    ]
    return max(better, key=lambda one: one.score) if better else None


def _against(decision: Decision, candidate: Candidate) -> str:
    if decision.reason in AS_IT_IS:
        return decision.reason
    chosen = decision.candidates[0]
    runs = chosen.node in decision.up
    if candidate.ban is not None:
        last = candidate.ban.last_resort and decision.assignment.nodes
        return candidate.ban.reason + (
            f"; only if no other node can have it, and {chosen.node} can" if last else ""
        )
    if candidate.rejection:
        if candidate.score > chosen.score:
            return f"{_would_score(decision, candidate)}, but {candidate.rejection}"
        there = f"it {'runs on' if runs else 'belongs to'} {chosen.node}, and "
        return (there if chosen.node == decision.holder else "") + candidate.rejection
    if candidate.score < chosen.score:
        return f"it scores {candidate.score}, and {chosen.node} {chosen.score}"
    better = (
        "which comes first in its list"
        if chosen.node != decision.holder
        else "where it runs"
        if runs
        else "where it belongs"
    )
    return f"it scores {candidate.score}, as {chosen.node} does, {better}"


def _would_score(decision: Decision, candidate: Candidate) -> str:
    return f"{candidate.node} would score {candidate.score} against {decision.candidates[0].score}"


def _line(decision: Decision, candidate: Candidate, width: int) -> str:
    barred = candidate.ban is not None and not candidate.ban.last_resort
    score = "-" if barred else str(candidate.score)
    parts = "" if barred else ", ".join(f"{name} {value}" for name, value in candidate.parts)
    remark = candidate.ban.reason if candidate.ban is not None else candidate.rejection
    if candidate.ban is not None and candidate.ban.last_resort:
        remark += " (last resort)"
    mark = "*" if candidate.node in decision.assignment.nodes else " "
    text = "; ".join(part for part in (parts, remark) if part)
    return f"{mark} {candidate.node:{width}} {score:>7}  {text}".rstrip()


def _then(heirs: tuple[NodeName, ...]) -> str:
    return ", else ".join(heirs)
