"""The agent's part of the driver: it runs `repair`, exchanges the reports and watches the copies.

A copy works whenever its node is in the cluster, even if the service is stopped or the node is in
standby, because the other nodes rely on it.
"""

import asyncio
import logging
import math
import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from hamgr import files
from hamgr.adapters.attributes.store import INFINITY, Lifetime
from hamgr.adapters.process import cgroup
from hamgr.adapters.process.client import CommandResult
from hamgr.adapters.process.worker import Worker, WorkerError
from hamgr.adapters.runtime.periodic import until_next_period
from hamgr.drivers.base import DriverContext
from hamgr.drivers.replicated_directory import copies, handles, mount_hosts, repair
from hamgr.drivers.replicated_directory.copies import CopyReport
from hamgr.drivers.replicated_directory.eviction import EvictionWatcher, evicted_nodes
from hamgr.drivers.replicated_directory.repair import RepairOutcome, RepairRequest
from hamgr.drivers.replicated_directory.volfile_server import VolfileServer
from hamgr.drivers.replicated_directory.volume import (
    CLIENT,
    COPIES,
    DATA,
    Volume,
)
from hamgr.drivers.replicated_directory.worker import HANDLER, CheckDisk, DiskState, ListConnections
from hamgr.drivers.settings import Diagnosis, Offer, ServiceConfig, ServiceKey
from hamgr.drivers.shared_mount import (
    COMMAND_TIMEOUT_S,
    HANG_MAX_S,
    MountDriver,
    MountSettings,
    is_mounted,
)
from hamgr.drivers.units import processes
from hamgr.drivers.units.definition import SLICE, missing_systemd
from hamgr.model.errors import Finding
from hamgr.model.types import NodeName
from hamgr.options.constraints import UNPRIVILEGED_PORT, Pattern
from hamgr.options.issues import Issues
from hamgr.ports import ServiceDetails

log = logging.getLogger(__name__)

CHECK_S = 5.0
"""The time between two checks of the copies, and the longest acceptable write to the disk."""
ROUND_S = 10.0
"""The least time between two rounds. Each is a write to ZooKeeper."""
_STEP_S = 1.0
"""The time between two steps while the node waits for the others."""
_REPEAT_S = 30.0
"""The time after which a repair is repeated although nothing has changed, if a fault persists."""
_REPAIR_S = 60
_BACKLOG_S = 30.0
"""The time between two looks at the other copies' backlogs."""
_SCAN_PAUSE_FACTOR = 10
"""The pause after a search for missing handles, in multiples of its duration."""
_COMPARE_AGAIN_S = 600.0
"""The time after which an interrupted comparison of the copies continues."""
_UNCHECKED = "the copies have not been checked yet"
_PATH = Pattern(
    r"(?=.{,100}$)(/\w[\w.-]*)+", "an absolute path of up to 100 letters, digits, ., - and _"
)


class ReplicatedDirectorySettings(MountSettings, frozen=True, kw_only=True):
    """Keys of a service with `driver = "replicated-directory"`."""

    path: Annotated[str, Meta(examples=['"/srv/files"']), _PATH]
    """Where the files appear on each node. It must be missing or empty, and contain no symbolic
    link. Only root may be able to change its parents. Cannot be changed for an existing service."""
    port: Annotated[int, UNPRIVILEGED_PORT] = 24010
    """The TCP port of the copies. Each directory needs its own. Cannot be changed for an existing
    service."""
    single_client: bool = False
    """Whether only one node at a time uses the files. Access is then faster, but a node may see
    another one's change only after a second. Cannot be changed for an existing service."""


Service = ServiceConfig[ReplicatedDirectorySettings]


