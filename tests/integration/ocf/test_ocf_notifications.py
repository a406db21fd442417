"""Notifications about promotions and demotions on other nodes."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from hamgr.adapters.attributes.store import CLUSTER, Lifetime
from hamgr.drivers.ocf import notifications
from hamgr.drivers.ocf.agent import ResourceAgent
from hamgr.model.effects import NotifyReplicas
from hamgr.model.topology import ClusterTopology, ServiceLocations
from hamgr.model.types import SECOND
from tests.integration.ocf import ocf_service
from tests.integration.ocf.ocf_service import (
    GROUP,
    INSTANCE,
    PROMOTABLE,
    SERVICE,
    Service,
    write_agent,
)
from tests.support.netns import eventually
from tests.unit.drivers.hook_driver import written

pytestmark = pytest.mark.nightly


LINES = """
[ "$1" = notify ] && [ "$OCF_RESKEY_CRM_meta_notify_operation" = start ] && exit 0
echo "$1 $OCF_RESKEY_CRM_meta_notify_type-$OCF_RESKEY_CRM_meta_notify_operation" \
    "on$OCF_RESKEY_CRM_meta_notify_promote_uname/$OCF_RESKEY_CRM_meta_notify_demote_uname" \
    "was $OCF_RESKEY_CRM_meta_notify_master_uname/$OCF_RESKEY_CRM_meta_notify_slave_uname" \
    "$HAMGR_EPOCH" >>{0}/calls
"""


def notification(
    node: str = "n2", action: str = "promote", epoch: int = 5, group: str = GROUP
) -> NotifyReplicas:
    return NotifyReplicas(group=group, node=node, action=action, epoch=epoch)


def serve(
    folder: Path, agent: ResourceAgent, scenario: Callable[[Service], Awaitable[None]], root: Path
) -> None:
    """Run a scenario in which the primary's attributes have already arrived."""

    async def wrapper(service: Service) -> None:
        promoted(service, 99)
        await scenario(service)

    ocf_service.serve(folder, agent, wrapper, root)


def promoted(service: Service, epoch: int, node: str = "n2") -> None:
    """Simulate the arrival of the attributes of the primary with this epoch."""
    service.attributes.set(CLUSTER, f"{INSTANCE}-promoted", f"{epoch} {node}", Lifetime.FOREVER)


def set_three_nodes(service: Service) -> None:
    service.set_topology(
        lambda: ClusterTopology(
            nodes=("n1", "n2", "n3"),
            online=("n1", "n2", "n3"),
            locate=lambda *_: ServiceLocations(promoted=("n2",), unpromoted=("n1", "n3")),
        )
    )


async def wait_notified(service: Service, epoch: int) -> None:
    """Wait until the replica has been notified of the promotion with this epoch."""
    await asyncio.to_thread(
        eventually,
        lambda: service.attributes.get("n1", f"{INSTANCE}-notified", Lifetime.REBOOT) == str(epoch),
    )


async def lines(path: Path, count: int) -> list[str]:
    """Wait until a file has at least `count` lines, and return all of them."""

    def written() -> list[str]:
        return path.read_text().splitlines() if path.exists() else []

    await asyncio.to_thread(eventually, lambda: len(written()) >= count)
    return written()


def test_replica_is_notified_of_promotion_and_demotion(tmp_path: Path) -> None:
    """The lists of instances describe the state before each change."""

    async def scenario(service: Service) -> None:
        assert (await service.run("start")).ok
        set_three_nodes(service)
        service.driver.notify(notification(group="other"))
        service.driver.notify(notification("n3", "demote", 4))
        service.driver.notify(notification("n2", "promote", 5))
        assert (await lines(tmp_path / "calls", 4))[1:] == [
            "notify post-demote on /n3 was n2 n3/n1 4",
            "notify pre-promote onn2/  was  /n3 n1 n2 5",
            "notify post-promote onn2/  was  /n3 n1 n2 5",
        ]

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, LINES.format(tmp_path)))


@pytest.mark.parametrize(
    "before, agent",
    [
        ((), PROMOTABLE),
        (("start", "promote"), PROMOTABLE),
        (("start", "stop"), PROMOTABLE),
        (("start",), ResourceAgent(name="ocf:test:thing", promotable=True)),
        (("start",), ResourceAgent(name="ocf:test:thing", notify=True)),
    ],
)
def test_only_running_replicas_with_notify_are_notified(
    tmp_path: Path, before: tuple[str, ...], agent: ResourceAgent
) -> None:
    async def scenario(service: Service) -> None:
        for action in before:
            assert (await service.run(action)).ok
        service.driver.notify(notification())
        assert (await service.run("monitor")).found is not None
        assert "n2" not in (tmp_path / "calls").read_text()

    serve(tmp_path, agent, scenario, write_agent(tmp_path, LINES.format(tmp_path)))


