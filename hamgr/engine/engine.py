"""The engine's entry point, which connects its components.

`Engine.handle` takes one event and returns the effects to perform, in order. The caller supplies
the time in nanoseconds of CLOCK_MONOTONIC, and sends a `Tick` at `Engine.deadline`.

No input from a peer, ZooKeeper or an operator makes `handle` raise an exception. An AssertionError
indicates a bug in hamgr. The agent then stops its groups and exits, which is safe because the
deadman enforces the lease deadline from outside.
"""

from collections.abc import Mapping

from hamgr.engine.admission import Admission
from hamgr.engine.controller import GroupController
from hamgr.engine.deadlines import ActionDeadlines
from hamgr.engine.detector import Peer
from hamgr.engine.leader.leader import Leadership
from hamgr.engine.lease import SHUTDOWN_TIMEOUT, LeaseManager
from hamgr.engine.rejoin import PriorityDelay, RejoinPolicy
from hamgr.engine.sender import (
    HeartbeatBuilder,
    HeartbeatTimer,
    is_awaited,
    is_timing_source,
    needs_every_acker,
    needs_reply,
    recipients,
)
from hamgr.engine.view import ClusterView
from hamgr.model import effects as fx
from hamgr.model import events as ev
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import PLAN, Plan, member_path
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import (
    LEASED_STATES,
    MILLISECOND,
    NEVER,
    UNKNOWN_HARDWARE,
    Duration,
    Epoch,
    HardwareId,
    Instant,
    LeaseState,
    MemberState,
    NodeName,
)

BATCH_ABOVE = 32
"""With more groups than this, events that are not urgent are evaluated together (rule 27.4).

An evaluation visits every group, and the number of results and heartbeat fragments also grows with
the groups. One evaluation for each event would therefore take quadratic time."""
BATCH_DELAY_PER_GROUP: Duration = MILLISECOND // 4
"""The batch delay per group. It exceeds a group's evaluation time, to leave CPU for heartbeats."""
BATCH_DELAY_MAX: Duration = 250 * MILLISECOND
BATCH_BURST: Duration = 250 * MILLISECOND
"""The burst allowance of the rate limit on evaluations, as in a token bucket.

Each evaluation uses up one batch delay. An idle engine has the full allowance, so the few
evaluations of a single switchover are not delayed.
"""
IDLE_AFTER = 2
"""The number of failure timeouts without a change after which the engine is idle (rule 27.5)."""
LOSSY_HEARTBEATS = 3
"""Heartbeats per interval while packets are being lost (rule 1.8). About ten then fit into
`failure_timeout`. At 20% loss, the probability of losing all ten is 10^-7.
"""


