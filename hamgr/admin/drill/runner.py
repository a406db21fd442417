"""Runs a planned drill from the local node, which is its observer."""

import contextlib
import os
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.admin.drill.planning import DrillPlan, DrillRefused, ObservedCluster, obstacles
from hamgr.admin.drill.traffic import DrillTraffic, sending
from hamgr.admin.operations import tracking
from hamgr.admin.operations.drill_cleanup import DrillCleanup
from hamgr.client import agent, operator_requests
from hamgr.client.agent import AgentDown, AgentError, AgentRefused, Progress
from hamgr.client.status import evaluated_status
from hamgr.config.load import parse
from hamgr.control import SOCKET
from hamgr.model.drill import (
    DrillFault,
    DrillKind,
    DrillReply,
    DrillResult,
    DrillState,
    DrillStep,
    Inject,
    Release,
    Reserve,
    Save,
)
from hamgr.model.operation import TIMEOUT_MAX_S, OperationState
from hamgr.model.records import Request
from hamgr.model.types import SECOND, InstanceState, Instant, NodeName, RequestKind, RequestState
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ClusterStatus, NodeState
from hamgr.waiting import wait_until

POLL_S = 0.5
BASELINE_S = 1.0
"""How long the traffic runs before the fault."""
STABLE_S = 2.0
"""How long the cluster must stay healthy and serving for the drill to end."""
_FIRST_REPLY_S = 5.0
_STEP_TIMEOUT_S = 30.0
_CALLS_MAX = 8
"""Half of the connections that the agent accepts."""


class Limits(NamedTuple):
    """The operator's limits for a drill."""

    timeout_s: float
    """The time in which the cluster must be healthy again, from the end of the fault."""
    max_outage_s: float | None = None
    load_rate: int = 0
    load_s: float = 60.0


class _DrillFailed(Exception):
    """The fault may have been injected, but the drill has not passed."""


def read_observation(run_dir: Path) -> ObservedCluster:
    """Ask the local agent. Raises DrillRefused."""
    # The agent would refuse the first step, but only after the confirmation.
    if (run_dir / SOCKET).exists() and not os.access(run_dir / SOCKET, os.W_OK):
        raise DrillRefused("permission denied", "run the command as root")
    try:
        config = parse(agent.configuration(run_dir).own.document).config
        if config is None:
            raise DrillRefused("this version cannot read the agent's configuration")
        local, status = evaluated_status(run_dir)
        if local.snapshot is None or local.snapshot.plan is None:
            raise DrillRefused(
                f"the agent on {local.node} has not read the plan", "use another node"
            )
        return ObservedCluster(config, status, local)
    except AgentError as error:
        raise DrillRefused(str(error)) from None


