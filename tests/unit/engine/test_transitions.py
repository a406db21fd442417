"""The transition tables of services, groups, VIPs and maintenance, and the rules they encode."""

import copy
from collections.abc import Mapping
from enum import Enum
from itertools import count
from typing import Any

import pytest

from hamgr.engine.group import (
    ADDRESS_TRANSITIONS,
    LIFECYCLE_TRANSITIONS,
    AddressEvent,
    AddressState,
    HostingMode,
    Lifecycle,
    LifecycleEvent,
    LocalGroup,
)
from hamgr.engine.maintenance import MAINTENANCE_TRANSITIONS, MaintenanceEvent, MaintenanceState
from hamgr.engine.service import (
    OBSERVATION_TRANSITIONS,
    REQUIREMENT_TRANSITIONS,
    SERVICE_TRANSITIONS,
    LocalService,
    ObservationEvent,
    ProbeProgress,
    RequirementEvent,
    ServiceEvent,
    ServiceRequirement,
    ServiceState,
)
from hamgr.model.spec import GroupSpec, ServiceSpec
from hamgr.model.transitions import next_state
from hamgr.model.types import ObservedState, Role, ServiceAction

pytestmark = pytest.mark.quick


Table = Mapping[Any, Mapping[Any, Any]]

MACHINES = pytest.mark.parametrize(
    ("table", "initial", "events"),
    [
        (SERVICE_TRANSITIONS, ServiceState.STOPPED, ServiceEvent),
        (OBSERVATION_TRANSITIONS, ProbeProgress.UNPROBED, ObservationEvent),
        (REQUIREMENT_TRANSITIONS, ServiceRequirement.REQUIRED, RequirementEvent),
        (LIFECYCLE_TRANSITIONS, Lifecycle.INACTIVE, LifecycleEvent),
        (ADDRESS_TRANSITIONS, AddressState.ABSENT, AddressEvent),
        (MAINTENANCE_TRANSITIONS, MaintenanceState.OFF, MaintenanceEvent),
    ],
    ids=["service", "observation", "requirement", "lifecycle", "address", "maintenance"],
)
DATABASE = ServiceSpec(
    name="db", actions=("start", "promote", "demote", "stop"), promotable=True, has_status=True
)


def reachable(table: Table, start: Enum) -> set[Enum]:
    states = {start}
    while new := {target for state in states for target in table[state].values()} - states:
        states |= new
    return states


def entries(table: Table, target: Enum) -> set[tuple[Enum, Enum]]:
    """Return the (state, event) pairs that lead to `target` from another state."""
    return {
        (state, event)
        for state, row in table.items()
        for event, result in row.items()
        if result is target and state is not target
    }


def service_in(state: ServiceState, spec: ServiceSpec = DATABASE) -> LocalService:
    service = LocalService(spec, needs_probe=False)
    service.state = state
    return service


@MACHINES
def test_table_uses_every_state_and_event(table: Table, initial: Enum, events: type[Enum]) -> None:
    assert set(table) == set(type(initial).__members__.values())
    assert len(table) == len(type(initial).__members__), "two states have the same value"
    assert {event for row in table.values() for event in row} == set(events)


@MACHINES
def test_every_state_is_reachable_from_every_other(
    table: Table, initial: Enum, events: type[Enum]
) -> None:
    for state in table:
        assert reachable(table, state) == set(table)


def test_missing_transition_raises_assertion_error() -> None:
    with pytest.raises(AssertionError, match="START"):
        next_state(LIFECYCLE_TRANSITIONS, Lifecycle.STOPPING, LifecycleEvent.START)


def test_beginning_or_failing_never_lowers_or_confirms_the_role() -> None:
    for state, row in SERVICE_TRANSITIONS.items():
        for event, target in row.items():
            if event.name.startswith(("BEGIN_", "FAILED")):
                assert target.role >= state.role and not target.is_confirmed


def test_unconfirmed_service_cannot_be_started_or_promoted() -> None:
    for state, row in SERVICE_TRANSITIONS.items():
        if not state.is_confirmed:
            assert ServiceEvent.BEGIN_START not in row and ServiceEvent.BEGIN_PROMOTE not in row


def test_monitor_does_not_replace_probe() -> None:
    row = OBSERVATION_TRANSITIONS[ProbeProgress.UNPROBED]
    assert row[ObservationEvent.MONITOR_RETURNED] is ProbeProgress.UNPROBED


