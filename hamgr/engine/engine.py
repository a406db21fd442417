"""The engine: events in, effects out; the only place that composes the parts.

`handle(event, now)` never raises for anything that a peer, ZooKeeper or an operator can do. An
AssertionError is our own bug: the agent then stops everything exclusive and exits, which is safe,
since the dead-man's switch and the lease are outside of it. The order of effects is the order of
execution. Nothing here reads a clock: `now` is nanoseconds of the node's CLOCK_MONOTONIC.
"""

from collections.abc import Mapping

from hamgr.engine.controller import GroupController, replica_notifications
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
    Duration,
    Epoch,
    Instant,
    LeaseState,
    MemberState,
    NodeName,
)

LOSSY_HEARTBEATS = 3
"""Heartbeats in an interval while some are lost: of ten in a row within a detection, at 20 % loss,
all are lost once in ten million times."""


class Engine:
    """One incarnation of one node."""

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
    ) -> None:
        assert incarnation > 0
        self.node, self.incarnation = node, incarnation
        self.view = ClusterView(
            spec, node, incarnation, now, known_cluster, known_revision, config_digest
        )
        self._numbers = 0
        self.lease_manager = LeaseManager(self.view, self._number)
        fresh = fresh_cluster_id or f"{spec.name}-{node}-{incarnation}-{now}"
        self.leadership = Leadership(self.view, self._number, fresh)
        self.priority_delay = PriorityDelay(self.view)
        self.controller = GroupController(self.view, self.lease_manager, self._number)
        self.heartbeats = HeartbeatBuilder(self.view, self.lease_manager, self.controller, version)
        self.controller.adopt(in_place or {}, now)
        self._now: Instant = now
        self._timer = HeartbeatTimer(now)
        self._next_extra: Instant = NEVER
        self._plan_by: Instant = now
        self._deadline_sent: Instant = -1
        self._send_now = self._steady = False
        self._wake_at: Instant = now
        """When something is due by what was known at the last decision or heartbeat."""
        self._evaluate_by: Instant = now
        self._changed = True
        """Something that a leader's decision may rest on."""
        self._rejoin = RejoinPolicy(self.view)
        self.stopping = ""
        self._stop_by: Instant = NEVER
        self._ended = False
        self._saved_state = (known_cluster, known_revision)

    def handle(self, event: ev.Event, now: Instant) -> list[fx.Effect]:
        """Take in what happened and return what shall be done, in this order."""
        if self._ended:
            return []
        self._now = max(self._now, now)
        effects: list[fx.Effect] = []
        due, calm = now >= self._wake_at or now >= self._evaluate_by, self._steady
        self._check_lease(now, effects)
        if isinstance(event, ev.HeartbeatReceived):
            if not (self._receive(event.heartbeat, event.ring, now, effects) or effects) and (
                now < self.deadline()
            ):
                return effects
        elif not isinstance(event, ev.Tick):
            self._changed = True
            self._dispatch(event, now, effects)
        decides = due or not calm or self._changed or self._send_now
        if decides:
            self.heartbeats.invalidate()
            self._decide(now, effects)
            self._steady, self._evaluate_by = (
                self._is_steady(),
                now + self.view.detector.evaluation_interval(),
            )
        if not self._ended:
            self._send_heartbeats(now, effects)
        if decides or self._wake_at <= self._timer.next:  # by now it may be due later
            self._wake_at = self._wake()
        self._update_deadman(effects)
        return effects

    def deadline(self) -> Instant:
        """Return when a Tick is wanted; NEVER once this life is over."""
        if self._ended:
            return NEVER
        return min(self._timer.next, self._next_extra, self._wake_at)

    def _wake(self) -> Instant:
        """Return when something is to be decided without any event."""
        lease = self.lease_manager.deadline if self.lease_manager.state in LEASED_STATES else NEVER
        silent = self.view.detector.timeouts() if self.view.is_voter else []
        wakes = (
            lease,
            *silent,
            self.lease_manager.wake(),
            self.leadership.wake(),
            self.controller.wake(),
            self._stop_by,
        )
        # What was due by the last call has had its chance, and waits for an event now.
        return min((at for at in wakes if at > self._now), default=NEVER)

    def _is_steady(self) -> bool:
        """Tell whether nothing is decided by a heartbeat that says nothing new, or an own one.

        Most are such: the credit and the echo that they bring only put off what is due.
        """
        return (
            self.lease_manager.state is LeaseState.ONLINE
            and not self.stopping
            and self.controller.is_steady()
        )

    def _check_lease(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Rule 4: past the deadline the round is over, before anything received is looked at."""
        lease_manager, fenced = (
            self.lease_manager,
            self.view.is_fenced(self.node, self.lease_manager.lease_id),
        )
        if lease_manager.state in LEASED_STATES and (fenced or now >= lease_manager.deadline):
            reason = Code.NO_ACKS() if lease_manager.generation else Code.NO_LEASE()
            self._end_generation(Code.SELF_FENCED() if fenced else reason, effects)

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
            case ev.DeviceAnswered():
                self.controller.fencing.answered(event)
            case ev.DeadlineSet(serial=serial):
                self.lease_manager.deadline_set(serial)
            case ev.AttributeChanged(name=name, value=value):
                self.heartbeats.attributes.change(name, value)
            case ev.StopRequested(reason=reason):
                self._stop(reason or str(Code.SHUTDOWN_REQUESTED()), now)
            case ev.ConfigurationApplied(spec=spec, digest=digest, refused=refused):
                self.view.configure(spec, digest, refused, now)
                self.controller.configure(now)
                self.heartbeats.attributes.evaluate()
                effects += [] if refused else [self._report(Code.CONFIGURED(digest=digest))]
            case _:
                effects += self.controller.handle(event, now)

    def _decide(self, now: Instant, effects: list[fx.Effect]) -> None:
        view, lease_manager = self.view, self.lease_manager
        if view.is_voter:
            self._suspect_unreachable(now, effects)
        view.update_plan_lag(now)
        effects += self.controller.act(now, bool(self.stopping))
        effects += replica_notifications(self.controller.groups.values(), view)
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
        may_acquire = not self.controller.has_exclusive_groups() and not self.priority_delay.peer
        effects += self.lease_manager.act(
            now,
            may_acquire=may_acquire,
            may_reacquire=self.controller.may_acquire_zk_lease(),
            resign=resign,
            serial=self._number,
        )
        if not self.stopping:
            self._plan(now, effects)

    def _plan(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Lead, or try to: when something has changed, and else once in an interval."""
        if self._changed or now >= self._plan_by or now >= self.leadership.wake():
            self._changed, self._plan_by = False, now + self.view.timing.interval
            effects += self.leadership.act(self.heartbeats.own, self.lease_manager, now)

    def _send_heartbeats(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Send heartbeats: when they are due, and at once when something must be known."""
        regular, interval = now >= self._timer.next, self.view.timing.interval
        if regular:
            self.lease_manager.interval_passed(now)
            self._timer.advance(now, interval)
        if regular or self._send_now or now >= self._next_extra:
            self._send_now = False
            effects += self.heartbeats.build(recipients(self.view), now)
            lossy = self.view.detector.is_lossy(now)
            self._next_extra = now + interval // LOSSY_HEARTBEATS if lossy else NEVER

    def _update_deadman(self, effects: list[fx.Effect]) -> None:
        """Tell the switch, before anything else is done (rule 4)."""
        deadline, before = self.lease_manager.deadline, self._deadline_sent
        if deadline == before:
            return
        self._deadline_sent = deadline
        if not any(isinstance(effect, fx.SetDeadline) for effect in effects):
            # Whatever is armed is so with the lease that it rests on; and with nothing to withdraw
            # any more, a lowered one comes after disarming.
            at = 0 if deadline > before or self.controller.has_exclusive_groups() else len(effects)
            effects.insert(at, fx.SetDeadline(deadline=deadline, serial=self._number()))

    def _receive(
        self, heartbeat: Heartbeat, ring: int, now: Instant, effects: list[fx.Effect]
    ) -> bool:
        """Take in a heartbeat; False if it is not news, such as the same one on another ring."""
        view, peer = self.view, self.view.detector.peers.get(heartbeat.sender)
        if peer is None:
            return False
        before, whole = peer.heartbeat, peer.reassembler.is_complete
        doubtful = view.detector.is_stale(peer, now)
        if not view.receive(heartbeat, ring, now):
            return False
        assert peer.heartbeat is not None
        heartbeat = peer.heartbeat
        if before is None or before.incarnation != heartbeat.incarnation:
            report = self._report(
                Code.PEER_REACHABLE(peer=peer.node, incarnation=heartbeat.incarnation)
            )
            effects.append(report)
        self._changed |= (
            doubtful
            or before is None
            or whole != peer.reassembler.is_complete
            or (before.decision_fields != heartbeat.decision_fields)
        )
        known = before.suspicions if before is not None else ()
        effects += [
            self._report(
                Code.PEER_SUSPECTS(
                    peer=peer.node,
                    suspect=one.node,
                    incarnation=one.incarnation,
                    generation=one.generation,
                )
            )
            for one in heartbeat.suspicions
            if one not in known
        ]
        echo = heartbeat.echo
        if (
            echo is not None
            and echo.acked
            and echo.sent <= now
            and (
                self.lease_manager.state in LEASED_STATES
                and echo[:2] == self.lease_manager.lease_id
            )
        ):
            self.lease_manager.lease.add_ack(heartbeat.sender, echo.sent)
        # One in parts is answered once: when nothing of its wording is missing any more.
        if not heartbeat.is_reply and peer.reassembler.is_complete and view.is_voter:
            self._reply(heartbeat, now, effects)
        return True

    def _reply(self, heartbeat: Heartbeat, now: Instant, effects: list[fx.Effect]) -> None:
        """Have its echo back at its sender at once: with our own heartbeat, if that can go now."""
        view, sender, lossless = self.view, heartbeat.sender, self._next_extra == NEVER
        if not (
            needs_reply(heartbeat, view.plan, self.node if lossless else "")
            or needs_every_acker(view, heartbeat, now)
        ):
            return
        if (
            lossless
            and is_timing_source(sender, view.plan)
            and (self._timer.synchronize(now, view.timing.interval))
        ):
            return
        if not self._steady or self._changed or self._send_now:
            self.heartbeats.invalidate()
        effects += self.heartbeats.build([sender], now, is_reply=True)

    def _record_read(self, event: ev.RecordRead, now: Instant, effects: list[fx.Effect]) -> None:
        view = self.view
        was_unsound = view.zk_problem()
        if event.path == member_path(self.node) and self.lease_manager.is_past(event.version):
            view.records.invalidate()
        news = view.apply_record(event.path, event.record, event.version, now)
        if event.path == member_path(self.node):
            self.lease_manager.on_member_record(now)
        if view.records.take_reread():
            self.lease_manager.forget()
            self.leadership.on_rebuild(now)
            effects.append(fx.Read(paths=()))
        if news:
            self.leadership.record_read()
            if event.path == PLAN:
                self._on_new_plan(now)
        unsound = view.zk_problem()
        suspect = unsound is not None and unsound.code not in (
            Code.ZK_DISCONNECTED,
            Code.ZK_NOT_READ,
        )
        if suspect and unsound != was_unsound:
            effects.append(self._report(Code.ZOOKEEPER_DATA_UNUSABLE(cause=unsound)))
        self._save_cluster_state(effects)

    def _on_new_plan(self, now: Instant) -> None:
        """A new plan: adopt its times; tell everybody which revision is read."""
        timing = self.view.timing
        if timing.lease != self.lease_manager.lease.length:
            self.lease_manager.lease.set_length(timing.lease, now)
        plan = self.view.plan
        self._send_now |= isinstance(plan, Plan) and any(
            grant.node == self.node for group in plan.groups.values() for grant in group.grants
        )

    def _save_cluster_state(self, effects: list[fx.Effect]) -> None:
        view = self.view
        facts = (view.records.cluster_id, view.records.revision)
        if facts != self._saved_state and not view.zk_problem():
            self._saved_state = facts
            effects.append(fx.SaveClusterState(cluster_id=facts[0], revision=facts[1]))

    def _write_answered(
        self, event: ev.WriteAnswered, now: Instant, effects: list[fx.Effect]
    ) -> None:
        before = self.lease_manager.state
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
        told = {LeaseState.ZK_LEASE: Code.ZK_LEASE_ACQUIRED, LeaseState.ONLINE: Code.ONLINE}
        if after is not before and after in told:
            effects.append(self._report(told[after](generation=self.lease_manager.generation)))

    def _loop_delayed(self, lateness: Duration, effects: list[fx.Effect]) -> None:
        # A moment more: what came meanwhile is read before anybody is accused (rule 8).
        self.view.detector.extend_timeouts(lateness + MILLISECOND)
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
        """Rule 8: accuse the silent, and tell everyone at once."""
        detector = self.view.detector
        for one in detector.suspect_unreachable(now):
            self._send_now = self._changed = True
            seen = self.view.members.get(one.node)
            if seen is not None and seen.record.state is MemberState.LEFT:
                continue
            last_seen_at = detector.peers[one.node].last_seen_at
            silence = now - (last_seen_at if last_seen_at is not None else self.view.started)
            effects.append(
                self._report(
                    Code.SUSPECTED(
                        peer=one.node,
                        generation=one.generation,
                        incarnation=one.incarnation,
                        silence_ms=silence // MILLISECOND,
                    )
                )
            )

    def _end_generation_if_stale(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Rules 18, 19: end a round that is accused, or that a plan may name which we cannot read,
        if there are voters enough.

        Nothing is active in it.
        """
        scars = self.heartbeats.stale_suspicions(now)
        if self._rejoin.may_refute(scars, now):
            effects.append(self._report(Code.REFUTING(voters=", ".join(scars))))
            self._end_generation(Code.STALE_SUSPICION(), effects)
        elif self.view.plan_lag.is_behind and self._rejoin.may_expire_without_rejoining(now):
            self._end_generation(Code.PLAN_MISSED(), effects)
        else:
            return
        self.lease_manager.stopped()
        effects += self.controller.act(now, False)

    def _end_incarnation(self, effects: list[fx.Effect]) -> None:
        self._ended = True
        reason, above = (
            self.lease_manager.end_reason,
            max(self.lease_manager.end_incarnation, self.incarnation),
        )
        effects += [
            self._report(Code.NEW_INCARNATION(cause=reason)),
            fx.BeginNewIncarnation(incarnation_above=above, reason=str(reason)),
        ]

    def _stop(self, reason: str, now: Instant) -> None:
        if not self.stopping:
            self.stopping, self.heartbeats.shutting_down, self._send_now = reason, True, True
            self._stop_by = now + SHUTDOWN_TIMEOUT

    def _shut_down(self, now: Instant, effects: list[fx.Effect]) -> None:
        """Rule 21: hand over, say done, stop crediting, write `left`, go."""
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
            lease_manager.leave(self.stopping)
            self._send_now = True
        if self.controller.has_nonexclusive_services():
            return
        if now >= self._stop_by or (lease_manager.has_left and not is_awaited(self.view, now)):
            self._ended = True
            effects += self.heartbeats.build(recipients(self.view), now)
            effects += [self._report(Code.LEFT(detail=self.stopping)), fx.Exit()]

    def _number(self) -> int:
        self._numbers += 1
        return self._numbers

    def _report(self, reason: Reason) -> fx.Log:
        return fx.Log(reason=reason, node=self.node)
