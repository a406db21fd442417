"""One node's state machine for one replicated database.

The caller observes the server, passes the observation to `Member.decide`, performs the returned
action, reports its result to `Member.completed`, and repeats. Reports of peers and commands may
arrive at any time. After every call, the caller must write a changed `Member.stored` to disk before
it sends `Member.report` or performs an action. It should also save `LocalState.reached` every
SAVE_INTERVAL, without waiting for the disk, and pass it to `LocalState.recall` after a restart.
"""

from typing import NamedTuple

from msgspec.structs import replace

from hamgr.databases.promotion import election, restore
from hamgr.databases.promotion.flush import FlushMonitor
from hamgr.databases.promotion.follower import START_FAILURES_MAX, Follower
from hamgr.databases.promotion.local import LocalState
from hamgr.databases.promotion.model import (
    Action,
    Data,
    Detach,
    Fetch,
    Follow,
    Install,
    Mode,
    Observation,
    Policy,
    Position,
    Promote,
    Report,
    Rewind,
    SetSyncReplicas,
    Start,
    Stop,
    Stored,
    SyncSet,
)
from hamgr.databases.promotion.promotion import Promotion
from hamgr.databases.promotion.restore import Restore
from hamgr.databases.promotion.stages import GOALS, STAGE_TRANSITIONS, Goal, Stage, StageEvent
from hamgr.databases.promotion.suspension import SUSPENDED, Suspension
from hamgr.databases.promotion.sync_set import SyncSetManager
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
RECOVERY_WAIT: Duration = 30 * SECOND
"""How long a starting member may make no progress before the last primary no longer waits."""
KILL_AFTER: Duration = SECOND // 2
"""How long a failover waits for an immediate shutdown before the server is killed."""
_NOT_PROMOTED = (
    "the server is not the primary that hamgr promoted, so it is demoted; do not start or promote "
    "it by hand"
)
FULL_SCORE = 100


class Score(NamedTuple):
    """A promotion score. If it is negative, `reason` says why."""

    value: int
    reason: str = ""


