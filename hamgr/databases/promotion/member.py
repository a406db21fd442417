"""One node's state machine for one replicated database.

Invariant: the server is a primary only after a `Promotion` under the ballot that the node still
promises, or else it is being stopped. It counts as demoted only when it cannot be a primary.

The caller observes the server, passes the observation to `Member.decide`, performs the returned
action, reports its result to `Member.completed`, and repeats. Reports of peers and commands may
arrive at any time. After every call, the caller must write a changed `Member.stored` to disk before
it sends `Member.report` or performs an action. It should also save `LocalState.reached` every
SAVE_INTERVAL, without waiting for the disk, and pass it to `LocalState.recall` after a restart.
"""

from msgspec.structs import replace

from hamgr.databases.promotion import election, restore
from hamgr.databases.promotion.flush import FlushMonitor
from hamgr.databases.promotion.follower import START_FAILURES_MAX, Follower
from hamgr.databases.promotion.local import LocalState
from hamgr.databases.promotion.model import (
    Action,
    CommitMode,
    Convert,
    Data,
    Detach,
    Fetch,
    Follow,
    Install,
    Policy,
    Position,
    Promote,
    PromotionObservation,
    PromotionReport,
    Rewind,
    SetSyncReplicas,
    Start,
    Stop,
    Stored,
    SyncSet,
)
from hamgr.databases.promotion.promotion import Promotion
from hamgr.databases.promotion.recovery import RecoveryMonitor
from hamgr.databases.promotion.restore import Restore
from hamgr.databases.promotion.stages import GOALS, STAGE_TRANSITIONS, Goal, Stage, StageEvent
from hamgr.databases.promotion.supervision import ServerSupervisor, Shutdown
from hamgr.databases.promotion.suspension import SUSPENDED, Suspension
from hamgr.databases.promotion.sync_set import SyncSetManager, is_committed
from hamgr.model.database.state import Ballot, State
from hamgr.model.retry import RetryPolicy
from hamgr.model.transitions import next_state
from hamgr.model.types import SECOND, Duration, Epoch, Instant, NodeName

RETRY = RetryPolicy(SECOND, 10 * SECOND)
"""The pauses after failed actions. The first repetition has none."""
REWIND_GRACE: Duration = 10 * SECOND
"""How long a rewind may run before a stop interrupts it, which makes a copy necessary."""
FORCE_LIFETIME: Duration = 120 * SECOND
"""How long an operator's acceptance of data loss remains valid."""
CANDIDATE_LIFETIME: Duration = 30 * SECOND
"""How long after a refused promotion the engine is expected to restart the server and try again."""
SAVE_INTERVAL: Duration = SECOND
_NOT_PROMOTED = (
    "the server is not the primary that hamgr promoted, so it is demoted; do not start or promote "
    "it by hand"
)


