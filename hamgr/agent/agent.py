"""The agent's lifecycle: startup, incarnations, reload and shutdown.

Startup first starts the adapters. Each incarnation then removes the VIPs and services that its
predecessor left behind (rule 21), saves a new incarnation number, and creates an engine, which
sends the first heartbeat. Only then does the agent report READY to systemd. A step that fails is
logged and retried every second.
"""

import asyncio
import contextlib
import logging
import secrets
import signal
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol

from msgspec import structs

from hamgr.agent.actions import ActionSubmitter
from hamgr.agent.calls import PendingCalls
from hamgr.agent.cleanup import Cleanup, feed_watchdog_during
from hamgr.agent.control import (
    ApiServer,
    AttributesHandler,
    ControlHandlers,
    ControlServer,
    MonitorServer,
    StatusServer,
)
from hamgr.agent.disk import DiskWorker
from hamgr.agent.dispatch import Dispatcher
from hamgr.agent.fence_test import FenceTester
from hamgr.agent.housekeeping import Housekeeping
from hamgr.agent.loop import EngineLoop
from hamgr.agent.operations import OperationSupervisor
from hamgr.agent.rebuild import Rebuilder
from hamgr.agent.reconfigure.reconfigure import ConfigManager
from hamgr.agent.recorder import Recorder
from hamgr.agent.requests import RequestSubmitter
from hamgr.agent.standby import checked_standby
from hamgr.agent.status import AgentInfo, StatusReporter, encode_for_peers, status_line
from hamgr.agent.tasks import spawn
from hamgr.agent.timeline import TIMELINE_DELAY_S, TimelineRecorder
from hamgr.agent.web_state import PublishedWebState
from hamgr.control import AgentStatus
from hamgr.engine.cleanup import max_service_time, may_be_in_place
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import explain_group, live_peers, snapshot
from hamgr.model.effects import BeginNewIncarnation, Effect, Exit
from hamgr.model.events import Event, NodeAddressFound, RecordRead, StateDiskChanged, StopRequested
from hamgr.model.types import SECOND, Duration, Epoch, GroupName, Instant, NodeName
from hamgr.placement.model import Explanation
from hamgr.ports import NodeConfig, Ports, ReloadCode, ReloadNote

EXIT_FORCED = 1
"""Exit status after a second stop signal. Services may still be running."""
EXIT_DUPLICATE = 78
"""Exit status if another machine runs as this node (EX_CONFIG, which systemd does not retry)."""
EXIT_BUG = 70
"""Exit status after an internal error (EX_SOFTWARE in sysexits.h)."""
RETRY_S = 1.0
"""Delay before a failed startup step is retried."""
ADDRESS_POLL_S = 0.25
"""Time between checks whether one of the node's addresses has appeared."""
CLOSE_S = 1.0
"""Longest wait at shutdown for ZooKeeper, and again for the disk."""
GRACE: Duration = 90 * SECOND
"""Time allowed for a startup step in addition to the service timeouts. The slowest step that runs
no service is building the ARP and ND frames, which times out after a minute."""

logger = logging.getLogger("hamgr.agent")


class ForcedExit:
    """A second stop signal ended the agent before the graceful shutdown was complete."""


EndCause = BeginNewIncarnation | Exit | ForcedExit | Exception
"""Why an incarnation ended."""
Step = Callable[[], Awaitable[None]]


class StepTimeoutError(Exception):
    """A startup step outlasted all of its own timeouts, which indicates a bug."""


class SavedPlan(Protocol):
    """A single node's copy of the plan (rule 28.11)."""

    async def run(self) -> None:
        """Keep the copy up to date until cancelled."""

    def remove_if_outdated(self) -> None:
        """Queue the removal if the records have more than a repair would restore."""

    def is_removed(self) -> bool:
        """Return whether the copy is durably gone, which an operation must wait for."""


