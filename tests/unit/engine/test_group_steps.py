"""Runs one `LocalGroup` through every short sequence of commands and results (rules 10, 11, 14).

A harness derives from the effects alone which services and VIPs may be up. The group must never
report being inactive while any of them is.
"""

from dataclasses import dataclass, field
from itertools import count, product

import pytest
from msgspec.structs import replace

from hamgr.engine.group import LocalGroup
from hamgr.engine.service import DOWN_ACTIONS, NEW_SERVICE_PERIOD, UP_ACTIONS
from hamgr.model.effects import (
    AddAddresses,
    ArmDeadman,
    DisarmDeadman,
    Effect,
    RemoveAddresses,
    RunService,
)
from hamgr.model.events import AddressesAdded, AddressesRemoved, ServiceAnswered, ServiceChanged
from hamgr.model.spec import GroupSpec, ServiceSpec
from hamgr.model.types import NEVER, SECOND, Cause, ObservedState, Phase, ProbeMode, Role

pytestmark = pytest.mark.quick


LENGTH = 7
CAUSE = Cause(None)
SERVICES = ("db", "app")


@dataclass
class Harness:
    """Drives a group, and tracks what really runs according to its effects and their results."""

    group: LocalGroup
    now: int = 0
    epoch: int = 0
    pending: list[Effect] = field(default_factory=list)
    """The effects that have no result yet, oldest first."""
    results: list[object] = field(default_factory=list)
    armed: bool = False
    up: list[str] = field(default_factory=list)
    """The services that may be running, and "address" for the VIPs, in order of their start."""

    def apply(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case ArmDeadman():
                    self.armed = True
                case DisarmDeadman():
                    assert not self.up, "the deadman was disarmed before all stops (rule 14)"
                    self.armed = False
                case RunService(action="promote", service=service):
                    self._mark_up(service)
                    assert "address" not in self.up, "services must start before the VIPs"
                    self.pending.append(effect)
                case AddAddresses():
                    assert set(self.up) >= set(self.services), "the VIPs must be added last"
                    self._mark_up("address")
                    self.pending.append(effect)
                case RunService(action="demote", service=service):
                    assert "address" not in self.up, "the VIPs must be removed first"
                    later = self.services[self.services.index(service) + 1 :]
                    assert not set(later) & set(self.up), "services must stop in reverse order"
                    self.pending.append(effect)
                case RunService(action="monitor") | RemoveAddresses():
                    self.pending.append(effect)
        if not self.group.is_active:
            assert not self.up, f"the group is inactive, but {self.up} may be running"
            assert not self.armed
        elif self.up:
            assert self.armed

    @property
    def services(self) -> list[str]:
        return [service.spec.name for service in self.group.services]

    def _mark_up(self, resource: str) -> None:
        assert self.armed, "the deadman must be armed before any start (rule 14)"
        if resource not in self.up:
            self.up.append(resource)

    # Moves

    def possible_moves(self) -> list[str]:
        """Return the moves that reach the group now. Any other would only shorten a sequence."""
        is_possible = {
            "start": self.group.phase is Phase.INACTIVE,
            "stop": self.group.is_active,
            "succeed": bool(self.pending),
            "fail": bool(self.pending),
            "repeat_result": bool(self.results),
            "advance": True,
        }
        return [move for move in is_possible if is_possible[move]]

    def start(self) -> None:
        if self.group.phase is Phase.INACTIVE:
            self.epoch += 1
            self.apply(self.group.start(self.epoch, CAUSE, ProbeMode.BEFORE, self.now))

    def stop(self) -> None:
        if self.group.is_active:
            self.apply(self.group.stop(CAUSE, self.now))

    def succeed(self) -> None:
        self._answer(ok=True)

    def fail(self) -> None:
        self._answer(ok=False)

    def _answer(self, ok: bool) -> None:
        if not self.pending:
            return
        pending = self.pending.pop(0)
        match pending:
            case RunService(run=run, service=service, action=action):
                event = ServiceAnswered(run=run, group="g", service=service, action=action, ok=ok)
                if ok and action == "demote":
                    self.up.remove(service)
                self.results.append(event)
                self.apply(self.group.service_answered(event, self.now))
            case AddAddresses(epoch=epoch):
                if not ok and "address" in self.up:
                    self.up.remove("address")
                added = AddressesAdded(group="g", epoch=epoch, ok=ok)
                self.results.append(added)
                self.apply(self.group.addresses_added(added, self.now))
            case RemoveAddresses(epoch=epoch):
                if ok and "address" in self.up:
                    self.up.remove("address")
                removed = AddressesRemoved(group="g", epoch=epoch, ok=ok)
                self.apply(self.group.addresses_removed(removed, self.now))

    def repeat_result(self) -> None:
        """Deliver the latest result again, unless it could be mistaken for a new result."""
        if not self.results:
            return
        match self.results[-1]:
            case ServiceAnswered() as event:
                self.apply(self.group.service_answered(event, self.now))
            case AddressesAdded() as added if added.epoch != self.group.epoch:
                self.apply(self.group.addresses_added(added, self.now))

    def advance(self) -> None:
        self.now += 10 * SECOND
        self.apply(self.group.tick(self.now))


def make_harness(services: tuple[str, ...], addresses: bool) -> Harness:
    numbers = count(1)
    spec = GroupSpec(
        name="g",
        nodes=("n1",),
        has_addresses=addresses,
        services=tuple(
            ServiceSpec(name=name, monitor_interval=SECOND, max_restarts=1) for name in services
        ),
    )
    return Harness(LocalGroup(spec, lambda: next(numbers)))


@pytest.mark.ci
@pytest.mark.parametrize(
    ("services", "addresses"),
    [((), True), (("db",), False), (("db",), True), (SERVICES, True)],
    ids=("address", "service", "both", "two-services"),
)
def test_inactive_group_has_nothing_running_after_any_sequence(
    services: tuple[str, ...], addresses: bool
) -> None:
    sequences = [("start",)]
    while sequences:
        moves, harness = sequences.pop(), make_harness(services, addresses)
        for move in moves:
            getattr(harness, move)()
        if len(moves) < LENGTH:
            sequences += [(*moves, move) for move in harness.possible_moves()]


@pytest.mark.parametrize("faults", list(product((True, False), repeat=4)))
def test_failed_stop_is_retried_until_verified(faults: tuple[bool, ...]) -> None:
    harness = make_harness(SERVICES, addresses=True)
    harness.start()
    for _ in range(3):
        harness.succeed()
    assert harness.group.phase is Phase.ACTIVE
    harness.stop()
    for fault in faults:
        (harness.fail if fault else harness.succeed)()
        harness.advance()
    for _ in range(10):
        harness.succeed()
        harness.advance()
    assert not harness.group.is_active and not harness.up and harness.group.wake() == NEVER
    assert harness.group.next_monitor() == NEVER


def test_group_starts_in_order_and_stops_in_reverse() -> None:
    harness = make_harness(SERVICES, addresses=True)
    steps: list[str] = []
    harness.start()
    while harness.pending:
        steps.append(_name(harness.pending[0]))
        harness.succeed()
    harness.stop()
    while harness.pending:
        steps.append(_name(harness.pending[0]))
        harness.succeed()
    assert steps == ["promote db", "promote app", "add", "remove", "demote app", "demote db"]


def _name(effect: Effect) -> str:
    match effect:
        case RunService(action=action, service=service):
            return f"{action} {service}"
        case AddAddresses():
            return "add"
        case _:
            return "remove"


def test_cancelled_start_does_not_forget_that_service_is_not_installed() -> None:
    """The stop of a missing service fails too, and that must not get the node fenced."""
    group = LocalGroup(
        GroupSpec(
            name="crm",
            nodes=("n1",),
            has_addresses=False,
            services=(ServiceSpec(name="app", actions=("start", "stop"), max_restarts=0),),
        ),
        count(1).__next__,
    )
    now = 0

    def answer(effects: list[Effect], found: ObservedState, reason: str) -> list[Effect]:
        [run] = [effect for effect in effects if isinstance(effect, RunService)]
        return group.service_answered(
            ServiceAnswered(
                run=run.run,
                group="crm",
                service="app",
                action=run.action,
                ok=False,
                found=found,
                reason=reason,
            ),
            now,
        )

    starts = group.start(1, CAUSE, ProbeMode.NONE, now)
    stops = answer(starts, ObservedState.ABSENT, "not installed")
    answer(stops, ObservedState.ABSENT, "not installed")
    now = group.wake()
    starts = group.tick(now)
    group.stop(CAUSE, now)
    stops = answer(starts, ObservedState.UNKNOWN, "cancelled")
    answer(stops, ObservedState.ABSENT, "not installed")
    assert group.phase is Phase.INACTIVE and group.stop_failure is None


def _add_service_to_active_group() -> tuple[LocalGroup, RunService]:
    """Return a group with VIPs, and the start of a service that has been added at time 0."""
    spec = GroupSpec(name="crm", nodes=("n1",), has_addresses=True)
    group = LocalGroup(spec, count(1).__next__)
    group.adopt(1, 0)
    group.arm()
    service = ServiceSpec(name="app", actions=("start", "stop"))
    group.configure(replace(spec, services=(service,)), 0)
    [start] = group.tick(0)
    assert isinstance(start, RunService)
    return group, start


def _succeed(group: LocalGroup, effects: list[Effect], now: int) -> list[Effect]:
    [run] = [effect for effect in effects if isinstance(effect, RunService)]
    answer = ServiceAnswered(run=run.run, group="crm", service="app", action=run.action, ok=True)
    return group.service_answered(answer, now)


EXIT = ServiceChanged(group="crm", service="app", found=ObservedState.FAILED)


@pytest.mark.parametrize("maintenance", [False, True])
def test_rule_12_20_maintenance_discards_an_exit_reported_during_a_start(maintenance: bool) -> None:
    group, start = _add_service_to_active_group()
    group.service_changed(EXIT, 0)
    if maintenance:
        group.disarm()
    _succeed(group, [start], 0)
    assert group.services[0].failures(0) == (0 if maintenance else 1)


def test_rule_12_22_restart_for_a_new_primary_is_no_failure() -> None:
    service = ServiceSpec(name="app", actions=("start", "stop"), max_restarts=0)
    spec = GroupSpec(name="crm", nodes=("n1",), has_addresses=False, services=(service,))
    group = LocalGroup(spec, count(1).__next__)
    group.adopt(1, 0)
    event = replace(EXIT, found=ObservedState.STARTED, needs_restart=True)
    stops = group.service_changed(event, 0)
    assert not group.is_up() and not group.service_changed(event, 0)
    _succeed(group, _succeed(group, stops, 0), 0)
    assert group.is_up() and not group.services[0].failures(0)


def test_rule_12_12_new_service_that_keeps_exiting_leaves_the_group_running() -> None:
    group, start = _add_service_to_active_group()
    now, effects = 0, [start]
    for _ in range(5):
        _succeed(group, effects, now)
        now += SECOND
        effects = group.service_changed(EXIT, now)
        while not any(getattr(effect, "action", "") == "start" for effect in effects):
            assert group.is_up() and not group.failure_reason
            if any(isinstance(effect, RunService) for effect in effects):
                effects = _succeed(group, effects, now)
            else:
                now = group.wake()
                effects = group.tick(now)

    _succeed(group, effects, now)
    effects = group.service_changed(EXIT, now + NEW_SERVICE_PERIOD)
    assert any(isinstance(effect, RemoveAddresses) for effect in effects)


def test_stop_cancels_the_retry_of_a_new_service() -> None:
    """A timer in the past would hide the timers of all other groups."""
    group, start = _add_service_to_active_group()
    _succeed(group, [start], SECOND)
    group.service_changed(EXIT, 2 * SECOND)
    group.stop(CAUSE, 3 * SECOND)
    effects = group.addresses_removed(AddressesRemoved(group="crm", epoch=1, ok=True), 3 * SECOND)
    _succeed(group, effects, 3 * SECOND)
    assert group.phase is Phase.INACTIVE and group.wake() == group.next_monitor() == NEVER


@pytest.mark.parametrize("found", [ObservedState.STARTED, ObservedState.UNKNOWN])
def test_failed_promotion_does_not_restart_a_working_replica(found: ObservedState) -> None:
    service = ServiceSpec(name="db", promotable=True, actions=(*UP_ACTIONS, *DOWN_ACTIONS))
    group = LocalGroup(GroupSpec(name="g", nodes=("n1",), services=(service,)), count(1).__next__)
    group.services[0].assume_role(Role.STARTED)
    effects = group.start(1, CAUSE, ProbeMode.NONE, 0)
    actions: list[str] = []
    while actions.count("promote") < 2:
        [run] = [effect for effect in effects if isinstance(effect, RunService)]
        answer = ServiceAnswered(
            run=run.run, group="g", service="db", action=run.action, ok=bool(actions), found=found
        )
        actions.append(run.action)
        effects = group.service_answered(answer, 0)
    assert "demote" in actions
    assert ("stop" in actions) is (found is ObservedState.UNKNOWN)
