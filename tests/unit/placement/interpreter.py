"""Interpreter for the commands in cases/*.txt.

Commands that build the input:

    nodes n1 n2 n3        start a new case with these eligible nodes
    group db KEY=VALUE    define a group; the keys are those of the configuration, for example
                          nodes=n1,n2 prefer=n1:100 colocate_with=web,lb:50 mode=clone;
                          the flag `vips` gives the group an address
    at db n1              db is running on n1 (a clone can have several nodes)
    starting db n1        db is assigned to n1 but has not started yet
    problem db TEXT       db is running but reports a problem
    maintenance db        db is in maintenance
    down n1               n1 is unreachable; `standby n1` and `online n1` work likewise
    ban db n1 TEXT        n1 cannot run db
    failed db n1          db exceeded its restart limit on n1, which becomes a last resort
    score db n1 10        the services of db report this score for n1
    health n1 -10         n1 has this health score
    eligible db n1 5m     n1 has been eligible for db for this long
    unfenced db n1 40s    the former holder n1 failed this long ago and is not fenced yet

Commands that print a result:

    place                 compute the placement once
    settle                apply placements until nothing changes, as the leader does
    wake                  print when the placement must be computed again
    explain db            print the output of `hamgr explain`
    explain db n2         the same for one node
    check                 print the configuration errors
"""

from pathlib import Path

from msgspec.structs import replace

from hamgr.model.spec import FORBIDDEN, MANDATORY, ConstraintSpec, GroupSpec
from hamgr.model.types import NEVER, SECOND, Duration, NodeName
from hamgr.placement.explain import explain, why_not
from hamgr.placement.model import (
    UNPLACED,
    Ban,
    GroupState,
    NodeInputs,
    PlacementInput,
    PlacementResult,
)
from hamgr.placement.scheduler import place
from hamgr.placement.validate import find_errors

NOW = 10_000 * SECOND
FAILED = Ban("a service exceeded its restart limit", last_resort=True)
UNREACHABLE = Ban("unreachable")
STANDBY = Ban("in standby", spares_running=True)
STEPS_MAX = 20
GROUP_KEYS = {
    "nodes",
    "mode",
    "vips",
    "prefer",
    "stickiness",
    "priority",
    "failback",
    "colocate_with",
    "anti_colocate_with",
    "start_after",
}
CASES = sorted((Path(__file__).parent / "cases").glob("*.txt"))


class Case:
    """A placement input that commands modify and query. `do_NAME` implements the command NAME."""

    def __init__(self) -> None:
        self.inputs = PlacementInput(now=NOW, specs=())

    def run(self, command: str) -> list[str]:
        """Execute a command and return its output lines."""
        name, *arguments = command.split()
        return getattr(self, f"do_{name.replace('-', '_')}")(*arguments) or []

    def do_nodes(self, *names: NodeName) -> None:
        self.inputs = PlacementInput(
            now=NOW, specs=(), nodes={name: NodeInputs() for name in names}
        )

    def do_group(self, name: str, *arguments: str) -> None:
        settings = dict(argument.partition("=")[::2] for argument in arguments)
        assert settings.keys() <= GROUP_KEYS, f"unknown key in {arguments}"
        lists = {key: tuple(text.split(",")) for key, text in settings.items()}
        spec = GroupSpec(
            name=name,
            nodes=lists.get("nodes", tuple(self.inputs.nodes)),
            prefer={node: _score(text) for node, text in map(_pair, lists.get("prefer", ()))},
            stickiness=int(settings.get("stickiness", 0)),
            priority=int(settings.get("priority", 0)),
            failback=_duration(settings["failback"]) if "failback" in settings else None,
            clone=settings.get("mode") == "clone",
            has_addresses="vips" in settings,
            colocate_with=_constraints(lists.get("colocate_with", ())),
            anti_colocate_with=_constraints(lists.get("anti_colocate_with", ())),
            start_after=lists.get("start_after", ()),
        )
        others = [other for other in self.inputs.specs if other.name != name]
        self.inputs = replace(self.inputs, specs=(*others, spec))

    def do_at(self, name: str, *nodes: NodeName) -> None:
        is_clone = any(spec.clone for spec in self.inputs.specs if spec.name == name)
        self._update(name, holder="" if is_clone or not nodes else nodes[0], up=nodes)

    def do_starting(self, name: str, node: NodeName) -> None:
        self._update(name, holder=node, up=())

    def do_problem(self, name: str, *text: str) -> None:
        self._update(name, problem=" ".join(text))

    def do_maintenance(self, name: str) -> None:
        self._update(name, maintenance=True)

    def do_down(self, *nodes: NodeName) -> None:
        self._set_node_ban(nodes, UNREACHABLE)

    def do_standby(self, *nodes: NodeName) -> None:
        self._set_node_ban(nodes, STANDBY)

    def do_online(self, *nodes: NodeName) -> None:
        self._set_node_ban(nodes, None)

    def do_ban(self, name: str, node: NodeName, *reason: str) -> None:
        self._update(name, bans={**self._state(name).bans, node: Ban(" ".join(reason))})

    def do_failed(self, name: str, *nodes: NodeName) -> None:
        self._update(name, bans={**self._state(name).bans, **dict.fromkeys(nodes, FAILED)})

    def do_score(self, name: str, node: NodeName, score: str) -> None:
        self._update(name, scores={**self._state(name).scores, node: int(score)})

    def do_health(self, node: NodeName, score: str) -> None:
        for spec in self.inputs.specs:
            self._update(spec.name, health={**self._state(spec.name).health, node: int(score)})

    def do_eligible(self, name: str, node: NodeName, time: str) -> None:
        since = {**self._state(name).eligible_since, node: NOW - _duration(time)}
        self._update(name, eligible_since=since)

    def do_unfenced(self, name: str, node: NodeName, time: str) -> None:
        self._update(name, unfenced=(node, NOW - _duration(time)))

    def do_place(self) -> list[str]:
        return _format_placement(self.inputs, place(self.inputs))

    def do_settle(self) -> list[str]:
        lines: list[str] = []
        for step in range(1, STEPS_MAX):
            after = apply_placement(self.inputs, place(self.inputs))
            if after == self.inputs:
                return [*lines, *self.do_place()]
            lines += [f"step {step}: {line}" for line in _format_changes(self.inputs, after)]
            self.inputs = after
        raise AssertionError(f"placement does not converge: {lines}")

    def do_wake(self) -> list[str]:
        wake = place(self.inputs).wake
        return ["never" if wake == NEVER else f"in {(wake - NOW) // SECOND} s"]

    def do_explain(self, name: str, node: NodeName = "") -> list[str]:
        decision = place(self.inputs, (name,)).decisions[name]
        return [why_not(decision, node)] if node else explain(decision)

    def do_check(self) -> list[str]:
        errors = find_errors(self.inputs.specs)
        return [f"{error.group}: {error.key}: {error.text}" for error in errors] or ["no errors"]

    def _state(self, name: str) -> GroupState:
        return self.inputs.groups.get(name, UNPLACED)

    def _update(self, name: str, **fields: object) -> None:
        state = replace(self._state(name), **fields)
        self.inputs = replace(self.inputs, groups={**self.inputs.groups, name: state})

    def _set_node_ban(self, nodes: tuple[NodeName, ...], ban: Ban | None) -> None:
        states = {node: replace(self.inputs.nodes[node], ban=ban) for node in nodes}
        self.inputs = replace(self.inputs, nodes={**self.inputs.nodes, **states})


