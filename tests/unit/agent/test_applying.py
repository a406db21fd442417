"""Which document an agent goes by. Engine, adapters and ZooKeeper are stand-ins that note what they
are told; tests/integration/agent/test_reconfigured.py and tests/integration/lab/test_apply.py have the real ones."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from hamgr.agent import reconfigure as module
from hamgr.agent.calls import PendingCalls
from hamgr.agent.disk import DiskWorker
from hamgr.agent.reconfigure import ConfigManager, Parts
from hamgr.engine.group_report import has_orphans
from hamgr.model.effects import Write
from hamgr.model.events import ConfigurationApplied, Event, RecordRead, WriteAnswered
from hamgr.model.records import CONFIG, PLAN, ConfigRecord
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import Outcome
from tests.unit.engine.test_scripts import ScriptRunner

SPEC = ClusterSpec(name="crm", nodes=())


class Stage:
    """One agent whose engine leads, or not."""

    def __init__(self, own: ConfigRecord, leads: bool = False) -> None:
        self.done: list[str] = []
        self.outcome = Outcome.DONE
        self.reason: dict[str, str] = {}
        self.view = SimpleNamespace(
            unsound=lambda: "", plan=None, spec=SPEC, refused="", detector=SimpleNamespace(peers={})
        )
        self.engine: Any = SimpleNamespace(
            view=self.view,
            leadership=SimpleNamespace(leads=leads),
            activity=SimpleNamespace(groups={}, is_current=True),
        )
        self.written: list[Write] = []
        self.answers, self.disk = PendingCalls(), DiskWorker()
        self.disk.start()
        self.applying = ConfigManager(
            own,
            Parts(
                engine=lambda: self.engine,
                consider=self.consider,
                seal=lambda config: config,
                narrow=self.narrow,
                keep=lambda config, alone: self.done.append(
                    f"keep {config.revision}{' alone' if alone else ''}"
                ),
                enter=lambda candidate: self.done.append(f"enter {candidate.digest}"),
                post=self.hear,
            ),
            former=False,
            disk=self.disk,
            coordinator=self,
            answers=self.answers,
        )  # type: ignore[arg-type]

    def consider(self, config: ConfigRecord, plan: object) -> Any:
        self.done.append(f"consider {config.document}")

        async def widen() -> None:
            self.done.append("widen")

        return SimpleNamespace(
            refusal=self.reason.get(config.document, ""),
            digest=config.document,
            spec=SPEC,
            widen=widen,
        )

    def hear(self, event: Event) -> None:
        assert isinstance(event, ConfigurationApplied)
        self.view.refused = event.refused
        self.done.append(f"tell {event.digest}" + (event.refused and f", not {event.refused}"))

    async def narrow(self) -> None:
        self.done.append("narrow")

    def write(self, write: Write) -> None:
        self.written.append(write)
        event = WriteAnswered(write=write.write, outcome=self.outcome)
        asyncio.get_running_loop().call_soon(self.answers.take, event)

    def reads(self, record: ConfigRecord | None, version: int = 0) -> None:
        self.applying.read(RecordRead(path=CONFIG, record=record, version=version))


def config(revision: int, document: str = "new") -> ConfigRecord:
    return ConfigRecord(revision=revision, document=document, digest=document, applied_by="root@n9")


OWN = ConfigRecord(revision=4, document="old", digest="old")


def on_stage(
    story: Callable[[Stage], Awaitable[None]], own: ConfigRecord = OWN, leads: bool = False
) -> Stage:
    async def run() -> Stage:
        stage = Stage(own, leads)
        stage.applying.start()
        try:
            await story(stage)
        finally:
            stage.applying.close()
            await stage.disk.close(1)
        return stage

    return asyncio.run(run())


async def settles() -> None:
    await asyncio.sleep(0.2)


def test_adapters_then_disk_then_engine_and_at_last_the_former_one_is_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "LOOK_S", 0.02)

    async def story(stage: Stage) -> None:
        stage.reads(config(5))
        await settles()

    stage = on_stage(story)
    assert stage.done == [
        "consider new",
        "widen",
        "keep 5",
        "enter new",
        "tell new",
        "narrow",
        "keep 5 alone",
    ]


def test_the_former_one_is_kept_while_something_of_it_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LOOK_S", 0.02)
    going = SimpleNamespace(
        local=SimpleNamespace(is_unconfigured=True, is_active=True, services=[])
    )

    async def story(stage: Stage) -> None:
        stage.engine.controller.groups["web"] = going
        stage.reads(config(5))
        await settles()
        assert stage.done[-1] == "tell new"
        going.local.is_active = False
        await settles()

    assert on_stage(story).done[-2:] == ["narrow", "keep 5 alone"]


def test_drivers_know_a_group_that_was_removed_until_its_last_service_is_stopped() -> None:
    story = ScriptRunner()
    for line in (
        "cluster groups=app,lb services=a:unit,b:unit clone=lb",
        "advance 6s",
        "configure groups=app",
        "advance 6ms",
    ):
        story.run(line)
    engines = story.cluster.engines.values()
    assert all(has_orphans(engine.controller.groups) for engine in engines), (
        "one of two has stopped"
    )
    story.run("advance 1s")
    assert not any(has_orphans(engine.controller.groups) for engine in engines)


@pytest.mark.parametrize(("applied", "told"), [(OWN, "old"), (config(5), "new"), (None, "old")])
def test_a_new_engine_hears_which_document_counts_before_anything_starts_by_its_own(
    applied: ConfigRecord | None, told: str
) -> None:
    """A node that was down while parameters changed started its replicas by the former ones, and
    one of them was promoted (bug)."""

    async def story(stage: Stage) -> None:
        stage.engine.controller.is_config_checked = False
        stage.view.spec, stage.view.zk_problem = SPEC, lambda: "not read yet"
        stage.reads(applied)
        await settles()
        assert not stage.done
        stage.view.zk_problem = lambda: ""
        stage.applying.read(RecordRead(path=PLAN, record=None, version=0))
        await settles()

    assert f"tell {told}" in on_stage(story).done


def test_what_goes_waits_until_the_heir_knows(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would take the group over for a moment."""
    successor = SimpleNamespace(heartbeat=SimpleNamespace(config="old"))
    group = SimpleNamespace(successor=SimpleNamespace(node="n2"))

    async def story(stage: Stage) -> None:
        stage.view.plan = SimpleNamespace(groups={"web": group})
        stage.view.detector.peers["n2"] = successor
        stage.engine.controller.groups["web"] = SimpleNamespace(
            local=SimpleNamespace(is_unconfigured=False, is_active=True, services=[])
        )
        stage.reads(config(5))
        await settles()
        assert stage.done == ["consider new", "widen"]
        successor.heartbeat.config = "new"
        await settles()

    assert "tell new" in on_stage(story).done


