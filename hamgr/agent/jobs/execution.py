"""The agent's side of one run: it starts the unit, renews the permit and reads the report.

The files are in memory, so accessing them does not block the event loop.
"""

import asyncio
import shutil
import sys
import time
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from msgspec.structs import replace

from hamgr.adapters.process import cgroup, marks
from hamgr.adapters.process.cgroup import BOOTED
from hamgr.agent.jobs import supervisor
from hamgr.agent.jobs.supervisor import PERMIT, REPORT, SPEC, STOP_S
from hamgr.drivers.secrets import ServiceSecrets
from hamgr.drivers.settings import JobConfig
from hamgr.drivers.units.definition import SLICE, Profile, Unit, UnitError
from hamgr.files import exclude_from_reserve
from hamgr.model.jobs import Run, RunState, job_unit_name
from hamgr.model.types import Epoch

_REPORT_S = 1.0
"""The time that the supervisor gets beyond STOP_S, before the agent kills the unit."""
SILENCE_MAX_S = 60.0
"""A supervisor that has not touched its report for this long no longer enforces the permit."""


class Launcher:
    """Starts runs on this node."""

    def __init__(self, cluster: str, directory: Path) -> None:
        self._cluster = cluster
        self._directory = directory

    def clean(self) -> None:
        """Withdraw the permits of an earlier agent process."""
        shutil.rmtree(self._directory, ignore_errors=True)

    def control_group(self, job: JobConfig) -> str:
        """Return the control group of a job relative to the mount point, or "" without systemd."""
        with suppress(OSError):
            return str(Path(self._systemd_root, SLICE, job_unit_name(job.group, job.name)))
        return ""

    def launch(
        self, job: JobConfig, run: Run, arguments: tuple[str, ...], epoch: Epoch
    ) -> "JobExecution":
        """Begin a run. Its command starts only if `JobExecution.permit` is called."""
        path = self.control_group(job)
        unit = Unit(
            name=job_unit_name(job.group, job.name),
            kind="job",
            profile=Profile(port=0),
            cgroup=f"{self._mount}/{path}" if self._mount and path else "",
            run_dir=str(self._directory / f"{job.group}:{job.name}:{run.id}"),
        )
        name, _, value = cgroup.NO_SESSION.partition("=")
        variables = {
            name: value,
            "HAMGR_CLUSTER": self._cluster,
            "HAMGR_NODE": run.node,
            "HAMGR_GROUP": job.group,
            "HAMGR_JOB": job.name,
            "HAMGR_EPOCH": str(epoch),
            "HAMGR_RUN": str(run.id),
            "HAMGR_TRIGGER": run.trigger.value,
        }
        command = (*job.command, *arguments)
        environment = {**job.environment, **variables}
        return JobExecution(replace(job, command=command, environment=environment), run, unit)

    @cached_property
    def _systemd_root(self) -> str:
        return cgroup.systemd_root(BOOTED.parent)

    @cached_property
    def _mount(self) -> Path | None:
        return cgroup.mount_point()


