"""Runs the actions of OCF resource agents.

Resource agents get the environment that Pacemaker would give them, plus the HAMGR_* variables.
Pacemaker commands that they call, such as crm_attribute, are emulated (see `shims`). Promotion
scores that they set are posted as ServiceScored.

A promotable service with `notify` is notified before and after its own actions, within the action's
timeout. As in Pacemaker, a stopped instance gets no notification, so there is none before a start
or after a stop. Promotions and demotions on other nodes are notified only once they are complete
(see `notifications`). For a promotion, the driver then sends both the pre- and the
post-notification, because resource agents rely on both.
"""

import asyncio
import logging
import re
import time
from collections.abc import Hashable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from hamgr.adapters.attributes.store import CLUSTER, INFINITY, SCORE_PREFIX, Lifetime, parse_score
from hamgr.adapters.process.capabilities import Capability
from hamgr.adapters.process.client import STARTING_ACTIONS, CommandResult
from hamgr.drivers import escapes
from hamgr.drivers.base import ActionResult, Driver, DriverContext, internal_error
from hamgr.drivers.context import AGENT_STOPPING, CANCELLED
from hamgr.drivers.installation import is_missing
from hamgr.drivers.ocf import checks, crashes
from hamgr.drivers.ocf.agent import (
    DEFAULT_MONITOR,
    OCF_ROOT,
    OcfService,
    OcfSettings,
    ResourceAgent,
    instance_name,
    resource_agent,
)
from hamgr.drivers.ocf.catalogue import AgentCatalogue
from hamgr.drivers.ocf.commands import CommandHandler
from hamgr.drivers.ocf.environment import RSCTMP, AgentCall, OcfPaths, environment
from hamgr.drivers.ocf.notifications import (
    NOTIFY_TIMEOUT_S,
    PROMOTED,
    NotificationMarkers,
    NotificationQueue,
)
from hamgr.drivers.ocf.privileges import needed_capabilities
from hamgr.drivers.ocf.results import NOT_RUNNING, AgentResult, interpret
from hamgr.drivers.ocf.shims import ShimServer
from hamgr.drivers.ocf.start_parameters import StartParameters
from hamgr.drivers.protocols import ChangeTest, Database
from hamgr.drivers.settings import Diagnosis, Rehearsed, ServiceKey
from hamgr.model.database.requests import MemberOperation, NotADatabaseError
from hamgr.model.database.summary import Summary
from hamgr.model.effects import NotifyReplicas, RunService
from hamgr.model.events import AttributeDampened
from hamgr.model.topology import ClusterTopology, ServiceLocations
from hamgr.model.types import (
    SECOND,
    NodeName,
    ObservedState,
    ServiceAction,
)
from hamgr.options.issues import Issues

log = logging.getLogger(__name__)

_SYSTEM_FILE = re.compile(r"/(usr|etc)/[\w./+-]+")

PREEMPT_AFTER_S = 2.0
"""How long a state-changing action waits for a running notification before killing it. A probe or
monitor waits for half of its timeout instead, because it is less urgent than the notification."""
ACCEPTED_SHOWN_S = 120.0
"""How long `hamgr database accept-loss` can watch the instances afterwards."""
_PRE_NOTIFIED = ("stop", "promote", "demote")
_POST_NOTIFIED = ("start", "promote", "demote")
_STATE_AFTER = {
    "start": ObservedState.STARTED,
    "demote": ObservedState.STARTED,
    "promote": ObservedState.PROMOTED,
    "stop": ObservedState.STOPPED,
}
_RUNNING = (ObservedState.STARTED, ObservedState.PROMOTED)


