"""Configuration changes in the simulator: the ZooKeeper record, and how an agent applies it.

This follows `hamgr.agent.reconfigure` without the adapters. The agent waits for the successors of
removed groups, stores the configuration on disk, and passes it to the engine. The record holds a
`ClusterSpec` as JSON instead of TOML, because the engine needs nothing else.
"""

import random
from collections.abc import Callable
from typing import Any, Protocol

import msgspec

from hamgr.model.events import RecordRead
from hamgr.model.records import CONFIG, ConfigRecord
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import MILLISECOND, SECOND, Duration, GroupName, Instant, Maintenance
from hamgr.simulation.clock import Action
from hamgr.simulation.disk import DiskWriter
from hamgr.simulation.environment import AgentHost

CONSIDERING: Duration = 40 * MILLISECOND
HEIRS_STEP: Duration = 20 * MILLISECOND
HEIRS_PATIENCE: Duration = 3 * SECOND
LOOK_AGAIN: Duration = 1 * SECOND
REFUSED_FOR: Duration = 10 * SECOND
"""Of hamgr.agent.reconfigure: HEIRS_STEP_S, HEIRS_S, LOOK_S and AGAIN_S."""


def document(spec: ClusterSpec, revision: int) -> ConfigRecord:
    """Return the configuration record for `spec`."""
    return ConfigRecord(
        revision=revision,
        document=msgspec.json.encode(spec).decode(),
        digest=f"#{revision}",
        applied_by="operator",
    )


def spec_of(record: ConfigRecord) -> ClusterSpec:
    """Return the configuration that a record contains."""
    return msgspec.json.decode(record.document, type=ClusterSpec)


class AgentProcess(Protocol):
    """The agent that applies the configuration."""

    host: AgentHost
    rng: random.Random
    engine: Any
    disk_writer: DiskWriter

    def in_process(self, action: Action, *args: Any) -> None:
        """Run an action as soon as the process is able to."""


class ConfigFollower:
    """Applies changes of the configuration record in one agent process."""

    def __init__(self, agent: AgentProcess, enter: Callable[[ClusterSpec, str], None]) -> None:
        self._agent = agent
        self._enter = enter
        self._record: ConfigRecord | None = None
        self._busy = False

    def read(self, event: RecordRead) -> None:
        """Schedule a check if the record is the configuration. The engine receives it next."""
        if event.path == CONFIG and isinstance(event.record, ConfigRecord):
            self._record = event.record
            self._look_in(int(self._agent.rng.random() * CONSIDERING))

    def _look_in(self, delay: Duration) -> None:
        if not self._busy:
            self._busy = True
            self._later(delay, self._look)

    def _later(self, delay: Duration, action: Callable[..., None], *args: object) -> None:
        self._agent.host.world.scheduler.after(delay, self._agent.in_process, action, *args)

    def _look(self) -> None:
        self._busy = False
        record, host, engine = self._record, self._agent.host, self._agent.engine
        kept = host.disk.document
        if record is None:
            return
        if engine is None or engine.view.zk_problem():
            self._look_in(LOOK_AGAIN)
        elif kept is not None and kept.revision >= record.revision:
            if not engine.controller.is_config_checked:
                self._enter(engine.view.spec, kept.digest)
        elif host.disk.full or not self._is_usable(spec_of(record)):
            self._look_in(REFUSED_FOR)
        else:
            self._busy = True
            self._wait_for_heirs(record, host.world.now + HEIRS_PATIENCE)

    def _is_usable(self, spec: ClusterSpec) -> bool:
        """Tell whether this node is named, and nothing changes that is in maintenance."""
        view, names = self._agent.engine.view, [node.name for node in spec.nodes]
        plan = view.plan.groups if view.plan is not None else {}
        return self._agent.host.name in names and not any(
            group.maintenance is not Maintenance.OFF and spec.group(name) != view.spec.group(name)
            for name, group in plan.items()
        )

    def _wait_for_heirs(self, record: ConfigRecord, until: Instant) -> None:
        agent = self._agent
        if (
            agent.engine is not None
            and agent.host.world.now < until
            and any(self._unaware(record, name) for name in self._going(record))
        ):
            self._later(HEIRS_STEP, self._wait_for_heirs, record, until)
        else:
            agent.disk_writer.submit(lambda: self._keep(record), lambda: self._take(record))

    def _going(self, record: ConfigRecord) -> list[GroupName]:
        spec = spec_of(record)
        return [
            name
            for name, rights in self._agent.engine.controller.groups.items()
            if rights.local.is_active and spec.group(name) is None
        ]

    def _unaware(self, record: ConfigRecord, group: GroupName) -> bool:
        view = self._agent.engine.view
        planned = view.plan.groups.get(group) if view.plan is not None else None
        successor = planned.successor if planned is not None else None
        peer = view.detector.peers.get(successor.node) if successor is not None else None
        return (
            peer is not None
            and peer.heartbeat is not None
            and peer.heartbeat.config != record.digest
        )

    def _keep(self, record: ConfigRecord) -> None:
        self._agent.host.disk.document = record

    def _take(self, record: ConfigRecord) -> None:
        self._busy = False
        if self._agent.engine is not None:
            self._enter(spec_of(record), record.digest)
        self._look_in(0)
