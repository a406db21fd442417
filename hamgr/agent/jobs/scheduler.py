"""Follows the groups that have jobs, and serves `hamgr job`. Implements the port `Jobs`."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence

from hamgr.adapters.datagram.channel import Channel
from hamgr.adapters.runtime.periodic import until_next_period
from hamgr.agent.jobs.calls import JobCalls
from hamgr.agent.jobs.execution import Launcher
from hamgr.agent.jobs.job import LocalJob, Now
from hamgr.agent.jobs.records import JobRecords
from hamgr.drivers.settings import JobConfig
from hamgr.model.jobs import ARGUMENT_BYTES_MAX, JobReply, JobRequest, JobStatus, RunState
from hamgr.model.topology import ClusterTopology, single_node_topology
from hamgr.model.types import Epoch, GroupName, NodeName

log = logging.getLogger(__name__)

FOLLOW_S = 0.25


class JobScheduler:
    """Runs the jobs of the groups that this node holds. The engine never waits for it."""

    def __init__(
        self,
        node: NodeName,
        records: JobRecords,
        launcher: Launcher,
        channel: Channel,
        keys: Callable[[], tuple[bytes, ...]],
    ) -> None:
        self._node = node
        self._records = records
        self._launcher = launcher
        self.topology: Callable[[], ClusterTopology] = lambda: single_node_topology(node)
        self._jobs: dict[tuple[GroupName, str], LocalJob] = {}
        self._removed: list[LocalJob] = []
        self._configured = asyncio.Event()
        self._follower: asyncio.Task[None] | None = None
        self._calls = JobCalls(channel, keys, self._execute)

    def configure(self, jobs: Iterable[JobConfig]) -> None:
        """Replace the jobs. A run keeps its command, and is cancelled if its job is removed."""
        former, self._jobs = self._jobs, {}
        for config in jobs:
            key = config.group, config.name
            job = former.pop(key, None)
            self._jobs[key] = job or LocalJob(config, self._node, self._records, self._launcher)
            self._jobs[key].config = config
        for job in former.values():
            job.stop(RunState.CANCELLED, "the job was removed from the configuration", _now())
            self._removed.append(job)
        self._records.configure(job.config for job in self._jobs.values())
        self._configured.set()

    async def start(self) -> None:
        """Begin to run jobs."""
        self._launcher.clean()
        self._follower = asyncio.create_task(self._follow())

    async def close(self) -> None:
        """End all runs, without waiting for their processes."""
        if self._follower is not None:
            self._follower.cancel()
            self._launcher.clean()
        await self._calls.close()

    def statuses(self) -> tuple[JobStatus, ...]:
        """Return all configured jobs."""
        return tuple(job.status(_now()) for job in self._jobs.values())

    def status(self, group: GroupName, name: str) -> JobStatus | None:
        """Return one job, or None if it is not configured."""
        job = self._jobs.get((group, name))
        return None if job is None else job.status(_now())

    def control_groups(self, group: GroupName) -> tuple[str, ...]:
        """Return the control groups of a group's jobs, relative to the cgroup2 mount point."""
        jobs = (job.config for job in self._jobs.values() if job.config.group == group)
        return tuple(filter(None, map(self._launcher.control_group, jobs)))

    def start_job(self, group: GroupName, name: str, arguments: Sequence[str] = ()) -> str | None:
        """Queue a run on this node. Return the refusal, or None."""
        request = JobRequest(action="start", group=group, name=name, arguments=tuple(arguments))
        return self._execute(request).refusal or None

    async def call(self, request: JobRequest) -> JobReply | None:
        """Execute a request on the group's holder. Return None if that does not answer in time."""
        holder, _ = _holder(self.topology(), request.group)
        if refusal := self._refusal(request):
            return JobReply(refusal=refusal)
        if not holder and request.action != "query":
            return JobReply(refusal=f"group {request.group} is not active; see `hamgr status`")
        if holder in ("", self._node):
            return self._execute(request)
        return await self._calls.call(holder, request)

    def _refusal(self, request: JobRequest) -> str:
        if (request.group, request.name) not in self._jobs:
            return f"{self._node} has no job {request.group}/{request.name}; see `hamgr job list`"
        if sum(len(each.encode()) + 1 for each in request.arguments) > ARGUMENT_BYTES_MAX:
            return f"the arguments exceed {ARGUMENT_BYTES_MAX} bytes; pass a file name instead"
        return ""

    def _execute(self, request: JobRequest) -> JobReply:
        if refusal := self._refusal(request):
            return JobReply(refusal=refusal)
        job = self._jobs[request.group, request.name]
        if request.action == "start":
            self._advance()
            return job.request(request.arguments, _now())
        if request.action == "cancel":
            run = job.stop(RunState.CANCELLED, "an operator cancelled the run", _now())
            return JobReply(run=run, refusal="" if run else "the job is not running")
        run = job.find(request.run)
        if run is not None and (run.is_finished or (run.node == self._node and not job.is_idle)):
            return JobReply(run=run)
        return JobReply(refusal="the node that had the run has not reported a result")

    async def _follow(self) -> None:
        while True:
            if not self._jobs and not self._removed:
                self._configured.clear()
                await self._configured.wait()
            self._advance()
            await asyncio.sleep(until_next_period(FOLLOW_S))

    def _advance(self) -> None:
        now = _now()
        topology = self.topology()
        for job in (*self._removed, *self._jobs.values()):
            group = job.config.group
            holder, epoch = _holder(topology, group)
            is_held = topology.quorate and holder == self._node and job not in self._removed
            try:
                job.advance(epoch if is_held else 0, now, is_paused=group in topology.maintenance)
            except Exception:  # No lease depends on a job, so a bug here must not end the agent.
                log.exception("internal error in the job %s/%s", group, job.config.name)
        self._removed = [job for job in self._removed if not job.is_idle]


def _holder(topology: ClusterTopology, group: GroupName) -> tuple[NodeName, Epoch]:
    """Return the node on which a group is up and its epoch, or "" and 0."""
    newest = max(topology.instances(group) or (), key=lambda each: each.epoch, default=None)
    return (newest.node, newest.epoch) if newest and newest.epoch and newest.up else ("", 0)


def _now() -> Now:
    return Now(time.monotonic(), time.time())
