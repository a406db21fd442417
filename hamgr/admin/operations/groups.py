"""Stop, start and restart groups, or the whole cluster (protocol rule 34)."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial

from hamgr.admin.operations.clone_restart import CloneRestart
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.procedure import (
    Procedure,
    cluster_of,
    is_down,
    managed_group,
    require_no_trial,
    standby_nodes,
    started_group,
)
from hamgr.client.agent import AgentError
from hamgr.client.database import DatabaseClient, DatabaseError
from hamgr.model.probes import ProbeKind
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import GroupName, NodeName, RequestKind
from hamgr.status.build import ACKING_STATES, build_status
from hamgr.status.codes import Trait
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode

SETTLE_S = 20.0
"""How long a start waits for successors, replicas and probes once the groups serve."""


class StopGroup(Procedure, frozen=True):
    """Stops a group, and those that must be colocated with it."""

    name = "group stop"
    group: GroupName

    def check(self, inputs: StatusInputs) -> str:
        """Refuse groups in maintenance."""
        names = with_dependents(inputs, self.group)
        check_stop(inputs, names)
        _require_finished(inputs, self.group)  # The new order would replace the operation's.
        return f"{', '.join(names)} will be stopped on all nodes until `{self._start_command}`."

    def run(self, run: OperationAttempt) -> str:
        """Stop the groups."""
        names = run.remember("groups", lambda: " ".join(with_dependents(run.inputs(), self.group)))
        return stop_groups(run, names.split(), scope=self.group)

    def undo(self, run: OperationAttempt) -> str:
        """Start nothing, because the operator may have stopped a service that does damage."""
        return _orders_in_effect(run.inputs(), self.group)

    @property
    def _start_command(self) -> str:
        return f"hamgr group start {self.group}"


class StartGroup(Procedure, frozen=True, omit_defaults=True):
    """Starts a group, and those that were stopped with it."""

    name = "group start"
    group: GroupName
    force: bool = False
    """Start it although a restore or an upgrade is unfinished."""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse a group that would wait for a stopped one."""
        _check_start(inputs, self._groups(inputs))
        if not self.force:
            _require_finished(inputs, self.group)
        return ""

    def run(self, run: OperationAttempt) -> str:
        """Start the groups."""
        names = run.remember("groups", lambda: " ".join(self._groups(run.inputs())))
        return start_groups(run, names.split())

    def _groups(self, inputs: StatusInputs) -> list[GroupName]:
        return list(dict.fromkeys((self.group, *_stopped_for(inputs, self.group))))