class DrillRunner:
    """One execution of a drill."""

    def __init__(self, plan: DrillPlan, limits: Limits, run_dir: Path, progress: Progress) -> None:
        self._plan = plan
        self._fault = plan.fault
        self._limits = limits
        self._run_dir = run_dir
        self._progress = progress
        self._before = plan.observation.status
        self._tokens: dict[NodeName, str] = {}
        self._errors: list[str] = []
        self._cleanup: tracking.OperationReport | None = None
        self._result = DrillResult(
            id=operator_requests.new_request_id(),
            at=round(time.time(), 3),
            by=operator_requests.current_operator(),
            fault=plan.fault,
            observer=self._before.node or "",
            probe=str(plan.endpoint),
            max_outage_s=limits.max_outage_s,
        )

    def check_nodes(self) -> None:
        """Raise DrillRefused if a node would refuse the drill. Nothing is injected."""
        with self._reserved():
            pass

    def run(self) -> DrillResult:
        """Run the drill and store its result. Raises DrillRefused before the injection only."""
        endpoint = self._plan.endpoint
        limits = self._limits
        longest_s = 2 * limits.timeout_s + self._fault.duration_s + 4 * _STEP_TIMEOUT_S
        with contextlib.ExitStack() as stack:
            probe = stack.enter_context(sending(endpoint, endpoint.probe_rate, longest_s))
            self._await_first_reply(probe)
            stack.enter_context(self._cleanup_prepared())
            stack.enter_context(self._reserved())
            load = None
            if limits.load_rate:
                load = stack.enter_context(sending(endpoint, limits.load_rate, limits.load_s))
            time.sleep(BASELINE_S)
            self._check_unchanged()
            self._call(self._result.observer, Save(self._result))
            began = time.monotonic_ns()
            recovery_s = None
            try:
                self._inject()
                recovery_s = round((self._await_recovery(probe, began) - began) / SECOND, 1)
                if self._fault.kind is DrillKind.FENCE:
                    check_rebooted(self._fault.node, self._run_dir, began)
            except _DrillFailed as error:
                self._errors.append(str(error))
            outage_s = probe.outage_s(began, time.monotonic_ns())
        if limits.max_outage_s is not None and outage_s > limits.max_outage_s:
            self._errors.append(f"the outage exceeded {limits.max_outage_s:g} s")
        result = replace(
            self._result,
            state=DrillState.FAILED if self._errors else DrillState.PASSED,
            reason="; ".join(self._errors)[:500],
            outage_s=outage_s,
            recovery_s=recovery_s,
            load=load.load_result() if load else None,
        )
        if self._call(result.observer, Save(result)) is None:
            self._progress("the result is not stored, because the local agent does not answer")
        return result

    def _call(self, node: NodeName, step: DrillStep) -> DrillReply | None:
        """Return a node's reply, or None if it is unknown whether the node executed the step."""
        command = {"do": "drill", "node": node, "step": step}
        try:
            answer = agent.run(self._run_dir, command, self._progress, _STEP_TIMEOUT_S)
            return None if answer is None else agent.decode(answer, DrillReply)
        except AgentRefused as error:
            return DrillReply(error=str(error))
        except AgentDown:
            return None

    def _call_all(
        self, nodes: Sequence[NodeName], step: Callable[[NodeName], DrillStep]
    ) -> dict[NodeName, DrillReply | None]:
        with ThreadPoolExecutor(_CALLS_MAX) as pool:
            replies = pool.map(lambda node: self._call(node, step(node)), nodes)
            return dict(zip(nodes, replies, strict=True))

    @contextlib.contextmanager
    def _reserved(self) -> Iterator[None]:
        """Reserve all nodes in the same order, so that one of two competing drills wins."""
        try:
            for node in self._before.nodes:
                reply = self._call(node.name, Reserve(self._fault, self._result.by))
                if reply is None or reply.error:
                    raise DrillRefused(f"{node.name}: {reply.error if reply else 'no answer'}")
                self._tokens[node.name] = reply.token
            yield
        finally:
            replies = self._call_all([*self._tokens], lambda node: Release(self._tokens[node]))
            self._errors += (f"{node}: {r.error}" for node, r in replies.items() if r and r.error)

    def _await_first_reply(self, probe: DrillTraffic) -> None:
        if not wait_until(lambda: probe.last_reply, _FIRST_REPLY_S, POLL_S / 10):
            raise DrillRefused(
                f"{self._plan.endpoint} gets no answer on this node", "check --port and --path"
            )

    def _check_unchanged(self) -> None:
        """The operator may have taken a long time to confirm."""
        status = self._poll()
        if status is None or obstacles(status) or _placement(status) != _placement(self._before):
            raise DrillRefused("the cluster has changed since the prediction", "repeat the command")

    def _poll(self) -> ClusterStatus | None:
        with contextlib.suppress(AgentError):
            return evaluated_status(self._run_dir)[1]
        return None

    def _inject(self) -> None:
        fault = self._fault
        self._progress(f"injecting: {fault}")
        if fault.kind is DrillKind.SWITCHOVER:
            self._submit(RequestKind.SWITCHOVER, group=fault.group)
        elif fault.kind is DrillKind.FENCE:
            self._submit(RequestKind.FENCE, node=fault.node)
        nodes = [node for node in self._tokens if fault.is_injected_by(node)]
        for node, reply in self._call_all(nodes, lambda node: Inject(self._tokens[node])).items():
            # Without a reply, the effect shows whether the node has injected the fault.
            if reply is not None and reply.error:
                raise _DrillFailed(f"{node} has not injected the fault: {reply.error}")

    def _submit(self, kind: RequestKind, *, group: str = "", node: NodeName = "") -> None:
        request = Request(
            id=operator_requests.new_request_id(),
            kind=kind,
            group=group,
            node=node,
            by=self._result.by,
        )
        try:
            timeout_s = self._limits.timeout_s
            answer = operator_requests.submit_to_agent(
                request, self._run_dir, timeout_s, self._progress
            )
        except AgentError as error:
            raise _DrillFailed(f"{kind}: {error}") from None
        if answer is None or answer.state != RequestState.DONE:
            raise _DrillFailed(f"{kind}: {answer.reason if answer else 'no result in time'}")

    def _await_recovery(self, probe: DrillTraffic, began: Instant) -> Instant:
        """Return when the cluster became healthy for good. Raises _DrillFailed."""
        fault = self._fault
        ends = time.monotonic_ns() + (fault.duration_s * SECOND if fault.is_timed else 0)
        deadline = ends + int(self._limits.timeout_s * SECOND)
        is_affected = fault.kind is DrillKind.SWITCHOVER
        is_restored = False
        healthy_since = 0
        reason = "the local agent does not answer"
        while time.monotonic_ns() < deadline:
            time.sleep(POLL_S)
            now = time.monotonic_ns()
            if (status := self._poll()) is None:
                continue
            elapsed_s = (time.monotonic_ns() - began) / SECOND
            if not is_affected and (is_affected := _shows(fault, self._before, status, elapsed_s)):
                self._progress("the cluster has noticed the fault")
            if not is_affected and fault.is_timed and now > ends + STABLE_S * SECOND:
                break
            if not is_affected or now < ends:
                continue
            is_restored = is_restored or self._is_restored(status)
            problems = [problem.text for problem in obstacles(status)]
            if not probe.is_served(now):
                problems.append(f"{self._plan.endpoint} gets no answer")
            if problems or not is_restored:
                healthy_since = 0
                reason = next(iter(problems), "the target has not recovered")
            elif now - (healthy_since := healthy_since or now) >= STABLE_S * SECOND:
                return healthy_since
        if not is_affected:
            raise _DrillFailed("the cluster has not noticed the fault")
        raise _DrillFailed(f"not healthy within {self._limits.timeout_s:g} s: {reason}")

    @contextlib.contextmanager
    def _cleanup_prepared(self) -> Iterator[None]:
        """Have the cluster undo its lasting reactions to the fault. Raises DrillRefused."""
        fault = self._fault
        nodes = self._plan.observation.config.node
        service = fault.service if fault.kind is DrillKind.KILL_SERVICE else ""
        resume = fault.kind is not DrillKind.SWITCHOVER and any(
            row.name == fault.node and not row.standby and nodes[row.name].standby_after_fencing
            for row in self._before.nodes
        )
        if not (service or resume):
            yield
            return
        timeout_s = min(self._limits.timeout_s + fault.duration_s, TIMEOUT_MAX_S)
        operation = DrillCleanup(fault.group, fault.node, service, resume).as_operation(timeout_s)
        reports = tracking.follow(self._run_dir, tracking.begin(self._run_dir, operation))
        self._cleanup = next(each for each in reports if each.log or not each.state.is_open)
        try:
            if self._cleanup.state is not OperationState.RUNNING:
                raise DrillRefused(f"its cleanup cannot begin: {self._cleanup.reason}")
            yield
        except DrillRefused:
            with contextlib.suppress(AgentError):
                tracking.cancel(self._run_dir, self._cleanup.id, force=True)
            raise

    def _is_restored(self, status: ClusterStatus) -> bool:
        """Return whether all nodes and groups are back, and the cleanup is done."""
        if self._cleanup is not None:
            self._cleanup = tracking.find(self._run_dir, self._cleanup.id) or self._cleanup
            if not self._cleanup.state.is_open and self._cleanup.state is not OperationState.DONE:
                raise _DrillFailed(f"the cleanup has not finished: {self._cleanup.reason}")
            return not self._cleanup.state.is_open
        return all(node.state == NodeState.ONLINE for node in status.nodes) and all(
            group.active and not group.moving for group in status.groups
        )


