"""Timer, path and socket units, which start another unit."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamgr.agent.startup.protections import ProtectionMonitor
from hamgr.config.load import parse
from hamgr.drivers.systemd.manager import UnitStatus
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceAnswered
from hamgr.model.types import SECOND, ObservedState
from tests.support.drivers import systemd_driver
from tests.unit.admin.changes.trial_configuration import TEXT

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("unit", "setting", "is_refused"),
    [
        ("a.timer", 'stop_within = "3s"', True),
        ("a.socket", 'stop_within = "3s"', True),
        ("a.path", "", True),
        ("a.timer", 'stop_within = "15s"', False),
        ("a.timer", 'stop_within = "0s"', False),
        ("a.service", 'stop_within = "3s"', False),
    ],
)
def test_stop_within_must_outlast_a_frozen_agent(unit, setting, is_refused):
    service = f'{{ name = "a", driver = "systemd", unit = "{unit}", stop_timeout = "2s" }}'
    applied = parse(f"{TEXT}{setting}\nservice = [{service}]")
    assert applied.config is not None, "an upgrade must not stop the agent"
    assert (applied.as_proposal().config is None) == is_refused
    working = Mock(**{"obstacle.return_value": "", "kill_obstacle.return_value": ""})
    monitor = ProtectionMonitor(
        "n1",
        lambda: applied.config,
        Mock(),
        deadman=working,
        watchdog=working,
        drivers=working,
        under_systemd=False,
    )
    assert bool(monitor.failures()) == is_refused


@pytest.mark.parametrize("unit", ["a.timer", "a.socket"])
def test_unit_is_not_stopped_while_the_triggered_one_runs(tmp_path, unit):
    async def status(name):
        state = "inactive" if name == unit else "active"
        return UnitStatus(name, "", "loaded", state, "x", "", "/unit", 0, "", "/")

    async def probe():
        events = asyncio.Queue()
        driver = systemd_driver({("g", "a"): unit}, events.put_nowait, directory=tmp_path)
        driver._units[unit].path = "/unit"
        driver._client = SimpleNamespace(
            bus=SimpleNamespace(error="", wait_connected=lambda: asyncio.sleep(0)),
            status=status,
            get=lambda *_: asyncio.sleep(0, ["a.service"]),
            processes=lambda _: asyncio.sleep(0, []),
            properties=lambda _: asyncio.sleep(0, {}),
        )
        driver.run(
            RunService(run=1, group="g", service="a", action="probe", epoch=0, timeout=60 * SECOND)
        )
        while not isinstance(event := await events.get(), ServiceAnswered):
            pass
        return event

    answer = asyncio.run(probe())
    assert (answer.ok, answer.found) == (True, ObservedState.FAILED)