class RestartGroup(Procedure, frozen=True):
    """Restarts a clone on one node at a time, and any other group on its holder."""

    name = "group restart"
    needs_other_nodes = True
    group: GroupName
    node: NodeName = ""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse a group that could not start again."""
        spec = started_group(inputs, self.group)
        require_no_trial(inputs)
        if self._is_rolling(inputs):
            nodes = CloneRestart(self.group, self.node).check(inputs)
            return f"{self.group} will be restarted on {', then '.join(nodes)}."
        if self.node and not (spec.clone and self.node in spec.nodes):
            raise OperationError(f"{self.group} is no clone group", "do not name a node")
        names = with_dependents(inputs, self.group)
        check_stop(inputs, names)
        _check_start(inputs, names)
        _check_can_return(inputs, names)
        if risk := _zookeeper_risk(inputs, names):
            raise OperationError(
                f"{self.group} would stay down if ZooKeeper failed during the restart, and {risk}",
                "use `hamgr switchover` or `hamgr group restart --database`, "
                "or stop and start the group",
            )
        warning = f"{', '.join(names)} will be stopped and started again."
        if any(group == self.group for group, _ in inputs.expected.databases):
            warning += " This includes the replicas; --database has a shorter outage."
        return warning

    def run(self, run: OperationAttempt) -> str:
        """Restart the group. However the operation ends, the leader ends its stop orders."""
        if self._is_rolling(run.inputs()):
            return CloneRestart(self.group, self.node).run(run)
        names = run.remember("groups", lambda: " ".join(with_dependents(run.inputs(), self.group)))
        stop_groups(run, names.split(), scope=self.group, temporary=True)
        return start_groups(run, names.split())

    def undo(self, run: OperationAttempt) -> str:
        """Say how far a rolling restart has come."""
        return CloneRestart(self.group, self.node).remainder(run)

    def _is_rolling(self, inputs: StatusInputs) -> bool:
        # On one node, the groups that need a clone cannot move away, so they stop with it.
        return managed_group(inputs, self.group).clone and not cluster_of(inputs).has_one_node


class StopCluster(Procedure, frozen=True):
    """Stops all groups, so that the nodes can be shut down in any order."""

    name = "cluster stop"

    def check(self, inputs: StatusInputs) -> str:
        """Refuse groups in maintenance."""
        check_stop(inputs, [spec.name for spec in cluster_of(inputs).groups])
        return "All groups will be stopped until `hamgr cluster start`, even after a reboot."

    def run(self, run: OperationAttempt) -> str:
        """Stop the groups."""
        stopped = stop_groups(run, [spec.name for spec in cluster_of(run.inputs()).groups], "")
        return f"{stopped}; the nodes can be shut down, and need `hamgr cluster start` afterwards"

    def undo(self, run: OperationAttempt) -> str:
        """Start nothing, because the nodes may be about to lose their power."""
        return _orders_in_effect(run.inputs(), "")


class StartCluster(Procedure, frozen=True):
    """Starts the groups that `StopCluster` has stopped."""

    name = "cluster start"
    force: bool = False
    """Do not wait for missing nodes."""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse groups in maintenance."""
        for name in _stopped_for(inputs, ""):
            managed_group(inputs, name)
        return "The groups of missing nodes will start on other nodes." if self.force else ""

    def run(self, run: OperationAttempt) -> str:
        """Wait for the nodes, so that no group has to move, and start the groups."""
        names = run.remember("groups", lambda: " ".join(_stopped_for(run.inputs(), ""))).split()
        if not names:
            return "the cluster was not stopped"
        if not self.force:
            run.wait("waiting for the nodes", _missing_nodes)
        return start_groups(run, names)

    def undo(self, run: OperationAttempt) -> str:
        """Say whether the groups are still stopped."""
        return _orders_in_effect(run.inputs(), "")


def stop_groups(
    run: OperationAttempt,
    names: Sequence[GroupName],
    scope: GroupName,
    *,
    temporary: bool = False,
    until: str = "",
) -> str:
    """Stop groups on all nodes, each before those that it needs, and describe the result.

    `scope` and `until` are those of the `StopOrder`. A `temporary` order ends with the operation.
    """
    # The way back after the failure of a node must not wait for an operator. The next holder of
    # that node's groups still waits for their end (rule 13.3).
    must_confirm = not (temporary or run.checkpoint.failure)
    if temporary:
        run.save(restarting=dict.fromkeys(names, ""))
    for stage in _stop_stages(cluster_of(run.inputs()), names):
        text = f"stopping {', '.join(stage)}"
        if temporary:
            run.remember(f"{text}: pause", partial(_pause_poolers, run, stage))
        order = {"group": scope, "groups": stage, "temporary": temporary, "until": until}
        run.request(text, RequestKind.STOP, 0, **order)
        obstacle = partial(_stop_obstacle, names=stage, must_confirm=must_confirm)
        run.remember(f"{text}: wait", partial(run.require, obstacle))
    inputs = run.inputs()
    result = f"stopped {', '.join(names) or 'no group'}"
    if down := [node for node in _nodes_of(inputs, names) if is_down(inputs, node)]:
        result += f"; clones and replicas may still run on the unreachable {', '.join(down)}"
    return result


def start_groups(run: OperationAttempt, names: Sequence[GroupName]) -> str:
    """Let groups start, wait until they serve, and describe the result."""
    text = f"starting {', '.join(names)}"
    run.request(text, RequestKind.START, groups=tuple(names))
    run.remember(f"{text}: wait", lambda: run.require(partial(start_obstacle, names=names)))

    def problems(inputs: StatusInputs) -> str:
        found = build_status(inputs).problems
        return "; ".join(each.text for each in found if each.about.group in names)

    def settle() -> str:
        remaining = run.poll(problems, min(SETTLE_S, run.timeout_s))
        # The first probes of a group can reveal that it does not serve.
        run.require(partial(start_obstacle, names=names))
        return remaining and problems(run.inputs())

    remaining = run.step(f"verifying {', '.join(names)}", settle)
    places = [
        f"{row.name} runs on {', '.join(row.active)}"
        for row in build_status(run.inputs()).groups
        if row.name in names and row.active
    ]
    return "; ".join(filter(None, (*places, remaining)))