def check_rebooted(node: NodeName, run_dir: Path, since: Instant) -> None:
    """Raise _DrillFailed unless a node's agent has started after `since`.

    A node that a device wrongly reports as off also gives up its groups and rejoins (rule 13.20).
    """
    try:
        target = StatusInputs.from_agent(agent.status(run_dir, peers=True)).agents[node]
    except (AgentError, KeyError):
        raise _DrillFailed(f"{node} does not report whether it has rebooted; check that") from None
    if target.process.started_ago_s > (time.monotonic_ns() - since) / SECOND:
        raise _DrillFailed(
            f"{node} kept running although a device reported it as off; the device controls "
            "another machine or does not switch the power"
        )


def _placement(status: ClusterStatus) -> list[object]:
    groups = [(group.name, group.active) for group in status.groups]
    return [*groups, *((node.name, node.standby) for node in status.nodes)]


def _shows(fault: DrillFault, before: ClusterStatus, now: ClusterStatus, elapsed_s: float) -> bool:
    """Return whether a status shows the effect of a fault that began `elapsed_s` ago."""
    if fault.kind is DrillKind.ZOOKEEPER:
        return not now.zookeeper_connected
    if fault.kind is DrillKind.KILL_SERVICE:
        # A database primary that dies hands its group over without recording an error.
        epochs = {g.epoch for s in (before, now) for g in s.groups if g.name == fault.group}
        return len(epochs) > 1 or any(
            service.state
            not in (InstanceState.STARTED, InstanceState.PROMOTED, InstanceState.UNKNOWN)
            or (service.last_error_age_s is not None and service.last_error_age_s <= elapsed_s)
            for group in now.groups
            for service in group.services
            if (group.name, service.name, service.node) == (fault.group, fault.service, fault.node)
        )
    old, new = (
        [
            (node.state, node.incarnation, node.generation)
            for node in s.nodes
            if node.name == fault.node
        ]
        for s in (before, now)
    )
    return old != new