class Agent:
    """The node's daemon. It runs the decision engine and connects it to the I/O interfaces (ports).

    Each time the node rejoins the cluster from scratch (a new incarnation), it creates a new
    engine.
    """

    def __init__(
        self,
        info: AgentInfo,
        config: NodeConfig,
        ports: Ports,
        attributes: AttributesHandler,
        create_plan_copy: Callable[[Callable[[], Engine | None], DiskWorker], SavedPlan],
    ) -> None:
        """Create the agent with its initial configuration. Requires a running event loop."""
        self._info = info
        self._runtime = ports.runtime
        self._loop = EngineLoop(
            perform=self._perform,
            record=self._record,
            failed=self._end,
            call_at=ports.runtime.call_at,
        )
        self._disk = DiskWorker(changed=lambda ok: self.post(StateDiskChanged(ok=ok)))
        self._reader = DiskWorker()
        """Reads keys and configuration files, which must not wait for the state disk."""
        self._ports = ports
        self._recorder = Recorder(info.state_dir)
        self._calls = PendingCalls()
        self._config = ConfigManager(
            config,
            engine=self.current_engine,
            post=self.post,
            configurator=ports.configurator,
            coordinator=ports.coordinator,
            disk=self._disk,
            reader=self._reader,
            calls=self._calls,
        )
        self._housekeeping = Housekeeping(
            self._recorder,
            self._disk,
            ports.runtime,
            status_line=self._status_line,
            max_stop_time=self._max_service_time,
            serves_alone=self._serves_application_alone,
        )
        self._loop.idle = self._housekeeping.idle
        self._loop.stalled = self._stalled
        self._loop.intercept = self._intercept
        self._dispatcher = Dispatcher(ports, self._disk, self.post, ended=self._end)
        self._requests = RequestSubmitter(
            self._calls,
            ports.coordinator,
            ports.services.databases,
            engine=self.current_engine,
            check=lambda request: checked_standby(self._status, self._peer_statuses, request),
        )
        self.plan_copy = create_plan_copy(self.current_engine, self._disk)
        self._operations = OperationSupervisor(
            self.current_engine,
            ports.coordinator,
            self._calls,
            ports.procedures,
            may_begin=self.plan_copy.is_removed,
        )
        self._fence_tester = FenceTester(
            self.current_engine, ports.devices, self._calls, ports.fence_tests
        )
        self._reporter = StatusReporter(info, ports, self._config, self._recorder)
        self._timeline = TimelineRecorder(
            self.current_engine,
            lambda: self._config.current.spec.timing,
            lambda call: asyncio.get_running_loop().call_later(TIMELINE_DELAY_S, call),
        )
        actions = ActionSubmitter(
            info.node,
            lambda: self._config.current,
            self.current_engine,
            self._reader,
            self._requests.submit,
        )
        self._web_state = PublishedWebState()
        handlers = ControlHandlers(
            web_state=self._web_state.publish,
            action=actions.submit,
            status=self._status,
            peer_statuses=self._peer_statuses,
            request=self._requests.submit,
            explain=self._explain,
            stop=self.stop,
            reload=self._reload,
            attributes=attributes,
            recorder=self._recorder.tail,
            configuration=self._config.describe,
            apply=self._config.apply,
            rebuild=Rebuilder(self.current_engine, ports.coordinator, self._calls).rebuild,
            fence_test=self._fence_tester.test,
            job=ports.jobs.call,
            archive=ports.archives.call,
            drill=ports.drills.call,
            checkpoint=self._operations.save,
            database=ports.services.operate,
        )
        self._control = ControlServer(info.run_dir, handlers)
        self._status_server = StatusServer(info.run_dir, handlers)
        self._monitor_server = MonitorServer(info.run_dir, handlers)
        self._api_server = ApiServer(info.run_dir, handlers)
        ports.peer_status.serve(lambda: encode_for_peers(self._status()))
        self._ended: asyncio.Future[EndCause] = asyncio.get_running_loop().create_future()
        self._stopping = asyncio.Event()
        self._was_signalled = False
        self._startup_error = ""
        self._has_address = False

    @property
    def post(self) -> Callable[[Event], None]:
        """The function that adapters call, in the event loop's thread, to deliver events."""
        return self._loop.post

    def current_engine(self) -> Engine | None:
        """Return the running decision engine, or None during startup and while it is being
        replaced.
        """
        return self._engine if self._loop.engine else None

    async def run(self) -> int:
        """Run until the agent is stopped or hits an internal error. Returns the exit status."""
        asyncio.get_running_loop().set_exception_handler(self._on_loop_error)
        self._install_signal_handlers()
        try:
            return await self._run_incarnations()
        finally:
            await self._close()

    def stop(self, reason: str) -> None:
        """Start a graceful shutdown, which hands all groups over before the agent exits."""
        if self._stopping.is_set():
            return
        logger.info("stopping: %s", reason)
        self._stopping.set()
        self._runtime.notify("STOPPING=1")
        self.post(StopRequested(reason=reason))

    def retire(self, reason: str) -> None:
        """Give up the lease at once, and shut down (rule 28.5)."""
        self.post(StopRequested(reason=reason, ends_lease=True))
        self.stop(reason)

    async def _run_incarnations(self) -> int:
        cause: EndCause = await self._start_adapters() or await self._run_incarnation(above=0)
        while isinstance(cause, BeginNewIncarnation):
            logger.warning("rejoining the cluster with a new incarnation: %s", cause.reason)
            cause = await self._run_incarnation(above=cause.incarnation_above)
        if isinstance(cause, Exit):
            return EXIT_DUPLICATE if cause.is_duplicate else 0
        if isinstance(cause, ForcedExit):
            return EXIT_FORCED
        await self._clean_up_after_bug(cause)
        return EXIT_BUG

    async def _start_adapters(self) -> EndCause | None:
        """Start all I/O components. Returns None, or the reason if the agent must exit."""
        self._disk.start()
        self._reader.start()
        await asyncio.to_thread(int)  # Starting a thread later would block the event loop.
        ports = self._ports
        return await self._run_steps(
            ("listen on the control socket", self._control.start),
            ("listen on the status socket", self._status_server.start),
            ("listen on the monitor socket", self._monitor_server.start),
            ("listen on the API socket", self._api_server.start),
            ("open the flight recorder", self._open_recorder),
            ("prepare the VIPs", ports.addresses.start),
            ("start the deadman", ports.deadman.start),
            ("start the service drivers", ports.services.start),
            ("start the fence device runner", ports.devices.start),
            ("open the heartbeat sockets", ports.transport.start),
            ("start the ZooKeeper client", ports.coordinator.start),
            ("start the probes", ports.probes.start),
            ("start the job scheduler", ports.jobs.start),
        )

    async def _run_incarnation(self, above: int) -> EndCause:
        """Clean up, start a new decision engine, run it until it ends, and return why it ended.

        The run gets a number (incarnation) greater than `above`.
        """
        self._ended = asyncio.get_running_loop().create_future()
        if cause := await self._run_steps(
            ("end the previous incarnation", self._drain_previous_engine),
            # Peers take the first heartbeat of an incarnation as the release of all earlier grants.
            # Leftovers would then run beside the next holder (rule 21.1).
            ("clean up leftover VIPs and services", self._clean_up),
            ("discard former configurations", self._config.prune_after_cleanup),
            ("start a new incarnation", partial(self._create_engine, above)),
        ):
            return cause
        self._loop.begin(self._engine)
        self._ports.services.repost_state()
        self._config.start()
        self._runtime.notify("READY=1")
        self._runtime.disable_automatic_gc()
        while not self._has_address and not self._ended.done():
            await asyncio.wait((self._ended,), timeout=ADDRESS_POLL_S)
            self._has_address = self._ports.transport.has_address()
            if self._has_address:
                self.post(NodeAddressFound(hardware_id=self._ports.transport.hardware_id()))
        return await self._ended

    async def _run_steps(self, *steps: tuple[str, Step]) -> EndCause | None:
        """Run startup steps in order. Returns None on success, or the cause of an early end."""
        for description, step in steps:
            if cause := await self._retry(description, step):
                return cause
        return None

    async def _retry(self, description: str, step: Step) -> EndCause | None:
        """Run a startup step until it succeeds. Returns None then, or the reason if the agent must
        exit.

        A step that raises OSError is retried indefinitely, because restarting the agent would not
        fix the error.
        """
        logged = ""
        while not self._stopping.is_set():
            attempt = asyncio.ensure_future(step())
            await self._wait_for(description, attempt)
            if self._ended.done():
                attempt.cancel()
                return self._ended.result()
            try:
                attempt.result()
            except OSError as error:
                self._startup_error = f"cannot {description}: {error}"
            else:
                self._startup_error = ""
                return None
            if self._startup_error != logged:
                logged = self._startup_error
                logger.error("%s; retrying every second", logged)
                self._runtime.notify(f"STATUS={logged}")
            self._report_progress()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RETRY_S):
                    await self._stopping.wait()
        return Exit()

    async def _wait_for(self, description: str, attempt: asyncio.Future[None]) -> None:
        """Wait until an attempt at a startup step finishes or the agent's current run is ended.

        An attempt that hangs ends the agent. systemd's timeouts are extended meanwhile, because a
        restart at this point would not make anything safer. The loop counts iterations instead of
        measuring time, so that a frozen process does not time out when it resumes.
        """
        timeout_s = (GRACE + self._max_service_time()) // SECOND
        for _ in range(timeout_s):
            done, _pending = await asyncio.wait(
                (attempt, self._ended), timeout=1, return_when=asyncio.FIRST_COMPLETED
            )
            if done:
                return
            self._report_progress()
        self._end(StepTimeoutError(f"cannot {description}: timed out after {timeout_s} s"))

    def _report_progress(self) -> None:
        """Keep systemd waiting for a step, unless the step has failed and is only being retried.

        `systemctl start` then fails after TimeoutStartSec=, and systemd starts the agent again.
        """
        if self._startup_error and not self._stopping.is_set():
            self._housekeeping.feed_systemd_watchdog()
        else:
            self._housekeeping.extend_systemd_timeout()

    def _serves_application_alone(self) -> bool:
        return self._config.current.independent_node == self._info.node

    def _max_service_time(self) -> Duration:
        spec = self._config.current.merged_spec
        return spec.prepare_timeout + max_service_time(spec)

    async def _open_recorder(self) -> None:
        await self._disk.call("open the flight recorder", self._recorder.open)

    async def _drain_previous_engine(self) -> None:
        """Wait for the results of all calls that the previous engine made.

        Fence actions are aborted instead. They can take minutes, and the next engine decides
        afresh which nodes to fence.
        """
        self._ports.devices.abort_all()
        if self._dispatcher.outstanding:
            emptied = asyncio.Event()
            self._dispatcher.outstanding.emptied = emptied.set
            await emptied.wait()

    async def _clean_up(self) -> None:
        ports = self._ports
        config = self._config.current
        cleanup = Cleanup(
            self._info.node,
            config.spec,
            config.merged_spec,
            addresses=ports.addresses,
            services=ports.services,
            store=ports.store,
            calls=self._calls,
        )
        await feed_watchdog_during(cleanup.run(), ports.watchdog)
        ports.watchdog.cleanup_done()

    async def _create_engine(self, above: int) -> None:
        store = self._ports.store
        incarnation = await self._disk.call(
            "save the incarnation", lambda: store.next_incarnation(above)
        )
        cluster_id, revision = store.revision()
        in_place = await self._restore_maintenance()
        config = self._config.current
        self._has_address = self._ports.transport.has_address()
        self._engine = Engine(
            config.spec,
            self._info.node,
            incarnation,
            time.monotonic_ns(),
            known_cluster=cluster_id,
            known_revision=revision,
            in_place=in_place,
            config_digest=config.record.digest,
            version=self._info.version,
            fresh_cluster_id=secrets.token_hex(8),
            boot=self._info.boot,
            hardware_id=self._ports.transport.hardware_id(),
            machine=self._info.machine,
            has_address=self._has_address,
        )

    async def _restore_maintenance(self) -> dict[GroupName, Epoch]:
        """Return the groups saved as in maintenance that may still run here (protocol rule 22).

        Each group maps to its epoch (fencing token). The saved state of the other groups is
        cleared, so that a later start does not mistake them for running.
        """
        store = self._ports.store
        spec = self._config.current.spec
        saved = store.maintenance()
        with_vip = {vip.group for vip in self._ports.diagnostics.kernel_addresses() if vip.present}
        in_place = {
            name: epoch
            for name, epoch in saved.items()
            if may_be_in_place(
                spec.group(name), has_address=name in with_vip, rebooted=store.rebooted
            )
        }
        for name in saved:
            if name not in in_place:
                await self._disk.call(
                    f"clear the maintenance state of {name}",
                    partial(store.save_maintenance, name, 0, on=False),
                )
        return in_place

    async def _clean_up_after_bug(self, error: Exception) -> None:
        logger.critical(
            "internal error in hamgr: %r; removing all VIPs, stopping all exclusive services "
            "and exiting",
            error,
            exc_info=error,
        )
        await self._ports.deadman.close()
        try:
            async with asyncio.timeout((GRACE + self._max_service_time()) / SECOND):
                await self._clean_up()
        except OSError as failure:
            logger.critical(
                "cleanup failed, so VIPs or services may still be active on this node: %s",
                str(failure) or "timed out",
            )

    async def _close(self) -> None:
        ports = self._ports
        await self._operations.close()
        await self._control.close()
        await self._status_server.close()
        await self._monitor_server.close()
        await self._api_server.close()
        self._config.close()
        await ports.probes.close()
        await ports.jobs.close()
        await ports.coordinator.close(CLOSE_S)
        await ports.services.close()
        await ports.devices.close()
        await ports.transport.close()
        await ports.deadman.close()
        await ports.watchdog.close()
        await ports.addresses.close()
        self._housekeeping.flush(time.monotonic_ns())
        await self._disk.close(CLOSE_S)
        await self._reader.close(0)

    def _intercept(self, event: Event) -> bool:
        self._dispatcher.outstanding.note_result(event)
        self._requests.observe(event)
        self._operations.observe(event)
        self._config.observe(event)
        return self._calls.resolve(event)

    def _perform(self, effect: Effect) -> None:
        self._dispatcher.perform(effect)

    def _record(self, now: Instant, event: Event, effects: list[Effect]) -> None:
        self._housekeeping.record(now, event, effects)
        self._timeline.observe(now, event, effects)
        if isinstance(event, RecordRead):
            self.plan_copy.remove_if_outdated()

    def _stalled(self, lateness: Duration) -> None:
        if lateness >= self._config.current.spec.timing.interval:
            self._ports.addresses.announce_again()

    def _end(self, cause: EndCause) -> None:
        """Stop the current engine for the given reason, and prevent any VIP from being added or
        renewed.
        """
        self._loop.end()
        self._ports.addresses.hold_until(0)
        if not self._ended.done():
            self._ended.set_result(cause)

    def _on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if isinstance(error, Exception):
            self._end(error)
        else:
            loop.default_exception_handler(context)

    def _install_signal_handlers(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._on_stop_signal, signal.Signals(number).name)
        loop.add_signal_handler(signal.SIGHUP, lambda: spawn(self._on_sighup()))

    def _on_stop_signal(self, name: str) -> None:
        """Shut down gracefully on the first signal, and exit immediately on the second."""
        if self._was_signalled:
            logger.warning("received %s during shutdown; exiting without waiting", name)
            self._end(ForcedExit())
        self._was_signalled = True
        self.stop(name)

    async def _on_sighup(self) -> None:
        await self._reload()

    async def _reload(self) -> tuple[ReloadNote, ...]:
        """Reload keys and secrets and check the local file. Logs and returns the results."""
        # During startup, systemd would take READY=1 for the end of the startup.
        is_ready = self._loop.engine is not None
        if is_ready:
            self._runtime.notify(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")
        try:
            notes = await self._reader.call("reload", self._ports.configurator.reload)
        except OSError as error:
            notes = (ReloadNote(ReloadCode.FAILED, f"cannot reload: {error}"),)
        for note in notes:
            logger.warning("%s", note.text)
        if is_ready:
            self._runtime.notify("READY=1")
        return notes

    def _status(self) -> AgentStatus:
        engine = self.current_engine()
        now = time.monotonic_ns()
        status = self._reporter.status(
            snapshot(engine, now) if engine is not None else None,
            stopping=self._stopping.is_set(),
            startup_error=self._startup_error,
            disk_error=self._disk.problem,
            worst_lateness=self._loop.worst_lateness,
        )
        return structs.replace(
            status, timeline=self._timeline.timeline(now), web=self._web_state.current()
        )

    async def _peer_statuses(self) -> dict[NodeName, str]:
        engine = self.current_engine()
        nodes = live_peers(engine, time.monotonic_ns()) if engine is not None else ()
        statuses = await self._ports.peer_status.fetch(nodes)
        return {node: status.decode(errors="replace") for node, status in statuses.items()}

    def _explain(self, group: GroupName, node: NodeName) -> Explanation:
        if (engine := self.current_engine()) is None:
            return Explanation(lines=("this node has not joined the cluster; see `hamgr status`",))
        if node and node not in (known.name for known in self._config.current.spec.nodes):
            return Explanation(lines=(f'no node is named "{node}"; see `hamgr status`',))
        return explain_group(engine, group, node, time.monotonic_ns())

    def _status_line(self, now: Instant) -> str:
        engine = self.current_engine()
        return status_line(snapshot(engine, now)) if engine is not None else "starting"
