"""Decides whether this node is eligible to run a group (rules 10.4, 10.5 and 12).

A node is ineligible while a precondition, check or attribute rule fails, while its replicas are
not ready or report a negative score, and during the backoff that follows a failure of the group.
Constraints between groups are checked in `hamgr.engine.dependencies`.
"""

from hamgr.engine.dampening import Dampener
from hamgr.engine.group import Lifecycle, LocalGroup
from hamgr.engine.service import LocalService
from hamgr.model.reasons import Code, Reason
from hamgr.model.types import NEVER, RESTART_PAUSE, SECOND, Duration, Epoch, Instant, Role

MAX_STEP_DOWNS = 5
"""How often a holder may step down per STEP_DOWN_WINDOW for failed services, checks or attributes.

A step-down for a failed interface, address operation or ring is neither limited nor counted.
"""
STEP_DOWN_WINDOW: Duration = 60 * SECOND

BACKOFF_BASE: Duration = 600 * SECOND
"""The first backoff after a failure, if moving the group back would disturb running groups."""
MAX_BACKOFF_DOUBLINGS = 6
"""That backoff doubles with each further failure, up to about ten hours."""


class Backoff:
    """Keeps a group away from this node for a while after it failed here.

    During this backoff, the node is only a last resort. If the group is up nowhere, the nodes retry
    in turn without waiting for their backoffs to end (protocol rule 12.11). The class also limits
    how often the node gives the group up voluntarily.
    """

    def __init__(self, local: LocalGroup) -> None:
        self._local = local
        self.until: Instant = 0
        """When the backoff ends; 0 if there is none."""
        self.reason: Reason | None = None
        self.failed_epochs: set[Epoch] = set()
        """The epochs of the failures that double the backoff."""
        self.retry_at: Instant = NEVER
        """When to decide on an early retry."""
        self.may_retry = False
        """Whether an early retry currently overrides the backoff."""
        self._first_network_failure: Epoch = 0
        """The epoch that the first recent network failure ended, or 0."""
        self._step_downs: list[Instant] = []
        """The times of the latest step-downs, newest first."""

    def ineligibility(self, now: Instant) -> Reason | None:
        """Return the recent failure that still bars this node from running the group, or None."""
        return self.reason if now < self.until and not self.may_retry else None

    def is_step_down_limit_reached(self, now: Instant) -> bool:
        """Return whether this node has given the group up too often recently to do so again.

        The limit is MAX_STEP_DOWNS per STEP_DOWN_WINDOW (protocol rule 12.4).
        """
        return self._recent_step_downs(now) >= MAX_STEP_DOWNS

    def _recent_step_downs(self, now: Instant) -> int:
        return sum(now - at < STEP_DOWN_WINDOW for at in self._step_downs)

    def record_step_down(self, now: Instant) -> None:
        """Record that this node gave the group up voluntarily, which is rate-limited."""
        self._step_downs = [now, *self._step_downs][:MAX_STEP_DOWNS]

    def start(self, reason: Reason, now: Instant, *, is_constrained: bool) -> None:
        """Keep the group away from this node at least until its service failures have expired.

        After a service failure, a longer period that doubles with each failure applies if a move
        back would cause an interruption. That is the case with failback, and if the group
        `is_constrained` by a mandatory colocation or anti-colocation.
        """
        local = self._local
        if local.failure_reason and (is_constrained or local.spec.failback is not None):
            self._double(now)
        self.extend(local.failures_expire_at())
        self.reason = local.failure_reason or reason

    def record_network_failure(self, reason: Reason, now: Instant) -> None:
        """Record that a network failure stopped a group with `failback` on this node.

        The first failure delays nothing, because only a failback can show that it was repaired.
        Each further one starts the doubling backoff (protocol rule 12.19).
        """
        self._first_network_failure = self._first_network_failure or self._local.epoch
        if self._local.epoch != self._first_network_failure:
            self._double(now)
            self.reason = reason

    def _double(self, now: Instant) -> None:
        self.failed_epochs.add(self._local.epoch)
        doublings = min(len(self.failed_epochs) - 1, MAX_BACKOFF_DOUBLINGS)
        self.extend(now + (BACKOFF_BASE << doublings))

    def extend(self, until: Instant) -> None:
        """Make the backoff last at least until the given time."""
        self.until = max(self.until, until)

    def end_if_recovered(self, now: Instant) -> None:
        """Stop avoiding this node after a failure if the group is fully started here again.

        Once the group has been up for BACKOFF_BASE, past failures no longer lengthen the next
        backoff.
        """
        if self._local.state is Lifecycle.ACTIVE:
            self.until = 0
            if now >= self._local.active_since + BACKOFF_BASE:
                self.failed_epochs.clear()
                self._first_network_failure = 0

    def clear(self) -> None:
        """End the backoff, and forget all failures and step-downs."""
        self.until = 0
        self.failed_epochs.clear()
        self._first_network_failure = 0
        self._step_downs.clear()

    def schedule_retry(self, now: Instant) -> None:
        """Schedule the next check of whether to retry the failed group before its backoff ends.

        An earlier scheduled check is kept. A node that has given the group up more often waits
        longer, so that other nodes get their turn.
        """
        delay = RESTART_PAUSE * max(self._recent_step_downs(now), 1)
        self.retry_at = min(self.retry_at, now + delay)

    def set_retry(self, allowed: bool) -> None:
        """Allow or forbid retrying the failed group early, and cancel the next check."""
        self.may_retry = allowed
        self.retry_at = NEVER