class Member:
    """Keeps the local server in the role that the engine wants, as far as that is safe."""

    def __init__(self, node: NodeName, policy: Policy, stored: Stored) -> None:
        self.local = LocalState(node, policy, stored)
        self._stage = Stage.UNKNOWN
        self.paused = False
        """The group is in maintenance, so only the sync set is maintained."""
        self.disk_error: str | None = None
        """Why `stored` cannot be written. The member then only stops the server when needed."""
        self.failure: str | None = None
        """Why the last promotion failed, or why this node is no longer the primary."""
        self.error: str | None = None
        """The error of the last action, until the server works again."""
        self.upgrade_error = ""
        """Why the last conversion to a new version failed."""
        self.action: Action | None = None
        """The action in progress."""
        self.flush = FlushMonitor()
        self.supervisor = ServerSupervisor(self.local, self.flush)
        self.recovery = RecoveryMonitor(self.local)
        self.is_killed = False
        """The server runs no more code, although its processes may still wait for a disk."""
        self.follower = Follower(self.local)
        self._promotion: Promotion | None = None
        self._restore: Restore | None = None
        """It is kept until the promotion that follows it has ended."""
        self._installing: Restore | None = None
        """The restore that issued the action in progress, even if it has been aborted since."""
        self._restore_until: Instant = 0
        """Until then, the next promotion begins with a restore."""
        self._manager: SyncSetManager | None = None
        self._suspension: Suspension | None = None
        self.suspension_failure: str | None = None
        """Why the last suspension was refused or has ended with a stop, for the log."""
        self._is_held = False
        """The server has been suspended, and has neither resumed nor stopped since."""
        self._ballot = stored.promised
        """The ballot of `_promotion` or `_manager`."""
        self._may_be_primary = False
        self._stop_cleanly = False
        self._restart = False
        self._forced_until: Instant = 0
        self._candidate_until: Instant = 0
        self._retry_at: Instant = 0
        self._failures = 0
        self.unusable: set[NodeName] = set()
        """The members whose log the last promotion has failed to receive."""
        self._repair_began: Instant = 0

    # Queries

    @property
    def goal(self) -> Goal:
        """The role that the server should have."""
        return GOALS[self._stage]

    @property
    def stored(self) -> Stored:
        """The state that must be on disk."""
        return self.local.stored

    @property
    def is_primary(self) -> bool:
        """Whether the server has been promoted under the current ballot."""
        return self._stage in (Stage.PRIMARY, Stage.SUSPENDED)

    @property
    def is_restarting(self) -> bool:
        """Whether a restart that an operator requested has yet to finish."""
        return self._restart

    @property
    def is_restoring(self) -> bool:
        """Whether restored data is being installed or promoted (rule R14)."""
        return self._restore is not None

    def awaits_restore(self, now: Instant) -> bool:
        """Return whether the staged data of a restore is still needed."""
        return self.is_restoring or now < self._restore_until

    def is_forced(self, now: Instant) -> bool:
        """Return whether an operator has accepted that this node's promotion loses commits."""
        return now < self._forced_until

    @property
    def is_completing_promotion(self) -> bool:
        """Whether the action that promotes the server has been issued, and has yet to end."""
        return self._promotion is not None and self._promotion.is_complete

    @property
    def is_reinitializing(self) -> bool:
        """Whether a new copy that an operator requested has yet to be installed."""
        return self.follower.reinitialize

    @property
    def is_demoted(self) -> bool:
        """Whether the server is certain not to be a primary."""
        if self.is_killed:
            return True
        # The last observation does not show a promotion that is in progress or has failed halfway.
        # The engine would release the grant while this server becomes a primary.
        return self.local.examined and not (self._may_be_primary or self.local.seen.primary)

    @property
    def is_stopped(self) -> bool:
        """Whether the server is certain not to run."""
        if self.is_killed:
            return True
        return self.is_demoted and not self.local.seen.running and self.action is None

    @property
    def is_serving(self) -> bool:
        """Whether clients may be admitted. Their commits wait until a replica has connected."""
        seen = self.local.seen
        # A suspended primary is excluded, or it would remove the replicas that it cannot reach from
        # the sync set.
        return self._stage is Stage.PRIMARY and seen.ready and seen.primary

    @property
    def is_suspended(self) -> bool:
        """Whether the server is a primary that waits for a new grant or the voters (rule R11)."""
        return self._stage is Stage.SUSPENDED

    @property
    def admits_clients(self) -> bool:
        """Whether the driver may end a hold of the clients."""
        # A superseded primary that has yet to stop would answer with outdated rows.
        return self._stage is Stage.PRIMARY or self.is_demoted

    @property
    def _uses_ballot(self) -> bool:
        """Whether the member acts under `_ballot`, which a higher promise must end (rule R1)."""
        return self.goal is Goal.PRIMARY or self._stage is Stage.UNCONFIRMED

    @property
    def _is_new_in_maintenance(self) -> bool:
        """Whether this process has no role, and no monitor will give it one."""
        return self.paused and self._stage is Stage.UNKNOWN

    def is_obsolete(self, action: Action, now: Instant) -> bool:
        """Return whether the action in progress should be aborted."""
        if isinstance(action, Promote | SetSyncReplicas):
            return not self._uses_ballot or self.is_suspended
        if isinstance(action, Convert):
            return self._restore is None or self._restore.is_abandoned
        if isinstance(action, Fetch):
            return self.goal is not Goal.REPLICA or not self.follower.may_continue_copy(now)
        is_stopping = self.goal is Goal.STOPPED and now >= self._repair_began + REWIND_GRACE
        return isinstance(action, Rewind) and is_stopping

    def state(self) -> State:
        """Return what this node is doing."""
        local = self.local
        if local.node not in local.policy.members:
            return State.WITNESS
        if self.is_primary or self._stage is Stage.UNCONFIRMED:
            return State.PRIMARY
        if self.is_restoring:
            return State.PROMOTING
        if isinstance(self.action, Fetch | Install):
            return State.COPYING
        if isinstance(self.action, Rewind):
            return State.REWINDING
        if self._stage is Stage.PROMOTING:
            return State.PROMOTING
        if self.is_killed:
            return State.STOPPED
        if not local.is_recovered:
            return State.STARTING if local.seen.running else State.STOPPED
        if self._is_new_in_maintenance and local.streams_promised_branch:
            return State.STREAMING
        return State.STREAMING if self.follower.is_streaming else State.WAITING

    def report(self, now: Instant) -> PromotionReport:
        """Return the report to send to the other nodes."""
        problem = self.problem(now)
        is_recovering = (
            not problem and self.goal is not Goal.STOPPED and self.recovery.is_under_way(now)
        )
        report = self.local.report(self.state(), problem, is_recovering=is_recovering)
        if self.goal in (Goal.STOPPED, Goal.UNKNOWN):
            report = replace(report, is_leaving=self.goal is Goal.STOPPED, is_idle=True)
        # A candidate must not expect a server that is about to stop to acknowledge its commits.
        if self._is_held and not self.is_primary:
            report = replace(report, position=None)
        if self.is_killed:  # The last observation is outdated, and the next one may hang.
            report = replace(report, ready=False, position=None)
        if self.flush.is_stalled:
            moves = self.flush.should_move
            report = replace(report, is_impaired=True, serves_copies=False, should_move=moves)
        return report

    @property
    def can_commit(self) -> bool:
        """Whether a flush has just been proven, and commits do not wait for a missing replica."""
        return self.is_ready_to_commit and not self.flush.age

    @property
    def is_ready_to_commit(self) -> bool:
        """Whether the server answers, and commits do not wait for a missing replica."""
        record = self.stored.sync_set
        manager = self._manager
        is_waiting = manager and (manager.is_waiting or (record and record.awaits_copy))
        return self.local.seen.ready and not is_waiting

    def problem(self, now: Instant) -> str | None:
        """Return the local fault that an operator should know of, or None."""
        problem = self.disk_error or self.flush.problem or self.follower.data_problem(now)
        problem = problem or self.local.seen.problem or self.error or self.follower.error
        problem = problem or self.follower.loss_problem(now)
        if self._manager is None or self.stored.sync_set is None:
            return problem
        if self.is_suspended:
            return "; ".join(filter(None, (problem, SUSPENDED)))
        waiting = self._manager.problem(self.local.policy, self.stored.sync_set, now)
        return "; ".join(filter(None, (problem, waiting))) or None

    # Commands

    def run_as_replica(self, *, clean: bool = False) -> None:
        """Start the server as a replica, or demote it. `clean` is for a planned demotion."""
        self.failure = None
        self._step_down(StageEvent.DEMOTE, clean)

    def suspend(self, now: Instant) -> None:
        """Keep a working primary whose clients the driver holds. Demote any other server."""
        if self._suspension is None and (not self.is_serving or self._restart):
            self.run_as_replica()
            return
        self._apply(StageEvent.SUSPEND)
        self._suspension = self._suspension or Suspension(self.local, now)
        self._suspension.is_resuming = False
        self._is_held = True
        self.suspension_failure = None
        self._review_suspension(now)

    def abort_promotion(self) -> None:
        """Return to the state before `promote`."""
        if self._suspension is not None:
            self._suspension.is_resuming = False
        else:
            self.run_as_replica()

    def stop(self) -> None:
        """Stop the server."""
        self._step_down(StageEvent.STOP, clean=False)

    def promote(self, epoch: Epoch, now: Instant) -> None:
        """Begin a promotion. It ends when `is_serving` is true or `failure` is set."""
        promised = self.stored.promised
        self._review_suspension(now)
        if self._suspension is not None and epoch > promised.epoch:
            self._suspension.resume()
            return
        self._step_down(StageEvent.DEMOTE, clean=False)
        # The lower ballot would replace the promise, on which another candidate may rely.
        if epoch < promised.epoch:
            self.failure = (
                f"epoch {epoch} has been superseded by epoch {promised.epoch}; if the cluster was "
                "recreated, add the service again under a new name"
            )
            return
        if self.local.node in self.local.policy.never_promote and not self.is_forced(now):
            self.failure = "listed in never_promote; promote another node, or change that key"
            return
        self._begin_ballot(epoch, now)

    def _begin_ballot(self, epoch: Epoch, now: Instant, *, is_upgrade: bool = False) -> None:
        promised = self.stored.promised
        self._ballot = Ballot(epoch, promised.attempt + 1 if epoch == promised.epoch else 1)
        self.local.store(promised=self._ballot)
        self.failure = None
        self._retry_at = 0
        if is_upgrade or now < self._restore_until:
            self._apply(StageEvent.BEGIN_RESTORE)
            self._restore = Restore(self.local, self._ballot, is_upgrade=is_upgrade)
            self._restore_until = 0
            return
        self._apply(StageEvent.BEGIN_PROMOTION)
        self._promotion = Promotion(self.local, self._ballot, now)
        self.unusable = self._promotion.unusable

    def restore(self, timeline: int, now: Instant) -> str | None:
        """Replace the database with the staged data of `timeline`. Return a refusal, or None.

        The holder keeps its grant. Without a primary, another member waits to be promoted.
        """
        if self.is_suspended:
            return SUSPENDED
        if self.goal not in (Goal.PRIMARY, Goal.REPLICA) or self.paused or self.is_restoring:
            return f"the database on {self.local.node} is stopped or in maintenance"
        if refusal := self.disk_error or restore.obstacle(self.local, timeline, now):
            return refusal
        self._restore_until = now + FORCE_LIFETIME
        if self.goal is Goal.PRIMARY:
            self._step_down(StageEvent.DEMOTE, clean=True)
            self._begin_ballot(self._ballot.epoch, now)
        return None

    def upgrade(self, now: Instant) -> str | None:
        """Replace the database with this primary's converted data. Return a refusal, or None."""
        if not self.is_serving or self.paused or self._restart or self.disk_error:
            return f"{self.local.node} is not a working primary, or is in maintenance"
        local = self.local
        record = self.stored.sync_set
        assert record is not None
        peers = local.peers(now)
        is_protected = election.has_successor(local.policy, record, peers)
        # Otherwise a failure during the installation would leave no member that can be promoted.
        if len(local.policy.members) > 1 and not (
            is_protected and is_committed(record, [self.report(now), *peers])
        ):
            return "no replica could take over if the primary failed; repair one"
        self.upgrade_error = ""
        self._step_down(StageEvent.DEMOTE, clean=True)
        self._begin_ballot(self._ballot.epoch, now, is_upgrade=True)
        return None

    def abandon_upgrade(self) -> None:
        """Return to the present data, unless its replacement has begun."""
        attempt = self._restore
        if attempt is not None and attempt.is_upgrade and self.stored.data is Data.VALID:
            attempt.is_abandoned = not attempt.is_installed

    def resume_as_primary(self) -> None:
        """Take charge of a primary that an earlier process promoted, unless it was superseded."""
        if self.local.is_last_promoted:
            self._take_charge(StageEvent.FOUND_PRIMARY)
        elif self.local.seen.running:
            self._fail(_NOT_PROMOTED)
        else:
            self._fail(self.local.seen.problem or "the server has exited")

    def _take_charge(self, event: StageEvent) -> None:
        self._apply(event)
        self._ballot = self.stored.promised
        self._may_be_primary = True
        self._manager = SyncSetManager(None)

    def accept_loss(self, now: Instant) -> str | None:
        """Allow this node's promotion even if commits are lost. Return a refusal, or None."""
        local = self.local
        peers = local.peers(now)
        record = self.stored.sync_set
        if (
            self.is_primary
            and record
            and not election.has_majority(record, [self.report(now), *peers])
        ):
            # Only a new promotion can replace the voters that keep the sync set from changing.
            self._fail("an operator has accepted the loss of the other voters")
        elif self.is_primary or local.primary(now) is not None:
            return "the database has a primary; use `hamgr switchover` to move it"
        # The holder's server is stopped or starting between two attempts at a promotion.
        is_candidate = self._promotion is not None or now < self._candidate_until
        if not (local.is_recovered or (is_candidate and self.stored.data is Data.VALID)):
            return f"the database on {local.node} is {self.state()}, so it cannot be promoted"
        if problem := self.follower.data_problem(now):
            return problem
        self._forced_until = now + FORCE_LIFETIME
        return None

    def reinitialize(self, now: Instant) -> str | None:
        """Replace the local data with a copy of the primary's. Return a refusal, or None."""
        if self.goal is not Goal.REPLICA:
            return f"{self.local.node} is not running as a replica"
        if self.local.primary(now) is None:
            return "there is no primary to copy from"
        self.follower.request_copy()
        self._retry_at = 0
        return None

    def restart(self) -> str | None:
        """Restart the server in its current role. Return a refusal, or None."""
        if self.state() not in (State.PRIMARY, State.STREAMING, State.WAITING):
            return f"the database on {self.local.node} is {self.state()}"
        if self.is_suspended:
            return SUSPENDED
        self._restart = self._stop_cleanly = True
        return None

    # Events

    def supervise(self, now: Instant) -> bool:
        """Apply rules R12 and R13. Call this often, also while an observation or action hangs.

        If the result is true, the caller should kill the server and then call `killed`.
        """
        self.supervisor.watch(now, is_primary=self.is_primary)
        if self.flush.is_suspect:
            self._review_suspension(now)
        return self.supervisor.should_kill(self._awaited_shutdown(), now)

    def _awaited_shutdown(self) -> Shutdown | None:
        """Return the shutdown that the engine waits for, if a kill may take its place."""
        is_managed = self.local.examined and (self._is_held or not self.paused)
        is_awaited = (self.goal is Goal.REPLICA and not self.is_demoted) or (
            self.goal is Goal.STOPPED and not self.is_stopped
        )
        if not (is_awaited and is_managed):
            return None
        # A restart of the primary that waits for the disk would create its process after the kill,
        # when the engine already counts the server as demoted.
        if self._may_start_server():
            return None
        return Shutdown.CLEAN if self.is_demoted or self._stop_cleanly else Shutdown.IMMEDIATE

    def _may_start_server(self) -> bool:
        """Return whether the action in progress can create a process that a kill would miss."""
        return isinstance(self.action, Start)

    def killed(self) -> None:
        """Record that no process of the server can run again (rule R13)."""
        self.is_killed = True

    def receive(self, report: PromotionReport, now: Instant) -> None:
        """Handle a peer's report."""
        self.recovery.receive(report, now, is_candidate=self._promotion is not None)
        self.local.receive(report, now)
        if report.should_move:
            self.flush.primary_moves()
        # Otherwise this node would go on as a candidate or primary beside that of the higher
        # ballot, and its reports would name that ballot.
        if self._uses_ballot and self.stored.promised > self._ballot:
            self._fail(f"superseded by a promotion under epoch {self.stored.promised.epoch}")
        if report.state is State.PRIMARY and report.promised == self.stored.promised:
            self._forced_until = self._restore_until = 0
            self.unusable = set()

    def decide(self, seen: PromotionObservation, now: Instant) -> Action | None:
        """Handle an observation, and return the action to perform, if any."""
        was_running = self.local.seen.running
        self._installing = None
        if seen.adoption_problem and self.stored.data is Data.NEW and not self.is_reinitializing:
            # The server remains the operator's. It counts as stopped, so that no action fails.
            self.local.observe(
                PromotionObservation(system=seen.system, problem=seen.adoption_problem)
            )
            if self.goal is Goal.PRIMARY:
                self._fail(seen.adoption_problem)
            return None
        self._watch_replay(seen, now)
        self.follower.observe(seen)
        self.local.observe(seen)
        self.recovery.note_offset(seen, now)
        self.flush.observed(seen.offset if seen.primary and seen.ready else None, seen.awaits_flush)
        if not seen.running:
            self._may_be_primary = self.is_killed = False
            if was_running and self.goal is not Goal.STOPPED:
                self._note_failure(self.error or "the server has exited", now)
                self.follower.note_exit()
        elif self.state() in (State.PRIMARY, State.STREAMING) or self.local.final:
            self._failures = 0 if now > self._retry_at + RETRY.longest else self._failures
            self.error = self.error if now < self._retry_at else None
        self._review_suspension(now)
        if self._is_new_in_maintenance and self.local.is_last_promoted and not seen.in_recovery:
            self._take_charge(StageEvent.FOUND_IN_MAINTENANCE)
        if self.goal is not Goal.UNKNOWN and (not self.paused or self._is_held):
            self.action = self._next_action(now)
        elif self._manager is not None and not self.disk_error:
            self.action = self._maintain_sync_set(self._manager, now)
        if isinstance(self.action, Promote):
            self._may_be_primary = True
        elif isinstance(self.action, Start):
            self.recovery.note_start(now)
            self.local.final = False
            self._may_be_primary = self.action.sync_replicas is not None
        return self.action

    def completed(self, error: str | None, now: Instant) -> None:
        """Handle the end of the action in progress. `error` is None if it succeeded."""
        local = self.local
        action, self.action = self.action, None
        if error is not None:
            self._action_failed(action, error, now)
            return
        match action:
            case Start():
                # A stop that was requested meanwhile must not rely on the previous observation.
                local.seen = replace(local.seen, running=True)
                local.detached = action.sync_replicas is None
                self._restart = self._restart and self.is_primary
            case Stop():
                self._may_be_primary = self._stop_cleanly = self.is_killed = False
                local.observe_stopped()
            case Detach():
                local.source = None
                local.detached = True
            case Promote() if self.is_completing_promotion:
                self._apply(StageEvent.PROMOTED)
                self._manager = SyncSetManager(action.sync_replicas)
                self._promotion = None
                self._forced_until = 0
                self._restore = None
                self.follower = Follower(local)  # A primary's data must not be replaced later.
                # Replicas store the history of the first report, so it must have the new branch.
                local.seen = replace(local.seen, timeline=self.stored.history[-1].timeline)
            case SetSyncReplicas() if self._manager is not None:
                self._manager.sync_replicas = action.sync_replicas
            case Convert() if self._installing is not None:
                self._installing.needs_conversion = False
            case Install() if self._installing is not None:
                self._installing.is_installed = True
                local.seen = PromotionObservation()
                self._failures = 0
                self.error = None
            case Fetch() | Rewind() | Install():
                self.follower.completed(action, now)
                if not isinstance(action, Fetch):  # The copy's installation may fail again.
                    self._failures = 0
                    self.error = None

    def _action_failed(self, action: Action | None, error: str, now: Instant) -> None:
        if isinstance(action, Convert):
            self.upgrade_error = error
            if self._installing is not None:
                self._installing.is_abandoned = True
            return
        if self.is_restoring and isinstance(action, Install | Start):
            self._fail(error)
        if isinstance(action, Fetch | Rewind | Install):
            self.follower.back_off(error, now)
            return
        self._note_failure(error, now)
        if isinstance(action, Start) and not self.disk_error:
            self.follower.note_exit()
        if isinstance(action, Promote | Start) and self._may_be_primary:
            self._fail(error)
        elif isinstance(action, Follow):
            self.local.source = None

    # Decisions

    def _review_suspension(self, now: Instant) -> None:
        """End a suspension that must not continue, or that the voters allow to end (rule R11)."""
        suspension = self._suspension
        manager = self._manager
        if suspension is not None and manager is not None:
            if obstacle := suspension.obstacle(now):
                self._fail(obstacle)
            # With a disk error, this node would count its own copy of a record that it has not
            # saved.
            elif suspension.is_confirmed(now) and not self.disk_error:
                self._apply(StageEvent.RESUMED)
                # With a new manager, the interruption does not count towards `replica_timeout`.
                self._manager = SyncSetManager(manager.sync_replicas)
                self._suspension = None
        self._is_held &= not self.admits_clients

    def _next_action(self, now: Instant) -> Action | None:
        seen = self.local.seen
        # A promise or record that is not on disk would be forgotten at the next restart.
        if self.disk_error and self.goal is Goal.PRIMARY:
            self._fail(self.disk_error)
        if self._manager is not None:
            action = self._act_as_primary(self._manager, now)
            if self._manager is not None:
                return action
        if self.is_killed:
            return Stop(clean=False)
        if self._restore is not None and not self._restore.is_complete:
            return self._continue_restore(self._restore, now)
        # A primary is demoted only by a stop. Releasing its waiting commits would acknowledge
        # writes that no replica has.
        if seen.running and (seen.primary or self._may_be_primary):
            # A database that is being adopted is still in use, and has no successor to wait for.
            return Stop(clean=self._stop_cleanly or self.stored.data is Data.NEW)
        if self.goal is Goal.STOPPED or (self._restart and seen.running):
            return Stop(clean=True) if seen.running else None
        return None if self.disk_error else self._act_as_replica(now)

    def _continue_restore(self, attempt: Restore, now: Instant) -> Action | None:
        action = attempt.decide(now)
        self._installing = attempt
        if attempt.failure:
            self._fail(attempt.failure)
        elif attempt.is_complete:
            self.follower = Follower(self.local)
            self._begin_ballot(self._ballot.epoch, now)
        return action

    def _may_need_primary(self, now: Instant) -> bool:
        """Return whether the server may never finish its recovery without a primary's log."""
        local = self.local
        if local.stored.data is Data.UNVERIFIED:
            return not local.seen.ready
        # A node that has lost its state has also forgotten whether its data was rebuilt. Waiting
        # for its recovery would keep the members with valid data from being promoted.
        is_unknown = local.stored.data is Data.NEW and local.seen.running
        if not is_unknown or local.is_recovered or self.is_forced(now):
            return False
        return any(peer.position for peer in local.peers(now))

    def _act_as_replica(self, now: Instant) -> Action | None:
        local = self.local
        follower = self.follower
        promotion = self._promotion
        seen = local.seen
        may_retry = now >= self._retry_at
        if promotion is None and self.flush.is_stalled and not seen.running:
            return None  # A start or a repair would hang or fail, and then count against the data.
        if promotion is None and may_retry and (action := follower.rebuild(now)):
            self._repair_began = now
            return action
        problem = follower.data_problem(now)
        # A server that started on the files of an unfinished rewind or copy would use damaged data.
        if local.stored.data is Data.REBUILDING or (local.system(now) and not seen.system):
            problem = problem or "the node has no complete copy of the data"
        if promotion is not None and self._may_need_primary(now):
            problem = problem or "the rebuilt data needs a primary to become consistent"
        if problem:
            if promotion is not None:
                self._fail(problem)
            return local.detach() if seen.running and may_retry else None
        if not seen.running and seen.system:
            return Start() if may_retry else None
        if promotion is None:
            is_stalled = self.recovery.is_stalled(now)
            return follower.follow(now, is_stalled) if seen.running and may_retry else None
        if (local.detached and not local.is_recovered) or not may_retry:
            return None
        action = promotion.decide(now, forced=self.is_forced(now))
        if promotion.failure:
            self._candidate_until = now + CANDIDATE_LIFETIME
            self._fail(promotion.failure)
        return action

    def _act_as_primary(self, manager: SyncSetManager, now: Instant) -> Action | None:
        local = self.local
        seen = local.seen
        if self._restart and manager.sync_replicas is not None:
            if not seen.running and not self._stop_cleanly and now >= self._retry_at:
                return Start(manager.sync_replicas)
            if seen.running and self._stop_cleanly:
                return Stop(clean=True)
            self._restart = not seen.ready
        if not seen.running:
            self._fail(seen.problem or "the server has exited")
        elif not seen.system:
            self._fail("the data directory has disappeared")
        elif seen.ready and (seen.in_recovery or not (seen.primary and local.position)):
            self._fail(_NOT_PROMOTED)
        return None if self._manager is None else self._maintain_sync_set(manager, now)

    def _maintain_sync_set(self, manager: SyncSetManager, now: Instant) -> Action | None:
        local = self.local
        seen = local.seen
        record = self.stored.sync_set
        assert record is not None
        is_found = self._stage is Stage.UNCONFIRMED and seen.primary and not seen.in_recovery
        if not ((self.is_serving or is_found) and local.position):
            return None
        local.primary_position = Position(self._ballot, seen.offset)
        reports = {report.node: report for report in (*local.peers(now), self.report(now))}
        policy = local.policy
        if (
            self.flush.is_suspect
            and policy.mode is CommitMode.SYNCHRONOUS
            and (len(record.members) > 1 or record.awaits_copy)
        ):
            # Alone in the sync set, this primary could neither commit nor be replaced (rule R12).
            policy = replace(policy, mode=CommitMode.STRICT)
        step = manager.decide(policy, record, seen, reports, now)
        if isinstance(step, SyncSet):
            local.store(sync_set=step)
            return None
        return step if now >= self._retry_at else None

    def _watch_replay(self, seen: PromotionObservation, now: Instant) -> None:
        primary = self.local.primary(now)
        self.local.replay.observe(seen, primary.offset if primary else 0, now)
        if self._failures < START_FAILURES_MAX:  # A server that keeps exiting repeats its work.
            self.recovery.note_activity(seen, now, is_candidate=self._promotion is not None)

    def _note_failure(self, error: str, now: Instant) -> None:
        self.error = error
        self._failures += 1
        self._retry_at = now + RETRY.pause(self._failures - 1)

    def _apply(self, event: StageEvent) -> None:
        self._stage = next_state(STAGE_TRANSITIONS, self._stage, event)

    def _step_down(self, event: StageEvent, clean: bool) -> None:
        self._apply(event)
        self._stop_cleanly = clean
        self._restart = False
        self._suspension = self._restore = self._promotion = self._manager = None

    def _fail(self, reason: str) -> None:
        self.failure = reason
        if self._suspension is not None:
            self.suspension_failure = reason
            if not self._suspension.is_resuming:
                self.failure = None  # For the engine, the service is already a replica.
        if self.goal is not Goal.STOPPED:
            self._step_down(StageEvent.DEMOTE, clean=False)