@dataclass
class _Directory:
    """The state of one path on this node."""

    service: Service
    is_configured: bool = True
    request: RepairRequest | None = None
    """The input of the latest repair."""
    repeat_at: float = 0.0
    outcome: RepairOutcome | None = None
    """The result of the latest successful repair."""
    rounds: dict[str, int] = field(default_factory=dict)
    """The rounds that are on the disk."""
    error: str = ""
    has_backlog: bool = False
    disk_shortage: Finding | None = None
    lacks_inodes: bool = False
    unverified_files: Finding | None = None
    compare_at: float = 0.0
    """The monotonic time before which the comparison of the copies is not started again."""
    is_refused: bool = False
    """The node has a negative score."""
    warning: str = _UNCHECKED
    is_spare: bool = False
    """The other copies are current, and their nodes are going to stay."""
    connected: dict[NodeName, bool] = field(default_factory=dict)
    """The copies that the mount knows, and whether it reaches them."""
    token: str = field(default_factory=lambda: os.urandom(4).hex())
    """Identifies this agent's request for marks."""
    markings: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    """The work for each current request of another node."""
    transfers: tuple[int, ...] = ()
    """The value of `DiskState.transfers` when `serving` began."""
    serving: asyncio.Task[None] | None = None


class ReplicatedDirectoryDriver(MountDriver[ReplicatedDirectorySettings]):
    """Creates, mounts and repairs replicated directories. A stop leaves them mounted."""

    settings_type = ReplicatedDirectorySettings
    immutable_keys = ("path", "user", "port", "single_client")

    @classmethod
    def validate(cls, services: Sequence[Service], issues: Issues) -> None:
        """Require three nodes of a clone group, and a path and port that no other service has."""
        for number, service in enumerate(services):
            own = service.settings
            if not service.clone or len(service.nodes) < COPIES:
                issues.error(
                    (*service.path, "driver"),
                    f'needs a group with mode = "clone" and at least {COPIES} nodes, because two '
                    "copies have no majority after a failure, and a witness stores no files; add "
                    'a node, or mount a file server with the driver "shared-mount"',
                )
            for other in services[:number]:
                name = "/".join(other.key)
                paths = (own.path, other.settings.path)
                if os.path.commonpath(paths) in paths:
                    issues.error(
                        (*service.path, "path"), f"overlaps that of {name}; choose another"
                    )
                elif own.port == other.settings.port:
                    issues.error((*service.path, "port"), f"is used by {name}; choose another")

    @classmethod
    def offer(cls, settings: ReplicatedDirectorySettings) -> Offer:
        """Return the copies and their port."""
        return Offer(
            mount_point=settings.path,
            has_copies=True,
            copy_hosts=COPIES,
            private_ports=(settings.port,),
        )

    @classmethod
    def missing_prerequisites(cls, services: Sequence[Service]) -> Iterator[Diagnosis]:
        """Report a missing user or program, and an unusable mount point."""
        yield from super().missing_prerequisites(services)
        yield from missing_systemd(services)
        for service in services:
            if not os.access(CLIENT, os.X_OK) or not os.access("/usr/bin/chattr", os.X_OK):
                remedy = "run `apt-get install glusterfs-client e2fsprogs`"
                yield Diagnosis(service.key, "driver", "GlusterFS or chattr is missing", remedy)
            # Skip a path that this process may not read: the repair has more privileges, and checks
            # again.
            with suppress(PermissionError):
                if error := repair.mount_point_error(service.settings.path):
                    yield Diagnosis(service.key, "path", error.cause, error.remedy)

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._directories: dict[str, _Directory] = {}
        self._volfiles = VolfileServer(context.run_dir)
        self._worker = Worker(context.runner, "replicated directory", HANDLER)

    def configure(self, services: Sequence[Service]) -> None:
        """Replace the services."""
        super().configure(services)
        local = {each.settings.path: each for each in services if self.context.node in each.nodes}
        for path, directory in self._directories.items():
            directory.service = local.get(path, directory.service)
            directory.is_configured = path in local

    async def start(self) -> None:
        """Begin to maintain the new directories."""
        await super().start()
        for service in self.services.values():
            path = service.settings.path
            if self.context.node in service.nodes and path not in self._directories:
                self._directories[path] = _Directory(service)
                self._worker.start()
                self._spawn(self._maintain(self._directories[path]))

    async def close(self) -> None:
        """End the maintenance. The mounts keep working, and so do the copies that are needed.

        Without the agent, a copy counts no rounds, so its return to a snapshot would go unnoticed.
        """
        spare = [
            self._volume(each.service).unit(role)
            for each in self._directories.values()
            if each.is_spare and not self._marker(each.service).exists()
            for role in ("heal", "brick")
        ]
        if spare:
            await self._run("/bin/systemctl", "stop", "--no-block", *spare, timeout_s=_STEP_S)
        self._volfiles.close()
        for task in self._background:
            # Cancel the task before closing the worker, or its next request would start another.
            task.cancel()
        await self._worker.close()
        await super().close()

    def worker_problems(self) -> dict[ServiceKey, str]:
        """Return a warning for each service if the worker keeps failing."""
        problem = self._worker.problem
        return dict.fromkeys(self.services, problem) if problem else {}

    def report_details(self, service: ServiceKey, details: ServiceDetails) -> None:
        """Add the findings about the local copy to each report."""
        for each in self._directories.values():
            if each.service.key == service:
                details = replace(
                    details,
                    disk_shortage=each.disk_shortage,
                    unverified_files=each.unverified_files,
                )
        super().report_details(service, details)

    async def _refusal(self, service: Service) -> str:
        """Wait until the volume exists, and the node may use it."""
        directory = self._directories[service.settings.path]
        while not (directory.outcome and directory.outcome.may_mount):
            self.report_details(service.key, ServiceDetails(problem=directory.warning))
            await asyncio.sleep(_STEP_S / 4)
        return ""

    async def _mount(self, service: Service) -> None:
        await self._run("/bin/systemctl", "start", self._volume(service).unit("mount"))

    def _copies_warning(self, service: Service, *, is_usable: bool) -> str:
        return self._directories[service.settings.path].warning

    async def _maintain(self, directory: _Directory) -> None:
        """Keep a directory in the configured state, until it has been removed."""
        watches = [
            self._spawn(watch(directory))
            for watch in (self._watch_disk, self._watch_evictions, self._watch_backlogs)
        ]
        try:
            while True:
                try:
                    await asyncio.sleep(await self._step(directory))
                except (OSError, ValueError, msgspec.DecodeError) as error:
                    directory.error = f"the copies cannot be checked: {error}"
                    await asyncio.sleep(CHECK_S)
                is_removed = directory.request and directory.request.removes and not directory.error
                if is_removed and not directory.is_configured:
                    del self._directories[directory.service.settings.path]
                    return
        finally:
            for task in watches:
                task.cancel()

    async def _watch_backlogs(self, directory: _Directory) -> None:
        """Run `handles` while another copy's backlog persists although all hosts are online."""
        was_behind = False
        while True:
            await asyncio.sleep(_BACKLOG_S)
            volume = self._volume(directory.service)
            reports = self._reports(directory.service)
            is_behind = any(each.has_backlog for each in reports.values())
            is_behind &= {*volume.hosts} - reports.keys() == {volume.node}
            is_behind &= bool(directory.outcome and directory.outcome.is_running)
            is_managed = directory.service.group not in self.context.topology().maintenance
            if was_behind and is_behind and is_managed:
                began = time.monotonic()
                await self._restore_handles(volume)
                await asyncio.sleep((time.monotonic() - began) * _SCAN_PAUSE_FACTOR)
            was_behind = is_behind

    async def _restore_handles(self, volume: Volume) -> None:
        result = await self._run(
            *("/usr/bin/systemd-run", "--quiet", "--wait", "--pipe", "--collect", "--nice=10"),
            *(f"--unit={volume.unit('handles')}", f"--property=PartOf={volume.unit('brick')}"),
            *(sys.executable, "-I", "-m", handles.__name__, str(volume.directory / "brick")),
            timeout_s=math.inf,
        )
        if not result.ok:
            log.warning("cannot examine the copy of %s: %s", volume.path, result.reason)

    async def _watch_evictions(self, directory: _Directory) -> None:
        def volume() -> Volume:
            return self._volume(directory.service)

        watcher = EvictionWatcher(
            volume=volume,
            evicted=lambda: evicted_nodes(
                volume(), directory.service.group, self.context.topology()
            ),
            reached=lambda: [node for node, is_up in directory.connected.items() if is_up],
            changed=self.context.topology_changed,
        )
        await watcher.run()

    async def _step(self, directory: _Directory) -> float:
        """Repair, check and report once. Return the seconds until the next step."""
        service = directory.service
        topology = self.context.topology()
        if directory.is_configured and topology.instances(service.group) is None:
            # Do nothing while the agent is cleaning up: it knows nothing of the other nodes.
            return _STEP_S
        await self._volfiles.open()
        volume = replace(self._volume(service), lacks_inodes=directory.lacks_inodes)
        reports = self._reports(service)
        request = RepairRequest(
            volume=volume,
            reports={
                node: CopyReport(copy=each.copy, hosts=each.hosts) for node, each in reports.items()
            },
            removes=not directory.is_configured and not self._marker(service).exists(),
            awaits_marks=copies.awaits_marks(directory.token, volume, reports),
        )
        is_due = request != directory.request
        is_due |= bool(directory.warning) and time.monotonic() >= directory.repeat_at
        if is_due and service.group not in topology.maintenance:
            await self._repair(directory, request, reports)
        if (outcome := directory.outcome) is None:
            return _STEP_S
        # Keep the group off this node with a score. Unlike a failed start, that ends by itself when
        # the cause has been corrected.
        is_refused = bool(outcome.refusal) and not self._marker(service).exists()
        if directory.is_configured and (is_refused or directory.is_refused):
            self.report_score(service.key, -INFINITY if is_refused else 0, outcome.refusal)
        directory.is_refused = is_refused
        directory.connected = await self._connections(volume)
        hosts = await self._mount_hosts(directory, request, outcome)
        self._answer_requests(directory, volume, reports)
        has_joined = outcome.copy and outcome.copy.has_joined and volume.node in volume.hosts
        needs_marks = has_joined and not (outcome.is_running or outcome.is_seeding)
        report = CopyReport(
            copy=outcome.copy,
            hosts=hosts,
            has_backlog=directory.has_backlog,
            rounds=directory.rounds,
            reached=tuple(node for node, is_up in directory.connected.items() if is_up),
            request=directory.token if needs_marks else "",
            answered=tuple(token for token, task in directory.markings.items() if task.done()),
        )
        value = None if request.removes else msgspec.json.encode(report).decode()
        attributes = self.context.attributes
        name = _attribute(service)
        if value != attributes.get(volume.node, name, Lifetime.REBOOT):
            attributes.set(volume.node, name, value, Lifetime.REBOOT)
        self._update_warning(directory)
        is_marking = len(report.answered) < len(directory.markings)
        is_waiting = is_due or is_marking or outcome.warning or not outcome.may_mount
        return _STEP_S if is_waiting else CHECK_S

    async def _mount_hosts(
        self, directory: _Directory, request: RepairRequest, outcome: RepairOutcome
    ) -> tuple[NodeName, ...]:
        """Return `CopyReport.hosts`, after stopping a mount that could never confirm them."""
        volume = request.volume
        if directory.request != request or directory.error:
            # Only forget former hosts until the current repair has succeeded: the next mount could
            # still get an outdated volume file.
            mount_hosts.known_hosts(volume, ())
            return ()
        known = mount_hosts.known_hosts(volume, (*directory.connected,))
        reports = request.reports | {volume.node: CopyReport(copy=outcome.copy)}
        if not directory.connected and mount_hosts.must_remount(volume, known, reports):
            stopped = await self._run("/bin/systemctl", "stop", volume.unit("mount"))
            if stopped.ok:
                return mount_hosts.known_hosts(volume, volume.hosts)
        return known

    def _answer_requests(
        self, directory: _Directory, volume: Volume, reports: dict[NodeName, CopyReport]
    ) -> None:
        """Begin to set marks for each new request, and forget the requests that have ended."""
        own = directory.outcome and directory.outcome.copy
        former, directory.markings = directory.markings, {}
        for node, report in reports.items():
            others = {*volume.hosts} - {node}
            if own and report.request and volume.node in others:
                if report.request in former:
                    directory.markings[report.request] = former[report.request]
                elif all(map(directory.connected.get, others)):
                    since = report.rounds.get(own.id, 0)
                    request = RepairRequest(volume=volume, marks=(node, since))
                    directory.markings[report.request] = self._spawn(self._mark(request))

    async def _mark(self, request: RepairRequest) -> None:
        """Set the marks. A failure is only logged, because it must not keep a copy stopped."""
        file = request.volume.run_file("marks.json")
        # Set no timeout: the command reads the time of every file, however many there are.
        if not (result := await self._run_repair(request, file, timeout_s=math.inf)).ok:
            log.warning("cannot list the changes of %s: %s", request.volume.path, result.reason)

    def _notice_transfers(self, directory: _Directory, state: DiskState) -> None:
        """Begin to serve the transfers if they have changed since the last time."""
        is_idle = directory.serving is None or directory.serving.done()
        if is_idle and state.transfers not in ((), directory.transfers):
            directory.transfers = state.transfers
            directory.serving = self._spawn(self._serve_transfers(self._volume(directory.service)))

    async def _serve_transfers(self, volume: Volume) -> None:
        """Run `bulk.serve`. A failure is only logged, because the files then take the slow way."""
        result = await self._run_repair(
            RepairRequest(volume=volume, serves_transfers=True),
            volume.run_file("transfer.json"),
            f"--unit={volume.unit('transfer')}",
            timeout_s=math.inf,
        )
        if not result.ok:
            log.info("a transfer of files in %s has ended early: %s", volume.path, result.reason)

    def _reports(self, service: Service) -> dict[NodeName, CopyReport]:
        """Return the reports of the group's other nodes that are online."""
        reports = {}
        online = self.context.topology().online
        for node in service.nodes:
            if node != self.context.node and node in online:
                value = self.context.attributes.get(node, _attribute(service), Lifetime.REBOOT)
                reports[node] = CopyReport()
                with suppress(msgspec.DecodeError):
                    reports[node] = msgspec.json.decode(value or "{}", type=CopyReport)
        return reports

    def _update_warning(self, directory: _Directory) -> None:
        service = directory.service
        outcome = directory.outcome or RepairOutcome(warning=_UNCHECKED)
        missing = _missing_copy(self._volume(service), directory, self._reports(service))
        directory.warning = directory.error or outcome.refusal or outcome.warning or missing
        topology = self.context.topology()
        if (instances := topology.instances(service.group)) is not None:
            is_needed = any(each.leaving for each in instances if each.node != self.context.node)
            is_needed |= service.group in topology.maintenance
            directory.is_spare = not (directory.warning or is_needed)
        if details := self.details.get(service.key):
            self.report_details(service.key, replace(details, warning=directory.warning))

    async def _repair(
        self, directory: _Directory, request: RepairRequest, reports: dict[NodeName, CopyReport]
    ) -> None:
        volume = request.volume
        file = volume.run_file("json")
        result = await self._run_repair(
            replace(request, reports=reports),
            file,
            # Use a fixed unit name, so that systemd refuses a second repair while one runs, even
            # after a restart of the agent.
            *(f"--unit={volume.unit('repair')}", f"--property=RuntimeMaxSec={_REPAIR_S}"),
            timeout_s=_REPAIR_S,
        )
        former, directory.request = directory.request, request
        is_loaded = former and former.volume == volume and {*directory.connected} == {*volume.hosts}
        if directory.error or not is_loaded:
            self._volfiles.reload()
        directory.error = f"{volume.path} cannot be repaired: {result.reason}"
        directory.repeat_at = time.monotonic() + CHECK_S
        if result.ok:
            directory.outcome = msgspec.json.decode(file.read_bytes(), type=RepairOutcome)
            directory.rounds = directory.rounds or directory.outcome.rounds
            directory.error = ""
            if not (directory.outcome.refusal or directory.outcome.is_seeding):
                directory.repeat_at = time.monotonic() + _REPEAT_S

    async def _run_repair(
        self, request: RepairRequest, file: Path, *options: str, timeout_s: float
    ) -> CommandResult:
        files.write_file(file, msgspec.json.encode(request), durable=False)
        return await self._run(
            *("/usr/bin/systemd-run", "--quiet", "--wait", "--pipe", "--collect", *options),
            *("--property=PrivateMounts=yes", f"--property=RequiresMountsFor={DATA}"),
            *(sys.executable, "-I", "-m", repair.__name__, str(file)),
            timeout_s=timeout_s,
        )

    async def _connections(self, volume: Volume) -> dict[NodeName, bool]:
        """Return the hosts that the mount knows, and whether it reaches them."""
        if not await is_mounted(volume.path):
            return dict.fromkeys(volume.hosts, False)
        request = ListConnections(volume.path, volume.user, volume.hosts)
        timeout_s = COMMAND_TIMEOUT_S * self.context.runner.slowness
        with suppress(WorkerError):
            return await self._worker.call(
                request, dict[NodeName, bool], timeout_s, repeatable=True
            )
        return {}

    async def _watch_disk(self, directory: _Directory) -> None:
        """Suspend the brick while its disk hangs, read its backlog, and count the rounds.

        Such a brick still answers pings, so the writes of all nodes would wait for it. A suspended
        one is left out after the ping timeout, and receives the missing files when it continues.
        """
        round_at = 0.0
        while True:
            volume = self._volume(directory.service)
            if directory.outcome and directory.outcome.copy and volume.node in volume.hosts:
                reports = self._reports(directory.service)
                own = directory.outcome.copy
                now = int(time.time())
                rounds = copies.next_rounds(own, directory.rounds, reports, now)
                is_due = rounds != directory.rounds and time.monotonic() >= round_at
                # Store no new round while the brick is stopped. The stored times tell the others
                # which changes to mark for this copy, and must still do so after another power cut.
                is_due &= directory.outcome.is_running
                state = await self._check_disk(volume, rounds if is_due else None)
                directory.has_backlog = state.has_backlog
                self._notice_transfers(directory, state)
                self._review_disk(directory, volume, state)
                if is_due and state.is_written:
                    directory.rounds = rounds
                    round_at = time.monotonic() + ROUND_S
            else:
                directory.has_backlog = False
                directory.disk_shortage = directory.unverified_files = None
            # Update the warning here too, because the main loop can be waiting for a stalled mount.
            self._update_warning(directory)
            await asyncio.sleep(until_next_period(CHECK_S / 2))

    def _review_disk(self, directory: _Directory, volume: Volume, state: DiskState) -> None:
        """Keep the findings for the status, and start the comparison of the copies when due."""
        if state.comparison is None:
            return
        directory.disk_shortage = state.shortage
        directory.lacks_inodes = state.lacks_inodes
        directory.unverified_files = state.comparison.finding(volume, time.time())
        is_due = state.comparison.is_due(time.time()) and time.monotonic() >= directory.compare_at
        # A node in standby may have no mount, and then cannot tell whether all copies work.
        is_due &= not (directory.warning and self._marker(directory.service).exists())
        is_due &= bool(directory.outcome and directory.outcome.is_running)
        if is_due and directory.service.group not in self.context.topology().maintenance:
            directory.compare_at = time.monotonic() + _COMPARE_AGAIN_S
            self._spawn(self._run("/bin/systemctl", "start", "--no-block", volume.unit("check")))

    async def _check_disk(self, volume: Volume, rounds: dict[str, int] | None) -> DiskState:
        """Write to the copy's disk, and keep the brick suspended for as long as that is overdue."""
        request = CheckDisk(str(volume.directory), rounds)
        is_suspended = False

        async def check() -> DiskState:
            while True:
                with suppress(WorkerError):
                    return await self._worker.call(
                        request, DiskState, HANG_MAX_S, fail_fast=True, repeatable=True
                    )
                # While the brick is suspended, try again with a new worker. The hung disk may have
                # stopped the worker too, so its loss does not show that the disk works.
                if not is_suspended:
                    return DiskState(is_written=False, has_backlog=True)
                await asyncio.sleep(_STEP_S)

        # Wait for the worker before timing the disk, so that a slow start on a busy machine is not
        # taken for a hung disk.
        with suppress(WorkerError):
            await self._worker.wait_ready(COMMAND_TIMEOUT_S)
        test: asyncio.Task[DiskState] = self._spawn(check())
        try:
            if not (await asyncio.wait([test], timeout=CHECK_S))[0]:
                log.warning("the disk of %s hangs; suspending its copy", volume.directory)
                is_suspended = True
            while not test.done():
                self._signal_brick(volume, signal.SIGSTOP)
                await asyncio.wait([test], timeout=_STEP_S)
        finally:
            self._signal_brick(volume, signal.SIGCONT)
        return test.result()

    def _signal_brick(self, volume: Volume, number: int) -> None:
        """Signal the brick without a program or systemd, which may need the hung disk."""
        with suppress(OSError):
            processes.send_signal(
                processes.members(f"{self._slice}/{volume.unit('brick')}"), number
            )

    @cached_property
    def _slice(self) -> str:
        return f"{cgroup.mount_point()}/{cgroup.systemd_root(cgroup.BOOTED.parent)}/{SLICE}"

    def _volume(self, service: Service) -> Volume:
        return Volume(
            path=service.settings.path,
            user=service.settings.user,
            port=service.settings.port,
            node=self.context.node,
            addresses={node: service.addresses[node][0] for node in service.nodes},
            run_dir=str(self.context.run_dir),
            single_client=service.settings.single_client,
        )


def _attribute(service: Service) -> str:
    return copies.attribute_name(service.settings.path)


def _missing_copy(
    volume: Volume, directory: _Directory, reports: dict[NodeName, CopyReport]
) -> str:
    """Return why the directory does not have three current copies, or ""."""
    offline = [node for node in volume.hosts if node not in (volume.node, *reports)]
    if len(offline) == COPIES - 1:
        return (
            f"{volume.path} cannot be used without its copies on {' and '.join(offline)}; start "
            "one of these nodes, or replace both"
        )
    working = [node for node in (volume.node, *reports) if directory.connected.get(node)]
    if absent := [node for node in volume.hosts if node not in working]:
        return f"{volume.path} lacks its copy on {', '.join(absent)}; see the status of that node"
    own = directory.outcome and directory.outcome.copy
    if (
        own
        and volume.node in volume.hosts
        and copies.is_rolled_back(own, directory.rounds, reports)
    ):
        return f"the copy of {volume.path} on {volume.node} is from a snapshot; wait for a new one"
    others = [reports[node] for node in volume.hosts if node != volume.node]
    if directory.has_backlog or any(each.has_backlog or not each.copy for each in others):
        return f"a copy of {volume.path} is receiving the files that it has missed; wait for that"
    return ""
