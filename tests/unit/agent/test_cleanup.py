"""Tests of the startup cleanup with fake adapters. The integration tests use real ones."""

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

pytestmark = pytest.mark.quick


def _spec(*groups: GroupSpec) -> ClusterSpec:
    return ClusterSpec(name="c", nodes=(), groups=groups, timing=timing_for_interval(1))


class FakeWatchdog:
    """A watchdog that records whether it was fed."""

    def __init__(self) -> None:
        self.fed = asyncio.Event()

    def progress(self, now: int) -> None:
        self.fed.set()


def test_cleanup_feeds_the_watchdog_and_propagates_errors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cleanup, "FEED_INTERVAL_S", 0.01)

    async def scenario() -> None:
        watchdog = FakeWatchdog()

        async def clean() -> None:
            await watchdog.fed.wait()
            raise OSError("something is left")

        await cleanup.feed_watchdog_during(clean(), watchdog)

    with pytest.raises(OSError, match="something is left"):
        asyncio.run(asyncio.wait_for(scenario(), 60))


class BlockedAddresses:
    """An address adapter that fails once `may_end` is set, and a store without maintenance."""

    def __init__(self) -> None:
        self.may_end = asyncio.Event()

    async def clean(self, keep: frozenset[str]) -> None:
        await self.may_end.wait()
        raise OSError("something is left")

    def maintenance(self) -> Mapping[str, int]:
        return {}


@pytest.mark.parametrize("times", [0, 1, 10])
def test_systemd_timeout_is_extended_only_up_to_the_limit(
    monkeypatch: pytest.MonkeyPatch, times: int
) -> None:
    monkeypatch.setattr(cleanup, "TIMEOUT_EXTENSION", 20 * MILLISECOND)
    recorded: list[str] = []

    async def clean() -> None:
        blocked = cast(Any, BlockedAddresses())
        job = Cleanup(
            "n1",
            _spec(),
            _spec(),
            addresses=blocked,
            services=blocked,
            store=blocked,
            calls=PendingCalls(),
        )

        def notify(message: str) -> None:
            recorded.append(message)
            if len(recorded) == times:
                end_later()

        def end_later() -> None:
            asyncio.get_running_loop().call_later(0.1, blocked.may_end.set)

        if not times:
            end_later()
        with pytest.raises(OSError, match="something is left"):
            await job.run_under_systemd(notify, times * 10 * MILLISECOND)

    asyncio.run(clean())
    assert recorded == ["EXTEND_TIMEOUT_USEC=10000000"] * times


async def _clean_up(
    services: object, calls: PendingCalls, current: ClusterSpec, merged: ClusterSpec
) -> None:
    """Clean up a node that has these services and no VIPs."""
    empty = BlockedAddresses()
    empty.clean = lambda keep: asyncio.sleep(0)  # type: ignore[method-assign]
    async with asyncio.timeout(60):
        await Cleanup(
            "n1",
            current,
            merged,
            addresses=cast(Any, empty),
            store=cast(Any, empty),
            calls=calls,
            services=cast(Any, services),
        ).run()


