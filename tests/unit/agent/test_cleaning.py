"""How long systemd is asked to wait for a clean-up; what one removes is tested on real machines."""

import asyncio
from collections.abc import Mapping
from contextlib import nullcontext
from typing import Any, cast

import pytest
from msgspec.structs import replace

from hamgr.agent import cleanup
from hamgr.agent.calls import PendingCalls
from hamgr.agent.cleanup import Cleanup
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceAnswered
from hamgr.model.spec import ClusterSpec, GroupSpec, ServiceSpec
from hamgr.model.timing import timing_for_interval
from hamgr.model.types import MILLISECOND, ObservedState


def _spec(*groups: GroupSpec) -> ClusterSpec:
    return ClusterSpec(name="c", nodes=(), groups=groups, timing=timing_for_interval(1))


class Dog:
    """A watchdog to which progress is told."""

    def __init__(self) -> None:
        self.told = asyncio.Event()

    def progress(self, now: int) -> None:
        self.told.set()


def test_cleaning_that_goes_on_feeds_the_watchdog_and_fails_as_it_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cleanup, "FED_S", 0.01)

    async def story() -> None:
        dog = Dog()

        async def clean() -> None:
            await dog.told.wait()
            raise OSError("something is left")

        await cleanup.feeding(clean(), dog)

    with pytest.raises(OSError, match="something is left"):
        asyncio.run(asyncio.wait_for(story(), 60))


class Stuck:
    """Addresses that are removed when it is said, and a disk without maintenance."""

    def __init__(self) -> None:
        self.may_end = asyncio.Event()

    async def clean(self, keep: frozenset[str]) -> None:
        await self.may_end.wait()
        raise OSError("something is left")

    def maintenance(self) -> Mapping[str, int]:
        return {}


@pytest.mark.parametrize("times", [0, 1, 10])
def test_systemd_is_asked_to_wait_for_as_long_as_it_may_take_and_no_longer(
    monkeypatch: pytest.MonkeyPatch, times: int
) -> None:
    monkeypatch.setattr(cleanup, "PATIENT", 20 * MILLISECOND)
    told: list[str] = []

    async def clean() -> None:
        stuck = cast(Any, Stuck())
        sweep = Cleanup(
            "n1",
            _spec(),
            _spec(),
            addresses=stuck,
            services=stuck,
            store=stuck,
            answers=PendingCalls(),
        )

        def tell(word: str) -> None:
            told.append(word)
            if len(told) == times:
                end_later()

        def end_later() -> None:
            asyncio.get_running_loop().call_later(0.1, stuck.may_end.set)

        if not times:
            end_later()
        with pytest.raises(OSError, match="something is left"):
            await sweep.run_patiently(tell, times * 10 * MILLISECOND)

    asyncio.run(clean())
    assert told == ["EXTEND_TIMEOUT_USEC=10000000"] * times


async def _sweep(
    services: object, answers: PendingCalls, now: ClusterSpec, before: ClusterSpec
) -> None:
    """Sweep a node that has these services, and no addresses."""
    empty = Stuck()
    empty.clean = lambda keep: asyncio.sleep(0)  # type: ignore[method-assign]
    async with asyncio.timeout(60):
        await Cleanup(
            "n1",
            now,
            before,
            addresses=cast(Any, empty),
            store=cast(Any, empty),
            answers=answers,
            services=cast(Any, services),
        ).run()


class Gone:
    """A service whose commands are not on this node; a probe may have found it all the same."""

    def __init__(self, answers: PendingCalls) -> None:
        self.answers, self.killed = answers, list[str]()

    def run(self, effect: RunService) -> None:
        asyncio.get_running_loop().call_soon(
            self.answers.take,
            ServiceAnswered(
                run=effect.run,
                group=effect.group,
                service=effect.service,
                action=effect.action,
                ok=effect.action == "probe",
                reason="no such file",
                found=ObservedState.STARTED if effect.action == "probe" else ObservedState.ABSENT,
            ),
        )

    def kill(self, group: str) -> None:
        self.killed.append(group)


