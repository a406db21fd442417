"""The rolling restart of everything that runs replaced files (protocol rule 35.9)."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from msgspec import json

from hamgr.admin.operations.clone_restart import RETRY_S, CloneRestart
from hamgr.admin.operations.database import RestartDatabase
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.procedure import (
    Procedure,
    cluster_of,
    managed_group,
    require_no_trial,
    standby_nodes,
)
from hamgr.admin.operations.rehearsal import require_start
from hamgr.model import restarts
from hamgr.model.database.departure import slot_risk
from hamgr.model.database.state import State
from hamgr.model.database.summary import BLOCKED
from hamgr.model.jobs import RunState
from hamgr.model.restarts import AGENT, TARGET_STEP, WEB, ZOOKEEPER, Change
from hamgr.model.types import GroupName, NodeName, RequestKind
from hamgr.ports import AGENT_SUBJECT, Rehearsal
from hamgr.status.build import build_status
from hamgr.status.codes import Trait
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import GroupRow, ProblemCode
from hamgr.status.restarts import (
    Pending,
    RestartChoice,
    databases_of,
    exclusion,
    interrupted_groups,
    last_failure,
    needs_agent_restart,
    pending_restarts,
    summary_of,
)
from hamgr.status.what_if import database_risks

SETTLE_S = 3.0
"""The time in which monitors and balancers notice that a restarted service does not work."""
_EXCUSED = (
    ProblemCode.PENDING_RESTART,
    ProblemCode.FILE_SYSTEM_FULL,  # The rehearsal shows whether that prevents a start.
    ProblemCode.NO_SUCCESSOR,  # It matters only for a group that must move.
    ProblemCode.END_TO_END_FAILING,  # The restart may be the cure.
)
"""Any other problem prevents a restart, unless it cannot affect a failover."""


@dataclass(frozen=True)
class Waiting:
    """The next restart must wait for something that should end soon."""

    reason: str


class Postponed:
    """This operation restarts nothing more. A later one restarts what remains, if anything."""


class RestartPending(Procedure, frozen=True):
    """Restarts the outdated services and hamgr's own units, one at a time."""

    name = restarts.OPERATION
    needs_other_nodes = True
    automatic: bool = False
    """An agent has submitted the operation."""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse unless the first restart can begin."""
        if reason := self._postponement(inputs) or (last_failure(inputs) if self.automatic else ""):
            raise OperationError(reason)
        if not (targets := self.targets(inputs)):
            return ""
        target, obstacle = _first(inputs, targets)
        if obstacle := obstacle or self._work_in_progress(inputs, target):
            raise OperationError(f"{target} cannot be restarted while this lasts: {obstacle}")
        how = "" if cluster_of(inputs).has_one_node else ", with switchovers"
        return f"These will be restarted{how}: {', '.join(map(str, targets))}."

    def run(self, run: OperationAttempt) -> str:
        """Restart one target after another. Each is chosen when the previous one works again."""
        if not self.automatic:  # The command may directly follow the package manager.
            run.step("searching for replaced files", lambda: time.sleep(restarts.NOTICE_S + 1))
        done: list[str] = []
        while chosen := run.remember(TARGET_STEP.format(len(done)), partial(self._choose, run)):
            target, groups = json.decode(chosen, type=RestartChoice)
            if str(target) in done:
                raise OperationError(f"{target} still uses an old {target.found.file}")
            run.remember(f"{target}: restart", partial(_restart, run, target, groups))
            run.step(f"verifying {target}", partial(_verify, run, target, groups))
            done.append(str(target))
        result = f"restarted {', '.join(done) or 'nothing'}"
        inputs = run.inputs()
        if remaining := [str(each) for each in pending_restarts(inputs)]:
            result += f"; still pending: {', '.join(remaining)}; "
            result += self._postponement(inputs) or "`hamgr status` shows why"
        return result

    def undo(self, run: OperationAttempt) -> str:
        """A restart that has begun finishes by itself, so nothing has to be undone."""
        return "nothing else is restarted"

    def targets(self, inputs: StatusInputs) -> list[Pending]:
        """Return what may be restarted, in order."""
        primaries = {
            member.node
            for group in cluster_of(inputs).groups
            for summary in databases_of(inputs, group.name).values()
            for member in summary.members
            if member.state is State.PRIMARY
        }

        def rank(each: Pending) -> tuple[object, ...]:
            state = _member_state(inputs, each)
            return (
                state is not State.WAITING,
                each.name in (WEB, ZOOKEEPER),  # Replaced files rarely break these.
                each.node in primaries,
                # An old server with new libraries may be unable to follow another primary.
                each.node in primaries and state is not State.STREAMING,
                each.node,
                not needs_agent_restart(inputs, each),  # That includes the node's services.
            )

        excluded = partial(exclusion, inputs, is_ordered=not self.automatic)
        allowed = [each for each in pending_restarts(inputs) if not excluded(each)]
        wanted = [e for e in allowed if e.found.cause is Change.REPLACED or not self.automatic]
        return sorted(wanted, key=rank)

    def _choose(self, run: OperationAttempt) -> str:
        """Wait for a decision. Return the `RestartChoice` as JSON, or "" to end."""
        decision: RestartChoice | Waiting | Postponed = Postponed()

        def obstacle(inputs: StatusInputs) -> str:
            nonlocal decision
            decision = self._decide(inputs)
            return decision.reason if isinstance(decision, Waiting) else ""

        run.require(obstacle)
        return json.encode(decision).decode() if isinstance(decision, RestartChoice) else ""

    def _decide(self, inputs: StatusInputs) -> RestartChoice | Waiting | Postponed:
        if self._postponement(inputs):
            return Postponed()
        if reason := _installation(inputs) or _missing_reports(inputs):
            return Waiting(reason)
        targets = self.targets(inputs)
        if not targets:
            return Postponed()
        target, obstacle = _first(inputs, targets)
        if self._work_in_progress(inputs, target):
            # A job can take hours, and waiting for it would block all other operations.
            return Postponed()
        if obstacle:
            return Waiting(obstacle)
        return RestartChoice(target, interrupted_groups(inputs, target))

    def _work_in_progress(self, inputs: StatusInputs, target: Pending) -> str:
        """Return the job or schema change that an automatic restart would abort, or ""."""
        groups = interrupted_groups(inputs, target) if self.automatic else []
        for job in inputs.agents[target.node].jobs:
            nodes = {each.node for each in job.runs if each.state is RunState.RUNNING}
            if job.group in groups and target.node in nodes:
                return f"job {job.subject} is running"
        for group in groups:
            for name, summary in databases_of(inputs, group).items():
                if any(e.node == target.node and BLOCKED in e.details for e in summary.members):
                    return f"the clients of {name} are waiting"
        return ""

    def _postponement(self, inputs: StatusInputs) -> str:
        """Return why no restart may begin although nothing has failed, or ""."""
        try:
            for group in cluster_of(inputs).groups:
                managed_group(inputs, group.name)
            require_no_trial(inputs)
        except OperationError as error:
            return str(error)
        if standby := standby_nodes(inputs):
            return f"{standby[0]} is in standby; run `hamgr resume {standby[0]}` first"
        if not self.automatic:
            return ""
        facts = [each.restarts for each in inputs.agents.values() if each.restarts]
        if any(not each.is_allowed and not each.error for each in facts):
            return "upgrades.restart does not permit a restart now"
        return _installation(inputs)


def _installation(inputs: StatusInputs) -> str:
    nodes = [
        n for n, each in inputs.agents.items() if each.restarts and each.restarts.is_installing
    ]
    return f"the package manager has not finished on {', '.join(nodes)}" if nodes else ""


def _missing_reports(inputs: StatusInputs) -> str:
    for node in cluster_of(inputs).nodes:
        agent = inputs.agents.get(node.name)
        if agent is None or agent.restarts is None or agent.restarts.error:
            return f"{node.name} does not report its pending restarts"
    return ""


def _member_state(inputs: StatusInputs, target: Pending) -> State | None:
    """Return the state of a database's member, or None if the target is something else."""
    summary = summary_of(inputs, target.name)
    members = summary.members if summary else ()
    return next((each.state for each in members if each.node == target.node), None)


