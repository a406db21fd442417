"""The driver "ocf": a service whose actions an OCF resource agent carries out. Port Services.

Agents are run by the small process beside the agent (see `runs`), in the environment that
Pacemaker would give them, with its commands (crm_attribute and the like) answered by hamgr (see
`shims`); what hooks are told (HAMGR_EPOCH and so on) they are told besides. Promotion scores that
agents set are posted as ServiceScored.

A promotable service with `notify` is told of its own changes before and after them, in order and
within the action's timeout, as Pacemaker does it: a start only after, a stop only before, since
what does not run is not told anything. Of what became of the other nodes' replicas it is told
afterwards (`tell`, see `telling`); of a promotion also what Pacemaker tells before it, since agents
count on having heard both.
"""

import asyncio
import logging
import re
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from hamgr.adapters.process.client import STARTING_ACTIONS, CommandResult, CommandRunner
from hamgr.attributes.store import (
    CLUSTER,
    INFINITY,
    SCORE_PREFIX,
    Attributes,
    Lifetime,
    parse_score,
)
from hamgr.drivers.hook import action_environment
from hamgr.drivers.ocf.agent import OCF_ROOT, ResourceAgent, instance_name
from hamgr.drivers.ocf.commands import CommandHandler
from hamgr.drivers.ocf.environment import RSCTMP, AgentCall, NodePaths, environment
from hamgr.drivers.ocf.notifications import (
    NOTIFY_TIMEOUT_S,
    PROMOTED,
    NotificationMarkers,
    NotificationQueue,
)
from hamgr.drivers.ocf.peers import ClusterTopology, ServiceLocations, single_node_topology
from hamgr.drivers.ocf.results import Verdict, interpret
from hamgr.drivers.ocf.shims import ShimServer
from hamgr.drivers.ocf.started import StartParameters
from hamgr.model.effects import NotifyReplicas, RunService
from hamgr.model.events import AttributeChanged, ServiceAnswered, ServiceScored
from hamgr.model.types import SECOND, GroupName, NodeName, ObservedState, ServiceName
from hamgr.ports import Post

log = logging.getLogger(__name__)

Key = tuple[GroupName, ServiceName]
_TOLD_BEFORE, _TOLD_AFTER = ("stop", "promote", "demote"), ("start", "promote", "demote")
_BECOMES = {
    "start": ObservedState.STARTED,
    "demote": ObservedState.STARTED,
    "promote": ObservedState.PROMOTED,
    "stop": ObservedState.STOPPED,
}
PREEMPT_AFTER_S = 2.0
"""How long an action that changes something waits for a notification of others. One that only looks
has half of its time for that, since what a notification began is better brought to its end."""


