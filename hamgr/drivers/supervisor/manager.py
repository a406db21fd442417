"""Routes service actions to their drivers. Implements the port `Services`."""

import asyncio
import logging
import os
import signal
import time
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from hamgr.adapters.attributes.replication import SharedAttributes
from hamgr.adapters.attributes.store import SCORE_PREFIX, Attributes, Lifetime
from hamgr.adapters.process import capabilities, cgroup
from hamgr.adapters.process.client import STARTING_ACTIONS, CommandRunner
from hamgr.control import Attribute, AttributesCommand
from hamgr.deadman import signal_marked
from hamgr.drivers import registry
from hamgr.drivers.base import ActionResult, Driver, DriverContext, internal_error
from hamgr.drivers.checks.instances import CloneInstances
from hamgr.drivers.checks.manager import CheckManager
from hamgr.drivers.checks.node_search import NodeSearch
from hamgr.drivers.checks.settings import PrimaryRun
from hamgr.drivers.context import LocalJobs, answer, poll_topology
from hamgr.drivers.draining import Draining
from hamgr.drivers.protocols import Database, Proxy
from hamgr.drivers.secrets import ServiceSecrets
from hamgr.drivers.settings import ACTIONS, DriversConfig, ServiceConfig, ServiceKey
from hamgr.drivers.supervisor.maintenance import MaintenanceMonitors, monitored_services
from hamgr.drivers.supervisor.outages import DatabaseOutages
from hamgr.drivers.supervisor.primaries import PrimaryRestarts, working_primary
from hamgr.drivers.supervisor.quiescing import Quiescing
from hamgr.drivers.supervisor.slow_starts import prolong
from hamgr.drivers.supervisor.steps import ActionSteps, check_uses, continuous_uses
from hamgr.files import make_room_for_start
from hamgr.model.database.backups import Task, TaskState
from hamgr.model.database.requests import (
    DatabaseRequest,
    MemberOperation,
    NotADatabaseError,
    PausePoolers,
    RequestRefusedError,
)
from hamgr.model.database.state import State
from hamgr.model.database.summary import OPERATION, MemberSummary, Summary
from hamgr.model.effects import NotifyReplicas, RunService
from hamgr.model.events import (
    AttributeChanged,
    Event,
    ServiceAnswered,
    ServiceChanged,
    ServiceProgressed,
)
from hamgr.model.topology import ClusterTopology, single_node_topology
from hamgr.model.types import CLIENTS, GroupName, NodeName, ObservedState, ServiceAction
from hamgr.ports import CheckStatus, Post, ServiceDetails

log = logging.getLogger(__name__)

PROGRESS_INTERVAL_S = 0.5
"""The engine learns of a service's progress at most this often, because each event costs an
evaluation and an entry in the flight recorder. It must be far less than `deadlines.GRACE`."""


class DriverError(OSError):
    """A driver cannot be created, configured or started.

    This is an OSError so that the agent treats it like the failure of any other adapter.
    """


def missing_capabilities(services: Iterable[ServiceConfig[Any]], node: NodeName) -> Iterator[str]:
    """Yield an error for each service of `node` that needs capabilities that this process lacks."""
    for service in services:
        if node in service.nodes:
            needed = registry.resolve(service.driver).capabilities(service.settings)
            if names := capabilities.missing(needed):
                yield (
                    f"service {service.name} of group {service.group} needs {', '.join(names)}, "
                    "which hamgr.service does not grant; install the drop-in hamgr.hooks.conf on "
                    "each node and restart the agents (docs/reference/systemd-units.md)"
                )


