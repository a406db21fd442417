"""Keeps the agent's configuration in line with the `config` record in ZooKeeper.

A newer record is applied in these steps:

1. `check` and `test`: parse the text, and try it with this node's drivers and kernel.
2. `prepare`: add everything new to the adapters, so that a failover has nothing to prepare.
3. `save`: write it to disk together with the former configurations.
4. `commit`: make it current, and post ConfigurationApplied to the engine.
5. `prune`: once the removed services have stopped, drop the former configurations.

If one of the first three steps fails, the node keeps its current configuration and retries later.
A proposal in the record gets only the first step. The decisions are in `hamgr.engine.apply`.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from msgspec import Struct, structs

from hamgr.agent.calls import PendingCalls
from hamgr.agent.disk import DiskWorker
from hamgr.agent.reconfigure.abandoned_change import AbandonedChange
from hamgr.agent.tasks import spawn
from hamgr.control import ChangeStatus, CommandError, ErrorCode
from hamgr.engine.apply import (
    RECHECK_INTERVAL,
    REFUSAL_RETRY,
    SUCCESSOR_POLL,
    SUCCESSOR_TIMEOUT,
    ConfigState,
    lagging_successors,
    must_notify_engine,
    must_publish,
    supersedes,
)
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import config_state, running_operation
from hamgr.model.effects import Op
from hamgr.model.events import ConfigurationApplied, Event, RecordRead
from hamgr.model.records import CONFIG, ConfigRecord, Proposal
from hamgr.model.types import SECOND, GroupName, Instant, OpKind, Outcome
from hamgr.ports import ConfigRefusedError, Configurator, Coordinator, NodeConfig, Post, RefusalCode

logger = logging.getLogger("hamgr.configuration")


class Refusal(Struct, frozen=True):
    """Why this node does not use the configuration that is stored in ZooKeeper."""

    revision: int
    code: RefusalCode
    reason: str
    retry_at: Instant
    groups: frozenset[GroupName] = frozenset()


class ConfigManager:
    """Applies new configurations in a background task, and serves `hamgr config apply`."""

    def __init__(
        self,
        initial: NodeConfig,
        *,
        engine: Callable[[], Engine | None],
        post: Post,
        configurator: Configurator,
        coordinator: Coordinator,
        disk: DiskWorker,
        reader: DiskWorker,
        calls: PendingCalls,
    ) -> None:
        """Start from `initial`. `engine` returns the running engine, or None if there is none."""
        self.current = initial
        """The configuration in use."""
        self.refusal: Refusal | None = None
        self.change = ChangeStatus()
        self._passed = ("", "")
        """The text in use and the proposed text, as of the last test that passed."""
        self._initial_revision = initial.record.revision
        self._abandoned = AbandonedChange(configurator, self._write)
        self._engine = engine
        self._post = post
        self._configurator = configurator
        self._coordinator = coordinator
        self._disk = disk
        self._reader = reader
        self._calls = calls
        self._last_read: RecordRead | None = None
        self._wakeup = asyncio.Event()
        self._lock = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None

    @property
    def applied(self) -> ConfigRecord | None:
        """The cluster configuration as last read from ZooKeeper; None if it is missing or not read
        yet.
        """
        record = self._last_read.record if self._last_read is not None else None
        return record if isinstance(record, ConfigRecord) else None

    def start(self) -> None:
        """Start applying changes of the configuration in ZooKeeper. Call this again for every new
        engine.
        """
        self._wakeup.set()
        if self._task is None:
            self._task = spawn(self._follow_record())

    def close(self) -> None:
        """Stop applying changes of the configuration in ZooKeeper."""
        self._abandoned.close()
        if self._task is not None:
            self._task.cancel()

    def observe(self, event: Event) -> None:
        """If the event is a ZooKeeper read, note any configuration in it and wake the background
        task.
        """
        if isinstance(event, RecordRead):
            if event.path == CONFIG:
                self._last_read = event
            # Any record can be the one that makes the ZooKeeper data usable for the engine.
            self._wakeup.set()

    def describe(self) -> dict[str, Any]:
        """Return the reply to the `configuration` command."""
        return {
            "applied": self.applied,
            "own": structs.replace(self.current.record, history=(), proposal=None),
            "refused": self.refusal.reason if self.refusal is not None else "",
            "refusal_code": self.refusal.code if self.refusal is not None else None,
        }

    async def prune_after_cleanup(self) -> None:
        """Forget earlier configurations once the startup cleanup has stopped their services.

        Raises OSError.
        """
        async with self._lock:
            if self.current.has_former:
                await self._prune()

    async def apply(
        self, record: ConfigRecord, progress: Callable[[str], None], sender: str = ""
    ) -> ConfigRecord:
        """Check a configuration, write it to ZooKeeper, and return the written record.

        Its serial must follow that of the stored record, and so must its revision unless the text
        stays. `sender` is the ID of the operation that stores it, if any. Raises CommandError if
        the record was not written or the outcome is unknown.
        """
        applied = self.applied
        engine = self._engine()
        if applied is None or engine is None:
            raise CommandError(
                ErrorCode.NOT_READY,
                "this node has not read the configuration from ZooKeeper yet; try again shortly",
            )
        if problem := config_state(engine).zookeeper_problem:
            raise CommandError(
                ErrorCode.ZOOKEEPER_UNAVAILABLE,
                f"this node cannot use ZooKeeper ({problem}); try again later",
            )
        is_amendment = record.serial > 0 and _content(record) == _content(applied)
        if record.revision != applied.revision + 1 and not is_amendment:
            raise CommandError(
                ErrorCode.CONFLICT,
                f"{applied.applied_by or 'another user'} applied revision {applied.revision} in "
                "the meantime; review it with `hamgr config diff`, then apply again",
            )
        if not is_amendment:
            try:
                config = await self._check(record, engine)
            except (ConfigRefusedError, OSError) as error:
                raise CommandError(
                    ErrorCode.CONFIG_REFUSED, f"this node cannot use the configuration: {error}"
                ) from error
            await self._probe(config, progress)
        begins_change = record.proposal is not None if is_amendment else not _is_rollback(record)
        is_own = (running := running_operation(engine)) is not None and running.id == sender
        if begins_change and not is_own and (operation := config_state(engine).operation):
            raise CommandError(ErrorCode.NOT_ALLOWED, str(operation))  # Rule 35.5
        # Another write may have arrived during the checks.
        is_current = self.applied == applied and record.serial in (0, applied.serial + 1)
        outcome = await self._write(record) if is_current else Outcome.CONFLICT
        if outcome is Outcome.CONFLICT:
            raise CommandError(
                ErrorCode.CONFLICT,
                "another configuration was applied at the same time; see `hamgr config diff`",
            )
        if outcome is not Outcome.DONE:
            raise CommandError(
                ErrorCode.OUTCOME_UNKNOWN,
                "ZooKeeper did not confirm the write, which may still take effect; "
                "check with `hamgr config diff`",
            )
        progress(f"revision {record.revision} is stored in ZooKeeper; the nodes are applying it")
        return record

    async def _probe(self, config: NodeConfig, progress: Callable[[str], None]) -> None:
        """Raise CommandError if another host uses a VIP that the configuration adds."""
        try:
            skipped = await self._configurator.probe(config)
        except OSError as error:
            raise CommandError(
                ErrorCode.CONFIG_REFUSED,
                f"a new VIP cannot be used: {error}; nothing was changed. Release the address or "
                "choose another",
            ) from error
        if skipped:
            progress(
                f"cannot check whether another host uses {', '.join(skipped[:5])}: this node has "
                "no working interface in that network"
            )

    async def _follow_record(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if self._is_idle() else RECHECK_INTERVAL / SECOND):
                    await self._wakeup.wait()
            self._wakeup.clear()
            engine = self._engine()
            if engine is not None:
                async with self._lock:
                    await self._reconcile(engine)

    def _is_idle(self) -> bool:
        """Return whether this node has fully applied the configuration that it last read from
        ZooKeeper.
        """
        applied = self.applied
        current = self.current.record
        engine = self._engine()
        return (
            applied is not None
            and not (self.current.has_former or applied.trial or applied.proposal)
            and (applied.revision, applied.digest) == (current.revision, current.digest)
            and (engine is None or config_state(engine).is_config_checked)
        )

    async def _reconcile(self, engine: Engine) -> None:
        if self.current.has_former and not config_state(engine).has_orphans:
            try:
                await self._prune()
            except OSError as error:
                logger.error("cannot discard former configurations: %s; will retry", error)
        if self._last_read is None or config_state(engine).zookeeper_problem:
            return
        record = self.applied
        if record is None or not supersedes(record, self.current.record):
            self.refusal = None
        elif not self._is_retry_pending(record):
            await self._switch_to(record, engine)
        state = config_state(engine)
        current = self.current.record
        refused = record.digest if self.refusal is not None and record is not None else ""
        self._update_exclusion(state, refused)
        if must_notify_engine(state, refused):
            self._post(
                ConfigurationApplied(spec=state.spec, digest=current.digest, refused=refused)
            )
        rejected = self._last_read.rejected
        if must_publish(state, record, current) and (rejected is None or rejected.is_repairable):
            await self._publish(self._last_read.version)
        elif record is not None and record is self.applied:
            await self._abandoned.update(record, is_leader=state.is_leader)
            if (record.revision, record.digest) == (current.revision, current.digest):
                await self._follow_change(record)

    def _update_exclusion(self, state: ConfigState, refused_digest: str) -> None:
        """Apply rule 36.2. A revision that all nodes reject must not prevent every failover."""
        refusal = self.refusal
        if refusal and any(digest == refused_digest for _, digest in state.peer_digests):
            reason = f"it has rejected configuration revision {refusal.revision}"
            self._configurator.exclude(refusal.groups, reason)
        else:
            self._configurator.exclude(frozenset(), "")

    async def _follow_change(self, record: ConfigRecord) -> None:
        """Update the local file and test a proposal, given the record of the revision in use."""
        self.current = replace(self.current, record=record)
        # Configuration management may have installed its next file and restarted the agent.
        is_ahead = record.is_external and record.revision == self._initial_revision
        if record.trial is None and self.change.file_revision != record.revision:
            error = "" if is_ahead and not self.change.is_on_trial else await self._update_file()
            self._report(file_revision=record.revision, file_error=error)
        self._report(is_on_trial=record.trial is not None)
        if record.proposal is None:
            self._report(test_notes=(), test_failures=())
        elif record.proposal.id != self.change.proposal:
            error = await self._test_proposal(record.proposal)
            self._report(proposal=record.proposal.id, test_error=error)

    def _report(self, **fields: Any) -> None:
        self.change = structs.replace(self.change, **fields)

    async def _update_file(self) -> str:
        update = partial(self._configurator.update_file, self.current.record)
        try:
            problem = await self._reader.call("update the configuration file", update)
        except OSError as error:
            problem = str(error)
        if problem:
            logger.warning("%s; `hamgr config show --applied` prints the current text", problem)
        return problem

    async def _test_proposal(self, proposal: Proposal) -> str:
        configurator = self._configurator
        self._passed = ("", "")
        self._report(test_failures=())
        try:
            config = await self._in_reader(partial(configurator.check_proposal, proposal))
            self._report(test_notes=await configurator.test(config))
            await configurator.probe(config)
        except ConfigRefusedError as error:
            self._report(test_failures=error.failures)
            return str(error)
        except OSError as error:
            return str(error)
        self._passed = self.current.record.document, config.record.document
        return ""

    def _needs_test(self, record: ConfigRecord) -> bool:
        current = self.current.record
        if record.is_untested or (_is_rollback(record) and record.revision == current.revision + 1):
            return False
        return self._passed != (current.document, record.document)

    async def _switch_to(self, record: ConfigRecord, engine: Engine) -> None:
        configurator = self._configurator
        try:
            config = await self._check(record, engine)
            if self._needs_test(record):
                await configurator.test(config)
            await configurator.prepare(config)
            await _wait_for_successors(config, engine)
            await self._disk.call(
                "save the configuration", partial(configurator.save, record, keep_former=True)
            )
        except ConfigRefusedError as error:
            self._refuse(record, error.code, str(error), error.groups)
        except OSError as error:
            self._refuse(record, RefusalCode.SYSTEM_ERROR, str(error))
        else:
            configurator.commit(config)
            self.current = config
            self.refusal = None
            self._passed = ("", "")
            self._post(ConfigurationApplied(spec=config.spec, digest=record.digest))

    async def _prune(self) -> None:
        await self._configurator.prune()
        self.current = replace(self.current, merged_spec=self.current.spec)
        if self.current.record.revision:
            await self._disk.call(
                "discard former configurations",
                partial(self._configurator.save, self.current.record, keep_former=False),
            )
        self.current = replace(self.current, has_former=False)

    def _refuse(
        self,
        record: ConfigRecord,
        code: RefusalCode,
        reason: str,
        groups: frozenset[GroupName] = frozenset(),
    ) -> None:
        previous = self.refusal
        if previous is None or (previous.revision, previous.reason) != (record.revision, reason):
            logger.error(
                "cannot apply configuration revision %d on this node; still using revision %d: %s",
                record.revision,
                self.current.record.revision,
                reason,
            )
        retry_at = time.monotonic_ns() + REFUSAL_RETRY
        self.refusal = Refusal(record.revision, code, reason, retry_at, groups)

    def _is_retry_pending(self, record: ConfigRecord) -> bool:
        return (
            self.refusal is not None
            and self.refusal.revision == record.revision
            and time.monotonic_ns() < self.refusal.retry_at
        )

    async def _publish(self, version: int) -> None:
        """Store this node's current configuration in ZooKeeper.

        `version` is the expected version of the znode, or -1 to create it.
        """
        current = self.current.record
        record = structs.replace(
            current,
            revision=max(1, current.revision),
            proposal=None,
            trial=None,
            applied_by=current.applied_by or "the first leader",
        )
        await self._calls.write(
            self._coordinator,
            Op(kind=OpKind.CREATE, path=CONFIG, record=record)
            if version < 0
            else Op(kind=OpKind.SET, path=CONFIG, record=record, version=version),
        )

    async def _write(self, record: ConfigRecord) -> Outcome:
        """Replace the configuration in ZooKeeper, provided that it is unchanged since it was last
        read.
        """
        assert self._last_read is not None
        op = Op(kind=OpKind.SET, path=CONFIG, record=record, version=self._last_read.version)
        return await self._calls.write(self._coordinator, op)

    async def _check(self, record: ConfigRecord, engine: Engine) -> NodeConfig:
        """Verify in a worker thread that this node can use a configuration.

        Raises ConfigRefusedError or OSError.
        """
        plan = config_state(engine).plan
        return await self._in_reader(partial(self._configurator.check, record, plan))

    async def _in_reader(self, load: Callable[[], NodeConfig]) -> NodeConfig:
        def check() -> NodeConfig | ConfigRefusedError:
            # The disk worker treats every exception other than OSError as a bug.
            try:
                return load()
            except ConfigRefusedError as error:
                return error

        result = await self._reader.call("check the configuration", check)
        if isinstance(result, ConfigRefusedError):
            raise result
        return result


def _is_rollback(record: ConfigRecord) -> bool:
    return record.trial is not None and record.trial.is_rollback


def _content(record: ConfigRecord) -> tuple[int, str]:
    return record.revision, record.document


async def _wait_for_successors(config: NodeConfig, engine: Engine) -> None:
    for _ in range(SUCCESSOR_TIMEOUT // SUCCESSOR_POLL):
        if not lagging_successors(config_state(engine), config.spec, config.record.digest):
            return
        await asyncio.sleep(SUCCESSOR_POLL / SECOND)
