"""What the supervisor provides to a driver. What a driver implements is in `base`."""

import asyncio
from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Protocol

from hamgr.adapters.attributes.store import Attributes
from hamgr.adapters.process.client import (
    STARTING_ACTIONS,
    CommandResult,
    CommandRunner,
)
from hamgr.drivers.draining import publish_fault, request_fault
from hamgr.drivers.secrets import ServiceSecrets
from hamgr.drivers.settings import (
    ServiceKey,
)
from hamgr.model.database.summary import Summary
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceAnswered, ServiceProgressed, ServiceScored
from hamgr.model.jobs import JobStatus
from hamgr.model.topology import ClusterTopology
from hamgr.model.types import SECOND, GroupName, NodeName, ObservedState, ServiceAction
from hamgr.ports import Post, ServiceDetails

CANCELLED = "cancelled"
AGENT_STOPPING = "the agent is stopping"
"""Reasons reported for an action that `Driver.cancel` or `Driver.close` aborted."""

_ROLES = {"promote": "active", "demote": "passive", "stop": "passive"}


class ActionResult(NamedTuple):
    """The outcome of one action."""

    ok: bool
    """For `probe`: whether the state could be determined. Otherwise: whether it succeeded."""
    state: ObservedState = ObservedState.UNKNOWN
    """The state in which the action found or left the service. A failed promotion that reports
    STARTED has left a working replica, which is demoted but not restarted."""
    reason: str = ""
    """Explanation for logs and `hamgr status`."""


class LocalJobs(Protocol):
    """The part of the job scheduler that `DriverContext` uses."""

    def start_job(self, group: GroupName, name: str, arguments: Sequence[str] = ()) -> str | None:
        """Queue a run on this node. Return the refusal, or None."""

    def status(self, group: GroupName, name: str) -> JobStatus | None:
        """Return one job, or None if it is not configured."""


async def poll_topology(within_s: float) -> None:
    """Stand in for `DriverContext.topology_changed` where no engine announces the changes."""
    await asyncio.sleep(min(within_s, 0.05))


@dataclass(frozen=True, kw_only=True)
class DriverContext:
    """The facilities of the agent that a driver instance may use."""

    cluster: str
    node: NodeName
    post: Post
    """Sends an event to the engine, for example `ServiceChanged` when a service has crashed."""
    attributes: Attributes
    """Node and cluster attributes, replicated to all nodes."""
    topology: Callable[[], ClusterTopology]
    """Returns the current nodes and the locations of primaries and replicas."""
    runner: CommandRunner
    """Runs commands outside the agent's process. All drivers share it."""
    secrets: ServiceSecrets
    """The values of the services' `secrets`. They are masked in the output of `runner`."""
    state_dir: Path
    """Persistent directory reserved for this driver. The driver creates it if needed. Its disk may
    fail or hang, so never use it in the event loop's thread, and never make a stop depend on it."""
    run_dir: Path
    """Directory in memory reserved for this driver, which is kept until the machine reboots. The
    driver creates it if needed. It may be mounted noexec."""

    topology_changed: Callable[[float], Awaitable[None]] = poll_topology
    """Returns when `topology` or an attribute may have changed, or after this many seconds."""
    cluster_keys: Callable[[], tuple[bytes, ...]] = tuple
    """Returns the cluster keys, the signing key first. Derive keys of your own from them."""
    summary: Callable[[ServiceKey], Summary | None] = lambda service: None
    """Returns the state of a replicated database of any driver, or None if it is unknown."""
    scheduler: Callable[[], LocalJobs | None] = lambda: None

    @property
    def agent_run_dir(self) -> Path:
        """The agent's own run directory, which contains `run_dir`."""
        return self.run_dir.parent

    def start_job(self, group: GroupName, name: str, arguments: Sequence[str] = ()) -> str | None:
        """Queue a run of a job whose group is up on this node. Return the refusal, or None."""
        jobs = self.scheduler()
        return AGENT_STOPPING if jobs is None else jobs.start_job(group, name, arguments)

    def job(self, group: GroupName, name: str) -> JobStatus | None:
        """Return the latest runs of a job on all nodes, or None if it is not configured."""
        jobs = self.scheduler()
        return None if jobs is None else jobs.status(group, name)

    def environment(self, effect: RunService) -> dict[str, str]:
        """Return the HAMGR_* variables that describe an action to a command."""
        return action_environment(self.cluster, self.node, effect)

    async def run_command(
        self, effect: RunService, argv: Sequence[str], *, stdin: str = ""
    ) -> CommandResult:
        """Run a command as part of an action, with the action's timeout and environment.

        Commands of `start` and `promote` run in the group's control group, so that hamgr can kill
        their descendants if the service does not stop in time. If the calling task is cancelled,
        the command is killed before CancelledError is raised.
        """
        finished: asyncio.Future[CommandResult] = asyncio.get_running_loop().create_future()
        number = self.runner.start(
            argv,
            self.environment(effect),
            effect.timeout / SECOND,
            finished.set_result,
            stdin=stdin,
            group=effect.group if effect.action in STARTING_ACTIONS else "",
            repeatable=effect.action not in STARTING_ACTIONS,
        )
        try:
            return await asyncio.shield(finished)
        except asyncio.CancelledError:
            self.runner.cancel(number)
            await asyncio.shield(finished)
            raise