class Eligibility:
    """The local conditions for running one group, and the node's scores for that group."""

    def __init__(self, local: LocalGroup, backoff: Backoff) -> None:
        self._local = local
        self._backoff = backoff
        self.condition_failure: Reason | None = None
        """The local precondition that is not met, such as carrier on the interface of a VIP."""
        self.ring_failure: Reason | None = None
        """Set while this node is partitioned from a ring that carries a VIP (rule 12.15)."""
        self.dampener = Dampener()
        """The effect of the node's attributes and health checks."""

    def set_condition_failure(self, reason: Reason | None) -> None:
        """Record that a local precondition fails, or with None that all are met."""
        self.condition_failure = reason

    @property
    def node_failure(self) -> Reason | None:
        """The precondition, check or attribute rule that excludes this node, or None."""
        return self.network_failure or self.dampener.failure

    @property
    def fails_only_network_checks(self) -> bool:
        """Whether the group is up nowhere, and only a check of another host excludes this node."""
        return self.dampener.is_last_resort and not (
            self.network_failure or self._local.is_unconfigured or self.service_ineligibility()
        )

    @property
    def network_failure(self) -> Reason | None:
        """The failed precondition or ring that excludes this node without a delay, or None."""
        return self.condition_failure or self.ring_failure

    @property
    def promotion_score(self) -> int:
        """The sum of the promotion scores that the group's services report for this node."""
        return sum(service.score for service in self._scored_services())

    def is_eligible(self, now: Instant) -> bool:
        """Return whether this node is eligible to run the group."""
        return self.ineligibility(now) is None

    def ineligibility(self, now: Instant) -> Reason | None:
        """Return why this node is not eligible to run the group, or None."""
        if self._local.is_unconfigured:
            return Code.NOT_CONFIGURED()
        return self.node_failure or self.service_ineligibility() or self._backoff.ineligibility(now)

    def start_refusal(self, *, has_successor: bool) -> Reason | None:
        """Return why this node declines to start a group for which it has a grant, or None.

        If no other node is designated to take over (`has_successor` is false), only a negative
        promotion score prevents the start (protocol rules 10.4, 10.5).
        """
        if not has_successor:
            return self._negative_score()
        return self.node_failure or self.service_ineligibility()

    def step_down_reason(self) -> Reason | None:
        """Return why the group should leave this node, or None (rule 12.4)."""
        local = self._local
        reason = self.node_failure or local.failure_reason
        return reason or (self._negative_score() if local.is_active else None)

    def service_ineligibility(self) -> Reason | None:
        """Return why a local service makes this node ineligible for the group, or None.

        The cause is a replica or clone instance that is not ready, or a negative promotion score.
        """
        if not self._local.is_active:
            for service in self._local.services:
                if reason := self._inactive_service_ineligibility(service):
                    return reason
        return self._negative_score()

    def _inactive_service_ineligibility(self, service: LocalService) -> Reason | None:
        local = self._local
        spec = service.spec
        if not (local.spec.clone or spec.promotable):
            is_stray = service.retry_at and service in local.stray_services()
            return Code.NO_STOP(service=spec.name, detail=service.reason) if is_stray else None
        if local.mode.is_frozen and spec.promotable and spec.has_status and service.is_probed:
            return Code.UNMONITORED(service=spec.name)
        if service.is_stop_failing:
            return Code.NO_STOP(service=spec.name, detail=service.reason)
        if local.spec.clone:
            is_usable = not (service.has_failed or service.blocked)
        else:
            is_usable = service.is_ready
        if is_usable:
            return None
        if service.is_in(Role.STARTED) and not service.has_failed:
            return self._negative_score() or Code.UNCHECKED(service=spec.name)
        if service.has_failed or service.awaits_cleanup:
            return Code.FAILED(service=spec.name, detail=service.reason)
        return Code.NOT_READY(service=spec.name, state=service.status.value, detail=service.reason)

    def _negative_score(self) -> Reason | None:
        """Return a reason that names the first service with a negative score, or None."""
        for service in self._scored_services():
            if service.score < 0:
                return Code.SCORE(
                    service=service.spec.name, score=service.score, detail=service.score_reason
                )
        return None

    def _scored_services(self) -> list[LocalService]:
        """Return the required services whose promotion scores are currently meaningful.

        Services withdraw their scores while they restart, so no score counts during a recovery.
        During a start, only the replicas that have yet to be promoted count. A self-electing
        service reports its score without being monitored.
        """
        local = self._local
        if local.state is Lifecycle.RECOVERING:
            return []
        required = [service for service in local.services if not service.is_optional]
        if local.state is Lifecycle.STARTING:
            return [
                service
                for service in required
                if service.spec.self_electing or (service.spec.promotable and service.is_ready)
            ]
        return required

    def is_last_resort_only(self, now: Instant) -> bool:
        """Return whether this node should run the group only if no other node can.

        That is the case if the group is failing here, or if a past failure here is the only reason
        not to choose this node.
        """
        local = self._local
        if (local.is_active and local.failure_reason) or self.fails_only_network_checks:
            return True
        if self.node_failure or local.is_unconfigured:
            return False
        if local.spec.clone:
            return any(service.has_failed or service.blocked for service in local.services)
        return now < self._backoff.until and not self.service_ineligibility()

    def is_replica_starting(self) -> bool:
        """Return whether this node cannot run the group yet only because a replica is starting.

        A replica that has failed does not count as starting. A check without a result does.
        """
        services = self._local.services
        is_pending = self.dampener.is_pending
        if self._local.is_active or self.network_failure:
            return False
        if self.dampener.failure and not is_pending:
            return False
        if any(
            service.blocked or (service.failure_times and not service.has_worked)
            for service in services
        ):
            return False
        return is_pending or any(
            service.spec.promotable and not service.is_ready for service in services
        )