def apply_placement(inputs: PlacementInput, placement: PlacementResult) -> PlacementInput:
    """Return the state after all groups have moved, and have started unless they must wait."""
    groups = dict(inputs.groups)
    for spec in inputs.specs:
        state, assignment = groups.get(spec.name, UNPLACED), placement.assignments[spec.name]
        up = tuple(
            node for node in assignment.nodes if not assignment.wait_reason or node in state.up
        )
        groups[spec.name] = replace(state, holder="" if spec.clone else assignment.node, up=up)
    return replace(inputs, groups=groups)


def _format_placement(inputs: PlacementInput, placement: PlacementResult) -> list[str]:
    """Return a line per group with its old and new nodes, successors and wait reason."""
    lines = []
    for spec in sorted(inputs.specs, key=lambda spec: spec.name):
        assignment = placement.assignments[spec.name]
        state = inputs.groups.get(spec.name, UNPLACED)
        old = " ".join(state.up if spec.clone else [state.holder]) or "nowhere"
        new = " ".join(assignment.nodes) or "nowhere"
        parts = [new if new == old else f"{old} -> {new}"]
        if assignment.successors:
            parts.append(f"successors {' '.join(assignment.successors)}")
        if assignment.wait_reason:
            parts.append(f"waits: {assignment.wait_reason}")
        lines.append(f"{spec.name}: {', '.join(parts)}")
    return lines


def _format_changes(before: PlacementInput, after: PlacementInput) -> list[str]:
    """Return a line for each group that moved, started or stopped."""
    lines = []
    for name, state in sorted(after.groups.items()):
        old = before.groups.get(name, UNPLACED)
        if (old.holder, old.up) == (state.holder, state.up):
            continue
        if state.up:
            lines.append(f"{name} on {' '.join(state.up)}")
        elif state.holder:
            lines.append(f"{name} on {state.holder}, not started")
        else:
            lines.append(f"{name} nowhere")
    return lines


def _duration(text: str) -> Duration:
    """Parse a duration such as "30s" or "5m"."""
    return int(text[:-1]) * {"s": 1, "m": 60, "h": 3600}[text[-1]] * SECOND


def _pair(text: str) -> tuple[str, str]:
    name, _, value = text.partition(":")
    return name, value


def _score(text: str) -> int:
    return FORBIDDEN if text == "never" else int(text)


def _constraints(items: tuple[str, ...]) -> tuple[ConstraintSpec, ...]:
    return tuple(
        ConstraintSpec(group, int(score) if score else MANDATORY)
        for group, score in map(_pair, items)
    )