TURNS = """
[ "$1" = notify ] && [ "$OCF_RESKEY_CRM_meta_notify_operation" = start ] && exit 0
[ "$OCF_RESKEY_CRM_meta_notify_type" = pre ] && exit 0
mkdir {0}/lock || echo two at once >>{0}/calls
trap 'echo "$1 ends early" >>{0}/calls; rmdir {0}/lock; exit 1' TERM
echo "$1 begins" >>{0}/calls
if [ -e {0}/hold-$1 ]; then
    for i in $(seq 1000); do [ -e {0}/hold-$1 ] || break; sleep 0.02; done
fi
rmdir {0}/lock
echo "$1 ends" >>{0}/calls
"""


def test_notification_waits_for_a_running_action(tmp_path: Path) -> None:
    hold = tmp_path / "hold-monitor"

    async def scenario(service: Service) -> None:
        assert (await service.run("start")).ok
        hold.touch()
        service.start("monitor", active=False)
        await lines(tmp_path / "calls", 3)
        service.driver.notify(notification())
        await asyncio.sleep(0)
        hold.unlink()
        assert (await service.answer()).ok
        assert (await lines(tmp_path / "calls", 6))[2:] == [
            "monitor begins",
            "monitor ends",
            "notify begins",
            "notify ends",
        ]

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, TURNS.format(tmp_path)))


def test_monitor_waits_for_a_running_notification(tmp_path: Path) -> None:
    hold = tmp_path / "hold-notify"

    async def scenario(service: Service) -> None:
        assert (await service.run("start")).ok
        hold.touch()
        service.driver.notify(notification())
        await lines(tmp_path / "calls", 3)
        service.start("monitor", active=False)
        await asyncio.sleep(0)
        hold.unlink()
        assert (await service.answer()).ok
        assert (await lines(tmp_path / "calls", 6))[2:] == [
            "notify begins",
            "notify ends",
            "monitor begins",
            "monitor ends",
        ]

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, TURNS.format(tmp_path)))


@pytest.mark.parametrize("action", ["promote", "stop"])
def test_state_changing_action_kills_a_slow_notification(
    tmp_path: Path, action: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(service: Service) -> None:
        await start_hung_notification(service, tmp_path)
        service.configure({(GROUP, SERVICE): ResourceAgent(name="ocf:test:thing", promotable=True)})
        assert (await service.run(action, 4 * SECOND, active=False)).ok
        assert (await lines(tmp_path / "calls", 6))[2:] == [
            "notify begins",
            "notify ends early",
            f"{action} begins",
            f"{action} ends",
        ]
        assert "could not be notified of the promote on n2: cancelled" in caplog.text

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, TURNS.format(tmp_path)))


def test_notification_killed_by_a_monitor_is_repeated(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        await start_hung_notification(service, tmp_path)
        assert (await service.run("monitor", SECOND, active=False)).ok
        await lines(tmp_path / "calls", 7)
        (tmp_path / "hold-notify").unlink()
        assert (await lines(tmp_path / "calls", 8))[2:] == [
            "notify begins",
            "notify ends early",
            "monitor begins",
            "monitor ends",
            "notify begins",
            "notify ends",
        ]

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, TURNS.format(tmp_path)))


FAILING_PRE = """
[ "$1" = notify ] && [ "$OCF_RESKEY_CRM_meta_notify_operation" = promote ] || exit 0
echo "$OCF_RESKEY_CRM_meta_notify_type" >>{0}/calls
[ "$OCF_RESKEY_CRM_meta_notify_type" = pre ] || exit 0
echo "cannot say" >&2
[ -e {0}/hold ] || exit 1
exec sleep 60
"""


def test_post_notification_follows_a_failed_pre_notification(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(service: Service) -> None:
        assert (await service.run("start")).ok
        service.driver.notify(notification())
        assert await lines(tmp_path / "calls", 2) == ["pre", "post"]
        assert "could not be notified of the promote on n2: exit status 1" in caplog.text
        await wait_notified(service, 5)

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, FAILING_PRE.format(tmp_path)))


def test_no_post_notification_follows_a_killed_pre_notification(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        (tmp_path / "hold").touch()
        assert (await service.run("start")).ok
        service.driver.notify(notification())
        await lines(tmp_path / "calls", 1)
        assert (await service.run("stop", SECOND, active=False)).ok
        assert (tmp_path / "calls").read_text() == "pre\n"
        assert service.attributes.get("n1", f"{INSTANCE}-notified", Lifetime.REBOOT) is None

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, FAILING_PRE.format(tmp_path)))


async def start_hung_notification(service: Service, folder: Path) -> None:
    """Start the service and a notification that hangs."""
    assert (await service.run("start")).ok
    (folder / "hold-notify").touch()
    service.driver.notify(notification())
    await lines(folder / "calls", 3)