def _pause_poolers(run: OperationAttempt, names: Sequence[GroupName]) -> None:
    """Make the clients of databases wait for a restart. A failure does not prevent it."""
    for group, service in run.inputs().expected.databases:
        if group in names:
            with suppress(DatabaseError, AgentError):
                DatabaseClient(run.run_dir, group, service).operate("pause-poolers", "")


def _needs(cluster: ClusterSpec, name: GroupName) -> list[GroupName]:
    """Return the groups without which a group cannot start."""
    spec = cluster.group(name)
    return [*spec.start_after, *(t.name for t in cluster.colocation_targets(spec))] if spec else []


def _stop_stages(
    cluster: ClusterSpec, names: Sequence[GroupName]
) -> Iterator[tuple[GroupName, ...]]:
    """Yield the groups that stop together. Databases are last, as any group may be a client."""
    databases = {g.name for g in cluster.groups if any(each.promotable for each in g.services)}
    while names:
        needed = {other for name in names for other in _needs(cluster, name)}
        free = [name for name in names if name not in needed] or names
        stage = tuple([name for name in free if name not in databases] or free)
        yield stage
        names = [name for name in names if name not in stage]


def with_dependents(inputs: StatusInputs, group: GroupName) -> list[GroupName]:
    """Return a group, and the started groups that must stop with it."""
    names = [group]
    for name in names:
        others = cluster_of(inputs).dependents.get(name, ())
        names.extend(n for n in others if n not in names and not inputs.group_plan(n).stop)
    return names


def _stopped_for(inputs: StatusInputs, scope: GroupName) -> list[GroupName]:
    orders = {spec.name: inputs.group_plan(spec.name).stop for spec in cluster_of(inputs).groups}
    return [name for name, order in orders.items() if order and order.scope == scope]


def _orders_in_effect(inputs: StatusInputs, scope: GroupName) -> str:
    names = _stopped_for(inputs, scope)
    if not names or (order := inputs.group_plan(names[0]).stop) is None:
        return ""
    return f"the order to stop {', '.join(names)} remains until `{order.start_command}`"


def _nodes_of(inputs: StatusInputs, names: Sequence[GroupName]) -> list[NodeName]:
    groups = cluster_of(inputs).groups
    return sorted({node for spec in groups if spec.name in names for node in spec.nodes})


def check_stop(inputs: StatusInputs, names: Sequence[GroupName]) -> None:
    """Raise OperationError unless a stop order would take effect on all nodes that are up."""
    for name in names:
        managed_group(inputs, name)
    for node in _nodes_of(inputs, names):
        snapshot = inputs.agents[node].snapshot if node in inputs.agents else None
        if not is_down(inputs, node) and not (snapshot and snapshot.zookeeper):
            raise OperationError(
                f"{node} does not answer or cannot use ZooKeeper, so it would miss the order",
                "see `hamgr status`",
            )


def _require_finished(inputs: StatusInputs, name: GroupName) -> None:
    own = inputs.group_plan(name).stop
    if own and (order := inputs.group_plan(own.scope).stop) and order.until:
        raise OperationError(
            f"{name} is stopped because `{order.start_command}` has not finished, so its data may "
            "be inconsistent",
            f"{order.remedy}; `hamgr app start --force` accepts the data as it is",
        )


def _check_start(inputs: StatusInputs, names: Sequence[GroupName]) -> None:
    for name in names:
        managed_group(inputs, name)
        for other in _needs(cluster_of(inputs), name):
            if other not in names and (stop := inputs.group_plan(other).stop):
                raise OperationError(
                    f"{name} needs {other}, which is stopped", f"first {stop.remedy}"
                )