def _first(inputs: StatusInputs, targets: Sequence[Pending]) -> tuple[Pending, str]:
    """Return the next target and its obstacle.

    A database may go ahead of its turn, because its old files can be the cause of the obstacle.
    """
    obstacle = _obstacle(inputs, targets[0])
    member = next((each for each in targets if _member_state(inputs, each)), None)
    if obstacle and member and member != targets[0] and not _obstacle(inputs, member):
        return member, ""
    return targets[0], obstacle


def _obstacle(inputs: StatusInputs, target: Pending, groups: Sequence[GroupName] = ()) -> str:
    """Return why the others could not carry the service during a restart, or ""."""
    if missing := _missing_reports(inputs):
        return missing
    node = target.node
    groups = groups or interrupted_groups(inputs, target)
    if (state := _member_state(inputs, target)) is State.WAITING:
        summary = summary_of(inputs, target.name)
        if not (summary and any(each.state is State.PRIMARY for each in summary.members)):
            return f"{target.name} has no primary"  # All members wait during an election.
        # Nobody depends on a member that does not replicate.
        return (inputs.agents[node].rehearsal or Rehearsal()).start_errors.get(target.name, "")
    status = build_status(inputs)
    curable = {(e.group, e.node) for e in pending_restarts(inputs) if _member_state(inputs, e)}
    unaffected = {row.name for row in status.groups if state and row.name not in groups}
    for each in status.problems:
        is_harmless = each.code.has(Trait.REMINDER | Trait.UNRELATED_TO_FAILOVER)
        is_elsewhere = each.about.group in unaffected and each.about.group not in inputs.agents
        is_curable = (each.about.group, each.about.node) in curable
        is_curable &= each.code is not ProblemCode.REHEARSAL_FAILED
        if not (each.code in _EXCUSED or is_harmless or is_elsewhere or is_curable):
            return each.text
    risks = (_risk(inputs, row, node) for row in status.groups if row.name in groups)
    return next(filter(None, risks), "")