class OcfDriver:
    """Runs the resource agents of every service whose driver is "ocf"."""

    def __init__(
        self,
        cluster: str,
        node: NodeName,
        agents: Mapping[Key, ResourceAgent],
        post: Post,
        *,
        directory: Path,
        attributes: Attributes,
        root: Path = OCF_ROOT,
        home: Path | None = None,
    ) -> None:
        """`directory` is for the commands and their socket: on a file system with programs.

        home: see Runs.
        """
        self._cluster, self._node, self._post = cluster, node, post
        self._agents = dict(agents)
        self._attributes = attributes
        self._look: Callable[[], ClusterTopology] = lambda: single_node_topology(node)
        self._here: dict[Key, ObservedState] = {}
        """What this node's own actions found last: newer than what others say of it."""
        self._unable: dict[Key, str] = {}
        """What cannot run here, by the last probe, and why."""
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._numbers: dict[int, int] = {}
        """By run of a RunService: the number of the command that runs for it."""
        self._given_up: dict[int, str] = {}
        """By run: why no further command may be started for it."""
        self._marks = NotificationMarkers(node, attributes)
        self._started = StartParameters(directory)
        self._in_vain: dict[str, Mapping[str, str]] = {}
        """With which new parameters a service was looked for that runs by others. A monitor does
        not do so again: some agents take that for a probe, and say what is so at a start."""
        self._telling = NotificationQueue(self._tell_replica, self._end_telling, self._marks.ready)
        self._told: dict[Key, int] = {}
        """By service: the number of the notification of others that runs for it."""
        self._runs = CommandRunner(home)
        self._shims = ShimServer(
            directory,
            CommandHandler(node, attributes, self._picture, lambda: self._agents),
            attributes.unpublished,
        )
        self._place = NodePaths(node, self._shims.commands, self._shims.socket, root)
        attributes.listen(self._attribute_changed)

    def configure(self, agents: Mapping[Key, ResourceAgent]) -> None:
        """Use these agents from the next action on. Start anew if there were none before.

        What runs, and is found only with its former parameters, goes by those until it is stopped.
        """
        self._agents = dict(agents)

    def see(self, look: Callable[[], ClusterTopology]) -> None:
        """Ask this for a picture of the cluster whenever agents are told of it, or ask."""
        self._look = look

    def retell(self) -> None:
        """Post again what a new engine does not know: promotion scores and attributes."""
        for key in self._agents:
            self._post_score(key)
        for name, value in self._attributes.of(self._node).items():
            self._post(AttributeChanged(name=name, value=value))

    async def start(self) -> None:
        """Start the runner and the shims, if there is any agent. Raises OSError if it cannot."""
        if self._agents:
            _make_rsctmp()
            await self._shims.start()
            self._runs.open()

    def run(self, effect: RunService) -> None:
        """Start the action; exactly one ServiceAnswered follows."""
        agent = self._agents.get((effect.group, effect.service))
        if agent is None:
            asyncio.get_running_loop().call_soon(
                self._answer, effect, Verdict(False, reason="no resource agent is configured")
            )
            return
        self._tasks[effect.run] = asyncio.create_task(self._carry_out(effect, agent))

    def cancel(self, run: int) -> None:
        """Kill a run that is going on, with all of its process group."""
        if run in self._tasks:
            self._given_up[run] = "cancelled"
        if run in self._numbers:
            self._runs.cancel(self._numbers[run])

    def tell(self, effect: NotifyReplicas) -> None:
        """Tell the group's replicas here what became of another node's; nothing follows."""
        for key, agent in self._agents.items():
            if (
                key[0] == effect.group
                and agent.promotable
                and agent.notify
                and not self._marks.knows(key, effect)
            ):
                self._telling.add(key, effect)

    async def close(self) -> None:
        """Kill whatever still runs; it is answered for as failed."""
        self._given_up = dict.fromkeys(self._tasks, "the agent ends")
        self._telling.shut()
        await self._runs.close()
        await self._telling.ended()
        await asyncio.gather(*self._tasks.values())
        await self._shims.close()

    async def _carry_out(self, effect: RunService, agent: ResourceAgent) -> None:
        """Run one action and answer, whatever happens: the engine waits for it."""
        key = (effect.group, effect.service)
        try:
            judged = await self._act(effect, agent)
            self._note(effect, judged)
        except Exception as error:
            # No lease depends on this service: it must not end the agent.
            log.exception("%s of %s of group %s", effect.action, effect.service, effect.group)
            judged = Verdict(False, reason=f"the driver has failed: {error!r}")
        self._telling.go_on(key)
        del self._tasks[effect.run]
        self._given_up.pop(effect.run, None)
        self._answer(effect, judged)

    async def _act(self, effect: RunService, agent: ResourceAgent) -> Verdict:
        """Run one action, and what is told before and after it."""
        deadline = asyncio.get_running_loop().time() + effect.timeout / SECOND
        half = effect.timeout / SECOND / 2
        looks, key = effect.action in ("probe", "monitor"), (effect.group, effect.service)
        await self._telling.make_way(key, half if looks else min(half, PREEMPT_AFTER_S), looks)
        if effect.action == "start":
            await self._started.note(instance_name(*key), agent.parameters)
        else:
            agent = await self._as_started(effect, agent, deadline)
        if effect.action == "promote":
            self._telling.forget(key)
        elif effect.action == "start" and agent.promotable:
            self._marks.started(key, self._picture().of(*key).promoted)
        told = agent.promotable and agent.notify
        if told and effect.action in _TOLD_BEFORE:
            await self._notify(effect, agent, "pre", deadline)
        ended = await self._call(effect, self._call_of(effect, agent), deadline)
        judged = interpret(effect.action, ended, agent.promotable, effect.active)
        if told and judged.ok and effect.action in _TOLD_AFTER:
            await self._notify(effect, agent, "post", deadline)
        if told and judged.ok and effect.action == "promote":
            self._marks.promoted(key, effect.epoch)
        if judged.ok and effect.action == "stop":
            await self._started.note(instance_name(*key), None)
        return judged

    async def _as_started(
        self, effect: RunService, agent: ResourceAgent, deadline: float
    ) -> ResourceAgent:
        """Return an agent with the parameters that find what runs: they may have changed since.

        The former ones are forgotten only if others find it, or if it is certainly stopped.
        """
        name = instance_name(effect.group, effect.service)
        former = self._started.get(name)
        if former is None or former == agent.parameters:
            return agent
        before, found = replace(agent, parameters=former), list[ObservedState]()
        if effect.action == "monitor" and self._in_vain.get(name) == agent.parameters:
            return before
        for one in (agent, before):
            ended = await self._call(
                effect, AgentCall(one, name, "monitor", effect.timeout), deadline
            )
            found.append(interpret("probe", ended, agent.promotable, effect.active).found)
        if (
            found[0] not in (ObservedState.STARTED, ObservedState.PROMOTED)
            and found[1] is not ObservedState.STOPPED
        ):
            self._in_vain[name] = agent.parameters
            return before
        await self._started.note(
            name, agent.parameters if found[0] is not ObservedState.STOPPED else None
        )
        return agent

    def _call_of(self, effect: RunService, agent: ResourceAgent) -> AgentCall:
        """hamgr's probe is a monitor that does not recur."""
        action = "monitor" if effect.action == "probe" else effect.action
        return AgentCall(
            agent,
            instance_name(effect.group, effect.service),
            action,
            effect.timeout,
            agent.interval if effect.action == "monitor" else 0,
        )

    async def _notify(
        self, effect: RunService, agent: ResourceAgent, kind: str, deadline: float
    ) -> None:
        """Tell the agent. Before the action, half of the time is left to the action itself.

        That it fails changes nothing, as with Pacemaker: it must not, says the API.
        """
        now = asyncio.get_running_loop().time()
        until = now + (deadline - now) / 2 if kind == "pre" else deadline
        call = AgentCall(
            agent,
            instance_name(effect.group, effect.service),
            "notify",
            round((until - now) * SECOND),
            notify=(kind, effect.action),
        )
        ended = await self._call(effect, call, until)
        if not ended.ok:
            log.warning(
                "%s of group %s was not told of %s (%s): %s",
                effect.service,
                effect.group,
                effect.action,
                kind,
                ended.reason,
            )

    async def _call(self, effect: RunService, call: AgentCall, deadline: float) -> CommandResult:
        if effect.run in self._given_up:
            return CommandResult(None, self._given_up[effect.run])
        peers = self._picture()
        self._numbers[effect.run], ended = self._start(
            effect, call, deadline, peers, peers.of(effect.group, effect.service)
        )
        try:
            how = await ended
        finally:
            del self._numbers[effect.run]
        # The runner knows only what was left of the timeout: people look for the one of the file.
        return how._replace(
            ending=re.sub(r"(?<=^no answer in )\S+", f"{call.timeout / SECOND:g}", how.ending)
        )

    def _start(
        self,
        effect: RunService,
        call: AgentCall,
        deadline: float,
        peers: ClusterTopology,
        replicas: ServiceLocations,
    ) -> "tuple[int, asyncio.Future[CommandResult]]":
        loop = asyncio.get_running_loop()
        ended: asyncio.Future[CommandResult] = loop.create_future()
        number = self._runs.start(
            (str(call.agent.path(self._place.root)), call.action),
            {
                **action_environment(self._cluster, self._node, effect),
                **environment(call, self._place, peers, replicas),
            },
            max(0.0, round(deadline - loop.time(), 2)),
            partial(_settle, ended),
            group=effect.group if call.action in STARTING_ACTIONS else "",
        )
        return number, ended

    async def _tell_replica(self, key: Key, effect: NotifyReplicas) -> None:
        """Tell one service here of another node's; only if it runs, and as a replica."""
        agent = self._agents.get(key)
        if agent is None or self._here.get(key) is not ObservedState.STARTED:
            return
        until = asyncio.get_running_loop().time() + NOTIFY_TIMEOUT_S
        for kind in ("pre", "post") if effect.action == "promote" else ("post",):
            self._told[key], ended = self._start_telling(key, agent, effect, kind, until)
            end = await ended
            if not end.ok:
                log.warning(
                    "%s of group %s was not told of the %s on %s: %s",
                    key[1],
                    key[0],
                    effect.action,
                    effect.node,
                    end.reason,
                )
            if self._told.pop(key, None) is None or end.ending:
                return
            if end.ok and kind == "post":
                self._marks.told(key, effect)

    def _start_telling(
        self, key: Key, agent: ResourceAgent, effect: NotifyReplicas, kind: str, until: float
    ) -> "tuple[int, asyncio.Future[CommandResult]]":
        """The lists of replicas are as they were before the change, as with Pacemaker."""
        was = ObservedState.STARTED if effect.action == "promote" else ObservedState.PROMOTED
        call = AgentCall(
            agent,
            instance_name(*key),
            "notify",
            round(NOTIFY_TIMEOUT_S * SECOND),
            notify=(kind, effect.action),
            subject=effect.node,
        )
        as_action = RunService(
            run=0,
            group=key[0],
            service=key[1],
            action="notify",
            active=False,
            epoch=effect.epoch,
            timeout=call.timeout,
            target=effect.node,
        )
        peers = self._picture()
        return self._start(as_action, call, until, peers, _with(peers.of(*key), effect.node, was))

    def _end_telling(self, key: Key) -> None:
        if key in self._told:
            self._runs.cancel(self._told.pop(key))

    def _note(self, effect: RunService, judged: Verdict) -> None:
        """Keep what is known of this node from its own actions."""
        key = (effect.group, effect.service)
        found = judged.found
        if judged.ok and found is ObservedState.UNKNOWN:
            found = _BECOMES.get(effect.action, ObservedState.UNKNOWN)
        if found not in (ObservedState.UNKNOWN, ObservedState.ABSENT):
            self._here[key] = found
        if judged.ok and (
            effect.action == "probe" or found in (ObservedState.STARTED, ObservedState.PROMOTED)
        ):
            self._note_ability(key, judged)  # a service before it may have brought what was missing

    def _note_ability(self, key: Key, judged: Verdict) -> None:
        before = self._unable.pop(key, "")
        if judged.unable:
            self._unable[key] = judged.reason
        if before != self._unable.get(key, ""):
            self._post_score(key)

    def _picture(self) -> ClusterTopology:
        """The cluster, with this node as its own actions found it."""
        peers = self._look()
        return replace(
            peers, of=lambda *key: _with(peers.of(*key), self._node, self._here.get(key))
        )

    def _attribute_changed(self, node: NodeName, name: str, value: str | None) -> None:
        for key in self._agents if node == CLUSTER else ():
            if name == instance_name(*key) + PROMOTED:
                self._telling.news(key)
        if node != self._node:
            return
        if not name.startswith(SCORE_PREFIX):
            self._post(AttributeChanged(name=name, value=value))
        for key in self._agents:
            if name == SCORE_PREFIX + instance_name(*key):
                self._post_score(key)

    def _post_score(self, key: Key) -> None:
        """Post how well this node would do: what cannot run here at all overrides its score.

        Pacemaker promotes no replica that has no score: its priority for that is -1 then.
        """
        agent = self._agents.get(key)
        if agent is None:
            return
        points, reason = self._score(key, agent)
        self._post(ServiceScored(group=key[0], service=key[1], score=points, reason=reason))

    def _score(self, key: Key, agent: ResourceAgent) -> tuple[int, str]:
        if key in self._unable:
            return -INFINITY, self._unable[key]
        name = SCORE_PREFIX + instance_name(*key)
        values = (self._attributes.get(self._node, name, lifetime) for lifetime in Lifetime)
        value = next((value for value in values if value is not None), None)
        if value is None:
            return (-1, "its agent has set none") if agent.promotable else (0, "")
        try:
            return parse_score(value), ""
        except ValueError:
            return -INFINITY, f"promotion score {value!r} is no number"

    def _answer(self, effect: RunService, judged: Verdict) -> None:
        self._post(
            ServiceAnswered(
                run=effect.run,
                group=effect.group,
                service=effect.service,
                action=effect.action,
                ok=judged.ok,
                reason=judged.reason,
                found=judged.found,
            )
        )


def _make_rsctmp() -> None:
    """Agents take it for given. Debian's resource-agents makes it at each boot, too."""
    Path(RSCTMP).mkdir(mode=0o1755, parents=True, exist_ok=True)


def _settle(future: "asyncio.Future[CommandResult]", ended: CommandResult) -> None:
    if not future.done():
        future.set_result(ended)


def _with(
    replicas: ServiceLocations, node: NodeName, found: ObservedState | None
) -> ServiceLocations:
    """Return where a service runs, with one node as it was found."""
    if found is None:
        return replicas
    promoted = tuple(one for one in replicas.promoted if one != node)
    unpromoted = tuple(one for one in replicas.unpromoted if one != node)
    if found is ObservedState.PROMOTED:
        promoted = (*promoted, node)
    elif found in (ObservedState.STARTED, ObservedState.FAILED):
        unpromoted = (*unpromoted, node)
    return replace(replicas, promoted=promoted, unpromoted=unpromoted)