class Reporter:
    """The methods by which a driver reports to the supervisor. Every driver inherits them."""

    def __init__(self, context: DriverContext) -> None:
        self.context = context
        self._scores: dict[ServiceKey, ServiceScored] = {}
        self.details: dict[ServiceKey, ServiceDetails] = {}

    def finish(self, effect: RunService, result: ActionResult) -> None:
        """Report the result of an action to the engine."""
        self.context.post(answer(effect, result))

    def report_details(self, service: ServiceKey, details: ServiceDetails) -> None:
        """Replace what `hamgr status` shows about this node's instance of a service.

        Only a `RequestFault` affects a decision. They are hidden while the service is stopped.
        """
        before = self.details.get(service)
        self.details[service] = details
        fault = request_fault(details)
        if before is None or request_fault(before) != fault:
            publish_fault(self.context.attributes, self.context.node, service, fault)

    def report_progress(self, service: ServiceKey, *, is_stop: bool = False) -> None:
        """Report that a start or promotion has advanced, so that its timeout begins again.

        Report only finite work, such as the replay of a log. `is_stop` prolongs a stop instead, and
        needs a `stop_time` of 0. Other actions are never prolonged, and neither is a cancelled
        action or a single command of `DriverContext.run_command`.
        """
        group, name = service
        self.context.post(ServiceProgressed(group=group, service=name, is_stop=is_stop))

    def report_score(
        self,
        service: ServiceKey,
        score: int,
        reason: str = "",
        primary_term: int = 0,
        *,
        resumable: bool = False,
    ) -> None:
        """Report how suitable this node is for a service, and remember it for `replay_scores`.

        Higher is better, and a negative score makes the node ineligible. Report a score before
        finishing the action that determined it, because the result may trigger a promotion.
        `primary_term` is positive while the member of a self-electing service is the primary, and
        must not be lower after a later election. `resumable` is true while a primary is suspended.
        """
        group, name = service
        self._scores[service] = ServiceScored(
            group=group,
            service=name,
            score=score,
            reason=reason,
            primary_term=primary_term,
            resumable=resumable,
        )
        self.context.post(self._scores[service])

    def replay_scores(self) -> None:
        """Post the current scores again. Called when the agent has replaced its engine."""
        for score in self._scores.values():
            self.context.post(score)

    def _retain_reports(self, services: Container[ServiceKey]) -> None:
        self._scores = {key: score for key, score in self._scores.items() if key in services}
        self.details = {key: value for key, value in self.details.items() if key in services}


def answer(effect: RunService, result: ActionResult) -> ServiceAnswered:
    """Return the event that reports the result of an action to the engine."""
    return ServiceAnswered(
        run=effect.run,
        group=effect.group,
        service=effect.service,
        action=effect.action,
        ok=result.ok,
        reason=result.reason,
        found=result.state,
    )


def action_environment(cluster: str, node: NodeName, effect: RunService) -> dict[str, str]:
    """Return the HAMGR_* variables of an action, as listed in docs/reference/drivers/hook.md."""
    variables = {
        "CLUSTER": cluster,
        "NODE": node,
        "GROUP": effect.group,
        "SERVICE": effect.service,
        "ACTION": "monitor" if effect.action == ServiceAction.PROBE else effect.action,
        "ROLE": _ROLES.get(effect.action, "active" if effect.active else "passive"),
        "EPOCH": str(effect.epoch),
        "FROM": effect.origin,
        "TO": effect.target,
        "REASON": effect.reason,
        "PLANNED": str(int(effect.planned)),
        "DEADLINE": f"{effect.timeout / SECOND:g}",
    }
    return {f"HAMGR_{name}": value.replace("\0", "") for name, value in variables.items()}