class JobExecution:
    """A run in progress."""

    def __init__(self, job: JobConfig, run: Run, unit: Unit) -> None:
        self._run = run
        self._unit = unit
        self._directory = Path(unit.run_dir)
        self._stopped: tuple[RunState, str] | None = None
        self._is_output_public = job.is_from_driver
        self._kill_at = float("inf")
        self._killing: asyncio.Task[None] | None = None
        self._touched = 0, time.monotonic()
        """The modification time of the report, and when that was first seen."""
        with suppress(OSError):  # `_start` then fails.
            self._directory.mkdir(mode=0o700, parents=True)
        exclude_from_reserve(self._directory)
        self._starting = asyncio.create_task(self._start(job))

    def permit(self, until: float) -> None:
        """Let the command run until this value of `time.monotonic`, unless it has been stopped."""
        if self._stopped is None:
            try:
                supervisor.write(self._directory / PERMIT, until)
            except OSError as error:
                self.stop(RunState.FAILED, f"cannot write to {self._directory}: {error.strerror}")

    def stop(self, state: RunState, reason: str) -> None:
        """End the run with this result, unless the command has already exited."""
        if self._stopped is None:
            self._stopped = (state, reason)
            self._kill_at = time.monotonic() + STOP_S + _REPORT_S
            with suppress(OSError):  # The permit then expires.
                (self._directory / PERMIT).unlink()

    def poll(self) -> Run:
        """Return the progress of the run, or its result once its processes can no longer run."""
        directory = Path(self._unit.cgroup)
        if time.monotonic() >= self._kill_at:
            self._starting.cancel()
            with suppress(OSError):
                if self._unit.cgroup:
                    cgroup.kill(directory)
        elif not self._starting.done():
            return self._run
        elif self._unit.cgroup and cgroup.is_populated(directory):
            run = self._reported()
            if error := self._starting.result():
                self.stop(RunState.FAILED, error)
            elif run.is_finished:
                self.stop(run.state, run.message)
            elif self._silent_s() > SILENCE_MAX_S:
                self.stop(RunState.FAILED, "its supervisor process does not respond")
            return replace(run, state=RunState.RUNNING)
        elif error := self._starting.result():
            self.stop(RunState.FAILED, error)
        if self._unit.cgroup and not (run := self._reported()).is_finished:
            # The supervisor has been killed before it could end its descendants.
            self._killing = self._killing or asyncio.create_task(marks.kill([self._unit.cgroup]))
            if not self._killing.done():
                return run
        result = self._result()
        shutil.rmtree(self._directory, ignore_errors=True)
        return result

    def _silent_s(self) -> float:
        with suppress(OSError):  # Without a report, as on a full /run, nothing is known.
            if (at := (self._directory / REPORT).stat().st_mtime_ns) == self._touched[0]:
                return time.monotonic() - self._touched[1]
            self._touched = at, time.monotonic()
        return 0.0

    def _reported(self) -> Run:
        if (report := supervisor.read(self._directory / REPORT)) is None:
            return self._run
        run = replace(self._run, **report | {"state": RunState(report["state"])})
        if self._is_output_public:
            text = supervisor.shortened(run.text)
            return replace(run, message=text, output="", values={}, details=run.values)
        return run

    def _result(self) -> Run:
        run = self._reported()
        if run.state in (RunState.SUCCEEDED, RunState.FAILED):
            return run
        state, reason = self._stopped or (RunState.FAILED, "its unit was stopped or killed")
        return replace(run, state=state, message=supervisor.shortened(reason), output="")

    async def _start(self, job: JobConfig) -> str:
        """Start the unit. Return the error, or ""."""
        # The agent has preloaded dbus-fast, and its cleanup must start without it.
        from hamgr.drivers.units import jobs as systemd_jobs

        try:
            secrets = await _read_secrets(job)
            variables = {f"HAMGR_SECRET_{name.upper()}": value for name, value in secrets.items()}
            spec = {
                "command": job.command,
                "user": job.user,
                "stdin": job.stdin,
                # hamgr's restore drill starts its copy as units, which may run on several nodes.
                "is_confined": not job.is_from_driver,
                "cgroup": self._unit.cgroup,
                "mark": marks.assign(self._unit.name) if self._unit.cgroup else 0,
                "environment": {**job.environment, **variables},
                "secrets": list(secrets.values()),
            }
            supervisor.write(self._directory / SPEC, spec)
            argv = (sys.executable, "-I", "-m", supervisor.__name__, str(self._directory))
            await systemd_jobs.start(self._unit, argv)
        except OSError as error:
            return str(error) or repr(error)
        return ""


async def _read_secrets(job: JobConfig) -> dict[str, str]:
    secrets = ServiceSecrets()
    try:
        await secrets.load([job])
    finally:
        secrets.close()
    if error := secrets.error(job):
        raise UnitError(error)
    return secrets.values(job)