@pytest.mark.parametrize("tells", [False, True], ids=["a hook", "an agent that found it before"])
def test_a_command_that_is_not_on_the_node_keeps_it_out_only_if_there_is_something_to_stop(
    tells: bool,
) -> None:
    """A slip in the path of a new hook, and no node came back from its next boot (bug)."""
    group = GroupSpec(
        name="crm",
        nodes=("n1", "n2"),
        services=(ServiceSpec(name="db", actions=("start", "stop"), has_status=tells),),
    )

    services = Gone(answers := PendingCalls())
    with (
        pytest.raises(OSError, match="crm/db does not stop: no such file")
        if tells
        else (nullcontext())
    ):
        asyncio.run(_sweep(services, answers, _spec(group), _spec(group)))
    assert services.killed == ([] if tells else ["crm"])


class Stubborn:
    """A service that stops only once it was killed: before, a stop fails, or hangs."""

    def __init__(self, answers: PendingCalls, hangs: bool) -> None:
        self.answers, self.hangs, self.killed = answers, hangs, asyncio.Event()
        self.waiting: list[asyncio.Task[None]] = []

    def run(self, effect: RunService) -> None:
        self.waiting.append(asyncio.create_task(self._stop(effect)))

    async def _stop(self, effect: RunService) -> None:
        if self.hangs:
            await self.killed.wait()
        self.answers.take(
            ServiceAnswered(
                run=effect.run,
                group=effect.group,
                service=effect.service,
                action=effect.action,
                ok=self.killed.is_set(),
                reason="it goes on",
            )
        )

    def kill(self, group: str) -> None:
        self.killed.set()


@pytest.mark.parametrize("hangs", [False, True])
def test_what_does_not_stop_is_killed_before_others_start_it(hangs: bool) -> None:
    """The switch of the agent that is gone is gone as well by then."""
    group = GroupSpec(
        name="crm",
        nodes=("n1", "n2"),
        stop_within=50 * MILLISECOND,
        services=(ServiceSpec(name="db", actions=("start", "stop")),),
    )

    async def clean(group: GroupSpec) -> None:
        answers = PendingCalls()
        await _sweep(Stubborn(answers, hangs), answers, _spec(group), _spec(group))

    asyncio.run(clean(group))
    if not hangs:
        with pytest.raises(OSError, match="crm/db does not stop: it goes on"):
            asyncio.run(clean(replace(group, stop_within=0)))


class Told:
    """Services that run, and stop as they are told."""

    def __init__(self, answers: PendingCalls) -> None:
        self.answers, self.told = answers, list[str]()

    def run(self, effect: RunService) -> None:
        if effect.action != "probe":
            self.told.append(f"{effect.action} {effect.service}")
        asyncio.get_running_loop().call_soon(
            self.answers.take,
            ServiceAnswered(
                run=effect.run,
                group=effect.group,
                service=effect.service,
                action=effect.action,
                ok=True,
                found=ObservedState.STARTED,
            ),
        )


def test_what_rests_goes_on_unless_the_file_has_it_no_more() -> None:
    """A replica that was renamed ran on beside the new one after a restart of the agent (bug)."""

    def replica(name: str) -> ServiceSpec:
        return ServiceSpec(
            name=name,
            actions=("start", "stop", "promote", "demote"),
            promotable=True,
            has_status=True,
        )

    def balancer(*names: str) -> GroupSpec:
        return GroupSpec(
            name="lb",
            nodes=("n1",),
            clone=True,
            services=tuple(ServiceSpec(name=name, actions=("start", "stop")) for name in names),
        )

    now = GroupSpec(name="crm", nodes=("n1",), services=(replica("db"),))
    before = replace(now, services=(replica("db"), replica("pg")))

    services = Told(answers := PendingCalls())
    asyncio.run(
        _sweep(
            services,
            answers,
            _spec(now, balancer("proxy")),
            _spec(before, balancer("proxy", "old")),
        )
    )
    assert sorted(services.told) == ["demote pg", "stop old", "stop pg"]
