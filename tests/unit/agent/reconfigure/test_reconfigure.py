"""Tests of the configuration manager with a fake engine state, configurator and ZooKeeper."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
from msgspec.structs import replace

from hamgr.agent.calls import PendingCalls
from hamgr.agent.disk import DiskWorker
from hamgr.agent.reconfigure import reconfigure as module
from hamgr.agent.reconfigure.reconfigure import ConfigManager
from hamgr.control import CommandError, ErrorCode
from hamgr.engine.apply import ConfigState
from hamgr.engine.inspect import config_state
from hamgr.model.effects import Write
from hamgr.model.events import ConfigurationApplied, Event, RecordRead, WriteAnswered
from hamgr.model.reasons import Reason
from hamgr.model.records import CONFIG, PLAN, ConfigRecord, Proposal, Request, Trial
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import MILLISECOND, Outcome, RequestKind
from hamgr.ports import ConfigRefusedError, NodeConfig, RefusalCode
from tests.unit.engine import cluster as engines
from tests.unit.engine.script_runner import ScriptRunner

pytestmark = pytest.mark.quick


SPEC = ClusterSpec(name="crm", nodes=())
CURRENT = ConfigRecord(revision=4, document="old", digest="old")
UNUSABLE = Reason("UNUSABLE")


@pytest.fixture(autouse=True)
def fake_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Read the engine state from the harness, and shorten the intervals."""
    monkeypatch.setattr(module, "config_state", lambda harness: harness.state)
    monkeypatch.setattr(module, "running_operation", lambda harness: harness.running)
    monkeypatch.setattr(module, "RECHECK_INTERVAL", 20 * MILLISECOND)
    monkeypatch.setattr(module, "REFUSAL_RETRY", 100 * MILLISECOND)


class Harness:
    """A ConfigManager. The harness acts as its engine, configurator and coordinator."""

    def __init__(self, is_leader: bool) -> None:
        self.steps: list[str] = []
        self.written: list[Write] = []
        self.outcome = Outcome.DONE
        self.test_errors: dict[str, str] = {}
        self.tested: list[str] = []
        self.excluded: frozenset[str] = frozenset()
        self.file = ""
        self.refusals: dict[str, str] = {}
        self.state = ConfigState(spec=SPEC, is_leader=is_leader)
        self.running: Request | None = None
        self.calls, self.disk = PendingCalls(), DiskWorker()
        self.disk.start()
        fake: Any = self
        self.manager = ConfigManager(
            node_config(CURRENT, has_former=False),
            engine=lambda: fake,
            post=self.post,
            configurator=fake,
            coordinator=fake,
            disk=self.disk,
            reader=self.disk,
            calls=self.calls,
        )

    def check(self, record: ConfigRecord, plan: object) -> NodeConfig:
        self.steps.append(f"check {record.document}")
        if reason := self.refusals.get(record.document):
            raise ConfigRefusedError(RefusalCode.NO_INTERFACE, reason)
        return node_config(record, has_former=True)

    def check_proposal(self, proposal: Proposal) -> NodeConfig:
        return node_config(config(0, proposal.packed), has_former=True)

    async def test(self, config: NodeConfig) -> tuple[str, ...]:
        self.tested.append(config.record.document)
        if error := self.test_errors.get(config.record.document):
            raise ConfigRefusedError(RefusalCode.SYSTEM_ERROR, error, ["crm"])
        return ()

    def exclude(self, groups: frozenset[str], reason: str) -> None:
        self.excluded = groups

    def update_file(self, record: ConfigRecord) -> str:
        self.file = record.document
        return ""

    async def prepare(self, config: NodeConfig) -> None:
        self.steps.append("prepare")

    def save(self, record: ConfigRecord, *, keep_former: bool) -> None:
        self.steps.append(f"save {record.revision}{'' if keep_former else ' only'}")

    def commit(self, config: NodeConfig) -> None:
        self.steps.append(f"commit {config.record.digest}")

    async def probe(self, config: NodeConfig) -> tuple[str, ...]:
        return ()

    async def prune(self) -> None:
        self.steps.append("prune")

    def post(self, event: Event) -> None:
        assert isinstance(event, ConfigurationApplied)
        self.set_state(refused_digest=event.refused, is_config_checked=True)
        self.steps.append(f"post {event.digest}" + (event.refused and f", not {event.refused}"))

    def write(self, write: Write) -> None:
        self.written.append(write)
        event = WriteAnswered(write=write.write, outcome=self.outcome)
        asyncio.get_running_loop().call_soon(self.calls.resolve, event)

    def set_state(self, **changes: Any) -> None:
        self.state = replace(self.state, **changes)

    def read(self, record: ConfigRecord | None, version: int = 0) -> None:
        self.manager.observe(RecordRead(path=CONFIG, record=record, version=version))


