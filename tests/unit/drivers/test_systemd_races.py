"""Races between systemd's signals and replies, and errors of the D-Bus connection."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from dbus_fast import Message, MessageType

from hamgr.drivers.systemd.bus import DAEMON, DAEMON_PATH, SYSTEMD, Bus
from hamgr.drivers.systemd.errors import CallFailedError
from hamgr.drivers.systemd.manager import SystemdClient, UnitStatus
from hamgr.model.effects import RunService
from hamgr.model.events import Event, ServiceAnswered, ServiceScored
from hamgr.model.types import SECOND, ObservedState
from tests.support.drivers import systemd_driver

pytestmark = pytest.mark.quick


PATH = "/org/freedesktop/systemd1/unit/app_2eservice"
FAILED = {"ActiveState": "failed", "SubState": "failed", "Job": (0, "/")}


class Slow:
    """A fake systemd whose unit fails while the reply to a status query is in transit."""

    def __init__(self, fails: Callable[[], None]) -> None:
        self.bus = self
        self.error = ""
        self._fails = fails
        self._answers = ["inactive", "active", "failed"]

    async def wait_connected(self) -> None:
        pass

    async def run_job(
        self, method: str, unit: str, queued: Callable[[int], None], mode: str
    ) -> str:
        queued(1)
        return "done"

    async def status(self, unit: str) -> UnitStatus:
        state = self._answers.pop(0)
        if state == "active":
            self._fails()
        return UnitStatus(unit, "", "loaded", state, "x", "", PATH, 0, "", "/")


def test_failure_during_the_status_query_after_a_start_is_detected(tmp_path: Path) -> None:
    events: list[Event] = []

    async def main() -> None:
        units = systemd_driver({("g", "app"): "app.service"}, events.append, directory=tmp_path)
        units._units["app.service"].path = PATH
        manager: Any = Slow(lambda: units._on_properties(PATH, FAILED))
        units._client = manager
        units.run(
            RunService(run=1, group="g", service="app", action="start", epoch=1, timeout=SECOND)
        )
        await asyncio.gather(*units._tasks.values())
        await asyncio.sleep(0)

    asyncio.run(main())
    (answered,) = events
    assert isinstance(answered, ServiceAnswered)
    assert (answered.ok, answered.found) == (False, ObservedState.FAILED)


@pytest.mark.ci
@pytest.mark.parametrize("load", ["not-found", "masked"])
def test_node_is_ineligible_until_the_unit_is_loaded(tmp_path: Path, load: str) -> None:
    class Installing(Slow):
        state = load

        async def processes(self, unit: str) -> list[int]:
            return []

        async def status(self, unit: str) -> UnitStatus:
            return UnitStatus(unit, "", self.state, "inactive", "dead", "", PATH, 0, "", "/")

    async def main() -> None:
        events: asyncio.Queue[Event] = asyncio.Queue()

        async def score() -> int:
            while not isinstance(event := await asyncio.wait_for(events.get(), 30), ServiceScored):
                pass
            return event.score

        units = systemd_driver({("g", "app"): "app.service"}, events.put_nowait, directory=tmp_path)
        units._units["app.service"].path = PATH
        manager: Any = Installing(print)
        units._client = manager
        units.run(
            RunService(
                run=1, group="g", service="app", action="probe", epoch=0, timeout=60 * SECOND
            )
        )
        assert await score() < 0
        manager.state = "loaded"
        while await score() < 0:
            pass

    asyncio.run(main())


@pytest.mark.parametrize(
    ("old", "new", "dropped"), [(":1.1", ":1.2", True), (":1.1", "", True), ("", ":1.2", False)]
)
def test_bus_reconnects_when_systemd_changes_its_bus_name(
    old: str, new: str, dropped: bool
) -> None:
    """Signals that systemd sent in between are lost, so all state must be read again."""

    class Connection:
        connected = True

        def disconnect(self) -> None:
            self.connected = False

    bus, connection = Bus("", print, asyncio.Event().wait, print), Connection()
    bus._bus = connection  # type: ignore[assignment]
    bus._on_message(
        Message(
            message_type=MessageType.SIGNAL,
            sender=DAEMON,
            path=DAEMON_PATH,
            interface=DAEMON,
            member="NameOwnerChanged",
            signature="sss",
            body=[SYSTEMD, old, new],
        )
    )
    assert connection.connected is not dropped


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("org.freedesktop.systemd1.NoSuchUnit", []),
        ("org.freedesktop.DBus.Error.AccessDenied", "Access denied"),
    ],
)
def test_denied_process_list_is_not_treated_as_empty(
    monkeypatch: pytest.MonkeyPatch, name: str, expected: object
) -> None:
    async def refused(*_: object) -> list[object]:
        raise CallFailedError("Access denied", name)

    manager = SystemdClient("", on_properties=print, on_connect=asyncio.Event().wait)
    monkeypatch.setattr(manager.bus, "call", refused)
    try:
        assert asyncio.run(manager.processes("app.service")) == expected
    except CallFailedError as error:
        assert str(error) == expected
