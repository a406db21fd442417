"""Configuration changes in the simulator: the ZooKeeper record, and how an agent applies it.

This follows `hamgr.agent.reconfigure.reconfigure` without the adapters. The agent waits for the
successors of removed groups, stores the configuration on disk, and passes it to the engine. The
record holds a `ClusterSpec` as JSON instead of TOML, because the engine needs nothing else.
"""

import random
from collections.abc import Callable
from typing import Any, Protocol

import msgspec

from hamgr.engine.apply import (
    RECHECK_INTERVAL,
    REFUSAL_RETRY,
    SUCCESSOR_POLL,
    SUCCESSOR_TIMEOUT,
    ConfigState,
    lagging_successors,
    must_notify_engine,
    supersedes,
)
from hamgr.engine.inspect import config_state
from hamgr.model.events import ConfigurationApplied, RecordRead
from hamgr.model.records import CONFIG, ConfigRecord
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import MILLISECOND, Duration, Instant, Maintenance
from tests.simulator.hosts.clock import Action
from tests.simulator.hosts.disk import DiskWriter
from tests.simulator.hosts.environment import AgentHost

CHECK_TIME_MAX: Duration = 40 * MILLISECOND
"""Longest time that an agent takes to parse and check a configuration."""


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

    def __init__(self, agent: AgentProcess, enter: Callable[[ConfigurationApplied], None]) -> None:
        self._agent = agent
        self._enter = enter
        self._record: ConfigRecord | None = None
        self._busy = False

    def read(self, event: RecordRead) -> None:
        """If a ZooKeeper read returned the configuration, schedule the check that precedes applying
        it.
        """
        if event.path == CONFIG and isinstance(event.record, ConfigRecord):
            self._record = event.record
            self._check_after(int(self._agent.rng.random() * CHECK_TIME_MAX))

    def _check_after(self, delay: Duration) -> None:
        if not self._busy:
            self._busy = True
            self._later(delay, self._check)

    def _later(self, delay: Duration, action: Callable[..., None], *args: object) -> None:
        self._agent.host.world.scheduler.after(delay, self._agent.in_process, action, *args)

    def _check(self) -> None:
        self._busy = False
        record, host, engine = self._record, self._agent.host, self._agent.engine
        saved = host.disk.document
        if record is None:
            return
        if engine is None or (state := config_state(engine)).zookeeper_problem:
            self._check_after(RECHECK_INTERVAL)
        elif saved is not None and not supersedes(record, saved):
            if must_notify_engine(state):
                self._enter(ConfigurationApplied(spec=state.spec, digest=saved.digest))
        elif host.disk.full or not self._is_usable(spec_of(record), state):
            if must_notify_engine(state, record.digest):  # A leader then resigns (rule 15.10).
                digest = saved.digest if saved is not None else ""
                self._enter(
                    ConfigurationApplied(spec=state.spec, digest=digest, refused=record.digest)
                )
            self._check_after(REFUSAL_RETRY)
        else:
            self._busy = True
            self._wait_for_successors(record, host.world.now + SUCCESSOR_TIMEOUT)

    def _is_usable(self, spec: ClusterSpec, state: ConfigState) -> bool:
        """Return whether `spec` contains this node and changes no group in maintenance."""
        planned = state.plan.groups if state.plan is not None else {}
        return spec.node(self._agent.host.name) is not None and not any(
            group.maintenance is not Maintenance.OFF and spec.group(name) != state.spec.group(name)
            for name, group in planned.items()
        )

    def _wait_for_successors(self, record: ConfigRecord, until: Instant) -> None:
        agent = self._agent
        if (
            agent.engine is not None
            and agent.host.world.now < until
            and lagging_successors(config_state(agent.engine), spec_of(record), record.digest)
        ):
            self._later(SUCCESSOR_POLL, self._wait_for_successors, record, until)
        else:
            agent.disk_writer.submit(lambda: self._save(record), lambda: self._commit(record))

    def _save(self, record: ConfigRecord) -> None:
        self._agent.host.disk.document = record

    def _commit(self, record: ConfigRecord) -> None:
        self._busy = False
        if self._agent.engine is not None:
            self._enter(ConfigurationApplied(spec=spec_of(record), digest=record.digest))
        self._check_after(0)
