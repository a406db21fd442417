"""Steps for the operations that must stop an application, such as a restore.

Users get the maintenance page meanwhile, and the status calls the outage planned (rules 34.6 and
35.10). The procedure must have the field `app`. To repeat a step, use `OperationAttempt.part`.
"""

import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.groups import start_obstacle, stop_groups
from hamgr.admin.operations.procedure import cluster_of, is_down
from hamgr.admin.operations.restore import SILENCE_S
from hamgr.client import jobs
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.model.jobs import Run, RunState
from hamgr.model.probes import ExpectedApplication
from hamgr.model.records import StopOrder
from hamgr.model.types import GroupName, RequestKind
from hamgr.status.inputs import StatusInputs

_STOPPED = ("app", "services", "jobs", "backup")
"""The suffixes of the groups. A backup of the files must not see a part of a change."""


def find_application(inputs: StatusInputs, name: str) -> ExpectedApplication:
    """Return an application. Raises OperationError."""
    for each in inputs.expected.applications:
        if each.name == name:
            return each
    raise OperationError(f"no application is named {name}; see `hamgr status`")


@dataclass(frozen=True)
class Downtime:
    """The downtime of one application. The methods raise OperationError."""

    run: OperationAttempt
    app: str

    def begin(self, operation: str, planned_s: float, *, keeps_backups: bool = False) -> None:
        """Stop the servers, services and schedulers until the operation with this name succeeds.

        An outage that lasts longer than `planned_s` raises an alert.
        """
        run = self.run

        def announce() -> str:
            run.save(closed=(self._servers,), planned_until=int(time.time() + planned_s))
            order = self._order()
            return "" if order is None else order.until or "stopped"

        run.remember("downtime", announce)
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
        run.remember("open", lambda: run.save(closed=()))
        self._start(text, self._groups(*_STOPPED), self._groups("proxy", "address"))

    def abandon(self) -> None:
        """Return to the state before `begin`, if that has run and the data has not changed."""
        before = self.run.result("downtime")
        if before == "":
            self.end()
        elif before is not None:
            until = "" if before == "stopped" else before
            with self.run.part("as before"):
                stop_groups(self.run, self._groups("app"), self._servers, until=until)

    def _start(self, text: str, names: list[GroupName], awaited: Sequence[GroupName] = ()) -> None:
        run = self.run
        inputs = self.run.inputs()
        # A scheduler that an operator has stopped by its own name stays stopped.
        orders = ((name, inputs.group_plan(name).stop) for name in names)
        names = [name for name, order in orders if not order or order.scope == self._servers]
        if names:
            run.request(text, RequestKind.START, groups=tuple(names))
            obstacle = partial(start_obstacle, names=[*names, *awaited])
            run.remember(f"{text}: wait", partial(run.require, obstacle))

    @property
    def _servers(self) -> GroupName:
        return f"{self.app}-app"

    def _order(self) -> StopOrder | None:
        return self.run.inputs().group_plan(self._servers).stop

    def _groups(self, *suffixes: str) -> list[GroupName]:
        """Return those that exist. An unfinished installation has no servers."""
        cluster = cluster_of(self.run.inputs())
        candidates = (f"{self.app}-{each}" for each in suffixes)
        names = [name for name in candidates if cluster.group(name)]
        return names if cluster.group(self._servers) else []


def run_job(
    run: OperationAttempt,
    group: GroupName,
    name: str,
    *arguments: str,
    meanwhile: Callable[[], object] = lambda: None,
    only: Run | None = None,
) -> Run:
    """Within a step, run a job until it has succeeded, and repeat it if its node fails.

    The job must be repeatable, unless the caller has started its `only` run. `meanwhile` is called
    at each poll. If it raises OperationError, the run is cancelled. A run that has failed raises
    OperationError with its last line.
    """
    current = only
    last_contact = time.monotonic()

    def obstacle(inputs: StatusInputs) -> str:
        nonlocal current, last_contact
        meanwhile()
        if (
            only
            and current
            and (current.state is RunState.INTERRUPTED or is_down(inputs, only.node))
        ):
            raise OperationError(f"the job {name} was interrupted on {only.node}")
        try:
            if current is None or current.state is RunState.INTERRUPTED:
                current = jobs.start(run.run_dir, group, name, arguments)
            else:
                current = jobs.query(run.run_dir, group, name, current)
        except (AgentDown, AgentRefused) as error:
            if time.monotonic() > last_contact + max(SILENCE_S, run.timeout_s):
                raise OperationError(str(error)) from None
            return str(error)
        last_contact = time.monotonic()
        if current.state in (RunState.FAILED, RunState.CANCELLED):
            raise OperationError(current.text.removeprefix("exit status 1: "))
        return "" if current.state is RunState.SUCCEEDED else current.text or "waiting for the job"

    try:
        run.poll(obstacle, math.inf)
    except OperationError:
        if current is not None and not current.is_finished:
            with suppress(AgentDown, AgentRefused):
                jobs.cancel(run.run_dir, group, name)
        raise
    assert current is not None
    return current