def node_config(record: ConfigRecord, *, has_former: bool) -> NodeConfig:
    return NodeConfig(record=record, spec=SPEC, merged_spec=SPEC, has_former=has_former, rings={})


def config(revision: int, document: str = "new") -> ConfigRecord:
    return ConfigRecord(revision=revision, document=document, digest=document, applied_by="root@n9")


def run(scenario: Callable[[Harness], Awaitable[None]], is_leader: bool = False) -> Harness:
    async def main() -> Harness:
        harness = Harness(is_leader)
        harness.manager.start()
        try:
            await scenario(harness)
        finally:
            harness.manager.close()
            await harness.disk.close(1)
        return harness

    return asyncio.run(main())


async def pause() -> None:
    """Give the manager time to do something that it must not do."""
    await asyncio.sleep(0.2)


async def until(condition: Callable[[], object]) -> None:
    for _ in range(3000):
        if condition():
            return
        await asyncio.sleep(0.01)
    raise AssertionError("timed out")


def test_steps_run_in_order() -> None:
    async def scenario(harness: Harness) -> None:
        harness.read(config(5))
        await until(lambda: "save 5 only" in harness.steps)

    expected = ["check new", "prepare", "save 5", "commit new", "post new", "prune", "save 5 only"]
    assert run(scenario).steps == expected


def test_former_configuration_is_kept_while_orphans_run() -> None:
    async def scenario(harness: Harness) -> None:
        harness.set_state(has_orphans=True)
        harness.read(config(5))
        await until(lambda: "post new" in harness.steps)
        await pause()
        assert harness.steps[-1] == "post new"
        harness.set_state(has_orphans=False)
        await until(lambda: harness.steps[-2:] == ["prune", "save 5 only"])

    run(scenario)


def test_removed_group_is_an_orphan_until_its_last_service_has_stopped() -> None:
    runner = ScriptRunner()
    for line in (
        "cluster groups=app,lb services=a:unit,b:unit clone=lb",
        "advance 6s",
        "configure groups=app",
        "advance 6ms",
    ):
        runner.run(line)
    nodes = runner.cluster.engines.values()
    assert all(config_state(engine).has_orphans for engine in nodes), "one service still runs"
    runner.run("advance 1s")
    assert not any(config_state(engine).has_orphans for engine in nodes)


@pytest.mark.parametrize(
    ("applied", "digest"), [(CURRENT, "old"), (config(5), "new"), (None, "old")]
)
def test_new_engine_is_notified_only_after_zookeeper_is_usable(
    applied: ConfigRecord | None, digest: str
) -> None:
    """A node that missed a change must not start its replicas with the old parameters."""

    async def scenario(harness: Harness) -> None:
        harness.set_state(is_config_checked=False, zookeeper_problem=UNUSABLE)
        harness.read(applied)
        await pause()
        assert not harness.steps
        harness.set_state(zookeeper_problem=None)
        harness.manager.observe(RecordRead(path=PLAN, record=None, version=0))
        await until(lambda: f"post {digest}" in harness.steps)

    run(scenario)


