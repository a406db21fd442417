"""The holder's part in entering and leaving maintenance (rule 22)."""

from enum import Enum, auto

from hamgr.engine.grants import GrantState
from hamgr.engine.group import Lifecycle, LocalGroup
from hamgr.engine.lease import LeaseManager
from hamgr.engine.view import ClusterView
from hamgr.model.effects import Effect, Log, PinAddresses, SaveMaintenance, UnpinAddresses
from hamgr.model.events import AddressesAdded, MaintenanceSaved
from hamgr.model.reasons import Code
from hamgr.model.records import GroupPlan
from hamgr.model.spec import GroupSpec
from hamgr.model.transitions import next_state
from hamgr.model.types import Instant, Maintenance, RequestKind, RequestState


class MaintenanceState(Enum):
    """How far this node has put an active group into maintenance."""

    OFF = auto()
    SAVING = auto()
    """The maintenance record is being written to disk. The group is still managed."""
    ON = auto()
    LEAVING = auto()
    """The VIPs are being unpinned or the record erased. The group is still unmanaged."""


class MaintenanceEvent(Enum):
    """An input of the `MaintenanceState` machine."""

    ENTER = auto()
    ADOPT = auto()
    """A new agent found the maintenance record on disk."""
    LEAVE = auto()
    SAVED = auto()
    ERASED = auto()


# The record on disk must cover the whole time in which the group is unprotected, so that a
# restarted agent adopts the group instead of cleaning it up. The deadman is therefore disarmed and
# the VIPs are pinned only after SAVED, and both are undone before the record is erased.
#
# SAVING returns to OFF if the group stops before the record is on disk. SAVED in state LEAVING
# means that the record is still there, so leaving begins again.
MAINTENANCE_TRANSITIONS = {
    MaintenanceState.OFF: {
        MaintenanceEvent.ENTER: MaintenanceState.SAVING,
        MaintenanceEvent.ADOPT: MaintenanceState.ON,
    },
    MaintenanceState.SAVING: {
        MaintenanceEvent.SAVED: MaintenanceState.ON,
        MaintenanceEvent.ERASED: MaintenanceState.OFF,
    },
    MaintenanceState.ON: {
        MaintenanceEvent.LEAVE: MaintenanceState.LEAVING,
    },
    MaintenanceState.LEAVING: {
        MaintenanceEvent.SAVED: MaintenanceState.ON,
        MaintenanceEvent.ERASED: MaintenanceState.OFF,
    },
}

_ON = (MaintenanceState.ON, MaintenanceState.LEAVING)
_CHANGING = (MaintenanceState.SAVING, MaintenanceState.LEAVING)


class LocalMaintenance:
    """The maintenance state of one group on this node. It is OFF unless the group is active."""

    def __init__(self, local: LocalGroup, grants: GrantState) -> None:
        self._local = local
        self._grants = grants
        self.state = MaintenanceState.OFF

    @property
    def is_on(self) -> bool:
        """Whether the group is left running without monitoring, even if the lease expires."""
        return self.state in _ON

    @property
    def is_changing(self) -> bool:
        """Whether a step into or out of maintenance is waiting for its result."""
        return self.state in _CHANGING

    def reports_armed(self, plan: GroupPlan) -> bool:
        """Return whether heartbeats report the deadman as armed.

        To the leader, "disarmed" confirms the state `on`, and "armed" the state `ending`. While a
        step is in progress, the report must confirm neither (rules 22.2 and 22.8).
        """
        return self._local.armed and (not self.is_changing or plan.maintenance is Maintenance.ON)

    def adopt(self) -> None:
        """Resume the maintenance that a previous agent entered (rule 22.6)."""
        self._change_state(MaintenanceEvent.ADOPT)

    def advance(
        self, plan: GroupPlan | None, view: ClusterView, lease: LeaseManager, now: Instant
    ) -> list[Effect]:
        """Begin to put the group into maintenance, or take it out, as the leader has ordered."""
        local = self._local
        if plan is None or not local.is_active or self.is_changing:
            return []
        holder = plan.holder
        is_holder = holder is not None and holder.node == view.node and holder.epoch == local.epoch
        if self.state is MaintenanceState.OFF:
            return self._enter() if is_holder and plan.maintenance is Maintenance.ON else []
        if is_holder and plan.maintenance is Maintenance.ENDING and lease.is_valid(now):
            return self._leave(unpin=local.spec.has_addresses)
        if not is_holder or plan.maintenance is Maintenance.OFF:
            # Maintenance was ended without this node, for example by manual confirmation. The group
            # is about to be stopped, so its VIPs need no new lifetime.
            return self._leave(unpin=False)
        return []

    def _enter(self) -> list[Effect]:
        local = self._local
        if local.state is Lifecycle.ACTIVE:
            self._change_state(MaintenanceEvent.ENTER)
            return [SaveMaintenance(group=local.spec.name, epoch=local.epoch, on=True)]
        if local.failure_reason:  # Further restarts would interfere with the operator's work.
            self._grants.abandon(local.epoch)
        return []

    def _leave(self, unpin: bool) -> list[Effect]:
        local = self._local
        self._change_state(MaintenanceEvent.LEAVE)
        if unpin:
            return [*local.arm(), UnpinAddresses(group=local.spec.name, epoch=local.epoch)]
        return [*local.arm(), SaveMaintenance(group=local.spec.name, epoch=local.epoch, on=False)]

    def is_unpin_result(self, event: AddressesAdded) -> bool:
        """Return whether the event reports that the VIPs expire again because maintenance is
        ending.

        The same event type also reports that VIPs were added for a normal start.
        """
        return self.state is MaintenanceState.LEAVING and event.epoch == self._local.epoch

    def on_addresses_unpinned(self, event: AddressesAdded) -> list[Effect]:
        """Erase the on-disk maintenance marker after the attempt to make the VIPs expire again.

        If that attempt failed, this node also gives up the group.
        """
        local = self._local
        if not event.ok:
            self._grants.abandon(local.epoch)
        return [SaveMaintenance(group=local.spec.name, epoch=local.epoch, on=False)]

    def on_saved(self, event: MaintenanceSaved) -> list[Effect]:
        """Finish entering or leaving maintenance once its on-disk marker is written or erased."""
        if not self.is_changing:
            return []
        local = self._local
        group = self._local.spec.name
        if not event.on:
            was_on = self.is_on
            self._change_state(MaintenanceEvent.ERASED)
            return [Log(reason=Code.MAINTENANCE_OFF(), group=group)] if was_on else []
        if local.state is not Lifecycle.ACTIVE:
            # The group began to stop during the write, so a later agent must not adopt it.
            return [SaveMaintenance(group=group, epoch=0, on=False)]
        self._change_state(MaintenanceEvent.SAVED)
        log = Log(reason=Code.MAINTENANCE_ON(), group=group)
        return [*local.disarm(), PinAddresses(group=group), log]

    def _change_state(self, event: MaintenanceEvent) -> None:
        self.state = next_state(MAINTENANCE_TRANSITIONS, self.state, event)


def is_end_requested(spec: GroupSpec, plan: GroupPlan | None, view: ClusterView) -> bool:
    """Return whether an operator's pending request asks to end a non-clone group's maintenance."""
    if plan is None or plan.maintenance is not Maintenance.ON or spec.clone:
        return False
    return any(
        request.kind == RequestKind.MAINTENANCE_OFF
        and request.state == RequestState.OPEN
        and request.group in ("", spec.name)
        for request, _ in view.requests.values()
    )