def _risk(inputs: StatusInputs, group: GroupRow, node: NodeName) -> str:
    """Return why a group cannot do without a node, or ""."""
    if cluster_of(inputs).has_one_node:
        return ""  # The operator has accepted the downtime.
    if group.holder == node and not group.successor:
        return f"{group.name} has no successor"
    others = [each for each in group.active or () if each != node]
    if group.clone and not any(CloneRestart(group.name).serves(inputs, each) for each in others):
        return f"{group.name} serves on no other node"
    for name, summary in databases_of(inputs, group.name).items():
        risk = next(database_risks(name, summary, [node], inputs.agent), "")
        if reason := RestartDatabase(name).obstacle(inputs) or risk:
            return reason
    return ""


def _restart(run: OperationAttempt, target: Pending, groups: Sequence[GroupName]) -> None:
    node = target.node
    name = target.name
    inputs = run.inputs()
    is_whole_node = needs_agent_restart(inputs, target)
    summary = summary_of(inputs, name)
    subjects = [AGENT_SUBJECT] if is_whole_node or name == WEB else []
    subjects += [
        f"{group}/{each.name}" for group in groups for each in managed_group(inputs, group).services
    ]
    # The restart of a working replica includes its own rehearsal.
    if subjects and _member_state(inputs, target) is not State.STREAMING:
        run.remember(f"{target}: rehearsal", partial(require_start, run, node, *subjects))
    if is_whole_node or not target.group:
        order = f"{name} {target.found.pid}"
        if is_whole_node:
            # An outdated process can outlive the agent, whose successor must not restart again.
            order = run.remember(f"{target}: agent", partial(_agent_order, run, node))
        for group in groups:
            run.remember(f"{target}: move {group}", partial(_move_away, run, target, group))
        run.remember(f"{target}: ready", partial(_await_turn, run, target, groups))
        run.step(restarts.restart_order(node, name), lambda: order)
    elif summary is not None:
        if not slot_risk(name, summary, node):
            run.remember(f"{target}: move", partial(_move_away, run, target, target.group))
        # A demotion may have restarted the server.
        if run.remember(f"{target}: is old", partial(run.poll, partial(_old, target), SETTLE_S)):
            run.remember(f"{target}: ready", partial(_await_turn, run, target, groups))
            RestartDatabase(name, node).restart(run, node, f"{node}: restarting {name}")
    elif (spec := managed_group(inputs, target.group)).clone:
        others = [each for each in inputs.nodes_running(spec.name) if each != node]
        if not CloneRestart(spec.name).attempt(run, node, others, f"{node}: {name}"):
            raise OperationError(f"{node} has failed during the restart of {name}")
    else:
        _move_away(run, target, spec.name)