def test_only_configuration_change_ends_orphan_state() -> None:
    row = REQUIREMENT_TRANSITIONS[ServiceRequirement.ORPHAN]
    exits = {event for event, target in row.items() if target is not ServiceRequirement.ORPHAN}
    assert exits == {RequirementEvent.ADDED, RequirementEvent.ADDED_TO_RUNNING_GROUP}


def test_group_becomes_inactive_only_after_verified_stop() -> None:
    expected = {(Lifecycle.STOPPING, LifecycleEvent.ALL_DOWN)}
    assert entries(LIFECYCLE_TRANSITIONS, Lifecycle.INACTIVE) == expected


def test_active_group_can_always_be_stopped_and_stop_is_final() -> None:
    for state in (Lifecycle.STARTING, Lifecycle.ACTIVE, Lifecycle.RECOVERING):
        assert LIFECYCLE_TRANSITIONS[state][LifecycleEvent.STOP] is Lifecycle.STOPPING
    assert set(LIFECYCLE_TRANSITIONS[Lifecycle.STOPPING].values()) == {Lifecycle.INACTIVE}


def test_vips_are_absent_only_after_removal_or_failed_addition() -> None:
    assert entries(ADDRESS_TRANSITIONS, AddressState.ABSENT) == {
        (AddressState.REMOVING, AddressEvent.SUCCEEDED),
        (AddressState.ADDING, AddressEvent.FAILED),
    }


def test_maintenance_is_on_only_while_its_record_is_on_disk() -> None:
    on = entries(MAINTENANCE_TRANSITIONS, MaintenanceState.ON)
    off = entries(MAINTENANCE_TRANSITIONS, MaintenanceState.OFF)
    assert {event for _, event in on} == {MaintenanceEvent.SAVED, MaintenanceEvent.ADOPT}
    assert {event for _, event in off} == {MaintenanceEvent.ERASED}


@pytest.mark.parametrize("target", Role)
@pytest.mark.parametrize("state", ServiceState)
@pytest.mark.parametrize(
    "actions", [DATABASE.actions, ("start", "stop"), ("promote", "demote"), ()], ids=str
)
def test_successful_actions_reach_any_role_from_any_state(
    actions: tuple[str, ...], state: ServiceState, target: Role
) -> None:
    service = service_in(state, ServiceSpec(name="db", actions=actions))
    for _ in range(3):
        service.skip_missing_actions(target)
        if action := service.next_action(target):
            assert action in actions
            service.begin(action)
            service.end(True, "", ObservedState.UNKNOWN)
    service.skip_missing_actions(target)
    assert service.is_in(target)


def test_failed_demotion_is_replaced_by_stop() -> None:
    service = service_in(ServiceState.PROMOTED)
    service.begin(ServiceAction.DEMOTE)
    assert not service.end(False, "timeout", ObservedState.UNKNOWN)
    assert service.state is ServiceState.MAYBE_PROMOTED
    assert service.next_action(Role.STARTED) is ServiceAction.STOP


def test_failed_probe_assumes_highest_role() -> None:
    service = LocalService(DATABASE, needs_probe=True)
    service.begin(ServiceAction.PROBE)
    service.end(False, "timeout", ObservedState.UNKNOWN)
    assert service.state is ServiceState.MAYBE_PROMOTED


@pytest.mark.parametrize("state", ServiceState)
def test_service_queries_do_not_change_state(state: ServiceState) -> None:
    service = service_in(state, ServiceSpec(name="db", actions=()))
    before = copy.deepcopy(vars(service))
    for role in Role:
        service.next_action(role)
        service.is_in(role)
        service.is_unmanaged(role)
    for name, member in vars(LocalService).items():
        if isinstance(member, property):
            getattr(service, name)
    assert vars(service) == before


@pytest.mark.parametrize(
    ("before", "after", "needs_probe"),
    [
        (HostingMode.MANAGED, HostingMode.FROZEN, False),
        (HostingMode.FROZEN, HostingMode.VERIFYING, True),
        (HostingMode.FROZEN, HostingMode.MANAGED, True),
        (HostingMode.VERIFYING, HostingMode.VERIFYING, False),
        (HostingMode.VERIFYING, HostingMode.FROZEN, False),
        (HostingMode.VERIFYING, HostingMode.MANAGED, True),
    ],
)
def test_services_are_probed_when_maintenance_ends(
    before: HostingMode, after: HostingMode, needs_probe: bool
) -> None:
    group = LocalGroup(GroupSpec(name="crm", nodes=("n1",), services=(DATABASE,)), count().__next__)
    group.set_mode(before, hosting=True)
    [service] = group.services
    service.assume_role(Role.STARTED)
    group.set_mode(after, hosting=True)
    assert service.is_probed != needs_probe