class MissingCommands:
    """A service whose start and stop commands are not installed, although a probe finds it."""

    def __init__(self, calls: PendingCalls) -> None:
        self.calls, self.killed = calls, list[str]()

    def run(self, effect: RunService) -> None:
        asyncio.get_running_loop().call_soon(
            self.calls.resolve,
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


@pytest.mark.parametrize("has_status", [False, True], ids=["hook", "probe finds it running"])
def test_missing_command_fails_cleanup_only_if_the_service_is_running(
    has_status: bool,
) -> None:
    """A typo in the path of a new hook must not keep nodes from joining after a reboot."""
    group = GroupSpec(
        name="crm",
        nodes=("n1", "n2"),
        services=(ServiceSpec(name="db", actions=("start", "stop"), has_status=has_status),),
    )

    services = MissingCommands(calls := PendingCalls())
    with (
        pytest.raises(OSError, match="crm/db failed to stop: no such file")
        if has_status
        else (nullcontext())
    ):
        asyncio.run(_clean_up(services, calls, _spec(group), _spec(group)))
    assert services.killed == ([] if has_status else ["crm"])


class UnstoppableService:
    """A service whose stop fails or hangs until its processes have been killed."""

    def __init__(self, calls: PendingCalls, hangs: bool) -> None:
        self.calls, self.hangs, self.killed = calls, hangs, asyncio.Event()
        self.waiting: list[asyncio.Task[None]] = []

    def run(self, effect: RunService) -> None:
        self.waiting.append(asyncio.create_task(self._stop(effect)))

    async def _stop(self, effect: RunService) -> None:
        if self.hangs:
            await self.killed.wait()
        self.calls.resolve(
            ServiceAnswered(
                run=effect.run,
                group=effect.group,
                service=effect.service,
                action=effect.action,
                ok=self.killed.is_set(),
                reason="still running",
            )
        )

    def kill(self, group: str) -> None:
        self.killed.set()


@pytest.mark.parametrize("hangs", [False, True])
def test_service_that_does_not_stop_is_killed_within_stop_within(hangs: bool) -> None:
    """The cleanup must kill it, because the previous agent's deadman has exited."""
    group = GroupSpec(
        name="crm",
        nodes=("n1", "n2"),
        stop_within=50 * MILLISECOND,
        services=(ServiceSpec(name="db", actions=("start", "stop")),),
    )

    async def clean(group: GroupSpec) -> None:
        calls = PendingCalls()
        await _clean_up(UnstoppableService(calls, hangs), calls, _spec(group), _spec(group))

    asyncio.run(clean(group))
    if not hangs:
        with pytest.raises(OSError, match="crm/db failed to stop: still running"):
            asyncio.run(clean(replace(group, stop_within=0)))


class RecordingServices:
    """Running services that record their actions, all of which succeed."""

    def __init__(self, calls: PendingCalls) -> None:
        self.calls, self.recorded = calls, list[str]()

    def run(self, effect: RunService) -> None:
        if effect.action != "probe":
            self.recorded.append(f"{effect.action} {effect.service}")
        asyncio.get_running_loop().call_soon(
            self.calls.resolve,
            ServiceAnswered(
                run=effect.run,
                group=effect.group,
                service=effect.service,
                action=effect.action,
                ok=True,
                found=ObservedState.STARTED,
            ),
        )


def test_replicas_and_clones_keep_running_unless_they_are_orphans() -> None:
    """After a restart of the agent, a renamed replica must not keep running under its old name."""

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

    current = GroupSpec(name="crm", nodes=("n1",), services=(replica("db"),))
    merged = replace(current, services=(replica("db"), replica("pg")))

    services = RecordingServices(calls := PendingCalls())
    asyncio.run(
        _clean_up(
            services,
            calls,
            _spec(current, balancer("proxy")),
            _spec(merged, balancer("proxy", "old")),
        )
    )
    assert sorted(services.recorded) == ["demote pg", "stop old", "stop pg"]


def test_services_are_stopped_although_a_vip_remains() -> None:
    service = ServiceSpec(name="fs", actions=("start", "stop"))
    spec = _spec(GroupSpec(name="crm", nodes=("n1",), services=(service,)))
    services = RecordingServices(calls := PendingCalls())
    blocked = cast(Any, BlockedAddresses())
    blocked.may_end.set()
    work = Cleanup(
        "n1",
        spec,
        spec,
        addresses=blocked,
        store=blocked,
        calls=calls,
        services=cast(Any, services),
    )
    with pytest.raises(OSError, match="something is left"):
        asyncio.run(work.run())
    assert services.recorded == ["stop fs"]


def test_unanswered_action_fails_and_blocks_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    class HangingServices(RecordingServices):
        def run(self, effect: RunService) -> None:
            if effect.service != "app":
                super().run(effect)

        def cancel(self, run: int) -> None:
            self.recorded.append("cancel")

    monkeypatch.setattr(cleanup, "ANSWER_GRACE", 0)
    mount = ServiceSpec(name="fs", actions=("start", "stop"))
    app = replace(mount, name="app", stop_timeout=10 * MILLISECOND)
    spec = _spec(GroupSpec(name="crm", nodes=("n1",), services=(mount, app)))
    services = HangingServices(calls := PendingCalls())
    with pytest.raises(OSError, match="crm/app"):
        asyncio.run(_clean_up(services, calls, spec, spec))
    assert services.recorded == ["cancel", "stop fs"]