class DriverManager:
    """Owns one instance of each driver in use, and the node attributes that they share.

    Drivers may be third-party code. Their exceptions become a DriverError, a failed action or a log
    message, and never end the agent.
    """

    def __init__(
        self,
        node: NodeName,
        config: DriversConfig,
        post: Post,
        attributes: SharedAttributes,
        state_dir: Path,
        run_dir: Path,
        topology_changed: Callable[[float], Awaitable[None]] = poll_topology,
    ) -> None:
        """Create the drivers. Each gets its own subdirectory of `state_dir` and of `run_dir`.

        A driver that cannot be created or configured is reported by `start`.
        """
        self._node = node
        self._post = post
        self._attributes = attributes
        self._state_dir = state_dir
        self._run_dir = run_dir
        self._topology: Callable[[], ClusterTopology] = partial(single_node_topology, node)
        self.keys: tuple[bytes, ...] = (os.urandom(32),)
        """The cluster keys. Until they are set, no peer can verify what the drivers sign."""
        self.jobs: LocalJobs | None = None
        self._topology_changed = topology_changed
        self._cgroup_mount = mount = cgroup.mount_point()
        self._drivers: dict[str, Driver[Any]] = {}
        self._running: dict[int, str] = {}
        """The name of the driver of each action in progress, by `RunService.run`."""
        self._started_at: dict[int, float] = {}
        """The monotonic start time in seconds of each state-changing action in progress."""
        self._next_progress: dict[ServiceKey, float] = {}
        """The monotonic time in seconds from which a service's progress is posted again."""
        self._prolonging: dict[int, asyncio.Task[None]] = {}
        """The task that watches each start in progress."""
        self._secrets = ServiceSecrets()
        self._runner = CommandRunner(
            None if mount is None else mount / cgroup.current(), self._secrets.mask
        )
        instances = CloneInstances(node, attributes, self._current_topology)
        search = NodeSearch(node, attributes, self._current_topology)
        self.checks = CheckManager(config.cluster, node, post, self._runner, instances, search)
        self.checks.primary_of = self._primary_of
        self.checks.is_group_up = self._is_group_up
        self._restarts = PrimaryRestarts(self.checks, post)
        self._outages = DatabaseOutages(self._current_topology, self._summary)
        self.checks.is_excused = self._outages.excuses
        self.checks.sampler.lacks_database = self._outages.affects
        self._draining = Draining(node, attributes, self._current_topology)
        self.quiescing = Quiescing(
            node,
            self._current_topology,
            lambda service: self._drivers.get(self._driver_of.get(service, "")),
            post,
        )
        self._steps = ActionSteps(self.checks, self._draining, self._run_driver, self._on_event)
        self._monitors = MaintenanceMonitors(node, self._current_topology, self.run, self.cancel)
        self._unusable = self._configure_drivers(config)
        """The error of each driver that cannot run actions, by name."""
        forward_attribute_changes(node, attributes, post)

    def configure(self, config: DriversConfig) -> None:
        """Apply a configuration from the next action on. Call `start` if services were added.

        Raises DriverError, after restoring the previous configuration.
        """
        previous = self._config
        if errors := self._configure_drivers(config):
            self._restore(previous)
            raise next(iter(errors.values()))
        self._unusable = {}
        self._attributes.configure(config.node_attributes)

    async def switch_to(self, config: DriversConfig) -> None:
        """Configure and start the drivers. Raises OSError, after restoring the previous state."""
        previous = self._config
        self.configure(config)
        try:
            await self.start()
        except OSError:
            self._restore(previous)
            raise

    def set_topology_source(self, topology: Callable[[], ClusterTopology]) -> None:
        """Set the function that gives drivers and attributes their view of the cluster."""
        self._topology = topology
        self._attributes.online = lambda: topology().online
        self._attributes.reachable = lambda: topology().reachable

    async def start(self) -> None:
        """Prepare all drivers to run actions. Raises the OSError of the first driver that fails."""
        if self._unusable:
            self.configure(self._config)
        if errors := await self._start_drivers():
            raise next(iter(errors.values()))
        self.checks.start()
        self._monitors.start()
        self._restarts.start()

    async def start_usable(self) -> None:
        """Start the drivers that work. All actions of the others will fail with their error."""
        self._unusable |= await self._start_drivers()

    def run(self, effect: RunService) -> None:
        """Begin an action. Exactly one ServiceAnswered event follows."""
        if effect.service == CLIENTS:
            self.quiescing.run(effect)
            return
        name = self._running[effect.run] = self._driver_of[effect.group, effect.service]
        self._monitors.begin(effect)
        self._restarts.begin(effect)
        if name in self._unusable:
            self._fail(effect, ActionResult(ok=False, reason=str(self._unusable[name])))
            return
        if effect.action in ACTIONS:
            self._started_at[effect.run] = time.monotonic()
        if effect.action in STARTING_ACTIONS:
            make_room_for_start(self._run_dir)
        # Other actions run without a missing secret, because a stop must always be attempted.
        if effect.action in STARTING_ACTIONS and (
            missing := self._secrets.error(self._services[effect.group, effect.service])
        ):
            self._fail(effect, ActionResult(ok=False, state=ObservedState.ABSENT, reason=missing))
            return
        if effect.action is ServiceAction.START:
            key = effect.group, effect.service
            report = partial(self._drivers[name].report_progress, key)
            work = prolong(effect.timeout, partial(self.service_control_groups, *key), report)
            self._prolonging[effect.run] = asyncio.create_task(work)
        if not self._steps.begin(self._services[effect.group, effect.service], effect):
            self._run_driver(effect)

    def _run_driver(self, effect: RunService) -> None:
        try:
            self._drivers[self._running[effect.run]].run(effect)
        except Exception as error:
            self._fail(effect, internal_error(effect, error))

    def cancel(self, run: int) -> None:
        """Abort an action if it is still in progress."""
        self._steps.cancel(run)
        self.quiescing.cancel(run)
        name = self._running.get(run, "")
        if name in self._drivers:
            with _log_exception(name, "cancel an action"):
                self._drivers[name].cancel(run)

    def notify_replicas(self, effect: NotifyReplicas) -> None:
        """Notify all drivers that a group was promoted or demoted on another node."""
        for name, driver in self._drivers.items():
            if isinstance(driver, Database):
                with _log_exception(name, "notify its replicas"):
                    driver.notify(effect)

    def details(self) -> dict[GroupName, dict[str, ServiceDetails]]:
        """Return the details that the drivers have reported, by group and service."""
        result: dict[GroupName, dict[str, ServiceDetails]] = {}
        maintenance = {*self._topology().maintenance}
        for name, driver in self._drivers.items():
            with _log_exception(name, "report its details"):
                for (group, service), details in driver.details.items():
                    # A value that cannot be encoded must fail here, where the error is contained.
                    valid = msgspec.json.decode(msgspec.json.encode(details), type=ServiceDetails)
                    # Any text may quote a program's output. `isinstance` would also match enums.
                    texts = {
                        field: self._secrets.mask(value)
                        for field, value in asdict(valid).items()
                        if type(value) is str
                    }
                    result.setdefault(group, {})[service] = replace(valid, **texts)
                for (group, service), text in driver.worker_problems().items():
                    known = result.setdefault(group, {}).get(service, ServiceDetails())
                    result[group][service] = replace(known, warning=self._secrets.mask(text))
                for (group, service), config in driver.services.items():
                    if driver.has_old_settings(config):
                        known = result.setdefault(group, {}).get(service, ServiceDetails())
                        result[group][service] = replace(known, has_old_settings=True)
                    if group in maintenance and self._node in config.nodes:
                        known = result.setdefault(group, {}).get(service, ServiceDetails())
                        observed = ObservedState(driver.observed_state((group, service)))
                        result[group][service] = self._monitors.amend(
                            (group, service), replace(known, observed=observed)
                        )
        return result

    def check_statuses(self) -> tuple[CheckStatus, ...]:
        """Return the state of the health checks that are being sampled on this node."""
        return self.checks.statuses()

    def repost_state(self) -> None:
        """Report all scores, attributes and checks again, after this node has rejoined."""
        for name, driver in self._drivers.items():
            with _log_exception(name, "report its scores"):
                driver.replay_scores()
        replay_attributes(self._node, self._attributes, self._post)
        self.checks.repost_state()

    def attributes(self, request: AttributesCommand) -> tuple[Attribute, ...]:
        """Set the attribute that the request names, if any, and return all attributes of the node.

        Raises InvalidAttributeError.
        """
        if request.name:
            lifetime = Lifetime.REBOOT if request.reboot else Lifetime.FOREVER
            self._attributes.set(request.node, request.name, request.value, lifetime)
        return tuple(
            Attribute(name=name, value=value, kept=source)
            for name, value, source in self._attributes.listing(request.node)
        )

    def databases(self) -> dict[GroupName, dict[str, Summary]]:
        """Return the state of the replicated databases, by group and service."""
        result: dict[GroupName, dict[str, Summary]] = {}
        for group, service in self._driver_of:
            if summary := self._summary((group, service)):
                result.setdefault(group, {})[service] = summary
        return result

    def _summary(self, service: ServiceKey) -> Summary | None:
        name = self._driver_of.get(service, "")
        with _log_exception(name, "report its databases"):
            driver = self._drivers.get(name)
            if isinstance(driver, Database):
                return driver.summary(service)
        return None

    def _primary_of(self, group: GroupName) -> PrimaryRun | None:
        summaries = (self._summary(key) for key in self._driver_of if key[0] == group)
        return working_primary(self._topology().serving(group), filter(None, summaries))

    def _is_group_up(self, group: GroupName) -> bool:
        instances = self._topology().instances(group) or ()
        return any(each.up and each.node == self._node for each in instances)

    async def operate(
        self, group: GroupName, service: str, request: DatabaseRequest, node: NodeName
    ) -> TaskState | None:
        """Pass a request to a node's member of a database. Return the state if it is a task.

        Raises RequestRefusedError, or CommandError if the outcome is unknown.
        """
        driver = self._drivers.get(self._driver_of.get((group, service), ""))
        if driver is None:
            raise RequestRefusedError(f"group {group} has no service {service}")
        if isinstance(request, PausePoolers):
            await (self.quiescing.resume if request.is_over else self.quiescing.pause)(group)
            return None
        if not isinstance(driver, Database):
            raise NotADatabaseError((group, service))
        if isinstance(request, Task):
            return await driver.run_task((group, service), request, node)

        def primary() -> list[MemberSummary]:
            members = (self._summary((group, service)) or Summary()).members
            return [each for each in members if (each.node, each.state) == (node, State.PRIMARY)]

        begin = partial(driver.begin_operation, (group, service), request, node)
        if request is MemberOperation.RESTART and primary():
            await self.quiescing.restart(
                group, begin, lambda: all(OPERATION in each.details for each in primary())
            )
        else:
            await begin()
        return None

    def control_groups(self, group: GroupName) -> tuple[str, ...]:
        """Return the control groups of a group's services, relative to the cgroup2 mount point."""
        if self._cgroup_mount is None:
            return ()
        paths: list[str] = []
        for name, driver in self._drivers.items():
            with _log_exception(name, "list its control groups"):
                paths += driver.control_groups(group)
        return tuple(dict.fromkeys(paths))

    def service_control_groups(self, group: GroupName, service: str) -> list[Path]:
        """Return the directories of the control groups that contain one service's processes."""
        paths: list[Path] = []
        for name, driver in self._drivers.items():
            if self._cgroup_mount is not None and (group, service) in driver.services:
                with _log_exception(name, "list its control groups"):
                    own = driver.service_control_groups(group, service)
                    paths += (self._cgroup_mount / path for path in own)
        return paths

    def kill_obstacle(self, groups: Container[GroupName]) -> str | None:
        """Return the reason why services of these groups could not be killed, or None."""
        for name, driver in self._drivers.items():
            if any(service.group in groups for service in driver.services.values()):
                with _log_exception(name, "check its control groups"):
                    if reason := cgroup.kill_obstacle(self._cgroup_mount) or driver.kill_obstacle():
                        return reason
        return None

    def kill(self, group: GroupName) -> None:
        """Kill all processes of a group's services."""
        if self._cgroup_mount is None:
            return
        paths = [str(self._cgroup_mount / path) for path in self.control_groups(group)]
        for path in paths:
            kill_file = Path(path, "cgroup.kill")
            if kill_file.exists():
                log.warning(
                    "group %s did not stop in time; killing all processes in %s",
                    group,
                    kill_file.parent,
                )
                kill_file.write_text("1")
        for pid in filter(None, signal_marked(paths, signal.SIGKILL)):
            log.warning("group %s did not stop in time; killed process %d in a session", group, pid)

    async def close(self) -> None:
        """Abort all actions in progress and write the attributes to disk."""

        async def close_driver(name: str) -> None:
            with _log_exception(name, "shut down"):
                await self._drivers[name].close()

        for task in self._prolonging.values():
            task.cancel()
        self._monitors.close()
        self._restarts.close()
        self._secrets.close()
        self.quiescing.close()
        await asyncio.gather(self._steps.close(), self.checks.close())
        await asyncio.gather(*map(close_driver, self._drivers))
        self._runner.users = 1  # A faulty driver may not have closed the runner.
        await self._runner.close()
        await self._attributes.close()

    def _configure_drivers(self, config: DriversConfig) -> dict[str, OSError]:
        """Create and configure the drivers. Return the errors of those in use, by name."""
        self._config = config
        self._runner.slowness = config.slowness
        self._services = {service.key: service for service in config.services}
        self._driver_of = {service.key: service.driver for service in config.services}
        self._outages.configure(config)
        self._draining.configure(config.services)
        self.quiescing.configure(config.services)
        local = self._local_services()
        self._restarts.configure(local)
        self.checks.configure(
            config.checks,
            [use for service in local for use in continuous_uses(service)],
            [use for service in local for use in check_uses(service, service.ready_checks)],
        )
        services = registry.by_driver(config.services)
        errors: dict[str, OSError] = {}
        monitored: list[ServiceConfig[Any]] = []
        # A driver without services is kept, because it may still have actions in progress.
        for name in dict.fromkeys((*self._drivers, *services)):
            with self._collect_error(name, "load its configuration", errors):
                if name not in self._drivers:
                    context = self._context(config.cluster, name)
                    self._drivers[name] = registry.resolve(name)(context)
                    self._runner.users += 1
                self._drivers[name].configure(services.get(name, ()))
                monitored += monitored_services(self._drivers[name])
        self._monitors.configure(monitored)
        return errors

    def _local_services(self) -> list[ServiceConfig[Any]]:
        return [service for service in self._config.services if self._node in service.nodes]

    async def _start_drivers(self) -> dict[str, OSError]:
        """Start the configured drivers. Return the errors of those in use, by name."""
        await self._secrets.load(self._config.services)
        errors: dict[str, OSError] = {}
        for name, driver in list(self._drivers.items()):
            if name not in self._unusable:
                with self._collect_error(name, "start", errors):
                    for error in missing_capabilities(driver.services.values(), self._node):
                        raise DriverError(error)
                    await driver.start()
        return errors

    @contextmanager
    def _collect_error(
        self, name: str, activity: str, errors: dict[str, OSError]
    ) -> Iterator[None]:
        """Catch a driver's exception and store it in `errors` if a service uses the driver."""
        try:
            yield
        except Exception as error:
            message = registry.describe_exception(name, activity, error)
            if name not in self._driver_of.values():
                log.debug("%s", message)
            elif isinstance(error, OSError):
                errors[name] = error
            else:
                errors[name] = DriverError(message)

    def _restore(self, config: DriversConfig) -> None:
        for error in self._configure_drivers(config).values():
            log.error("cannot restore the previous configuration of a driver: %s", error)
        self._attributes.configure(config.node_attributes)

    def _fail(self, effect: RunService, result: ActionResult) -> None:
        """Report a failed action after `run` has returned, unless the driver has reported it."""

        def report() -> None:
            if effect.run in self._running:
                self._on_event(answer(effect, result))

        asyncio.get_running_loop().call_soon(report)

    def _context(self, cluster: str, driver: str) -> DriverContext:
        return DriverContext(
            cluster=cluster,
            node=self._node,
            post=self._on_event,
            attributes=self._attributes,
            topology=self._current_topology,
            topology_changed=self._topology_changed,
            runner=self._runner,
            secrets=self._secrets,
            cluster_keys=lambda: self.keys,
            summary=self._summary,
            scheduler=lambda: self.jobs,
            state_dir=self._state_dir / driver,
            run_dir=self._run_dir / driver,
        )

    def _current_topology(self) -> ClusterTopology:
        return self._topology()

    def _is_excused(self, event: ServiceAnswered) -> bool:
        """Return whether a running service may have failed its monitor because of a database."""
        driver = self._drivers.get(self._driver_of.get((event.group, event.service), ""))
        return (
            event.action is ServiceAction.MONITOR
            and not (event.ok or isinstance(driver, Proxy))
            # No outage explains a wrong role, and a replica that is promoted is a second primary.
            and event.found in (ObservedState.UNKNOWN, ObservedState.FAILED)
            and self._outages.excuses(event.group, event.service)
        )

    def _on_event(self, event: Event) -> None:
        if isinstance(event, ServiceChanged):
            self._steps.notice_change(event)
        elif isinstance(event, ServiceProgressed):
            self._steps.notice_progress(event)
            service = (event.group, event.service)
            now = time.monotonic()
            if now < self._next_progress.get(service, now):
                return
            self._next_progress[service] = now + PROGRESS_INTERVAL_S
        elif isinstance(event, ServiceAnswered):
            if self._steps.take_answer(event):
                return
            self._running.pop(event.run, None)
            if task := self._prolonging.pop(event.run, None):
                task.cancel()
            event = replace(event, reason=self._secrets.mask(event.reason))
            if self._monitors.take_answer(event):
                return
            if self._is_excused(event):
                event = replace(event, ok=True, found=ObservedState.UNKNOWN)
            if (started_at := self._started_at.pop(event.run, None)) is not None:
                log.info(
                    "%s: %s of service %s %s after %.3f s",
                    event.group,
                    event.action,
                    event.service,
                    "succeeded" if event.ok else "failed",
                    time.monotonic() - started_at,
                )
        self._post(event)


@contextmanager
def _log_exception(driver: str, activity: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        log.exception("%s", registry.describe_exception(driver, activity, error))


def forward_attribute_changes(node: NodeName, attributes: Attributes, post: Post) -> None:
    """Post AttributeChanged whenever an attribute of `node` changes.

    Promotion scores are excluded, because drivers report them as ServiceScored.
    """

    def on_change(owner: NodeName, name: str, value: str | None) -> None:
        if owner == node and not name.startswith(SCORE_PREFIX):
            post(AttributeChanged(name=name, value=value))

    attributes.listen(on_change)


def replay_attributes(node: NodeName, attributes: Attributes, post: Post) -> None:
    """Post AttributeChanged for every attribute that `node` currently has."""
    for name, value in attributes.of(node).items():
        post(AttributeChanged(name=name, value=value))