class Member:
    """Keeps the local server in the role that the engine wants, as far as that is safe."""

    def __init__(self, node: NodeName, policy: Policy, stored: Stored) -> None:
        self.local = LocalState(node, policy, stored)
        self._stage = Stage.UNKNOWN
        self.paused = False
        """The group is in maintenance, so only the sync set is maintained."""
        self.disk_error = ""
        """Why `stored` cannot be written. The member then only stops the server when needed."""
        self.failure = ""
        """Why the last promotion failed, or why this node is no longer the primary."""
        self.error = ""
        """The error of the last action, until the server works again."""
        self.action: Action | None = None
        """The action in progress."""
        self.flush = FlushMonitor()
        self.silent_since: Instant | None = None
        """Since when the server has ignored new connections although its disk works."""
        self._is_killed = False
        """The server runs no more code, although its processes may still wait for a disk."""
        self._stopping_since: Instant | None = None
        self.progress = 0
        """Grows whenever a replay advances that a promotion of this node may be waiting for."""
        self._follower = Follower(self.local)
        self._promotion: Promotion | None = None
        self._restore: Restore | None = None
        """It is kept until the promotion that follows it has ended."""
        self._installing: Restore | None = None
        """The restore that issued the action in progress, even if it has been aborted since."""
        self._restore_until: Instant = 0
        """Until then, the next promotion begins with a restore."""
        self._manager: SyncSetManager | None = None
        self._suspension: Suspension | None = None
        self.suspension_failure = ""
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
        self._unusable: set[NodeName] = set()
        self._repair_began: Instant = 0
        self._recovery: tuple[int, Instant] | None = None
        """The highest offset since the server or this process started, and when it was reached."""
        self._has_recovered = False
        self._was_started = False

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

    @property
    def is_reinitializing(self) -> bool:
        """Whether a new copy that an operator requested has yet to be installed."""
        return self._follower.reinitialize

    @property
    def is_demoted(self) -> bool:
        """Whether the server is certain not to be a primary."""
        if self._is_killed:
            return True
        return self.local.examined and not (self._may_be_primary or self.local.seen.primary)

    @property
    def is_stopped(self) -> bool:
        """Whether the server is certain not to run."""
        if self._is_killed:
            return True
        return self.is_demoted and not self.local.seen.running and self.action is None

    @property
    def is_serving(self) -> bool:
        """Whether clients may be admitted. Their commits wait until a replica has connected."""
        seen = self.local.seen
        return self._stage is Stage.PRIMARY and seen.ready and seen.primary

    @property
    def is_suspended(self) -> bool:
        """Whether the server is a primary that waits for a new grant or the voters (rule R11)."""
        return self._stage is Stage.SUSPENDED

    @property
    def admits_clients(self) -> bool:
        """Whether the driver may end a hold of the clients."""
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
        if isinstance(action, Fetch):
            return self.goal is not Goal.REPLICA or self.local.primary(now) is None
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
        if self._is_killed:
            return State.STOPPED
        if not local.is_recovered:
            return State.STARTING if local.seen.running else State.STOPPED
        if self._is_new_in_maintenance and local.streams_promised_branch:
            return State.STREAMING
        return State.STREAMING if self._follower.is_streaming else State.WAITING

    def report(self, now: Instant) -> Report:
        """Return the report to send to the other nodes."""
        problem = self.problem(now)
        is_recovering = (
            not (self._has_recovered or problem or self.goal is Goal.STOPPED)
            and self.stored.data is Data.VALID
            and (self._recovery is None or now - self._recovery[1] < RECOVERY_WAIT)
        )
        report = self.local.report(self.state(), problem, is_recovering=is_recovering)
        if self.goal is Goal.STOPPED:
            report = replace(report, is_leaving=True)
        # A candidate must not expect a server that is about to stop to acknowledge its commits.
        if self._is_held and not self.is_primary:
            report = replace(report, position=None)
        if self._is_killed:  # The last observation is outdated, and the next one may hang.
            report = replace(report, ready=False, position=None)
        if self.flush.is_stalled:
            moves = self.flush.should_move
            report = replace(report, is_impaired=True, serves_copies=False, should_move=moves)
        return report

    @property
    def can_commit(self) -> bool:
        """Whether a flush has just been proven, and commits do not wait for a missing replica."""
        is_waiting = self._manager is not None and self._manager.is_waiting
        return self.local.seen.ready and not self.flush.age and not is_waiting

    def problem(self, now: Instant) -> str:
        """Return the local fault that an operator should know of, or ""."""
        problem = self.disk_error or self.flush.problem or self._follower.data_problem(now)
        problem = problem or self.local.seen.problem or self.error or self._follower.error
        problem = problem or self._follower.loss_problem(now)
        if self._manager is None or self.stored.sync_set is None:
            return problem
        if self.is_suspended:
            return "; ".join(filter(None, (problem, SUSPENDED)))
        waiting = self._manager.problem(self.local.policy, self.stored.sync_set, now)
        return "; ".join(filter(None, (problem, waiting)))

    def score(self, now: Instant) -> Score:
        """Return how suitable this node is as primary. Scores give no safety (rule R9)."""
        if self.awaits_restore(now) and not self.disk_error:
            return Score(FULL_SCORE)
        return self._score_of_present_data(now)

    def _score_of_present_data(self, now: Instant) -> Score:
        local, state = self.local, self.state()
        if problem := self.disk_error or local.seen.problem:
            return Score(-1, problem)
        if self.flush.should_move or (self.flush.is_stalled and state is not State.PRIMARY):
            return Score(-1, self.flush.problem)
        if self._is_killed:
            return Score(-1, "the killed server has not exited yet")
        if state is State.PRIMARY:
            return Score(FULL_SCORE)
        forced = now < self._forced_until
        if local.node in local.policy.never_promote and not forced:
            return Score(-1, "listed in never_promote")
        is_empty = local.examined and not local.seen.system and not local.system(now)
        if self._promotion is not None and self._promotion.is_complete:
            return Score(FULL_SCORE)
        if not (is_empty or local.is_recovered) or not self.is_demoted:
            return Score(-1, self.problem(now) or f"the database is {state}")
        if not forced and (problem := self._follower.data_problem(now)):
            return Score(-1, problem)
        own = local.report(state)
        peers = [p for p in local.peers(now) if not election.is_superseded(p, own.promised)]
        if not forced and (quicker := election.quicker_member(local.policy, own, peers)):
            return Score(-1, f"the replay lags, so {quicker} can take over sooner")
        if primary := next((peer for peer in peers if peer.state is State.PRIMARY), None):
            return self._score_as_successor(own, primary, now)
        evaluation = election.evaluate(
            local.policy, own, peers, final=False, forced=forced, unusable=self._unusable
        )
        if not forced and (awaited := election.awaited_members(own, peers)):
            return Score(-1, f"waiting for {' or '.join(awaited)} to recover, to compare the data")
        value = FULL_SCORE if local.final else max(1, FULL_SCORE - local.replay.penalty)
        return Score(-1, evaluation.obstacle) if evaluation.obstacle else Score(value)

    def _score_as_successor(self, own: Report, primary: Report, now: Instant) -> Score:
        policy, lag = self.local.policy, max(0, primary.offset - own.offset)
        if problem := self._follower.loss_problem(now):
            return Score(-1, problem)
        if own.position is None or primary.sync_set is None:
            return Score(-1, f"the database is {own.state}")
        if policy.mode is not Mode.ASYNCHRONOUS:
            if own.node not in primary.sync_set.members:
                return Score(-1, "not in the sync set")
        elif lag > policy.maximum_lag:
            return Score(-1, "the lag exceeds maximum_lag")
        return Score(max(1, FULL_SCORE - self.local.replay.penalty))

    # Commands

    def run_as_replica(self, *, clean: bool = False) -> None:
        """Start the server as a replica, or demote it. `clean` is for a planned demotion."""
        self.failure = ""
        self._step_down(StageEvent.DEMOTE, clean)

    def suspend(self, now: Instant) -> None:
        """Keep a working primary whose clients the driver holds. Demote any other server."""
        if self._suspension is None and (not self.is_serving or self._restart):
            self.run_as_replica()
            return
        self._apply(StageEvent.SUSPEND)
        self._suspension = self._suspension or Suspension(self.local, now)
        self._suspension.is_resuming, self._is_held, self.suspension_failure = False, True, ""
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
        if epoch < promised.epoch:
            self.failure = (
                f"epoch {epoch} has been superseded by epoch {promised.epoch}; if the cluster was "
                "recreated, add the service again under a new name"
            )
            return
        if self.local.node in self.local.policy.never_promote and now >= self._forced_until:
            self.failure = "listed in never_promote; only `hamgr database accept-loss` overrides it"
            return
        self._begin_ballot(epoch, now)

    def _begin_ballot(self, epoch: Epoch, now: Instant) -> None:
        promised = self.stored.promised
        self._ballot = Ballot(epoch, promised.attempt + 1 if epoch == promised.epoch else 1)
        self.local.store(promised=self._ballot)
        self.failure, self._retry_at = "", 0
        if now < self._restore_until:
            self._apply(StageEvent.BEGIN_RESTORE)
            self._restore, self._restore_until = Restore(self.local, self._ballot), 0
            return
        self._apply(StageEvent.BEGIN_PROMOTION)
        self._promotion = Promotion(self.local, self._ballot, now)
        self._unusable = self._promotion.unusable

    def restore(self, timeline: int, now: Instant) -> str:
        """Replace the database with the staged data, which has `timeline`. Return a refusal, or "".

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
        return ""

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
        self._ballot, self._may_be_primary = self.stored.promised, True
        self._manager = SyncSetManager(None)

    def accept_loss(self, now: Instant) -> str:
        """Allow this node's promotion even if commits are lost. Return a refusal, or ""."""
        local = self.local
        peers, record = local.peers(now), self.stored.sync_set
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
        if problem := self._follower.data_problem(now):
            return problem
        self._forced_until = now + FORCE_LIFETIME
        return ""

    def reinitialize(self, now: Instant) -> str:
        """Replace the local data with a copy of the primary's. Return a refusal, or ""."""
        if self.goal is not Goal.REPLICA:
            return f"{self.local.node} is not running as a replica"
        if self.local.primary(now) is None:
            return "there is no primary to copy from"
        self._follower.request_copy()
        self._retry_at = 0
        return ""

    def restart(self) -> str:
        """Restart the server in its current role. Return a refusal, or ""."""
        if self.state() not in (State.PRIMARY, State.STREAMING, State.WAITING):
            return f"the database on {self.local.node} is {self.state()}"
        if self.is_suspended:
            return SUSPENDED
        self._restart = self._stop_cleanly = True
        return ""

    # Events

    def supervise(self, now: Instant) -> bool:
        """Apply rules R12 and R13. Call this often, also while an observation or action hangs.

        If the result is true, the caller should kill the server and then call `killed`.
        """
        local, record = self.local, self.stored.sync_set
        peers = local.peers(now) if self.is_primary else []
        self.flush.advance(
            now,
            local.policy.flush_timeout,
            is_primary=self.is_primary,
            has_successor=bool(record and election.has_successor(local.policy, record, peers)),
        )
        if self.flush.is_suspect:
            self._review_suspension(now)
        is_silent = local.seen.ignores_connections and not self.flush.is_suspect
        self.silent_since = (self.silent_since or now) if is_silent else None
        is_managed = local.examined and (self._is_held or not self.paused)
        is_awaited = (self.goal is Goal.REPLICA and not self.is_demoted) or (
            self.goal is Goal.STOPPED and not self.is_stopped
        )
        if not (is_awaited and is_managed) or self._may_start_server():
            self._stopping_since = None
            return False
        if self._stopping_since is None:
            self._stopping_since = now
        if self.is_demoted or self._stop_cleanly:
            return self.flush.has_failed  # The checkpoint of a clean stop can saturate a disk.
        return self.flush.is_stalled or now - self._stopping_since >= KILL_AFTER

    def _may_start_server(self) -> bool:
        """Return whether the action in progress can create a process that a kill would miss."""
        return isinstance(self.action, Start)

    def killed(self) -> None:
        """Record that no process of the server can run again (rule R13)."""
        self._is_killed = True

    def receive(self, report: Report, now: Instant) -> None:
        """Handle a peer's report."""
        if self._promotion is not None and (self.local.final or self.local.source):
            self.progress += (report.is_recovering or report.is_replaying) and any(
                peer.node == report.node and peer.offset < report.offset
                for peer in self.local.peers(now)
            )
        self.local.receive(report, now)
        if report.should_move:
            self.flush.primary_moves()
        self._recovery = self._recovery or (0, now)  # The first observation may hang.
        if self._uses_ballot and self.stored.promised > self._ballot:
            self._fail(f"superseded by a promotion under epoch {self.stored.promised.epoch}")
        if report.state is State.PRIMARY and report.promised == self.stored.promised:
            self._forced_until = self._restore_until = 0
            self._unusable = set()

    def decide(self, seen: Observation, now: Instant) -> Action | None:
        """Handle an observation, and return the action to perform, if any."""
        was_running, self._installing = self.local.seen.running, None
        if seen.adoption_problem and self.stored.data is Data.NEW and not self.is_reinitializing:
            # The server remains the operator's. It counts as stopped, so that no action fails.
            self.local.observe(Observation(system=seen.system, problem=seen.adoption_problem))
            if self.goal is Goal.PRIMARY:
                self._fail(seen.adoption_problem)
            return None
        self._watch_replay(seen, now)
        self._follower.observe(seen)
        self.local.observe(seen)
        self._watch_recovery(seen, now)
        self.flush.observed(seen.offset if seen.primary and seen.ready else None, seen.awaits_flush)
        if not seen.running:
            self._may_be_primary = self._is_killed = False
            if was_running and self.goal is not Goal.STOPPED:
                self._note_failure(self.error or "the server has exited", now)
                self._follower.note_exit()
        elif self.state() in (State.PRIMARY, State.STREAMING) or self.local.final:
            self._failures = 0 if now > self._retry_at + RETRY.longest else self._failures
            self.error = self.error if now < self._retry_at else ""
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
            # Time spent stopped is no stall, but repeated starts must not prolong the wait.
            if self._has_recovered or not self._was_started:
                self._recovery, self._was_started = (0, now), True
            self.local.final = self._has_recovered = False
            self._may_be_primary = self.action.sync_replicas is not None
        return self.action

    def completed(self, error: str, now: Instant) -> None:
        """Handle the end of the action in progress. `error` is empty if it succeeded."""
        action, self.action, local = self.action, None, self.local
        if error:
            self._action_failed(action, error, now)
            return
        match action:
            case Start():
                # A stop that was requested meanwhile must not rely on the previous observation.
                local.seen = replace(local.seen, running=True)
                local.detached = action.sync_replicas is None
                self._restart = self._restart and self.is_primary
            case Stop():
                self._may_be_primary = self._stop_cleanly = self._is_killed = False
                local.observe_stopped()
            case Detach():
                local.source, local.detached = None, True
            case Promote() if self._promotion is not None and self._promotion.is_complete:
                self._apply(StageEvent.PROMOTED)
                self._promotion, self._manager = None, SyncSetManager(action.sync_replicas)
                self._forced_until, self._restore = 0, None
                self._follower = Follower(local)  # A primary's data must not be replaced later.
                # Replicas store the history of the first report, so it must have the new branch.
                local.seen = replace(local.seen, timeline=self.stored.history[-1].timeline)
            case SetSyncReplicas() if self._manager is not None:
                self._manager.sync_replicas = action.sync_replicas
            case Install() if self._installing is not None:
                self._installing.is_installed = True
                local.seen, self._failures, self.error = Observation(), 0, ""
            case Fetch() | Rewind() | Install():
                self._follower.completed(action, now)
                if not isinstance(action, Fetch):  # The copy's installation may fail again.
                    self._failures, self.error = 0, ""

    def _action_failed(self, action: Action | None, error: str, now: Instant) -> None:
        if self.is_restoring and isinstance(action, Install | Start):
            self._fail(error)
        if isinstance(action, Fetch | Rewind | Install):
            self._follower.back_off(error, now)
            return
        self._note_failure(error, now)
        if isinstance(action, Start) and not self.disk_error:
            self._follower.note_exit()
        if isinstance(action, Promote | Start) and self._may_be_primary:
            self._fail(error)
        elif isinstance(action, Follow):
            self.local.source = None

    # Decisions

    def _review_suspension(self, now: Instant) -> None:
        """End a suspension that must not continue, or that the voters allow to end (rule R11)."""
        suspension, manager = self._suspension, self._manager
        if suspension is not None and manager is not None:
            if obstacle := suspension.obstacle(now):
                self._fail(obstacle)
            elif suspension.is_confirmed(now) and not self.disk_error:
                self._apply(StageEvent.RESUMED)
                # With a new manager, the interruption does not count towards `replica_timeout`.
                self._suspension, self._manager = None, SyncSetManager(manager.sync_replicas)
        self._is_held &= not self.admits_clients

    def _next_action(self, now: Instant) -> Action | None:
        seen = self.local.seen
        if self.disk_error and self.goal is Goal.PRIMARY:
            self._fail(self.disk_error)
        if self._manager is not None:
            action = self._act_as_primary(self._manager, now)
            if self._manager is not None:
                return action
        if self._is_killed:
            return Stop(clean=False)
        if self._restore is not None and not self._restore.is_complete:
            return self._continue_restore(self._restore, now)
        if seen.running and (seen.primary or self._may_be_primary):
            # A database that is being adopted is still in use, and has no successor to wait for.
            return Stop(clean=self._stop_cleanly or self.stored.data is Data.NEW)
        if self.goal is Goal.STOPPED or (self._restart and seen.running):
            return Stop(clean=True) if seen.running else None
        return None if self.disk_error else self._act_as_replica(now)

    def _continue_restore(self, attempt: Restore, now: Instant) -> Action | None:
        action, self._installing = attempt.decide(now), attempt
        if attempt.failure:
            self._fail(attempt.failure)
        elif attempt.is_complete:
            self._follower = Follower(self.local)
            self._begin_ballot(self._ballot.epoch, now)
        return action

    def _act_as_replica(self, now: Instant) -> Action | None:
        local, follower, promotion = self.local, self._follower, self._promotion
        seen, may_retry = local.seen, now >= self._retry_at
        if promotion is None and self.flush.is_stalled and not seen.running:
            return None  # A start or a repair would hang or fail, and then count against the data.
        if promotion is None and may_retry and (action := follower.rebuild(now)):
            self._repair_began = now
            return action
        problem = follower.data_problem(now)
        if local.stored.data is Data.REBUILDING or (local.system(now) and not seen.system):
            problem = problem or "the node has no complete copy of the data"
        if promotion is not None and local.stored.data is Data.UNVERIFIED and not seen.ready:
            problem = problem or "the rebuilt data needs a primary to become consistent"
        if problem:
            if promotion is not None:
                self._fail(problem)
            return local.detach() if seen.running and may_retry else None
        if not seen.running and seen.system:
            return Start() if may_retry else None
        if promotion is None:
            return follower.follow(now) if seen.running and may_retry else None
        if (local.detached and not local.is_recovered) or not may_retry:
            return None
        action = promotion.decide(now, forced=now < self._forced_until)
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
        seen, record = local.seen, self.stored.sync_set
        assert record is not None
        is_found = self._stage is Stage.UNCONFIRMED and seen.primary and not seen.in_recovery
        if not ((self.is_serving or is_found) and local.position):
            return None
        local.primary_position = Position(self._ballot, seen.offset)
        reports = {report.node: report for report in (*local.peers(now), self.report(now))}
        policy = local.policy
        if self.flush.is_suspect and policy.mode is Mode.SYNCHRONOUS and len(record.members) > 1:
            # Alone in the sync set, this primary could neither commit nor be replaced (rule R12).
            policy = replace(policy, mode=Mode.STRICT)
        step = manager.decide(policy, record, seen, reports, now)
        if isinstance(step, SyncSet):
            local.store(sync_set=step)
            return None
        return step if now >= self._retry_at else None

    def _watch_replay(self, seen: Observation, now: Instant) -> None:
        before, primary = self.local.seen, self.local.primary(now)
        self.local.replay.observe(seen, primary.offset if primary else 0, now)
        if self._failures >= START_FAILURES_MAX:
            return  # A server that keeps exiting repeats its work.
        is_active = 0 != before.activity != seen.activity != 0
        if is_active and self._recovery is not None:
            self._recovery = self._recovery[0], now
        if self._promotion is not None and (is_active or 0 < before.offset < seen.offset):
            self.progress += 1

    def _watch_recovery(self, seen: Observation, now: Instant) -> None:
        if self.local.final or seen.streaming or seen.primary:
            self._has_recovered, self._recovery = True, (0, now)
        elif self._recovery is None or seen.offset > self._recovery[0]:
            self._recovery = seen.offset, now

    def _note_failure(self, error: str, now: Instant) -> None:
        self.error = error
        self._failures += 1
        self._retry_at = now + RETRY.pause(self._failures - 1)

    def _apply(self, event: StageEvent) -> None:
        self._stage = next_state(STAGE_TRANSITIONS, self._stage, event)

    def _step_down(self, event: StageEvent, clean: bool) -> None:
        self._apply(event)
        self._stop_cleanly, self._restart = clean, False
        self._suspension = self._restore = self._promotion = self._manager = None

    def _fail(self, reason: str) -> None:
        self.failure = reason
        if self._suspension is not None:
            self.suspension_failure = reason
            if not self._suspension.is_resuming:
                self.failure = ""  # For the engine, the service is already a replica.
        if self.goal is not Goal.STOPPED:
            self._step_down(StageEvent.DEMOTE, clean=False)