class Engine:
    """A node's decision logic for one incarnation: turns events into effects, without I/O."""

    def __init__(
        self,
        spec: ClusterSpec,
        node: NodeName,
        incarnation: int,
        now: Instant,
        *,
        known_cluster: str = "",
        known_revision: int = 0,
        in_place: Mapping[str, Epoch] | None = None,
        config_digest: str = "",
        version: str = "",
        fresh_cluster_id: str = "",
        boot: str = "",
        hardware_id: HardwareId = UNKNOWN_HARDWARE,
        machine: str = "",
        has_address: bool = True,
    ) -> None:
        """Create the engine. `incarnation` must exceed all earlier ones.

        `known_cluster` and `known_revision` are the values of the last `SaveClusterState`.
        `in_place` gives the epoch of each group that still runs here in maintenance (protocol rule
        22.6). `fresh_cluster_id` is used if this node initializes the cluster.

        `boot` identifies the current boot of this machine, `hardware_id` identifies the machine
        across boots, and `machine` describes it to operators.
        `has_address` says whether the machine has one of the node's addresses (protocol rule 26).
        """
        assert incarnation > 0
        self.node = node
        self.incarnation = incarnation
        self.view = ClusterView(
            spec,
            node,
            incarnation,
            now,
            known_cluster,
            known_revision,
            config_digest,
            boot,
            hardware_id,
        )
        self._numbers = 0
        self.lease_manager = LeaseManager(self.view, self._number)
        self.admission = Admission(self.view, self._number, machine, has_address)
        self._deadlines = ActionDeadlines()
        fresh = fresh_cluster_id or f"{spec.name}-{node}-{incarnation}-{now}"
        self.leadership = Leadership(self.view, self._number, fresh)
        self.priority_delay = PriorityDelay(self.view)
        self.controller = GroupController(self.view, self.lease_manager, self._number)
        self.heartbeats = HeartbeatBuilder(self.view, self.lease_manager, self.controller, version)
        self.controller.adopt(in_place or {}, now)
        self._now: Instant = now
        self._timer = HeartbeatTimer(now)
        self._rejoin = RejoinPolicy(self.view)
        self._send_now = False
        """Peers must receive a heartbeat immediately."""
        self._next_extra: Instant = NEVER
        """When the next additional heartbeat is due. NEVER unless packets are being lost."""
        self.evaluations = 0
        """How often the engine has evaluated its state."""
        self._steady = False
        """The result of `_is_steady` at the last evaluation."""
        self._changed = True
        """Something that can affect the plan has changed since the leader logic last ran."""
        self._wake_at: Instant = now
        """The earliest timer of any component, other than that of a monitor."""
        self._monitor_at: Instant = NEVER
        """When the next monitor is due."""
        self._idle_from: Instant = now
        """From when monitors need no evaluation, unless something changes."""
        self._evaluate_by: Instant = now
        """When the state is evaluated again even if nothing has changed."""
        self._batch_until: Instant = now
        """Before this time, the engine postpones the evaluation of events that are not urgent."""
        self._is_postponed = False
        """An evaluation is due at `_batch_until`."""
        self._plan_by: Instant = now
        """When the leader logic runs again even if nothing has changed."""
        self._deadline_sent: Instant = -1
        """The last lease deadline passed to the deadman."""
        self.stopping = ""
        """The reason for the clean shutdown in progress, or empty."""
        self._stop_request = ""
        """The reason for a requested shutdown, which may still wait for preparations (33.6)."""
        self._stop_by: Instant = NEVER
        self._ended = False
        self._saved_state = (known_cluster, known_revision)

    def handle(self, event: ev.Event, now: Instant) -> list[fx.Effect]:
        """Process an event. Return the actions for the agent to perform, in order."""
        if self._ended:
            return []
        self._now = max(self._now, now)
        effects: list[fx.Effect] = []
        is_timer_due = now >= self._wake_at
        self._check_lease(now, effects)
        if isinstance(event, ev.HeartbeatReceived):
            is_new = self._receive(event.heartbeat, event.ring, now, effects)
            if not is_new and not effects and now < self.deadline():
                return effects
        elif not isinstance(event, ev.Tick):
            self._apply(event, now, effects)
        if now >= self._deadlines.wake:
            self._fail_overdue_actions(now, effects)
        is_monitor_due = now >= self._monitor_at
        is_urgent = is_timer_due or self._send_now or (is_monitor_due and not self.is_idle(now))
        is_needed = self._changed or not self._steady or now >= self._evaluate_by
        must_evaluate = is_urgent or (is_needed and self._now >= self._batch_until)
        self._is_postponed = is_needed and not must_evaluate
        if must_evaluate:
            self._evaluate(now, effects)
        elif is_monitor_due:
            effects += self.controller.begin_monitors(now)
        if must_evaluate or is_monitor_due:
            self._monitor_at = self.controller.next_monitor(self._now)
        if must_evaluate or is_monitor_due or self._is_postponed:
            effects = self._deadlines.track(effects, now)
        if not self._ended:
            self._send_heartbeats(now, effects)
        may_move_timers = isinstance(event, ev.HeartbeatReceived | ev.Tick)
        # Heartbeats only postpone timers, so an outdated value matters only if it is the next due.
        if must_evaluate or (self._wake_at <= self._timer.next and may_move_timers):
            self._wake_at = self._wake()
        self._update_deadman(effects)
        return effects

    def deadline(self) -> Instant:
        """Return when the engine next needs a timer event, or NEVER once it has finished."""
        if self._ended:
            return NEVER
        wake = min(self._wake_at, self._batch_until) if self._is_postponed else self._wake_at
        return min(self._timer.next, self._next_extra, wake, self._monitor_at, self._deadlines.wake)

    def _apply(self, event: ev.ChangeEvent, now: Instant, effects: list[fx.Effect]) -> None:
        """Process an event other than a heartbeat or a tick, and request an evaluation for it."""
        is_routine = isinstance(event, ev.ServiceAnswered) and self.controller.is_routine(event)
        self._deadlines.note_result(event)
        self._dispatch(event, now, effects)
        if not (is_routine or isinstance(event, ev.LoopDelayed)):
            self._note_change(now)
        if isinstance(event, ev.ServiceAnswered) and self.is_idle(now) and not effects:
            due = self.controller.groups[event.group].next_monitor()
            self._monitor_at = min(self._monitor_at, due)
        else:
            self._changed = True

    def _evaluate(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Make all due decisions, and schedule the next evaluation."""
        self.heartbeats.invalidate()
        self._decide(now, effects)
        self.evaluations += 1
        self._steady = self._is_steady()
        if self._send_now:
            self._note_change(now)
        self._evaluate_by = now + self.view.detector.evaluation_interval()
        self._batch_until = (
            min(max(self._batch_until, now - BATCH_BURST), now) + self._batch_delay()
        )

    def _note_change(self, now: Instant) -> None:
        self._idle_from = now + IDLE_AFTER * self.view.timing.failure_timeout

    def is_idle(self, now: Instant) -> bool:
        """Return whether monitors can begin and succeed without an evaluation (rule 27.5).

        A decision can enable another one that has no timer. For some time after a change, every
        monitor therefore causes an evaluation, so that such a decision is not delayed.
        """
        return self._steady and not self._changed and now >= self._idle_from

    def _batch_delay(self) -> Duration:
        """Return the minimum spacing of evaluations that are not urgent, after a burst."""
        # The controller also has the removed groups, which cause a burst when they stop.
        groups = max(len(self.view.spec.groups), len(self.controller.groups))
        return min(groups * BATCH_DELAY_PER_GROUP, BATCH_DELAY_MAX) if groups > BATCH_ABOVE else 0

    def _wake(self) -> Instant:
        """Return the earliest future timer of any component."""
        lease = self.lease_manager.deadline if self.lease_manager.state in LEASED_STATES else NEVER
        timeouts = self.view.detector.timeouts() if self.view.is_voter else []
        wakes = (
            lease,
            *timeouts,
            self.lease_manager.wake(),
            self.admission.wake,
            self.leadership.wake(),
            self.controller.wake(),
            self.controller.fallback_at(self._now),
            self._stop_by,
        )
        # A past timer has been evaluated. Its component now waits for an event.
        return min((at for at in wakes if at > self._now), default=NEVER)

    def _is_steady(self) -> bool:
        """Return whether evaluation can be skipped for ticks and unchanged heartbeats.

        This keeps an idle agent cheap. Such heartbeats only extend leases and timeouts.
        """
        return (
            self.lease_manager.state is LeaseState.ONLINE
            and not self.stopping
            and self.controller.is_steady()
        )

    def _check_lease(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Give up this node's lease for good if it has expired or the node was fenced.

        See protocol rules 4.2 and 13.20.
        """
        lease_manager = self.lease_manager
        fenced = self.view.is_fenced(self.node, lease_manager.lease_id)
        # Expiry is final. The deadman acts at the deadline, and the successor may start afterwards,
        # so a late ack must not revive the generation (rule 4.4). Peers rely on a confirmed fence
        # in the same way, even if the device switched off the wrong machine (rule 13.20).
        if lease_manager.state in LEASED_STATES and (fenced or now >= lease_manager.deadline):
            reason = Code.NO_ACKS() if lease_manager.generation else Code.NO_LEASE()
            self._end_generation(Code.SELF_FENCED() if fenced else reason, effects)

    def _fail_overdue_actions(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Treat the actions that were not answered in time as failed (protocol rule 27)."""
        for action, failure in self._deadlines.take_overdue(now, effects):
            self._changed = True
            if isinstance(action, fx.AddAddresses):
                # An ordinary failure would mean that no VIP is present, which is not known.
                effects += self.controller.give_up_start(action.group, failure.reason, now)
            else:
                self._dispatch(failure, now, effects)

    def _end_generation(self, reason: Reason, effects: list[fx.Effect]) -> None:
        self.lease_manager.expire()
        self._send_now = True
        effects.append(
            self._report(Code.LEASE_EXPIRED(generation=self.lease_manager.generation, cause=reason))
        )

    def _dispatch(self, event: ev.ChangeEvent, now: Instant, effects: list[fx.Effect]) -> None:
        match event:
            case ev.RecordRead():
                self._record_read(event, now, effects)
            case ev.WriteAnswered():
                self._write_answered(event, now, effects)
            case ev.LoopDelayed(lateness=lateness):
                self._loop_delayed(lateness, effects)
            case ev.ZooKeeperChanged(connected=connected):
                self._zookeeper_changed(connected, effects)
            case (
                ev.StateDiskChanged()
                | ev.ProtectionChanged()
                | ev.RehearsalChanged()
                | ev.NodeAddressFound()
            ):
                self._machine_changed(event)
            case ev.DeviceAnswered():
                self.controller.fencing.answered(event)
            case ev.ServiceProgressed():
                self._deadlines.note_progress(event, now)
            case ev.DeadlineSet(serial=serial):
                self.lease_manager.deadline_set(serial)
            case ev.AttributeChanged() | ev.AttributeDampened() | ev.CheckChanged():
                self.controller.record_sample(event, now)
            case ev.StopRequested():
                self._stop(event, now, effects)
            case ev.ConfigurationApplied(spec=spec, digest=digest, refused=refused):
                self.view.configure(spec, digest, refused, now)
                self.controller.configure(now)
                effects += [] if refused else [self._report(Code.CONFIGURED(digest=digest))]
            case _:
                effects += self.controller.handle(event, now)

    def _machine_changed(
        self,
        event: ev.StateDiskChanged
        | ev.ProtectionChanged
        | ev.RehearsalChanged
        | ev.NodeAddressFound,
    ) -> None:
        match event:
            case ev.StateDiskChanged(ok=ok):
                self.view.disk_failed = not ok
            case ev.ProtectionChanged(ok=ok):
                self.view.protection_failed = not ok
            case ev.RehearsalChanged(failed=failed):
                self.view.failed_rehearsals = failed
            case ev.NodeAddressFound(hardware_id=hardware_id):
                self.admission.has_address = True
                self.view.hardware_id = hardware_id

    def _decide(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Make all due decisions: on failed peers, local groups, the lease and group placement."""
        view = self.view
        lease_manager = self.lease_manager
        if view.is_voter:
            self._suspect_unreachable(now, effects)
            view.end_ack_delays(now)
        view.update_plan_lag(now)
        view.update_replacements(now)
        has_joined = lease_manager.generation > 0
        effects += self.admission.act(
            now, has_joined=has_joined, is_writing=lease_manager.pending is not None
        )
        if self.admission.refusal:
            self._ended = True
            effects += [self._report(self.admission.refusal), fx.Exit(is_duplicate=True)]
            return
        is_admitted = has_joined or self.admission.may_join(now)
        self.controller.is_admitted |= is_admitted
        effects += self._control_groups(now)
        effects += self.controller.take_replica_notifications()
        if self.controller.take_changed():
            self._send_now = self._changed = True
        if lease_manager.state is LeaseState.EXPIRED and not self.controller.has_exclusive_groups():
            lease_manager.stopped()
        if lease_manager.end_reason and not self.controller.has_exclusive_groups():
            self._end_incarnation(effects)
            return
        if self.stopping:
            self._shut_down(now, effects)
        elif self.controller.may_end_generation():
            self._end_generation_if_stale(now, effects)
        resign = self.leadership.resign_op() if self.stopping else None
        effects += self.priority_delay.update(lease_manager.state is LeaseState.JOINING, now)
        may_acquire = is_admitted and not (
            self.controller.has_exclusive_groups() or self.priority_delay.peer
        )
        effects += self.lease_manager.act(
            now,
            may_acquire=may_acquire,
            may_reacquire=self.controller.may_acquire_zk_lease()
            or now >= self.controller.fallback_at(now),
            resign=resign,
            serial=self._number,
        )
        if not self.stopping:
            self._plan(now, effects)

    def _control_groups(self, now: Instant) -> list[fx.Effect]:
        """Act on the local groups, and begin a shutdown whose preparations have ended."""
        effects = self.controller.act(now, bool(self.stopping))
        if self._stop_request and not (self.stopping or self.controller.is_preparing_shutdown()):
            self._begin_shutdown(now)
            effects += self.controller.act(now, shutting_down=True)
        return effects

    def _plan(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Run leader election and group placement after a change, or else once per interval."""
        if self._changed or now >= self._plan_by or now >= self.leadership.wake():
            self._changed = False
            self._plan_by = now + self.view.timing.interval
            effects += self.leadership.act(self.heartbeats.own, self.lease_manager, now)

    def _send_heartbeats(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Send heartbeats if a regular or additional one is due, or if peers must learn of a
        change.
        """
        regular = now >= self._timer.next
        interval = self.view.timing.interval
        if regular:
            self.lease_manager.interval_passed(now)
            self._timer.advance(now, interval)
        if regular or self._send_now or now >= self._next_extra:
            self._send_now = False
            effects += self.heartbeats.build(recipients(self.view), now)
            lossy = self.view.detector.is_lossy(now)
            self._next_extra = now + interval // LOSSY_HEARTBEATS if lossy else NEVER

    def _update_deadman(self, effects: list[fx.Effect]) -> None:
        """Send a changed lease expiry time to the deadman process (protocol rule 4.2).

        The deadman removes the VIPs and kills the services when that time passes.
        """
        deadline = self.lease_manager.deadline
        before = self._deadline_sent
        if deadline == before:
            return
        self._deadline_sent = deadline
        if not any(isinstance(effect, fx.SetDeadline) for effect in effects):
            # The deadline normally comes first, so that no group is armed under an old deadline. If
            # it was lowered and all groups have stopped, it comes last, after they are disarmed.
            at = 0 if deadline > before or self.controller.has_exclusive_groups() else len(effects)
            # An earlier deadline is passed on too. With an outdated later one, the deadman of a
            # frozen agent would keep the VIPs after the successor has added them (rule 4.2).
            effects.insert(at, fx.SetDeadline(deadline=deadline, serial=self._number()))

    def _receive(
        self, heartbeat: Heartbeat, ring: int, now: Instant, effects: list[fx.Effect]
    ) -> bool:
        """Process a heartbeat. Return False if it is ignored, such as a copy from another ring."""
        view = self.view
        peer = self.view.detector.peers.get(heartbeat.sender)
        if peer is None:
            return False
        before = peer.heartbeat
        was_complete = peer.reassembler.is_complete
        was_stale = view.detector.is_stale(peer, now)
        if not view.receive(heartbeat, ring, now):
            self._answer_handshake(peer, heartbeat, now, effects)
            return False
        assert peer.heartbeat is not None
        heartbeat = peer.heartbeat
        if before is None or before.incarnation != heartbeat.incarnation:
            entry = self._report(
                Code.PEER_REACHABLE(peer=peer.node, incarnation=heartbeat.incarnation)
            )
            effects.append(entry)
            if heartbeat.handshake is not None:
                # The peer accepts nothing from this node until it gets an echo.
                effects += self.heartbeats.build([peer.node], now)
        self._changed |= (
            was_stale
            or before is None
            or was_complete != peer.reassembler.is_complete
            or (before.decision_fields != heartbeat.decision_fields)
        )
        if self._changed:
            self._note_change(now)
        known = before.suspicions if before is not None else ()
        if heartbeat.suspicions != known:
            # A takeover may be waiting for this suspicion.
            self._batch_until = min(self._batch_until, now)
        effects += [
            self._report(
                Code.PEER_SUSPECTS(
                    peer=peer.node,
                    suspect=suspicion.node,
                    incarnation=suspicion.incarnation,
                    generation=suspicion.generation,
                )
            )
            for suspicion in heartbeat.suspicions
            if suspicion not in known
        ]
        echo = heartbeat.echo
        lease_manager = self.lease_manager
        if (
            echo is not None
            and echo.acked
            and echo.sent <= now
            and lease_manager.state in LEASED_STATES
            and echo[:2] == lease_manager.lease_id
        ):
            lease_manager.lease.add_ack(heartbeat.sender, echo.sent)
        # A fragmented heartbeat gets one reply, when it is complete.
        if not heartbeat.is_reply and peer.reassembler.is_complete and view.is_voter:
            self._reply(heartbeat, now, effects)
        return True

    def _answer_handshake(
        self, peer: Peer, heartbeat: Heartbeat, now: Instant, effects: list[fx.Effect]
    ) -> None:
        """Let the sender of an ignored heartbeat prove that it is running now (rule 3.5)."""
        if not peer.continues(heartbeat, self.view.records.cluster_id) and (
            self.view.detector.take_handshake(peer, heartbeat, now)
        ):
            effects += self.heartbeats.build([peer.node], now)

    def _reply(self, heartbeat: Heartbeat, now: Instant, effects: list[fx.Effect]) -> None:
        """Acknowledge a heartbeat at once if its sender needs that to keep its lease.

        See protocol rules 1.6 and 1.7.
        """
        view = self.view
        sender = heartbeat.sender
        lossless = self._next_extra == NEVER
        plan = view.records.plan
        if not (
            needs_reply(heartbeat, plan, self.node if lossless else "")
            or needs_every_acker(view, heartbeat, now)
        ):
            return
        if (
            lossless
            and is_timing_source(sender, plan)
            and self._timer.synchronize(now, view.timing.interval)
        ):
            return  # The regular heartbeat is now due and serves as the reply.
        if self._send_now or (
            (self._changed or not self._steady) and self._now >= self._batch_until
        ):
            self.heartbeats.invalidate()
        effects += self.heartbeats.build([sender], now, is_reply=True)

    def _record_read(self, event: ev.RecordRead, now: Instant, effects: list[fx.Effect]) -> None:
        view = self.view
        previous_problem = view.zk_problem()
        if event.path == member_path(self.node) and self.lease_manager.is_past(event.version):
            view.records.invalidate()
        changed = False
        if event.rejected is not None:
            view.records.reject(event.path, event.rejected, event.version)
        else:
            changed = view.apply_record(event.path, event.record, event.version, now)
            view.records.note_submission(event.path, event.submitted_at)
        if event.path == member_path(self.node):
            self.lease_manager.on_member_record(now)
        if view.records.take_reread():
            self.lease_manager.forget()
            self.leadership.on_rebuild(now)
            effects.append(fx.Read(paths=()))
        if changed:
            self.leadership.record_read()
            if event.path == PLAN:
                self._on_new_plan(now)
        problem = view.zk_problem()
        is_data_problem = problem is not None and problem.code not in (
            Code.ZK_DISCONNECTED,
            Code.ZK_NOT_READ,
        )
        if is_data_problem and problem != previous_problem:
            effects.append(self._report(Code.ZOOKEEPER_DATA_UNUSABLE(cause=problem)))
        self._save_cluster_state(effects)

    def _on_new_plan(self, now: Instant) -> None:
        """Adopt the lease length from the plan that the leader has just written.

        If the assignments name this node, also send a heartbeat at once to show that it has read
        them.
        """
        timing = self.view.timing
        if timing.lease != self.lease_manager.lease.length:
            self.lease_manager.lease.set_length(timing.lease, now)
            self.heartbeats.invalidate()  # The next evaluation may be postponed (rule 27.4).
        plan = self.view.plan
        self._send_now |= isinstance(plan, Plan) and any(
            grant.node == self.node for group in plan.groups.values() for grant in group.grants
        )

    def _save_cluster_state(self, effects: list[fx.Effect]) -> None:
        view = self.view
        state = (view.records.cluster_id, view.records.revision)
        if state != self._saved_state and not view.zk_problem():
            self._saved_state = state
            effects.append(fx.SaveClusterState(cluster_id=state[0], revision=state[1]))

    def _write_answered(
        self, event: ev.WriteAnswered, now: Instant, effects: list[fx.Effect]
    ) -> None:
        before = self.lease_manager.state
        if self.admission.answered(event.write, event.outcome, event.versions, now):
            return
        if self.lease_manager.answered(event.write, event.outcome, event.versions, now):
            self._report_lease_state(before, effects)
            return
        revision = self.view.records.revision
        effects += self.leadership.answered(event.write, event.outcome, event.versions, now)
        self.lease_manager.on_member_record(now)
        if self.view.records.revision != revision:
            self._on_new_plan(now)
            self._save_cluster_state(effects)

    def _report_lease_state(self, before: LeaseState, effects: list[fx.Effect]) -> None:
        after = self.lease_manager.state
        self._send_now |= after is not before
        codes = {LeaseState.ZK_LEASE: Code.ZK_LEASE_ACQUIRED, LeaseState.ONLINE: Code.ONLINE}
        if after is not before and after in codes:
            effects.append(self._report(codes[after](generation=self.lease_manager.generation)))

    def _loop_delayed(self, lateness: Duration, effects: list[fx.Effect]) -> None:
        # The extra millisecond lets the agent read queued heartbeats before any suspicion
        # (rule 8.4).
        self.view.detector.extend_timeouts(lateness + MILLISECOND)
        self._deadlines.extend(lateness + MILLISECOND)
        self.heartbeats.lateness = lateness
        if lateness >= self.view.timing.interval:
            effects.append(self._report(Code.LOOP_LATE(late_ms=lateness // MILLISECOND)))

    def _zookeeper_changed(self, connected: bool, effects: list[fx.Effect]) -> None:
        if connected == self.view.records.connected:
            return
        self.view.records.set_connected(connected)
        self.lease_manager.disconnected()
        self.leadership.disconnected()
        effects.append(self._report(Code.ZOOKEEPER_UP() if connected else Code.ZOOKEEPER_DOWN()))

    def _suspect_unreachable(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Mark timed-out peers as suspected, and tell all peers (protocol rule 8.3)."""
        detector = self.view.detector
        for suspicion in detector.suspect_unreachable(now):
            self._send_now = self._changed = True
            member = self.view.members.get(suspicion.node)
            if member is not None and member.record.state is MemberState.LEFT:
                continue
            silent_since = detector.peers[suspicion.node].silent_since
            silence = now - (silent_since if silent_since is not None else self.view.started)
            effects.append(
                self._report(
                    Code.SUSPECTED(
                        peer=suspicion.node,
                        generation=suspicion.generation,
                        incarnation=suspicion.incarnation,
                        silence_ms=silence // MILLISECOND,
                    )
                )
            )

    def _end_generation_if_stale(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Give up the lease of a node that runs no groups, if that is needed and safe.

        A new lease clears a voter's outdated suspicion that the node has failed (protocol rule
        19.2). Ending the lease also ends any grants that the node cannot read from ZooKeeper
        (protocol rule 18.13).
        """
        suspecters = self.heartbeats.stale_suspicions(now)
        # A node that is about to start a group would lose it, so the leader bumps its generation.
        if suspecters and self.controller.awaits_start(now):
            suspecters = ()
        if self._rejoin.may_refute(suspecters, now):
            effects.append(self._report(Code.REFUTING(voters=", ".join(suspecters))))
            self._end_generation(Code.STALE_SUSPICION(), effects)
        elif self.view.plan_lag.is_behind and self._rejoin.may_expire_without_rejoining(now):
            self._end_generation(Code.PLAN_MISSED(), effects)
        else:
            return
        self.lease_manager.stopped()
        effects += self.controller.act(now, shutting_down=False)

    def _end_incarnation(self, effects: list[fx.Effect]) -> None:
        self._ended = True
        reason = self.lease_manager.end_reason
        above = max(self.lease_manager.end_incarnation, self.incarnation)
        effects += [
            self._report(Code.NEW_INCARNATION(cause=reason)),
            fx.BeginNewIncarnation(incarnation_above=above, reason=str(reason)),
        ]

    def _stop(self, event: ev.StopRequested, now: Instant, effects: list[fx.Effect]) -> None:
        reason = event.reason or str(Code.SHUTDOWN_REQUESTED())
        if event.ends_lease:
            # A survivor already runs the groups, so a handover would prolong that (rule 28.5).
            if self.lease_manager.state in LEASED_STATES:
                self._end_generation(Code.SHUTDOWN_REQUESTED(), effects)
            self._stop_request = reason
            self._begin_shutdown(now)
        elif not self._stop_request:
            self._stop_request = reason
            if not self.controller.prepare_shutdown(now):
                self._begin_shutdown(now)

    def _begin_shutdown(self, now: Instant) -> None:
        self.stopping = self._stop_request
        self._stop_by = now + SHUTDOWN_TIMEOUT
        self.heartbeats.shutting_down = self._send_now = True

    def _shut_down(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Advance a clean shutdown (protocol rules 21.5, 21.6).

        The node stops its groups, waits until no peer needs its acks, records its departure in
        ZooKeeper, stops replicas and clones, and exits.
        """
        lease_manager = self.lease_manager
        if self.controller.has_exclusive_groups():
            self._stop_by = max(self._stop_by, now + self.view.timing.interval)
            self._plan(now, effects)
            return
        needed = is_awaited(self.view, now) or not self._rejoin.are_acks_dispensable(now)
        if needed and lease_manager.state in LEASED_STATES and now < self._stop_by:
            self._plan(now, effects)
            return
        if lease_manager.state is not LeaseState.LEFT:
            owns_record = lease_manager.generation > 0 or self.admission.is_recorded_boot()
            lease_manager.leave(self.stopping, owns_record=owns_record)
            self._send_now = True
        if self.controller.has_nonexclusive_services():
            return
        if now >= self._stop_by or (lease_manager.has_left and not is_awaited(self.view, now)):
            self._ended = True
            effects += self.heartbeats.build(recipients(self.view), now)
            effects += [self._report(Code.LEFT(detail=self.stopping)), fx.Exit()]

    def _number(self) -> int:
        """Return a unique ID for a ZooKeeper write, service or fence action, or deadline."""
        self._numbers += 1
        return self._numbers

    def _report(self, reason: Reason) -> fx.Log:
        return fx.Log(reason=reason, node=self.node)
