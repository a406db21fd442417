"""Notifies local replicas when the primary on another node is promoted or demoted.

Some replicas must be pointed at a new primary. OCF resource agents learn of the change through the
`notify` action (OCF Resource Agent API 1.1; Pacemaker Explained, "Clone Notifications"). hamgr
sends only post-notifications, and no start or stop waits for them.
"""

from hamgr.engine.grants import own_grants
from hamgr.engine.group import LocalGroup
from hamgr.engine.view import ClusterView
from hamgr.model.effects import NotifyReplicas
from hamgr.model.records import Grant
from hamgr.model.types import Role, ServiceAction


class ReplicaNotifier:
    """Remembers which primary the local replicas of one group know about."""

    def __init__(self, local: LocalGroup) -> None:
        self._local = local
        self._primary: Grant | None = None

    def take_notifications(self, view: ClusterView) -> list[NotifyReplicas]:
        """Return the due notifications that tell local replicas of a promotion or demotion
        elsewhere.

        They are held back until all of the group's local replicas run.
        """
        local = self._local
        group = self._local.spec.name
        if group not in view.planned or not local.hosting or local.mode.is_frozen:
            return []
        if local.is_active:
            self._primary = None
            return []
        replicas = [service for service in local.services if service.spec.promotable]
        if not replicas or not all(replica.is_in(Role.STARTED) for replica in replicas):
            return []
        notifications = []
        newest_epoch = self._primary.epoch if self._primary is not None else 0
        if self._primary is not None and self._has_released(self._primary, view):
            notifications.append(self._notification(ServiceAction.DEMOTE, self._primary))
            self._primary = None
        plan = view.planned[group]
        own = own_grants(view, plan)
        for grant in plan.grants:
            if grant not in own and grant.epoch > newest_epoch and self._is_up(grant, view):
                notifications.append(self._notification(ServiceAction.PROMOTE, grant))
                self._primary = grant
                newest_epoch = grant.epoch
        return notifications

    def _has_released(self, grant: Grant, view: ClusterView) -> bool:
        report = view.report(grant, self._local.spec.name)
        return report is not None and report.epoch != grant.epoch and report.released >= grant.epoch

    def _is_up(self, grant: Grant, view: ClusterView) -> bool:
        report = view.report(grant, self._local.spec.name)
        return report is not None and report.up and report.epoch == grant.epoch

    def _notification(self, action: ServiceAction, grant: Grant) -> NotifyReplicas:
        return NotifyReplicas(
            group=self._local.spec.name, node=grant.node, action=action, epoch=grant.epoch
        )