def test_removal_of_an_active_group_waits_for_its_successor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A successor with the old configuration would briefly take the group over."""
    monkeypatch.setattr(module, "SUCCESSOR_TIMEOUT", 60_000 * MILLISECOND)
    holder = config_state(engines.settled(engines.Cluster(engines.SPEC)).engines["n1"])
    assert holder.active_groups == ("crm",)

    async def scenario(harness: Harness) -> None:
        harness.set_state(plan=holder.plan, active_groups=("crm",), peer_digests=(("n2", "old"),))
        harness.read(config(5))
        await until(lambda: "prepare" in harness.steps)
        await pause()
        assert harness.steps == ["check new", "prepare"]
        harness.set_state(peer_digests=(("n2", "new"),))
        await until(lambda: "post new" in harness.steps)

    run(scenario)


def test_leader_creates_a_missing_record_and_every_node_replaces_an_older_one() -> None:
    async def scenario(harness: Harness) -> None:
        def has_written(kind: str) -> bool:
            return any(write.ops[0].kind == kind for write in harness.written)

        harness.read(None, -1)
        await (until(lambda: has_written("create")) if harness.state.is_leader else pause())
        harness.read(config(3), 7)
        await until(lambda: has_written("set"))

    writes = run(scenario, is_leader=True).written
    assert [(op.kind, op.record) for op in writes[0].ops] == [
        ("create", replace(CURRENT, applied_by="the first leader"))
    ]
    assert [(op.kind, op.version) for op in writes[-1].ops] == [("set", 7)]
    assert {op.kind for write in run(scenario).written for op in write.ops} == {"set"}


def test_unusable_zookeeper_data_is_neither_applied_nor_overwritten() -> None:
    async def scenario(harness: Harness) -> None:
        harness.set_state(zookeeper_problem=UNUSABLE)
        harness.read(config(5))
        await pause()
        harness.read(None, -1)
        await pause()

    harness = run(scenario, is_leader=True)
    assert (harness.steps, harness.written) == ([], [])


def test_refused_configuration_is_retried_and_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(harness: Harness) -> None:
        harness.refusals["new"] = "eth9 is missing"
        harness.read(config(5))
        await until(lambda: harness.steps.count("check new") >= 3)
        reply = harness.manager.describe()
        assert (reply["refusal_code"], reply["refused"]) == ("no-interface", "eth9 is missing")
        assert {*harness.steps} == {"check new", "post old, not new"}
        assert reply["own"] == CURRENT
        harness.refusals.clear()
        await until(lambda: "post new" in harness.steps)
        assert harness.manager.refusal is None

    run(scenario)
    assert caplog.text.count("eth9 is missing") == 1


@pytest.mark.parametrize(
    ("revision", "refusal", "outcome", "code"),
    (
        (5, "", Outcome.DONE, None),
        (4, "", Outcome.DONE, ErrorCode.CONFLICT),
        (5, "eth9 is missing", Outcome.DONE, ErrorCode.CONFIG_REFUSED),
        (5, "", Outcome.CONFLICT, ErrorCode.CONFLICT),
        (5, "", Outcome.UNKNOWN, ErrorCode.OUTCOME_UNKNOWN),
    ),
)
def test_apply_replaces_the_record_or_fails_with_a_code(
    revision: int, refusal: str, outcome: Outcome, code: ErrorCode | None
) -> None:
    progress: list[str] = []

    async def scenario(harness: Harness) -> None:
        harness.read(config(4, "old"), 7)
        harness.refusals["newer"], harness.outcome = refusal, outcome
        await harness.manager.apply(config(revision, "newer"), progress.append)

    if code is None:
        (write,) = run(scenario).written
        assert [(op.kind, op.version) for op in write.ops] == [("set", 7)]
        assert len(progress) == 1
    else:
        with pytest.raises(CommandError, match=refusal or None) as caught:
            run(scenario)
        assert (caught.value.code, progress) == (code, [])


def test_proposal_is_tested_once_and_reaches_the_file_only_after_its_trial() -> None:
    async def scenario(harness: Harness) -> None:
        harness.read(replace(CURRENT, proposal=Proposal(id="p", by="", packed="new")))
        await until(lambda: harness.manager.change.proposal == "p")
        assert not harness.steps
        harness.read(replace(config(5), trial=Trial(nodes={})))
        await until(lambda: harness.manager.change.is_on_trial)
        assert harness.file == "old"
        harness.read(config(5))
        await until(lambda: harness.file == "new")

    assert run(scenario).tested == ["new"]


def test_failed_test_excludes_the_node_only_if_a_peer_uses_the_revision() -> None:
    async def scenario(harness: Harness) -> None:
        harness.test_errors["new"] = "the unit is missing"
        harness.read(config(5))
        await until(lambda: "post old, not new" in harness.steps)
        assert not harness.excluded
        harness.set_state(peer_digests=(("n2", "new"),))
        await until(lambda: harness.excluded == {"crm"})
        harness.test_errors.clear()
        await until(lambda: "post new" in harness.steps and not harness.excluded)

    run(scenario)


@pytest.mark.parametrize("stored", [replace(CURRENT, serial=8), replace(config(5), serial=8)])
def test_rollback_never_overwrites_a_confirmation_or_a_later_revision(stored: ConfigRecord) -> None:
    async def scenario(harness: Harness) -> None:
        harness.read(stored)
        with pytest.raises(CommandError):
            await harness.manager.apply(replace(config(5, "older"), serial=8), print)

    assert not run(scenario).written


@pytest.mark.parametrize(
    ("record", "is_written"),
    [
        (config(5), False),
        (replace(CURRENT, serial=1, proposal=Proposal(id="p", by="", packed="")), False),
        (replace(CURRENT, serial=1), True),
        (replace(config(5), trial=Trial(nodes={}, is_rollback=True)), True),
    ],
)
def test_operation_lets_a_change_end_but_not_begin(record: ConfigRecord, is_written: bool) -> None:
    async def scenario(harness: Harness) -> None:
        harness.set_state(operation=Reason("OPERATION"))
        harness.read(CURRENT)
        with suppress(CommandError):
            await harness.manager.apply(record, print)

    assert bool(run(scenario).written) == is_written


@pytest.mark.parametrize("sender", ["running", "former", ""])
def test_only_the_running_operation_may_store_a_revision(sender: str) -> None:
    async def scenario(harness: Harness) -> None:
        harness.set_state(operation=Reason("OPERATION"))
        harness.running = Request(id="running", kind=RequestKind.OPERATION)
        harness.read(CURRENT)
        with suppress(CommandError):
            await harness.manager.apply(config(5), print, sender)

    assert bool(run(scenario).written) == (sender == "running")
