"""Restarts the services with `restart_with_primary` when their database changes (rule 12.22)."""

from collections.abc import Iterable
from typing import Any

from hamgr.adapters.runtime.periodic import PeriodicTask
from hamgr.drivers.checks.manager import CheckManager
from hamgr.drivers.checks.settings import PrimaryRun
from hamgr.drivers.settings import ServiceConfig, ServiceKey
from hamgr.model.database.state import State
from hamgr.model.database.summary import OPERATION, RESTART_ORDERED, Summary
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceChanged
from hamgr.model.topology import Instance
from hamgr.model.types import GroupName, ObservedState, ServiceAction
from hamgr.ports import Post

POLL_S = 1.0


def working_primary(instance: Instance | None, summaries: Iterable[Summary]) -> PrimaryRun | None:
    """Return the primary of a group that is up as `instance`, or None if it does not work.

    In `hamgr group restart --database`, a primary keeps its epoch, and its group stays up.
    """
    if instance is None:
        return None
    members = [each for summary in summaries for each in summary.members]
    own = [each for each in members if each.node == instance.node and each.state is not None]
    if any(each.state is not State.PRIMARY or OPERATION in each.details for each in own):
        return None
    ordered = max((int(each.details.get(RESTART_ORDERED, 0)) for each in own), default=0)
    return PrimaryRun(instance.epoch, ordered, instance.node)


class PrimaryRestarts:
    """Compares the primary with the one that each local service found at its start."""

    def __init__(self, checks: CheckManager, post: Post) -> None:
        """`checks` supplies the state of the primaries and of the local services."""
        self._checks = checks
        self._post = post
        self._databases: dict[ServiceKey, GroupName] = {}
        self._started_with: dict[tuple[ServiceKey, GroupName], PrimaryRun] = {}
        self._task = PeriodicTask(POLL_S, self.compare)

    def configure(self, services: Iterable[ServiceConfig[Any]]) -> None:
        """Replace the local services. Call `start` afterwards."""
        self._databases = {
            each.key: each.restart_with_primary for each in services if each.restart_with_primary
        }

    def start(self) -> None:
        """Watch the databases, if any service asks for that."""
        if self._databases:
            self._task.start()

    def close(self) -> None:
        """Stop watching."""
        self._task.stop()

    def begin(self, effect: RunService) -> None:
        """Take note of an action. A service that starts without a primary may give up on it."""
        key = effect.group, effect.service
        if effect.action is ServiceAction.START and (name := self._databases.get(key)):
            self._started_with[key, name] = self._checks.primary_of(name) or PrimaryRun(0, 0, "")

    def compare(self) -> None:
        """Ask for the restarts that are due. The engine ignores that in maintenance."""
        for key, name in self._databases.items():
            primary = self._checks.primary_of(name) if self._checks.is_service_up(*key) else None
            if primary and primary > self._started_with.setdefault((key, name), primary):
                self._post(
                    ServiceChanged(
                        group=key[0],
                        service=key[1],
                        found=ObservedState.STARTED,
                        reason=f"{name} has a new primary on {primary.node}",
                        needs_restart=True,
                    )
                )
