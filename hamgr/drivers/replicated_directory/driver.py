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
from hamgr.drivers.base import ActionResult, DriverContext
from hamgr.drivers.replicated_directory import (
    builds,
    copies,
    growth_state,
    handles,
    missed_names,
    mount_hosts,
    repair,
)
from hamgr.drivers.replicated_directory.copies import CopyReport
from hamgr.drivers.replicated_directory.eviction import EvictionWatcher, evicted_nodes
from hamgr.drivers.replicated_directory.growth_state import GrowthPhase, GrowthProgress
from hamgr.drivers.replicated_directory.repair import RepairOutcome, RepairRequest
from hamgr.drivers.replicated_directory.volfile_server import VolfileServer
from hamgr.drivers.replicated_directory.volume import (
    CLIENT,
    COPIES,
    DATA,
    SWITCH,
    Volume,
    description_file,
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
from hamgr.model.effects import RunService
from hamgr.model.errors import Finding
from hamgr.model.types import NodeName, ServiceAction
from hamgr.options.constraints import ABSOLUTE_PATH, UNPRIVILEGED_PORT, Pattern
from hamgr.options.issues import Issues
from hamgr.options.times import format_time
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
_SWITCH_S = 12.0
"""How long a start waits for `growth`, before it uses the plain directory again."""
_REPORT_AGE_S = 30
"""It exceeds the time that a missed write takes to appear in another node's report."""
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
    copy_only: tuple[NodeName, ...] = ()
    """The nodes that are being added to a group of one. They receive the files, but cannot use
    them. After the removal of this key, the service's next start switches to the copies."""
    peer_cert_file: Annotated[str, ABSOLUTE_PATH] = ""
    """This node's key and certificate (PEM), which turn on TLS between the nodes. GlusterFS reads
    the file only when it starts. Cannot be changed for an existing service."""
    peer_ca_file: Annotated[str, ABSOLUTE_PATH] = ""
    """The CA that has issued `peer_cert_file` on each node, and no other certificate. Cannot be
    changed for an existing service."""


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
    name_comparison: asyncio.Task[None] | None = None
    """The run of `missed_names` that follows the answers to that request."""
    requests_all_names: bool = False
    markings: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    """The work for each current request of another node."""
    transfers: tuple[int, ...] = ()
    """The value of `DiskState.transfers` when `serving` began."""
    serving: asyncio.Task[None] | None = None
    is_starting: bool = False
    verification: asyncio.Task[None] | None = None
    """It runs while no node uses the files, and ends when the local copy lacks nothing."""
    awaited: str = ""
    """Why this server must not use the files until the other one returns."""
    switch_error: str = ""
    wakeup: asyncio.Event = field(default_factory=asyncio.Event)
    """Ends the pause between two steps."""

    @property
    def is_plain(self) -> bool:
        return bool(self.outcome and self.outcome.is_plain)


class ReplicatedDirectoryDriver(MountDriver[ReplicatedDirectorySettings]):
    """Creates, mounts and repairs replicated directories. A stop leaves them mounted."""

    settings_type = ReplicatedDirectorySettings
    immutable_keys = ("path", "user", "port", "single_client", "peer_cert_file", "peer_ca_file")

    @classmethod
    def validate(cls, services: Sequence[Service], issues: Issues) -> None:
        """Require a clone group without a tie, and a path and port that no other service has."""
        for number, service in enumerate(services):
            own = service.settings
            if not service.clone:
                issues.error((*service.path, "driver"), 'needs a clone group; set mode = "clone"')
            elif len(service.nodes) == COPIES - 1 and not service.arbiter:
                issues.error(
                    (*service.path, "driver"),
                    "cannot use two machines, because neither could tell whether the other has "
                    "failed or has newer files; add a small third one as a witness, or use one",
                )
            if bool(own.peer_cert_file) != bool(own.peer_ca_file):
                issues.error(service.path, "TLS needs peer_cert_file and peer_ca_file; set both")
            if own.copy_only and _source(service) not in service.nodes[:COPIES]:
                issues.error(
                    (*service.path, "copy_only"),
                    "must leave one of the group's first three nodes; list all the other nodes",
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
            lacks_client = len(service.nodes) > 1 and not os.access(CLIENT, os.X_OK)
            if lacks_client or not os.access("/usr/bin/chattr", os.X_OK):
                remedy = "run `apt-get install glusterfs-client e2fsprogs`"
                yield Diagnosis(service.key, "driver", "GlusterFS or chattr is missing", remedy)
            # Skip a path that this process may not read: the repair has more privileges, and checks
            # again.
            with suppress(PermissionError):
                if error := repair.mount_point_error(service.settings.path):
                    yield Diagnosis(service.key, "path", error.cause, error.remedy)

    @classmethod
    def diagnose(cls, services: Sequence[Service]) -> Iterator[Diagnosis]:
        """Also warn of a build of GlusterFS that is known to crash."""
        yield from super().diagnose(services)
        crash = builds.known_crash(builds.installed_version())
        for service in services:
            if crash and len(service.nodes) > 1:
                yield Diagnosis(service.key, "driver", crash.cause, crash.remedy, is_error=False)

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._directories: dict[str, _Directory] = {}
        self._volfiles = VolfileServer(context.run_dir)
        self._worker = Worker(context.runner, "replicated directory", HANDLER)

    def configure(self, services: Sequence[Service]) -> None:
        """Replace the services."""
        super().configure(services)
        local = {each.settings.path: each for each in services if self._takes_part(each)}
        for path, directory in self._directories.items():
            directory.service = local.get(path, directory.service)
            directory.is_configured = path in local
            directory.wakeup.set()

    def _takes_part(self, service: Service) -> bool:
        return self.context.node in (*service.nodes, service.arbiter)

    async def start(self) -> None:
        """Begin to maintain the new directories."""
        await super().start()
        for service in self.services.values():
            path = service.settings.path
            if self._takes_part(service) and path not in self._directories:
                self._directories[path] = _Directory(service)
                if len(service.nodes) > 1:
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
            if each.service.key == service and not each.is_plain:
                details = replace(
                    details,
                    disk_shortage=each.disk_shortage,
                    unverified_files=each.unverified_files,
                )
                if each.awaited:
                    # GlusterFS refuses only the outdated files, which an application could take
                    # for missing ones.
                    details = replace(
                        details, problem=each.awaited, fails_requests=True, forbids_requests=True
                    )
        super().report_details(service, details)

    async def execute(self, service: Service, effect: RunService) -> ActionResult:
        """Perform an action, and tell the other nodes whether the files are in use."""
        directory = self._directories.get(service.settings.path)
        if directory is None or effect.action not in (ServiceAction.START, ServiceAction.STOP):
            return await super().execute(service, effect)
        directory.is_starting = effect.action is ServiceAction.START
        directory.wakeup.set()
        try:
            return await super().execute(service, effect)
        finally:
            directory.is_starting = False

    async def _refusal(self, service: Service) -> str:
        """Wait until the volume exists, and the node may use it."""
        directory = self._directories[service.settings.path]
        await self._await_repair(directory)
        volume = self._volume(directory.service)
        is_ready = directory.is_plain and growth_state.load(volume).phase is GrowthPhase.READY
        if is_ready and not (volume.source or volume.is_single):
            await self._switch(directory, volume)
        return ""

    async def _await_repair(self, directory: _Directory) -> None:
        """Wait for an outcome that allows the mount, and on one node for the plain directory."""
        while True:
            volume = self._volume(directory.service)
            is_outdated = volume.is_single and (not directory.is_plain or _has_grown(volume))
            if directory.outcome and directory.outcome.may_mount and not is_outdated:
                return
            self.report_details(directory.service.key, ServiceDetails(problem=directory.warning))
            await asyncio.sleep(_STEP_S / 4)

    async def _switch(self, directory: _Directory, volume: Volume) -> None:
        """Unmount the plain directory, and give `growth` the time to replace it."""
        directory.switch_error = f"a process uses {volume.path}; end it, or leave that directory"
        if await is_mounted(volume.path):
            # Unlike the unit's lazy unmount, this fails while a process could still write.
            await self._run(
                *("/usr/bin/systemd-run", "--quiet", "--wait", "--collect"),
                *("/bin/umount", volume.path),
            )
        if await is_mounted(volume.path):
            return
        if not (await self._run("/bin/systemctl", "stop", volume.unit("plain"))).ok:
            return
        directory.switch_error = ""
        files.write_file(volume.run_file(SWITCH), os.urandom(8), durable=False)
        deadline = time.monotonic() + _SWITCH_S
        while growth_state.load(volume).phase is GrowthPhase.READY:
            if time.monotonic() >= deadline:
                directory.switch_error = f"the last changes took more than {_SWITCH_S:g} s"
                break
            await asyncio.sleep(_STEP_S / 10)
        # Keep the cause of a failure, because `growth` soon starts again and replaces its report.
        directory.switch_error = directory.switch_error or growth_state.load(volume).detail
        directory.wakeup.set()

    async def _mount(self, service: Service) -> None:
        volume = self._volume(service)
        if self._directories[volume.path].is_plain and not _has_grown(volume):
            # The unit has no process, so it is still active if someone has unmounted the path.
            await self._run("/bin/systemctl", "restart", volume.unit("plain"))
        else:
            await self._run("/bin/systemctl", "start", volume.unit("mount"))
            # The unit is active before it has mounted, and the caller looks only every few seconds.
            for _ in range(20):
                if await is_mounted(volume.path):
                    break
                await asyncio.sleep(_STEP_S / 10)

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
                    directory.wakeup.clear()
                    pause_s = await self._step(directory)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(pause_s):
                            await directory.wakeup.wait()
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
        """Run `handles` while any copy's backlog persists although all hosts are online."""
        was_behind = False
        while True:
            await asyncio.sleep(_BACKLOG_S)
            volume = self._volume(directory.service)
            reports = self._reports(directory.service)
            is_behind = any(each.has_backlog for each in reports.values())
            is_behind |= directory.has_backlog
            is_behind &= {*volume.hosts} - reports.keys() == {volume.node}
            # A seed explains the backlog, and the scans would compete with it for the disks.
            is_behind &= not any(each.is_seeding for each in reports.values())
            is_behind &= bool(directory.outcome and directory.outcome.is_running)
            is_managed = directory.service.group not in self.context.topology().maintenance
            if was_behind and is_behind and is_managed:
                began = time.monotonic()
                await self._restore_handles(volume)
                await asyncio.sleep((time.monotonic() - began) * _SCAN_PAUSE_FACTOR)
            was_behind = is_behind

    async def _restore_handles(self, volume: Volume) -> None:
        result = await self._run_program(
            handles.__name__,
            volume,
            "--nice=10",
            *(f"--unit={volume.unit('handles')}", f"--property=PartOf={volume.unit('brick')}"),
        )
        if not result.ok:
            log.warning("cannot examine the copy of %s: %s", volume.path, result.reason)

    async def _run_program(self, module: str, volume: Volume, *options: str) -> CommandResult:
        description = description_file(Path(volume.run_dir), volume.path)
        return await self._run(
            *("/usr/bin/systemd-run", "--quiet", "--wait", "--pipe", "--collect", *options),
            "--property=PrivateMounts=yes",
            *(sys.executable, "-I", "-m", module, str(description)),
            timeout_s=math.inf,
        )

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
        if len(volume.hosts) == COPIES - 1 and directory.is_configured:
            # A change of the configuration is in progress, and has removed a node.
            return _STEP_S
        reports = self._reports(service)
        request = RepairRequest(
            volume=volume,
            reports={
                node: CopyReport(copy=each.copy, hosts=each.hosts) for node, each in reports.items()
            },
            removes=not directory.is_configured and not self._marker(service).exists(),
            awaits_marks=self._awaits_marks(directory, volume, reports),
            has_grown=_has_grown(volume),
            absent=_absent_server(volume, reports) if directory.has_backlog else "",
        )
        is_due = request != directory.request
        is_due |= bool(directory.warning) and time.monotonic() >= directory.repeat_at
        if is_due and service.group not in topology.maintenance:
            await self._repair(directory, request, reports)
        if (outcome := directory.outcome) is None:
            return _STEP_S
        # Keep the group off this node with a score. Unlike a failed start, that ends by itself when
        # the cause has been corrected.
        refusal = outcome.refusal
        if outcome.is_elsewhere and not volume.is_arbiter:
            refusal = f"the files of {volume.path} are still being copied from the first node"
        is_refused = bool(refusal) and not self._marker(service).exists()
        if directory.is_configured and (is_refused or directory.is_refused):
            self.report_score(service.key, -INFINITY if is_refused else 0, refusal)
        directory.is_refused = is_refused
        if outcome.is_plain:
            directory.connected = dict.fromkeys(volume.hosts, False)
        else:
            directory.connected = await self._connections(volume)
        is_unused = not (directory.is_starting or self._marker(service).exists())
        hosts = await self._mount_hosts(directory, request, outcome)
        self._answer_requests(directory, volume, reports)
        has_joined = outcome.copy and outcome.copy.has_joined and volume.node in volume.hosts
        needs_marks = has_joined and not (outcome.is_running or outcome.is_seeding)
        report = CopyReport(
            copy=outcome.copy,
            hosts=hosts,
            has_backlog=directory.has_backlog,
            is_seeding=outcome.is_seeding,
            rounds=directory.rounds,
            reached=tuple(node for node, is_up in directory.connected.items() if is_up),
            request=directory.token if needs_marks else "",
            requests_all_names=directory.requests_all_names,
            answered=tuple(token for token, task in directory.markings.items() if task.done()),
            growth=_growth(volume, directory, reports) if outcome.is_plain else None,
            is_unused=is_unused,
            is_sufficient=self._is_sufficient(directory, volume, reports, is_unused),
            awaited=outcome.awaited,
            warning=(directory.error or outcome.warning) if volume.is_arbiter else "",
            shortage=directory.disk_shortage if volume.is_arbiter else None,
        )
        value = None if request.removes else msgspec.json.encode(report).decode()
        attributes = self.context.attributes
        name = _attribute(service)
        if value != attributes.get(volume.node, name, Lifetime.REBOOT):
            attributes.set(volume.node, name, value, Lifetime.REBOOT)
        self._update_warning(directory)
        is_marking = len(report.answered) < len(directory.markings)
        is_waiting = is_due or is_marking or outcome.warning or not outcome.may_mount
        return _STEP_S if is_waiting or directory.verification else CHECK_S

    def _is_sufficient(
        self, directory: _Directory, volume: Volume, reports: copies.Reports, is_unused: bool
    ) -> bool:
        """Return `CopyReport.is_sufficient`, and begin or end the work for it."""
        is_unused &= all(each.is_unused for each in reports.values())
        is_running = directory.outcome and directory.outcome.is_running
        if is_unused and is_running and not (volume.is_arbiter or volume.source):
            directory.verification = directory.verification or self._spawn(self._verify(volume))
            return directory.verification.done()
        if directory.verification:
            directory.verification.cancel()
            directory.verification = None
        return False

    async def _verify(self, volume: Volume) -> None:
        request = RepairRequest(volume=volume, verifies=True)
        file = volume.run_file("verify.json")
        await asyncio.sleep(_STEP_S)
        while True:
            with suppress(OSError):
                if (await self._run_repair(request, file, timeout_s=math.inf)).ok:
                    return
            await asyncio.sleep(CHECK_S)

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

    def _awaits_marks(self, directory: _Directory, volume: Volume, reports: copies.Reports) -> bool:
        """Return `RepairRequest.awaits_marks`, and begin or end the comparison of the names."""
        is_stopped = directory.outcome and not directory.outcome.is_running
        is_answered = copies.is_answered(directory.token, volume, reports)
        if is_stopped and is_answered and not directory.requests_all_names:
            if directory.name_comparison is None:
                directory.name_comparison = self._spawn(self._compare_names(directory, volume))
            return not directory.name_comparison.done()
        if directory.name_comparison:
            directory.name_comparison.cancel()
            directory.name_comparison = None
        return copies.awaits_marks(directory.token, volume, reports)

    async def _compare_names(self, directory: _Directory, volume: Volume) -> None:
        """Run `missed_names`. If it fails, leave the comparison to GlusterFS, which is slower."""
        if not (result := await self._run_program(missed_names.__name__, volume)).ok:
            log.warning("cannot compare the names in %s: %s", volume.path, result.reason)
            directory.requests_all_names = True
            directory.token = os.urandom(4).hex()
        directory.wakeup.set()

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
                    request = RepairRequest(
                        volume=volume,
                        marks=(node, since),
                        marks_all_names=report.requests_all_names,
                    )
                    directory.markings[report.request] = self._spawn(self._mark(request))

    async def _mark(self, request: RepairRequest) -> None:
        """Set the marks. A failure is only logged, because it must not keep a copy stopped."""
        assert request.marks is not None
        node, since = request.marks
        path = request.volume.path
        log.info("listing the changes of %s since %s for %s", path, format_time(since), node)
        file = request.volume.run_file("marks.json")
        # Set no timeout: the command reads the time of every file, however many there are.
        if not (result := await self._run_repair(request, file, timeout_s=math.inf)).ok:
            log.warning("cannot list the changes of %s: %s", path, result.reason)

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
        for node in _participants(service):
            if node != self.context.node and node in online:
                value = self.context.attributes.get(node, _attribute(service), Lifetime.REBOOT)
                reports[node] = CopyReport()
                with suppress(msgspec.DecodeError):
                    reports[node] = msgspec.json.decode(value or "{}", type=CopyReport)
        return reports

    def _update_warning(self, directory: _Directory) -> None:
        service = directory.service
        outcome = directory.outcome or RepairOutcome(warning=_UNCHECKED)
        volume = self._volume(service)
        reports = self._reports(service)
        directory.awaited = _awaited(volume, reports)
        if directory.awaited and directory.is_starting:
            # No other node could start instead, and a timeout would only delay the next attempt.
            self.report_progress(service.key)
        if outcome.is_plain:
            missing = _unfinished_growth(volume, _growth(volume, directory, reports))
        else:
            missing = directory.awaited or _missing_copy(volume, directory, reports)
        directory.warning = directory.error or outcome.refusal or outcome.warning or missing
        topology = self.context.topology()
        if (instances := topology.instances(service.group)) is not None:
            is_needed = any(each.leaving for each in instances if each.node != self.context.node)
            is_needed |= service.group in topology.maintenance
            directory.is_spare = not (directory.warning or is_needed or outcome.is_plain)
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
            outcome = directory.outcome
            if not (outcome.refusal or outcome.is_seeding or outcome.awaited):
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
                if not directory.warning:
                    rounds[own.current_key] = now - _REPORT_AGE_S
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
        if volume.is_arbiter:
            return
        arbiter = self._reports(directory.service).get(volume.arbiter)
        if arbiter and arbiter.shortage and not state.shortage:
            directory.disk_shortage = Finding(f"on {volume.arbiter}, {arbiter.shortage.cause}")
        directory.unverified_files = state.comparison.finding(volume, time.time())
        if not state.comparison.is_due(time.time()):
            directory.compare_at = 0
            return
        is_due = time.monotonic() >= directory.compare_at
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
        # While a growth is being cancelled, the group still lists the other nodes, but without
        # their votes. Their absence or their old copies must not end the use of a plain directory.
        is_only_voter = service.voters == (self.context.node,)
        return Volume(
            path=service.settings.path,
            user=service.settings.user,
            port=service.settings.port,
            node=self.context.node,
            addresses={node: service.addresses[node][0] for node in _participants(service)},
            run_dir=str(self.context.run_dir),
            single_client=service.settings.single_client,
            arbiter=service.arbiter,
            cert_file=service.settings.peer_cert_file,
            ca_file=service.settings.peer_ca_file,
            source=_source(service) or (self.context.node if is_only_voter else ""),
        )


def _participants(service: Service) -> tuple[NodeName, ...]:
    return (*service.nodes, service.arbiter) if service.arbiter else service.nodes


def _source(service: Service) -> NodeName:
    """Return `Volume.source`."""
    serving = [node for node in service.nodes if node not in service.settings.copy_only]
    return serving[0] if service.settings.copy_only and len(serving) == 1 else ""


def _has_grown(volume: Volume) -> bool:
    return growth_state.load(volume).phase is GrowthPhase.DONE


def _growth(volume: Volume, directory: _Directory, reports: copies.Reports) -> GrowthProgress:
    """Return the progress of a node with a plain directory."""
    progress = growth_state.load(volume)
    obstacles = [directory.error, *(each.warning for each in reports.values())]
    obstacles.append(directory.outcome.warning if directory.outcome else "")
    # The removal of `copy_only` is the decision to switch, after which two copies suffice.
    if volume.source:
        absent = {*volume.hosts} - {volume.node, *reports}
        obstacles += (f"{node} is offline" for node in sorted(absent))
        has_backlog = directory.has_backlog or any(each.has_backlog for each in reports.values())
        if has_backlog and progress.phase is GrowthPhase.READY:
            obstacles.append("a copy is receiving the files that it has missed")
    if obstacle := next(filter(None, obstacles), ""):
        return GrowthProgress(GrowthPhase.COPYING, obstacle)
    return replace(progress, detail=progress.detail or directory.switch_error)


def _unfinished_growth(volume: Volume, progress: GrowthProgress) -> str:
    """Return the warning of a node with a plain directory."""
    if volume.is_single or (volume.source and progress.phase is GrowthPhase.READY):
        return ""
    cause = f"{volume.path} is only on {volume.node} so far"
    cause += f": {progress.detail}" if progress.detail else ""
    if progress.phase is GrowthPhase.READY:
        return f"{cause}; repeat `hamgr node add`, or stop and start the group"
    return cause


def _absent_server(volume: Volume, reports: copies.Reports) -> NodeName:
    """Return `RepairRequest.absent`."""
    if not volume.is_arbiter:
        return ""
    reached = {node for each in reports.values() for node in each.reached}
    working = reports.keys() & (reached or reports.keys())
    absent = {*volume.data_hosts} - working
    return absent.pop() if len(absent) == 1 else ""


def _awaited(volume: Volume, reports: copies.Reports) -> str:
    """Return `_Directory.awaited`."""
    if node := reports.get(volume.arbiter, CopyReport()).awaited:
        return (
            f"{volume.path} waits for {node}, which has changes that the other server has missed; "
            f"start {node}"
        )
    return ""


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
    if warning := reports.get(volume.arbiter, CopyReport()).warning:
        return f"{volume.path} lacks its witness {volume.arbiter}: {warning}"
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