def _check_can_return(inputs: StatusInputs, names: Sequence[GroupName]) -> None:
    """Refuse a restart in the conditions that let a group continue, but not start."""
    status = build_status(inputs)
    active = {row.name: row.active or () for row in status.groups}
    for name in names:
        spec = managed_group(inputs, name)
        causes = list[str]()
        causes += [f"{each} is not running" for each in spec.start_after if not active.get(each)]
        causes += [
            f"{node} is in standby" for node in active[name] if node in standby_nodes(inputs)
        ]
        causes += [
            f"{node} is ineligible: {view.ineligible_reason}"
            for node in active[name]
            if (view := inputs.group_view(name, node)) and not (view.eligible or view.failed_lately)
        ]
        plan = inputs.group_plan(name)
        unconfirmed = (*plan.strays, *(grant.node for grant in plan.unclean))
        causes += [f"its stop on {node} is not confirmed" for node in unconfirmed]
        if any(service.promotable for service in spec.services):
            absent = (n for n in spec.nodes if is_down(inputs, n) or n in standby_nodes(inputs))
            causes += [f"its member on {node} is not available" for node in absent]
        if causes and active[name]:
            raise OperationError(
                f"{name} might not start again, because {causes[0]}",
                "correct that, or use `hamgr group stop` and `hamgr group start`",
            )


def _zookeeper_risk(inputs: StatusInputs, names: Sequence[GroupName]) -> str:
    """Return how one fault could keep running groups from starting again, or "" (rule 35.6)."""
    status = build_status(inputs)
    expected = inputs.expected
    if not any(row.active for row in status.groups if row.name in names):
        return ""
    if expected.has_external_zookeeper:
        return "one network fault may separate its servers from all nodes"
    servers = sum(target.kind is ProbeKind.ZOOKEEPER for target in expected.targets)
    servers += sum(name.startswith(ProbeKind.ZOOKEEPER) for name in expected.disabled)
    serving = sum(each.code is ProblemCode.ZOOKEEPER_SERVER_STOPPED for each in status.met)
    if servers and len(status.nodes) > 1 and 2 * (serving - 1) <= servers:
        return f"it cannot spare a server, because {serving} of {servers} are known to work"
    return ""


def _stop_obstacle(inputs: StatusInputs, names: Sequence[GroupName], must_confirm: bool) -> str:
    for name in names:
        for node in inputs.nodes_running(name):
            view = inputs.group_view(name, node)
            causes = [view.problem, *(each.reason for each in view.services)] if view else []
            cause = next(filter(None, causes), "")
            return f"{name} has not stopped on {node}: {cause}".removesuffix(": ")
        plan = inputs.group_plan(name)
        for grant in plan.grants:
            return f"{grant.node} has not released {name}"
        for grant in plan.unclean if must_confirm else ():
            if is_down(inputs, grant.node):
                return (
                    f"{name} may still run on {grant.node}; if that node is powered off, run "
                    f"`hamgr fence --confirm {grant.node}`"
                )
    for node in _nodes_of(inputs, names):
        if node not in inputs.agents and not is_down(inputs, node):
            return f"{node} does not answer"
    return ""


def start_obstacle(inputs: StatusInputs, names: Sequence[GroupName]) -> str:
    """Return why one of these groups does not serve, or "". Raises OperationError if it cannot."""
    cluster = cluster_of(inputs)
    status = build_status(inputs)
    stopped = [spec.name for spec in cluster.groups if inputs.group_plan(spec.name).stop]
    for row in status.groups:
        if row.name not in names:
            continue
        if not row.active:
            _check_start(inputs, [row.name])
        own = [each for each in status.problems if each.about.group == row.name]
        excused = Trait.CAUSED_BY_OTHER_GROUPS if stopped else Trait.NONE
        if not row.active or any(each.is_outage and not each.code.has(excused) for each in own):
            if own and own[0].is_planned and own[0].code is ProblemCode.END_TO_END_FAILING:
                return "no test request has passed yet"  # The last one got the maintenance page.
            return own[0].text if own else f"{row.name} is not running"
    return ""


def _missing_nodes(inputs: StatusInputs) -> str:
    missing = [
        row.name
        for row in build_status(inputs).nodes
        if row.state not in ACKING_STATES and not (row.standby or row.witness)
    ]
    if not missing:
        return ""
    return (
        f"not online: {', '.join(missing)}; to start without them, run `hamgr operation cancel` "
        "and `hamgr cluster start --force`"
    )
