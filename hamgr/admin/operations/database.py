"""The rolling restart of a replicated database."""

import time
from collections.abc import Hashable
from functools import partial

from hamgr.admin.operations.clone_restart import RETRY_S
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.procedure import Procedure, require_no_trial, started_group
from hamgr.admin.operations.rehearsal import require_start
from hamgr.client.agent import AgentError
from hamgr.client.database import SETTLE_S, DatabaseClient, DatabaseError, describe
from hamgr.model.database.state import State
from hamgr.model.database.summary import OPERATION, RESTART_ORDERED, MemberSummary
from hamgr.model.types import GroupName, NodeName, RequestKind
from hamgr.status.inputs import StatusInputs
from hamgr.status.restarts import summary_of


class RestartDatabase(Procedure, frozen=True):
    """Restarts the members that do not replicate, the other replicas, and then the primary."""

    name = "database restart"
    needs_other_nodes = True
    group: str
    """GROUP or GROUP/SERVICE."""
    node: NodeName = ""
    pending: bool = False
    """Restart only the members whose parameters or files have changed."""

    def check(self, inputs: StatusInputs) -> str:
        """Refuse a rolling restart if a member is down or busy."""
        group, service = self._find(inputs)
        started_group(inputs, group)
        require_no_trial(inputs)
        if self.node and self.pending:
            raise OperationError("a restart of one node cannot be limited to pending restarts")
        if self.node and self.node not in self._members(inputs):
            raise OperationError(f"{self.node} is not a node of {group}", "see `hamgr status`")
        if not self.node and (obstacle := self.obstacle(inputs, tolerated=State.WAITING)):
            raise OperationError(
                f"{obstacle}; a rolling restart needs every member, so repair it or restart single "
                "nodes with --node"
            )
        return f"{group}/{service} will be restarted on {self.node or 'each node'}."

    def run(self, run: OperationAttempt) -> str:
        """Restart the members.

        A replica cannot lower a limit before its primary has, so it may need a second restart.
        """
        if self.node:
            self._hand_over_and_restart(run, self.node, f"restarting {self.node}")
            return f"restarted {self.node}"
        restarted: list[NodeName] = []
        for suffix, pending in (("", self.pending), (" again", True)):
            done: list[NodeName] = []
            choose = partial(self._next, run, done, pending)
            while node := run.remember(f"member {len(done)}{suffix}", choose):
                self._hand_over_and_restart(run, node, f"restarting {node}{suffix}")
                done.append(node)
            restarted += done
        return f"restarted {', '.join(restarted) or 'no member'}"

    def undo(self, run: OperationAttempt) -> str:
        """A member finishes its restart by itself, so nothing has to be undone."""
        return "" if self.node else "no further member is restarted"

    def has_pending(self, inputs: StatusInputs) -> bool:
        """Return whether a member has changes that only a restart applies."""
        return any(self._is_pending(inputs, each) for each in self._members(inputs).values())

    def _next(self, run: OperationAttempt, done: list[NodeName], pending: bool) -> NodeName:
        self._await_members(run, tolerated=State.WAITING)
        inputs = run.inputs()
        ranks = {State.WAITING: -1, State.PRIMARY: 1}
        members = self._members(inputs).values()
        for member in sorted(members, key=lambda each: ranks.get(each.state or State.STOPPED, 0)):
            if member.node not in done and (not pending or self._is_pending(inputs, member)):
                return member.node
        return ""

    def _is_pending(self, inputs: StatusInputs, member: MemberSummary) -> bool:
        group, service = self._find(inputs)
        agent = inputs.agents.get(member.node)
        own = agent.service_details.get(group, {}).get(service) if agent else None
        if agent and agent.restarts and f"{group}/{service}" in agent.restarts.outdated:
            return True
        return bool(member.parsed.pending_restart or (own and own.has_old_settings))

    def _hand_over_and_restart(self, run: OperationAttempt, node: NodeName, text: str) -> None:
        run.remember(f"{text}: move", partial(self._hand_over, run, node, text))
        self.restart(run, node, text)

    def _hand_over(self, run: OperationAttempt, node: NodeName, text: str) -> None:
        """Move the role of a self-electing primary, which would otherwise lose it by a failover."""
        inputs = run.inputs()
        group, service = self._find(inputs)
        summary = summary_of(inputs, f"{group}/{service}")
        holder = inputs.group_plan(group).holder
        if not (summary and summary.self_electing and holder and holder.node == node):
            return
        if len(summary.members) == 1:
            return
        try:
            step = f"moving {group} away before {text}"
            run.request(step, RequestKind.SWITCHOVER, RETRY_S, group=group)
        except OperationError:
            # MySQL refuses a primary with a higher version, but elects one when the last leaves.
            if run.cancelled_by:
                raise

    def restart(self, run: OperationAttempt, node: NodeName, text: str) -> None:
        """Run the steps that restart one member in its role. `text` is their unique name."""

        def last_order() -> str:
            member = self._members(run.inputs()).get(node)
            return member.details.get(RESTART_ORDERED, "0") if member and member.state else ""

        def order() -> str:
            member = self._members(run.inputs()).get(node)
            if member is not None and member.details.get(OPERATION) == "restart":
                return ""  # The previous leader has ordered it.
            if member is not None and member.state in (State.PRIMARY, State.STREAMING):
                require_start(run, node, "/".join(self._find(run.inputs())))
            is_broken = member is not None and member.state is State.WAITING
            if not (self.node or is_broken):
                self._await_members(run)
            if earlier_order and int(last_order() or 0) > int(earlier_order):
                return ""  # The restart has ended while the leader changed.
            group, _ = self._find(run.inputs())
            run.save(restarting={group: node})
            try:
                DatabaseClient(run.run_dir, *self._find(run.inputs())).operate("restart", node)
            except (DatabaseError, AgentError) as error:
                raise OperationError(f"{text}: {error}") from None
            return State.WAITING if is_broken and self.node else ""

        def wait() -> None:
            time.sleep(SETTLE_S)
            self._await_members(run, node, tolerated=before)

        earlier_order = run.remember(f"{text}: last order", last_order)
        before = run.step(text, order)
        run.remember(f"{text}: wait", wait)

    def _await_members(
        self, run: OperationAttempt, node: NodeName = "", tolerated: str = ""
    ) -> None:
        """Wait until there is no `obstacle`. A full copy may take any time while it advances."""

        def position(inputs: StatusInputs) -> Hashable:
            members = self._members(inputs).values()
            return tuple(each.copy_position for each in members if node in ("", each.node))

        run.await_progress(
            partial(self.obstacle, node=node, tolerated=tolerated), position=position
        )

    def obstacle(self, inputs: StatusInputs, node: NodeName = "", tolerated: str = "") -> str:
        """Describe a member that does not work. With `node`, only that member counts."""
        members = self._members(inputs)
        for name, member in members.items():
            works = member.state in (State.PRIMARY, State.STREAMING, tolerated)
            if node in ("", name) and (not works or member.parsed.operation):
                return f"{name} is {describe(member)}"
        return "" if members else "the state of the members is not known"

    def _members(self, inputs: StatusInputs) -> dict[NodeName, MemberSummary]:
        assert inputs.agent is not None
        group, service = self._find(inputs)
        summary = inputs.agent.databases.get(group, {}).get(service)
        return {each.node: each for each in summary.members} if summary else {}

    def _find(self, inputs: StatusInputs) -> tuple[GroupName, str]:
        known = inputs.expected.databases
        matches = [each for each in known if self.group in (each[0], "/".join(each))]
        if len(matches) != 1:
            choices = ", ".join(map("/".join, matches or known))
            hint = f"write one of {choices}" if choices else "the cluster has none"
            raise OperationError(f"{self.group} does not name one replicated database", f"{hint}")
        return matches[0]