class OcfDriver(Driver[OcfSettings], Database[OcfSettings], ChangeTest[OcfSettings]):
    """Manages services through their OCF resource agents."""

    settings_type = OcfSettings
    immutable_keys = ("agent",)
    default_monitor = DEFAULT_MONITOR
    supports_promotion = True

    @classmethod
    def validate(cls, services: Sequence[OcfService], issues: Issues) -> None:
        """Report invalid settings, and services whose instance names collide."""
        checks.validate(services, issues)

    @classmethod
    def identity(cls, settings: OcfSettings) -> Hashable | None:
        """Identify a service by its agent and parameters. Without parameters it has no identity."""
        if not settings.parameters:
            return None
        return (settings.agent, *sorted(settings.parameters.items()))

    @classmethod
    def rehearse(cls, service: OcfService, directory: Path) -> Rehearsed:
        """Look for the system's files that the parameters name.

        `validate-all` is not run, because it fails on a node that has not mounted the data.
        """
        settings = service.settings
        missing = [
            Diagnosis(service.key, f"parameters.{name}", f"{value} does not exist", "install it")
            for name, value in settings.parameters.items()
            if _SYSTEM_FILE.fullmatch(str(value)) and is_missing(str(value))
        ]
        program = Path(OCF_ROOT, "resource.d", *settings.agent.split(":")[1:])
        return Rehearsed(start=missing, files=[str(program)])

    @classmethod
    def survives_kill(cls, settings: OcfSettings) -> bool:
        """Return whether the agent starts a container or a virtual machine through a manager."""
        return settings.agent.rpartition(":")[2] in escapes.RESOURCE_AGENTS

    @classmethod
    def describe_change(cls, old: OcfSettings, new: OcfSettings) -> Iterator[str]:
        """Explain when changed parameters take effect."""
        if old.parameters != new.parameters:
            yield (
                "the service is not restarted; the changed parameters apply at once if the "
                "resource agent finds the running service with them, otherwise from the next start"
            )

    @classmethod
    def missing_prerequisites(cls, services: Sequence[OcfService]) -> Iterator[Diagnosis]:
        """Yield the errors of `diagnose`, without its warnings."""
        return (diagnosis for diagnosis in cls.diagnose(services) if diagnosis.is_error)

    @classmethod
    def diagnose(cls, services: Sequence[OcfService]) -> Iterator[Diagnosis]:
        """Compare each service with the metadata of the installed resource agent."""
        return checks.diagnose(services, AgentCatalogue())

    @classmethod
    def capabilities(cls, settings: OcfSettings) -> frozenset[Capability]:
        """Return the capabilities that the resource agent is known to need."""
        return needed_capabilities(settings.agent)

    @classmethod
    def is_monitored_in_maintenance(cls, service: OcfService) -> bool:
        """Return the setting. By default, no monitor may repair a database's replication."""
        setting = service.settings.monitor_in_maintenance
        return not service.promotable if setting is None else setting

    def __init__(self, context: DriverContext, *, root: Path = OCF_ROOT) -> None:
        """Create the driver. Its files are in `context.run_dir`, so no action waits for a disk."""
        super().__init__(context)
        self._node = context.node
        self._attributes = context.attributes
        self._agents: dict[ServiceKey, ResourceAgent] = {}
        self._local_states: dict[ServiceKey, ObservedState] = {}
        """The result of the last local action, which is more recent than the cluster topology."""
        self._cannot_run: dict[ServiceKey, str] = {}
        """Services that cannot run on this node according to their last probe, with the reason."""
        self._guards: dict[ServiceKey, crashes.CrashGuard] = {}
        self._shown_until: dict[ServiceKey, float] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._commands: dict[int, int] = {}
        """The runner's command number for each action in progress, by `RunService.run`."""
        self._aborted: dict[int, str] = {}
        """Aborted actions, which must not start further commands, with the reason."""
        self._start_parameters = StartParameters(context.run_dir)
        self._unmatched_parameters: dict[str, Mapping[str, str]] = {}
        """New parameters with which a probe did not find the running instance. Monitors do not
        repeat that probe, because some resource agents reset their state when they are probed."""
        self._markers = NotificationMarkers(self._node, self._attributes)
        self._notifications = NotificationQueue(
            self._notify_remote_change, self._kill_notification, self._markers.is_ready
        )
        self._notification_commands: dict[ServiceKey, int] = {}
        """The runner's command number for each running notification about another node."""
        handler = CommandHandler(
            self._node,
            self._attributes,
            self._topology,
            lambda: self._agents,
            lambda name, delay: context.post(AttributeDampened(name=name, delay=delay)),
        )
        self._shims = ShimServer(context.run_dir, handler, self._attributes.unpublished)
        self._paths = OcfPaths(self._node, self._shims.commands, self._shims.socket, root)
        self._attributes.listen(self._on_attribute_changed)

    def configure(self, services: Sequence[OcfService]) -> None:
        """Replace the services.

        A running instance that only its old parameters can find keeps them until it is stopped.
        """
        super().configure(services)
        self._agents = {service.key: resource_agent(service) for service in services}
        self._guards = {
            service.key: crashes.CrashGuard(service, self._attributes)
            for service in services
            if crashes.is_guarded(service)
        }

    async def start(self) -> None:
        """Install the emulated commands and start the command runner. Raises OSError."""
        if self.services:
            _create_rsctmp()
            await self._shims.start()
        await super().start()

    def run(self, effect: RunService) -> None:
        """Start an action and its notifications."""
        agent = self._agents.get((effect.group, effect.service))
        if agent is None:
            result = ActionResult(ok=False, reason="no resource agent is configured")
            asyncio.get_running_loop().call_soon(self.finish, effect, result)
            return
        self._tasks[effect.run] = asyncio.create_task(self._run_and_finish(effect, agent))

    def cancel(self, run: int) -> None:
        """Kill the current command of an action, including its process group, and skip the rest."""
        if run in self._tasks:
            self._aborted[run] = CANCELLED
        if run in self._commands:
            self.context.runner.cancel(self._commands[run])

    def notify(self, effect: NotifyReplicas) -> None:
        """Queue a notification for each local replica of the group that has not received it."""
        for (group, name), agent in self._agents.items():
            if (
                group == effect.group
                and agent.promotable
                and agent.notify
                and not self._markers.is_notified((group, name), effect)
            ):
                self._notifications.add((group, name), effect)

    def summary(self, service: ServiceKey) -> Summary | None:
        """Return the state of the instances while a crash needs an operator's decision."""
        if service not in self._guards:
            return None
        summary = self._guards[service].summarize(self._topology())
        is_watched = time.monotonic() < self._shown_until.get(service, 0)
        return summary if summary.obstacle or is_watched else None

    async def begin_operation(
        self, service: ServiceKey, operation: MemberOperation, node: NodeName
    ) -> None:
        """Accept the loss of data on a crashed instance. Raises RequestRefusedError."""
        if service not in self._guards or operation is not MemberOperation.ACCEPT_LOSS:
            raise NotADatabaseError(service)
        self._shown_until[service] = time.monotonic() + ACCEPTED_SHOWN_S
        self._guards[service].accept_loss(node, self._topology())

    def replay_scores(self) -> None:
        """Post the score of every service, computed from the current attributes."""
        for key in self._agents:
            self._post_score(key)

    async def close(self) -> None:
        """Kill all running commands, report their actions as failed, and stop the shim server."""
        self._aborted = dict.fromkeys(self._tasks, AGENT_STOPPING)
        self._notifications.close()
        await super().close()
        await self._notifications.wait_idle()
        await asyncio.gather(*self._tasks.values())
        await self._shims.close()

    # ---- Actions

    async def _run_and_finish(self, effect: RunService, agent: ResourceAgent) -> None:
        try:
            outcome = await self._run_action(effect, agent)
            self._record_result(effect, outcome)
            result = ActionResult(outcome.ok, outcome.state, outcome.reason)
        except Exception as error:  # a driver bug must fail the action, not the agent
            result = internal_error(effect, error)
        self._notifications.resume((effect.group, effect.service))
        del self._tasks[effect.run]
        self._aborted.pop(effect.run, None)
        self.finish(effect, result)

    async def _run_action(self, effect: RunService, agent: ResourceAgent) -> AgentResult:
        """Run one action together with its pre- and post-notifications."""
        key = (effect.group, effect.service)
        instance = instance_name(*key)
        timeout_s = effect.timeout / SECOND
        deadline = asyncio.get_running_loop().time() + timeout_s
        is_check = effect.action in (ServiceAction.PROBE, ServiceAction.MONITOR)
        wait_s = timeout_s / 2 if is_check else min(timeout_s / 2, PREEMPT_AFTER_S)
        await self._notifications.pause(key, wait_s, requeue=is_check)
        if effect.action == ServiceAction.PROMOTE and (obstacle := self._crash_obstacle(key)):
            return AgentResult(ok=False, state=ObservedState.STARTED, reason=obstacle)

        if effect.action == ServiceAction.START:
            self._start_parameters.save(instance, agent.parameters)
        else:
            agent = await self._with_effective_parameters(effect, agent, deadline)
        if effect.action == ServiceAction.PROMOTE:
            self._notifications.discard(key)
        elif effect.action == ServiceAction.START and agent.promotable:

            def primaries() -> tuple[NodeName, ...]:
                return self._topology().locate(*key).promoted

            if agent.notify:
                await self._markers.wait_for_primary(key, primaries, timeout_s / 4)
            self._markers.record_start(key, primaries())

        notifies = agent.promotable and agent.notify
        if notifies and effect.action in _PRE_NOTIFIED:
            await self._notify_local_change(effect, agent, "pre", deadline)
        # In OCF, a probe is a monitor with an interval of 0.
        action = "monitor" if is_check else effect.action
        interval = agent.interval if effect.action == ServiceAction.MONITOR else 0
        call = AgentCall(agent, instance, action, effect.timeout, interval)
        sources = self._sources(key)
        command = await self._call(effect, call, deadline)
        result = interpret(effect.action, command, agent.promotable, effect.active)
        self._record_condition(effect, command, result, sources)

        if result.ok and notifies and effect.action in _POST_NOTIFIED:
            await self._notify_local_change(effect, agent, "post", deadline)
        if result.ok and notifies and effect.action == ServiceAction.PROMOTE:
            self._markers.record_promotion(key, effect.epoch)
        if result.ok and effect.action == ServiceAction.STOP:
            self._start_parameters.save(instance, None)
        return result

    async def _with_effective_parameters(
        self, effect: RunService, agent: ResourceAgent, deadline: float
    ) -> ResourceAgent:
        """Return the agent with the parameters that find the running instance.

        The parameters may have changed since the start. The old ones are dropped only if the new
        ones find the instance, or if the instance is certainly stopped.
        """
        instance = instance_name(effect.group, effect.service)
        old_parameters = self._start_parameters.get(instance)
        if old_parameters is None or old_parameters == agent.parameters:
            return agent
        old_agent = replace(agent, parameters=old_parameters)
        unmatched = self._unmatched_parameters.get(instance)
        if effect.action == ServiceAction.MONITOR and unmatched == agent.parameters:
            return old_agent

        async def probe(variant: ResourceAgent) -> ObservedState:
            call = AgentCall(variant, instance, "monitor", effect.timeout)
            command = await self._call(effect, call, deadline)
            return interpret("probe", command, agent.promotable, effect.active).state

        new_state = await probe(agent)
        old_state = await probe(old_agent)
        if new_state not in _RUNNING and old_state is not ObservedState.STOPPED:
            self._unmatched_parameters[instance] = agent.parameters
            return old_agent
        self._start_parameters.save(
            instance, None if new_state is ObservedState.STOPPED else agent.parameters
        )
        return agent

    async def _call(self, effect: RunService, call: AgentCall, deadline: float) -> CommandResult:
        """Call the resource agent as part of an action, unless the action has been aborted."""
        if effect.run in self._aborted:
            return CommandResult(None, self._aborted[effect.run])
        topology = self._topology()
        locations = topology.locate(effect.group, effect.service)
        self._commands[effect.run], finished = self._spawn(
            effect, call, deadline, topology, locations
        )
        try:
            return await finished
        finally:
            del self._commands[effect.run]

    def _spawn(
        self,
        effect: RunService,
        call: AgentCall,
        deadline: float,
        topology: ClusterTopology,
        locations: ServiceLocations,
    ) -> "tuple[int, asyncio.Future[CommandResult]]":
        """Start the resource agent. Return the command number and a future for its result."""
        loop = asyncio.get_running_loop()
        finished: asyncio.Future[CommandResult] = loop.create_future()
        if service := self.services.get((effect.group, effect.service)):
            # Secrets are added last, so that they are not saved with the start parameters.
            parameters = {**call.agent.parameters, **self.context.secrets.values(service)}
            call = call._replace(agent=replace(call.agent, parameters=parameters))
        number = self.context.runner.start(
            (str(call.agent.path(self._paths.root)), call.action),
            self.context.environment(effect) | environment(call, self._paths, topology, locations),
            max(0.0, round(deadline - loop.time(), 2)),
            partial(_resolve, finished),
            group=effect.group if call.action in STARTING_ACTIONS else "",
            repeatable=call.action not in STARTING_ACTIONS,
            reported_timeout_s=call.timeout / SECOND,
        )
        return number, finished

    # ---- Notifications

    async def _notify_local_change(
        self, effect: RunService, agent: ResourceAgent, phase: str, deadline: float
    ) -> None:
        """Send the "pre" or "post" notification of a local action.

        A pre-notification may use half of the remaining time. As in Pacemaker, a failed
        notification does not affect the action.
        """
        now = asyncio.get_running_loop().time()
        until = now + (deadline - now) / 2 if phase == "pre" else deadline
        call = AgentCall(
            agent,
            instance_name(effect.group, effect.service),
            "notify",
            round((until - now) * SECOND),
            notify=(phase, effect.action),
        )
        result = await self._call(effect, call, until)
        if not result.ok:
            log.warning(
                "%s-%s notification of service %s in group %s failed: %s",
                phase,
                effect.action,
                effect.service,
                effect.group,
                result.reason,
            )

    async def _notify_remote_change(self, key: ServiceKey, effect: NotifyReplicas) -> None:
        """Notify a service of a promotion or demotion elsewhere, if it runs here as a replica."""
        agent = self._agents.get(key)
        if agent is None or self._local_states.get(key) is not ObservedState.STARTED:
            return
        deadline = asyncio.get_running_loop().time() + NOTIFY_TIMEOUT_S
        for phase in ("pre", "post") if effect.action == ServiceAction.PROMOTE else ("post",):
            self._notification_commands[key], finished = self._spawn_notification(
                key, agent, effect, phase, deadline
            )
            result = await finished
            if not result.ok:
                log.warning(
                    "service %s in group %s could not be notified of the %s on %s: %s",
                    key[1],
                    key[0],
                    effect.action,
                    effect.node,
                    result.reason,
                )
            preempted = self._notification_commands.pop(key, None) is None
            if preempted or result.abort_reason:
                return
            if result.ok and phase == "post":
                self._markers.record_notification(key, effect)
                if effect.action == ServiceAction.PROMOTE and effect.node in self._sources(key):
                    self._guards[key].record_following(self._node)

    def _spawn_notification(
        self,
        key: ServiceKey,
        agent: ResourceAgent,
        effect: NotifyReplicas,
        phase: str,
        deadline: float,
    ) -> "tuple[int, asyncio.Future[CommandResult]]":
        call = AgentCall(
            agent,
            instance_name(*key),
            "notify",
            round(NOTIFY_TIMEOUT_S * SECOND),
            notify=(phase, effect.action),
            subject=effect.node,
        )
        action = RunService(
            run=0,
            group=key[0],
            service=key[1],
            action=ServiceAction.NOTIFY,
            active=False,
            epoch=effect.epoch,
            timeout=call.timeout,
            target=effect.node,
        )
        # As in Pacemaker, the lists of instances describe the state before the change.
        previous_state = (
            ObservedState.STARTED
            if effect.action == ServiceAction.PROMOTE
            else ObservedState.PROMOTED
        )
        topology = self._topology()
        locations = _with_state(topology.locate(*key), effect.node, previous_state)
        return self._spawn(action, call, deadline, topology, locations)

    def _kill_notification(self, key: ServiceKey) -> None:
        if key in self._notification_commands:
            self.context.runner.cancel(self._notification_commands.pop(key))

    # ---- Local state and scores

    def _record_result(self, effect: RunService, result: AgentResult) -> None:
        key = (effect.group, effect.service)
        state = result.state
        if result.ok and state is ObservedState.UNKNOWN:
            state = _STATE_AFTER.get(effect.action, ObservedState.UNKNOWN)
        if state not in (ObservedState.UNKNOWN, ObservedState.ABSENT):
            self._local_states[key] = state
        # A successful start overrides a failed probe: an earlier service of the group may have
        # provided what was missing.
        if result.ok and (effect.action == ServiceAction.PROBE or state in _RUNNING):
            previous = self._cannot_run.pop(key, "")
            if result.cannot_run:
                self._cannot_run[key] = result.reason
            if previous != self._cannot_run.get(key, ""):
                self._post_score(key)
        # The obstacle also depends on where instances run, of which the driver is not notified.
        last = self._scores.get(key)
        if last and key in self._agents and (last.score, last.reason) != self._score(key):
            self._post_score(key)

    def _sources(self, key: ServiceKey) -> set[NodeName]:
        """Return the other nodes' primaries that a guarded replica has been told to follow."""
        if key not in self._guards or self._notifications.is_pending(key):
            return set()
        return self._guards[key].primaries(self._topology()) - {self._node}

    def _record_condition(
        self,
        effect: RunService,
        command: CommandResult,
        result: AgentResult,
        sources: set[NodeName],
    ) -> None:
        """Update the crash guard after an action. `sources` is from before the action."""
        key = (effect.group, effect.service)
        if key not in self._guards or effect.run in self._aborted:
            return
        state = _STATE_AFTER.get(effect.action, result.state)
        if command.code == NOT_RUNNING:
            state = ObservedState.STOPPED
        if result.ok and state is ObservedState.STARTED and sources & self._sources(key):
            self._guards[key].record_following(self._node)
        else:
            self._guards[key].record_action(self._node, effect.action, result.ok, state)

    def _crash_obstacle(self, key: ServiceKey) -> str:
        """Return why the local replica must not be promoted after a crash, or ""."""
        if key not in self._guards or self._local_states.get(key) is not ObservedState.STARTED:
            return ""  # A primary keeps its score after a failed monitor, which may be tolerated.
        return self._guards[key].obstacle(self._node, self._topology().online)

    def _topology(self) -> ClusterTopology:
        """Return the cluster topology, corrected by the results of local actions."""
        topology = self.context.topology()
        return replace(
            topology,
            locate=lambda *key: _with_state(
                self._guards[key].locate(topology)
                if key in self._guards
                else topology.locate(*key),
                self._node,
                self._local_states.get(key),
            ),
        )

    def _on_attribute_changed(self, node: NodeName, name: str, value: str | None) -> None:
        for key in self._agents:
            if node == CLUSTER and name == instance_name(*key) + PROMOTED:
                self._notifications.recheck(key)
            elif (node == self._node and name == SCORE_PREFIX + instance_name(*key)) or (
                node == CLUSTER and name.startswith(instance_name(*key) + crashes.INFIX)
            ):
                self._post_score(key)

    def _post_score(self, key: ServiceKey) -> None:
        if key in self._agents:
            self.report_score(key, *self._score(key))

    def _score(self, key: ServiceKey) -> tuple[int, str]:
        """Return this node's score for a service, and the reason if the number needs one."""
        if key in self._cannot_run:
            return -INFINITY, self._cannot_run[key]
        if obstacle := self._crash_obstacle(key):
            return -1, obstacle
        name = SCORE_PREFIX + instance_name(*key)
        values = (self._attributes.get(self._node, name, lifetime) for lifetime in Lifetime)
        value = next((value for value in values if value is not None), None)
        if value is None and self._agents[key].promotable:
            # Pacemaker does not promote a replica without a score either.
            return -1, "the resource agent has not set a promotion score"
        if value is None:
            return 0, ""
        try:
            return parse_score(value), ""
        except ValueError:
            return -INFINITY, f"promotion score {value!r} is not a number"


def _create_rsctmp() -> None:
    """Create HA_RSCTMP, which resource agents assume to exist. It is on a tmpfs."""
    Path(RSCTMP).mkdir(mode=0o1755, parents=True, exist_ok=True)


def _resolve(future: "asyncio.Future[CommandResult]", result: CommandResult) -> None:
    if not future.done():
        future.set_result(result)


def _with_state(
    locations: ServiceLocations, node: NodeName, state: ObservedState | None
) -> ServiceLocations:
    """Return `locations` with one node set to the given state. None leaves them unchanged."""
    if state is None:
        return locations
    promoted = tuple(other for other in locations.promoted if other != node)
    unpromoted = tuple(other for other in locations.unpromoted if other != node)
    if state is ObservedState.PROMOTED:
        promoted = (*promoted, node)
    elif state in (ObservedState.STARTED, ObservedState.FAILED):
        unpromoted = (*unpromoted, node)
    return replace(locations, promoted=promoted, unpromoted=unpromoted)