def _agent_order(run: OperationAttempt, node: NodeName) -> str:
    if (agent := run.inputs().agents.get(node)) is None:
        raise OperationError(f"{node} has failed before its restart")
    return f"{AGENT} {agent.process.pid}"


def _await_turn(run: OperationAttempt, target: Pending, groups: Sequence[GroupName]) -> None:
    """Check again, because a node may have failed, or maintenance begun, during a switchover."""
    run.require(lambda inputs: _obstacle(inputs, target, groups) or _installation(inputs))


def _move_away(run: OperationAttempt, target: Pending, group: GroupName) -> None:
    inputs = run.inputs()
    if cluster_of(inputs).has_one_node:
        return
    # A group cannot take one with a higher priority along, so move that one instead.
    spec = cluster_of(inputs).group(group)
    for other in cluster_of(inputs).colocation_targets(spec) if spec else ():
        if spec and not other.clone and other.priority > spec.priority:
            group = other.name
    holder = inputs.group_plan(group).holder
    if holder is not None and holder.node == target.node:
        text = f"{target.node}: moving {group} away for {target.name}"
        try:
            run.request(text, RequestKind.SWITCHOVER, RETRY_S, group=group)
        except OperationError:
            # MySQL refuses a primary with a higher version, but elects one when the last leaves.
            summaries = databases_of(inputs, group).values()
            if run.cancelled_by or not any(each.self_electing for each in summaries):
                raise


def _old(target: Pending, inputs: StatusInputs) -> str:
    current = [(each.node, each.name, each.found.pid) for each in pending_restarts(inputs)]
    is_old = (target.node, target.name, target.found.pid) in current
    return f"{target} has not been restarted" if is_old else _missing_reports(inputs)


def _verify(run: OperationAttempt, target: Pending, groups: Sequence[GroupName]) -> None:
    """Wait until the target works again, as shown by probes that are newer than its restart."""
    run.require(partial(_old, target))
    restarted_at = time.monotonic()
    node = target.node

    def unfinished(inputs: StatusInputs) -> str:
        elapsed_s = time.monotonic() - restarted_at
        if elapsed_s < SETTLE_S:
            return f"{target} has just been restarted"
        if summary_of(inputs, target.name) and not needs_agent_restart(inputs, target):
            # Another member may be waiting for its own restart.
            return RestartDatabase(target.name).obstacle(inputs, node)
        for each in build_status(inputs).met if target.name == ZOOKEEPER else ():
            if each.code is ProblemCode.ZOOKEEPER_SERVER_STOPPED and (each.age_s or 0) >= elapsed_s:
                return f"the ZooKeeper server {each.subject} has not answered yet"
        for name in groups:
            if managed_group(inputs, name).clone and not CloneRestart(name).serves(inputs, node):
                return f"{name} does not serve on {node}"
        return _obstacle(inputs, target, groups)

    run.require(unfinished)
