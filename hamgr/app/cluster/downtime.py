"""Stops and starts an application for the procedures that change its data.

Users get the maintenance page meanwhile, and `hamgr status` shows the outage as planned (rules 34.6
and 35.10).
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from hamgr.admin.operations.execution import OperationAttempt
from hamgr.admin.operations.groups import start_obstacle, stop_groups
from hamgr.admin.operations.procedure import cluster_of
from hamgr.model.records import StopOrder
from hamgr.model.types import GroupName, RequestKind

RESTORE_S = 600.0
"""A restore raises an alert if its downtime is longer than this. The time allows for stopping the
application, promoting the restored database, copying it to a replica, and starting again."""
_STOPPED = ("app", "services", "jobs", "backup")
"""The suffixes of the groups that are stopped during a downtime. The backups are among them,
because a backup could otherwise save half-restored files."""


@dataclass(frozen=True)
class Downtime:
    """The downtime of one application. The methods raise OperationError."""

    run: OperationAttempt
    app: str

    def order(self) -> StopOrder | None:
        """Return who has stopped the application and why, or None if it is meant to run."""
        return self.run.inputs().group_plan(self._servers).stop

    def begin(
        self, operation: str, planned_s: float = RESTORE_S, *, keeps_backups: bool = False
    ) -> None:
        """Stop the application's servers, services, schedulers and backups.

        `operation` is the command that must succeed before they may start again, such as "app
        upgrade", or "" if there is none. `keeps_backups` leaves the backups running. An alert is
        raised if the outage lasts for more than `planned_s` seconds after the first call.
        """
        run = self.run
        until = run.checkpoint.planned_until or int(time.time() + planned_s)
        run.save(closed=(self._servers,), planned_until=until)
        groups = self._groups(*(_STOPPED[:-1] if keeps_backups else _STOPPED))
        stop_groups(run, groups, self._servers, until=operation)

    def start_services(self) -> None:
        """Start the services, such as a queue, which the application's own commands may need."""
        self._start("starting the services", self._groups("services"))

    def start_servers(self) -> None:
        """Start the servers, without waiting. Users still get the maintenance page."""
        self.run.request("starting the servers", RequestKind.START, groups=(self._servers,))

    def end(self) -> None:
        """Start what `begin` has stopped, and wait until users are served."""
        run = self.run
        text = "starting the application"
        run.save(closed=())
        self._start(text, self._groups(*_STOPPED), self._groups("proxy", "address"))

    def abandon(self, former: StopOrder | None) -> None:
        """Undo `begin` for an operation that has left the data unchanged.

        `former` is the result of `order` from before `begin`. If it is None, the application was
        running, and starts again. Otherwise it stays stopped, with its original reason.
        """
        if former is None:
            self.end()
            return
        stop_groups(self.run, self._groups("app"), self._servers, until=former.until)
        # An empty `until` means that the operator had run `hamgr app stop`. That command leaves the
        # services and backups running, but `begin` has stopped them, so start them again.
        if not former.until:
            self._start("starting the services", self._groups("services", "backup"))

    def _start(self, text: str, names: list[GroupName], awaited: Sequence[GroupName] = ()) -> None:
        run = self.run
        inputs = self.run.inputs()
        # Skip a group that an operator has stopped separately, as with `hamgr group stop crm-jobs`.
        # It must stay stopped after the downtime.
        orders = ((name, inputs.group_plan(name).stop) for name in names)
        names = [name for name, order in orders if not order or order.scope == self._servers]
        if names:
            run.request(text, RequestKind.START, groups=tuple(names))
            obstacle = partial(start_obstacle, names=[*names, *awaited])
            run.remember(f"{text}: wait", partial(run.require, obstacle))

    @property
    def _servers(self) -> GroupName:
        return f"{self.app}-app"

    def _groups(self, *suffixes: str) -> list[GroupName]:
        """Return the application's existing groups with these suffixes.

        The list is empty until the installation has created the group NAME-app.
        """
        cluster = cluster_of(self.run.inputs())
        candidates = (f"{self.app}-{each}" for each in suffixes)
        names = [name for name in candidates if cluster.group(name)]
        return names if cluster.group(self._servers) else []