def test_a_leader_writes_its_own_where_there_is_none_or_an_older_one() -> None:
    async def story(stage: Stage) -> None:
        stage.reads(None, -1)
        await settles()
        stage.reads(config(3), 7)
        await settles()

    first, second = on_stage(story, leads=True).written
    assert [(op.kind, op.record) for op in first.ops] == [
        (
            "create",
            ConfigRecord(revision=4, document="old", digest="old", applied_by="the first leader"),
        )
    ]
    assert [(op.kind, op.version) for op in second.ops] == [("set", 7)]
    assert on_stage(story).written == [], "who does not lead writes nothing"


@pytest.mark.parametrize("reason", ("not connected", "another cluster's data"))
def test_data_that_cannot_be_built_on_is_neither_followed_nor_written(reason: str) -> None:
    async def story(stage: Stage) -> None:
        stage.view.zk_problem = lambda: reason
        stage.reads(config(5))
        await settles()
        stage.reads(None, -1)
        await settles()

    stage = on_stage(story, leads=True)
    assert (stage.done, stage.written) == ([], [])


def test_what_is_refused_is_looked_at_again_and_taken_once_it_can_be(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(module, "LOOK_S", 0.02)
    monkeypatch.setattr(module, "AGAIN_S", 0.1)

    async def story(stage: Stage) -> None:
        stage.reason["new"] = "eth9 is missing"
        stage.reads(config(5))
        await settles()
        refusal = stage.applying.refusal
        assert refusal is not None and refusal.reason == "eth9 is missing"
        assert {*stage.done} == {"consider new", "tell old, not new"}
        assert stage.applying.own == OWN
        stage.reason.clear()
        await settles()
        assert stage.applying.refusal is None

    assert "tell new" in on_stage(story).done
    assert caplog.text.count("eth9 is missing") == 1, "it is said once"


@pytest.mark.parametrize(
    ("revision", "refusal", "outcome", "reason"),
    (
        (5, "", Outcome.DONE, ""),
        (
            4,
            "",
            Outcome.DONE,
            "meanwhile root@n9 applied another document, which is revision 4 now",
        ),
        (5, "eth9 is missing", Outcome.DONE, "this node cannot use it: eth9 is missing"),
        (5, "", Outcome.CONFLICT, "another document is being applied at the same time"),
        (5, "", Outcome.UNKNOWN, "ZooKeeper did not answer; it may be applied yet"),
    ),
)
def test_applying_takes_the_place_of_the_one_before_or_says_why_not(
    revision: int, refusal: str, outcome: Outcome, reason: str
) -> None:
    said: list[str] = []

    async def story(stage: Stage) -> None:
        stage.reads(config(4, "old"), 7)
        stage.reason["newer"], stage.outcome = refusal, outcome
        try:
            await stage.applying.apply(config(revision, "newer"), said.append)
        except ConnectionError as error:
            said.append(str(error))

    stage = on_stage(story)
    if reason:
        assert len(said) == 1 and said[0].startswith(reason)
    else:
        assert said == ["revision 5 is applied, and every node takes it over"]
        assert [(op.kind, op.version) for op in stage.written[0].ops] == [("set", 7)]
