"""What each mistake does to services: how they start, rest and stop."""

from contextlib import ExitStack
from typing import Any

from hamgr.engine import controller, dependencies, eligibility, group
from hamgr.engine.service import LocalService, Observation, merge_services
from hamgr.model.effects import Effect
from hamgr.model.reasons import Code, Reason
from hamgr.model.spec import GroupSpec
from hamgr.model.types import LEASED_STATES, Instant, Role
from tests.simulator.mutants_lease import put


def services_start_in_reverse(stack: ExitStack) -> None:
    """What comes last in a group is started first."""
    _reversed(stack, "_advance_start")


def services_stop_in_start_order(stack: ExitStack) -> None:
    """What is started first is stopped first."""
    _reversed(stack, "_advance_stop")


def _reversed(stack: ExitStack, name: str) -> None:
    grant = getattr(group.LocalGroup, name)

    def wrong(self: Any, now: Instant) -> list[Effect]:
        self.services = self.services[::-1]
        effects: list[Effect] = grant(self, now)
        self.services = self.services[::-1]
        return effects

    put(stack, group.LocalGroup, name, wrong)


def clone_recovered_out_of_order(stack: ExitStack) -> None:
    """What fails of a group that runs everywhere is stopped under those that come after it."""
    put(stack, LocalService, "needs_recovery", False)


def broken_replica_is_eligible(stack: ExitStack) -> None:
    """Nobody asks whether a node's replica works before it is named heir."""

    def service_ineligibility(self: Any) -> None:
        return None

    put(stack, eligibility.Eligibility, "service_ineligibility", service_ineligibility)


def expiry_stops_clones(stack: ExitStack) -> None:
    """Without a lease nothing may rest."""
    grant = controller.GroupController._update_mode

    def host(self: Any, rights: Any, *rest: Any) -> None:
        grant(self, rights, *rest)
        rights.local.hosting &= self._lease_manager.state in LEASED_STATES

    put(stack, controller.GroupController, "_update_mode", host)


def services_not_probed(stack: ExitStack) -> None:
    """A new agent takes for stopped what it has not started."""
    grant = merge_services

    def all_known(*of: Any) -> list[LocalService]:
        found = grant(*of)
        for service in found:
            if not service.is_probed:
                service.observation = Observation.UNMONITORED
        return found

    put(stack, group, "merge_services", all_known)
    put(stack, LocalService, "require_probe", lambda self: None)


def start_after_ignored(stack: ExitStack) -> None:
    """Whoever has a right starts, whatever its group requires."""

    def is_up(*_: Any) -> bool:
        return True

    put(stack, dependencies, "is_up", is_up)


def anti_colocation_ignored(stack: ExitStack) -> None:
    """An heir does not look which other groups it has taken over already."""
    grant = dependencies.start_wait_reason

    def start_wait_reason(spec: GroupSpec, *rest: Any) -> Reason | None:
        reason: Reason | None = grant(spec, *rest)
        return None if reason and reason.code is Code.ANTI_COLOCATED else reason

    put(stack, controller, "start_wait_reason", start_wait_reason)


def replica_restarted_during_stop(stack: ExitStack) -> None:
    """A replica that had to be stopped is started again before the group is down."""

    def stop_target(self: LocalService, restart: bool) -> Role:
        rests = self.spec.promotable and not self.is_orphan and not restart
        return Role.STARTED if rests else Role.STOPPED

    put(stack, LocalService, "stop_target", stop_target)


def removed_service_not_stopped(stack: ExitStack) -> None:
    """What a file names no more runs on, and nobody remembers it."""

    def in_file(*of: Any) -> list[LocalService]:
        return [service for service in merge_services(*of) if not service.is_orphan]

    put(stack, group, "merge_services", in_file)
