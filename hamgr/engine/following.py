"""Keeps a group with the primary of a database that elects its primary itself (rule 30).

The holder promotes such a service only while the local member is the elected primary. Otherwise it
waits for the leader to move the group. If the group does not move, the holder asks the database to
switch over to the local member.
"""

from collections.abc import Iterable

from hamgr.engine.group import LocalGroup
from hamgr.engine.service import LocalService
from hamgr.engine.view import ClusterView
from hamgr.model.effects import Effect, Log
from hamgr.model.reasons import Code
from hamgr.model.types import (
    NEVER,
    SECOND,
    Duration,
    Epoch,
    Instant,
    NodeName,
    RequestKind,
    RequestState,
    Role,
    ServiceAction,
)

SWITCHOVER_DELAY: Duration = 4 * SECOND
"""How long a holder waits for the group to follow the primary before it requests a switchover.

The value lies between the usual election times of MongoDB and MySQL. A request at the moment of an
election would overrule it.
"""
REQUEST_DELAY: Duration = SECOND // 2
"""The pause between requests to a database that has no primary, and elects none by itself."""


def elected_node(terms: Iterable[tuple[NodeName, int]]) -> NodeName:
    """Return the node that reports the highest primary term, or "" if none reports one.

    Of nodes with equal terms, the first is returned (rule 30.2).
    """
    node, term = max(terms, key=lambda pair: pair[1], default=("", 0))
    return node if term else ""


class PrimaryFollower:
    """Promotes and demotes the self-electing service of one group on this node."""

    def __init__(self, local: LocalGroup) -> None:
        self._local = local
        self.elected: NodeName = ""
        """The node of the primary, as far as this node knows. Current only while it is active."""
        self._epoch: Epoch = 0
        self._is_requested = False
        """The group was moved here on purpose, and the promotion has not yet ended."""
        self._has_tried = False
        """A promotion has begun since the group started or the member was last the primary."""
        self._switchover_at: Instant = NEVER

    @property
    def primary_term(self) -> int:
        """The term in which the local member is the primary, or 0."""
        service = self._local.self_electing_service
        return service.primary_term if service is not None else 0

    @property
    def is_switching_over(self) -> bool:
        """Whether the primary is about to move here, so the group must not follow it (30.6)."""
        service = self._local.self_electing_service
        if service is None or not self._local.is_active or service.score < 0:
            return False
        return self._is_requested or service.action is ServiceAction.PROMOTE

    def wake(self) -> Instant:
        """Return when `act` must be called even if no event arrives, or NEVER."""
        return self._switchover_at

    def act(self, view: ClusterView, now: Instant, *, in_maintenance: bool) -> list[Effect]:
        """Return the actions that bring the service in line with the database's election."""
        local = self._local
        service = self._local.self_electing_service
        if service is None or not local.is_active or in_maintenance:
            self._switchover_at = NEVER
            return []
        if local.epoch != self._epoch:
            self._epoch = local.epoch
            self._has_tried = False
            self._switchover_at = NEVER
            self._is_requested = local.cause.planned or self._has_request(view, ("", view.node))
        if local.awaits_election and not (self._has_tried or self._is_requested):
            self._is_requested = self._has_request(view, (view.node,))
        if self._has_tried and service.action is not ServiceAction.PROMOTE:
            self._is_requested = False
        before, self.elected = self.elected, self._find_elected(view, now)
        if self.elected != before or not local.awaits_election or service.score < 0:
            self._switchover_at = NEVER
        if local.awaits_election:
            return self._promote_if_due(service, view, now)
        if not service.is_in(Role.PROMOTED):
            return []
        self._has_tried = self._is_requested = False
        return [] if self.elected == view.node else local.withdraw(service, now)

    def _find_elected(self, view: ClusterView, now: Instant) -> NodeName:
        spec = self._local.spec
        peers = (
            (heartbeat.sender, report.primary_term)
            for heartbeat in view.detector.reachable_heartbeats(now)
            if (report := heartbeat.report(spec.name)) is not None
        )
        return elected_node(((view.node, self.primary_term), *peers))

    def _promote_if_due(
        self, service: LocalService, view: ClusterView, now: Instant
    ) -> list[Effect]:
        if self.elected == view.node:
            self._has_tried = True
            self._switchover_at = NEVER
            return self._local.promote_elected(service, switchover=False)
        if service.score < 0:
            return []
        is_vacant = service.spec.elects_on_request and not self.elected  # 30.10
        delay = REQUEST_DELAY if is_vacant else SWITCHOVER_DELAY
        self._switchover_at = min(self._switchover_at, now + delay)
        is_urgent = not self._has_tried and (
            is_vacant or self._is_requested or self._is_misplaced(view, now)
        )
        if not is_urgent and now < self._switchover_at:
            return []
        self._has_tried = True
        self._switchover_at = NEVER
        reason = Code.DATABASE_SWITCHOVER(service=service.spec.name)
        log = Log(reason=reason, group=self._local.spec.name)
        return [*self._local.promote_elected(service, switchover=True), log]

    def _has_request(self, view: ClusterView, targets: tuple[NodeName, ...]) -> bool:
        # The holder's release can arrive before the request, or before it names the target.
        wanted = (RequestKind.SWITCHOVER, self._local.spec.name, RequestState.OPEN)
        return any(
            (request.kind, request.group, request.state) == wanted and request.node in targets
            for request, _ in view.requests.values()
        )

    def _is_misplaced(self, view: ClusterView, now: Instant) -> bool:
        """Return whether the primary's node reports that it will not take the group (30.5).

        A missing lease does not count, because a node usually regains it within a second.
        """
        heartbeat = view.detector.last_heartbeat(self.elected, now) if self.elected else None
        report = heartbeat.report(self._local.spec.name) if heartbeat is not None else None
        if heartbeat is None or report is None:
            return False
        is_standby = view.plan is not None and self.elected in view.plan.standby
        is_ineligible = not (report.eligible or report.replica_starting)
        return is_standby or is_ineligible or heartbeat.shutting_down
