"""Mutants of starting, stopping and recovering services. mutants.py lists and runs them."""

from contextlib import ExitStack
from typing import Any

from hamgr.engine import controller, dependencies, eligibility, group
from hamgr.engine.address_failure import AddressFailure
from hamgr.engine.preparation import Preparation
from hamgr.engine.service import LocalService, ProbeProgress, merge_services
from hamgr.model.effects import Effect
from hamgr.model.reasons import Code, Reason
from hamgr.model.spec import GroupSpec
from hamgr.model.types import CLIENTS, LEASED_STATES, Instant, Role
from tests.simulator.mutants_lease import patch_attribute


def services_start_in_reverse(stack: ExitStack) -> None:
    """The services of a group start in reverse order."""
    _reversed(stack, "_advance_start")


def services_stop_in_start_order(stack: ExitStack) -> None:
    """The services of a group stop in the order in which they start."""
    _reversed(stack, "_advance_stop")


def _reversed(stack: ExitStack, name: str) -> None:
    original = getattr(group.LocalGroup, name)

    def replacement(self: Any, now: Instant) -> list[Effect]:
        self.services = self.services[::-1]
        effects: list[Effect] = original(self, now)
        self.services = self.services[::-1]
        return effects

    patch_attribute(stack, group.LocalGroup, name, replacement)


def clone_recovered_out_of_order(stack: ExitStack) -> None:
    """A failed clone service is restarted without stopping the services after it."""
    patch_attribute(stack, LocalService, "needs_recovery", False)


def broken_replica_is_eligible(stack: ExitStack) -> None:
    """A node with a broken replica can become the successor."""

    def service_ineligibility(self: Any) -> None:
        return None

    patch_attribute(stack, eligibility.Eligibility, "service_ineligibility", service_ineligibility)


def expiry_stops_clones(stack: ExitStack) -> None:
    """Lease expiry stops clones and replicas, which need no grant."""
    original = controller.GroupController._update_mode

    def update_mode(self: Any, managed: Any, *rest: Any) -> None:
        original(self, managed, *rest)
        managed.local.hosting &= self._lease_manager.state in LEASED_STATES

    patch_attribute(stack, controller.GroupController, "_update_mode", update_mode)


def services_not_probed(stack: ExitStack) -> None:
    """A new agent assumes that all services are stopped."""
    original = merge_services

    def assume_stopped(*args: Any) -> list[LocalService]:
        result = original(*args)
        for service in result:
            if not service.is_probed:
                service.observation = ProbeProgress.UNMONITORED
        return result

    patch_attribute(stack, group, "merge_services", assume_stopped)
    patch_attribute(stack, LocalService, "require_probe", lambda self: None)


def start_after_ignored(stack: ExitStack) -> None:
    """A group starts before the groups in its `start_after`."""

    def is_up(*_: Any) -> bool:
        return True

    patch_attribute(stack, dependencies, "is_up", is_up)


def anti_colocation_ignored(stack: ExitStack) -> None:
    """A successor takes over a group although it runs an anti-colocated one."""
    original = dependencies.start_wait_reason

    def start_wait_reason(spec: GroupSpec, *rest: Any) -> Reason | None:
        reason: Reason | None = original(spec, *rest)
        return None if reason and reason.code is Code.ANTI_COLOCATED else reason

    patch_attribute(stack, controller, "start_wait_reason", start_wait_reason)


def replica_restarted_during_stop(stack: ExitStack) -> None:
    """A replica that had to be stopped is restarted before the group is down."""

    def stop_target(self: LocalService, restart: bool) -> Role:
        stays_replica = self.spec.promotable and not self.is_orphan and not restart
        return Role.STARTED if stays_replica else Role.STOPPED

    patch_attribute(stack, LocalService, "stop_target", stop_target)


def removed_service_not_stopped(stack: ExitStack) -> None:
    """A service that is removed from the configuration keeps running."""

    def without_orphans(*args: Any) -> list[LocalService]:
        return [service for service in merge_services(*args) if not service.is_orphan]

    patch_attribute(stack, group, "merge_services", without_orphans)


def address_failure_ignored(stack: ExitStack) -> None:
    """A node stays eligible although the kernel refuses its VIPs."""
    patch_attribute(stack, AddressFailure, "record", lambda self, error, now: None)


def clients_held_too_early(stack: ExitStack) -> None:
    """Clients are held back while a service still prepares for the move (rule 33.7)."""
    original = Preparation.act

    def act(self: Any, *rest: Any) -> list[Effect]:
        effects: list[Effect] = original(self, *rest)
        if self.is_preparing_service and self._local.spec.quiesce_timeout:
            effects += self.quiesce()
        return effects

    patch_attribute(stack, Preparation, "act", act)


def clients_not_released(stack: ExitStack) -> None:
    """Clients keep waiting although the move has been withdrawn (rule 33.7)."""
    original = Preparation._end_attempt

    def end_attempt(self: Any) -> list[Effect]:
        return [each for each in original(self) if getattr(each, "service", "") != CLIENTS]

    patch_attribute(stack, Preparation, "_end_attempt", end_attempt)