def test_notification_waits_for_the_attributes_of_the_primary(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        promoted(service, 4)
        assert (await service.run("start")).ok
        service.driver.notify(notification())
        assert (await service.run("monitor", active=False)).ok
        promoted(service, 5)
        assert (await lines(tmp_path / "calls", 6))[2:] == [
            "monitor begins",
            "monitor ends",
            "notify begins",
            "notify ends",
        ]

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, TURNS.format(tmp_path)))


def test_premature_notification_is_repeated_when_the_attributes_arrive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifications, "READY_TIMEOUT_S", 0.1)

    async def scenario(service: Service) -> None:
        promoted(service, 4)
        assert (await service.run("start")).ok
        service.driver.notify(notification())
        await lines(tmp_path / "calls", 4)
        promoted(service, 5)
        await lines(tmp_path / "calls", 6)
        promoted(service, 6)
        service.driver.notify(notification())
        assert (await service.run("monitor", active=False)).ok
        assert (tmp_path / "calls").read_text().count("notify begins") == 2

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, TURNS.format(tmp_path)))


def test_known_promotion_is_not_notified_again(tmp_path: Path) -> None:
    """The mysql agent stops replication when it is notified of the same primary twice."""

    async def scenario(service: Service) -> None:
        set_three_nodes(service)
        assert (await service.run("start")).ok
        service.driver.notify(notification("n2", epoch=5))
        service.driver.notify(notification("n3", epoch=6))
        await wait_notified(service, 6)
        service.driver.notify(notification("n3", epoch=6))
        service.driver.notify(notification("n2", epoch=5))
        assert (await service.run("monitor", active=False)).ok
        service.driver.notify(notification("n2", epoch=7))
        calls = await lines(tmp_path / "calls", 6)
        assert [(call.split()[0], call.split()[-1]) for call in calls] == [
            ("start", "42"),
            *[("notify", "6")] * 2,
            ("monitor", "42"),
            *[("notify", "7")] * 2,
        ]

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, LINES.format(tmp_path)))


@pytest.mark.parametrize("arrive", [True, False])
def test_start_of_a_replica_waits_for_the_attributes_of_the_primary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arrive: bool
) -> None:
    """A replica that starts without them follows the former primary, and needs a notification."""
    monkeypatch.setattr(notifications, "READY_TIMEOUT_S", 60 if arrive else 0.5)

    async def scenario(service: Service) -> None:
        promoted(service, 4, "n1")
        set_three_nodes(service)
        start = asyncio.ensure_future(service.run("start"))
        if arrive:
            await asyncio.sleep(0.5)
            assert not (tmp_path / "calls").exists()
            promoted(service, 5)
        assert (await start).ok
        promoted(service, 5)
        service.driver.notify(notification("n2", epoch=5))
        await wait_notified(service, 5)
        calls = [call.split()[0] for call in await lines(tmp_path / "calls", 1)]
        assert calls == (["start"] if arrive else ["start", "notify", "notify"])

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, LINES.format(tmp_path)))


def test_promotion_is_published_as_a_cluster_attribute(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        promoted(service, 7)
        for action in ("start", "promote"):
            assert (await service.run(action)).ok
        assert service.attributes.get(CLUSTER, f"{INSTANCE}-promoted", Lifetime.FOREVER) == "42 n1"

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, LINES.format(tmp_path)))


def test_queued_notification_is_replaced_by_a_later_epoch(tmp_path: Path) -> None:
    hold = tmp_path / "hold-start"
    hold.touch()

    async def scenario(service: Service) -> None:
        service.start("start")
        await written(tmp_path / "calls")
        for epoch, node in enumerate(("n2", "n3", "n2", "n3"), 5):
            service.driver.notify(notification(node, "promote", epoch))
        hold.unlink()
        assert (await service.answer()).ok
        await lines(tmp_path / "calls", 4)
        for _ in range(2):  # the second monitor would wait for any further notification
            assert (await service.run("monitor", active=False)).ok
        assert (tmp_path / "calls").read_text().count("notify begins") == 1

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, TURNS.format(tmp_path)))


def test_hanging_notification_does_not_hold_back_a_later_promotion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifications, "OBSOLETE_TIMEOUT_S", 0.2)
    hang = '[ "$OCF_RESKEY_CRM_meta_notify_operation" = demote ] && sleep 600\nexit 0\n'

    async def scenario(service: Service) -> None:
        assert (await service.run("start")).ok
        service.driver.notify(notification("n2", "demote", epoch=5))
        service.driver.notify(notification("n3", epoch=6))
        await wait_notified(service, 6)

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, hang))


def test_close_drops_queued_notifications(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        assert (await service.run("start")).ok
        (tmp_path / "hold-notify").touch()
        service.driver.notify(notification())
        service.driver.notify(notification(action="demote"))
        await lines(tmp_path / "calls", 3)

    serve(tmp_path, PROMOTABLE, scenario, write_agent(tmp_path, TURNS.format(tmp_path)))
    assert (tmp_path / "calls").read_text().count("notify begins") == 1
