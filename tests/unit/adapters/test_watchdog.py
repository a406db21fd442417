"""Opening, feeding and closing of the watchdog, with a fake device and a manual clock."""

import asyncio
import threading
from pathlib import Path

import pytest

from hamgr.adapters.watchdog import KernelWatchdog, device
from hamgr.adapters.watchdog.feeder import FeederSettings
from hamgr.adapters.watchdog.orphan import EVERY, MARKER, Leftover
from hamgr.model.timing import watchdog_reset_time
from hamgr.model.types import SECOND
from tests.support.netns import eventually

pytestmark = pytest.mark.quick


TIMEOUT = 10 * SECOND
STOP_WITHIN = 60 * SECOND
RESERVE = watchdog_reset_time(TIMEOUT)
NOW = 1000 * SECOND


class FakeDevice:
    """A fake device that records all operations in one list."""

    def __init__(self) -> None:
        self.operations: list[str] = []
        self.refusal = ""
        self.granted = 0
        self.sick = False
        self.gate = threading.Event()
        self.gate.set()

    def open(self, path: str) -> "FakeDevice":
        self.gate.wait()
        if self.refusal:
            raise OSError(self.refusal)
        self.operations.append(f"open {path}")
        return self

    identity = "stand-in"

    def set_timeout(self, seconds: int) -> int:
        self.operations.append(f"timeout {seconds}")
        return self.granted or seconds

    def feed(self) -> None:
        if self.sick:
            raise OSError("gone")
        self.operations.append("feed")

    def close(self, *, stop: bool) -> None:
        self.operations.append("V" if stop else "close")


class WatchdogSetup:
    """A watchdog with its fake device and clock."""

    def __init__(self, folder: Path, **stop_limits: int) -> None:
        self.now = NOW
        self.folder, self.fake = folder, FakeDevice()
        self.watchdog = KernelWatchdog(folder, self.fake.open, lambda: self.now)
        self.configure(**stop_limits)

    def configure(self, timeout: int = TIMEOUT, device: str = "/dog", **stop_limits: int) -> None:
        self.watchdog.configure(FeederSettings(device=device, timeout=timeout), stop_limits)

    def settled(self) -> list[str]:
        """Wait until the feeder thread is idle, and return the recorded operations."""
        done = threading.Event()
        self.watchdog._feeder.submit(done.set)
        assert done.wait(60)
        return self.fake.operations

    def fed(self, after: int) -> bool:
        """Advance the clock, report progress, and return whether the device was fed."""
        before = self.settled().count("feed")
        self.now += after
        self.watchdog.progress(self.now)
        return self.settled().count("feed") > before

    def marked(self) -> bool:
        return (self.folder / MARKER).exists()


@pytest.fixture
def make_setup(tmp_path):
    made = []

    def make(**stop_limits: int) -> WatchdogSetup:
        made.append(WatchdogSetup(tmp_path, **stop_limits))
        return made[-1]

    yield make
    for item in made:
        item.fake.gate.set()
        asyncio.run(item.watchdog.close())


@pytest.fixture
def armed(make_setup):
    """Return a watchdog with two groups, one of which is armed with a one-hour lease."""
    made = make_setup(crm=STOP_WITHIN, web=0)
    made.watchdog.set_deadline(NOW + 3600 * SECOND)
    made.watchdog.arm("crm")
    return made


def test_device_is_open_from_the_first_start_to_the_last_stop(armed) -> None:
    assert armed.fake.operations == ["open /dog", "timeout 10"], "when arm returns"
    assert armed.watchdog.status.held and armed.watchdog.status.identity == "stand-in"
    assert armed.marked()
    armed.watchdog.arm("web")
    armed.watchdog.disarm("crm")
    assert armed.settled() == ["open /dog", "timeout 10"]
    armed.watchdog.disarm("web")
    assert armed.settled()[2:] == ["V"]
    assert not armed.watchdog.status.held and not armed.marked()


def test_nothing_is_opened_while_nothing_is_armed(make_setup) -> None:
    made = make_setup(crm=STOP_WITHIN)
    made.watchdog.set_deadline(NOW + SECOND)
    assert not made.fed(after=0)
    assert made.fake.operations == []
    assert made.watchdog.status.device == "/dog" and not made.watchdog.status.held


def test_rearming_reopens_the_device(armed) -> None:
    armed.fake.gate.clear()
    armed.watchdog.disarm("crm")
    armed.watchdog.arm("crm")
    armed.fake.gate.set()
    assert armed.settled()[2:] == ["V", "open /dog", "timeout 10"]


def test_device_is_fed_eight_times_per_timeout(armed) -> None:
    assert armed.fed(after=TIMEOUT // 8)
    assert not armed.fed(after=TIMEOUT // 8 - 1)
    assert armed.fed(after=1)


def test_device_is_not_fed_without_progress(armed) -> None:
    armed.now += 10 * TIMEOUT
    assert "feed" not in armed.settled()


def test_feeding_continues_after_the_lease_while_a_reset_would_be_in_time(armed) -> None:
    armed.watchdog.set_deadline(NOW + SECOND)
    end = NOW + SECOND + STOP_WITHIN - RESERVE
    assert armed.fed(after=end - NOW - 1)
    assert not armed.fed(after=TIMEOUT)
    armed.now = end
    assert not armed.fed(after=0)


@pytest.mark.parametrize("stop_within", [0, RESERVE])
def test_feeding_ends_with_the_lease_if_stop_within_leaves_no_margin(
    make_setup, stop_within: int
) -> None:
    made = make_setup(crm=stop_within)
    made.watchdog.set_deadline(NOW + TIMEOUT)
    made.watchdog.arm("crm")
    assert made.fed(after=TIMEOUT - 1)
    assert not made.fed(after=TIMEOUT)


def test_shortest_stop_within_of_the_armed_groups_applies(make_setup) -> None:
    made = make_setup(crm=STOP_WITHIN, db=STOP_WITHIN // 2, web=0, gone=1)
    made.watchdog.set_deadline(NOW + SECOND)
    for group in ("crm", "db", "web"):
        made.watchdog.arm(group)
    assert made.watchdog.until == NOW + SECOND + STOP_WITHIN // 2 - RESERVE
    made.watchdog.disarm("db")
    assert made.watchdog.until == NOW + SECOND + STOP_WITHIN - RESERVE


def test_abandoned_lease_ends_feeding_immediately(make_setup) -> None:
    made = make_setup(crm=0)
    made.watchdog.arm("crm")
    made.watchdog.set_deadline(NOW + 3600 * SECOND)
    made.watchdog.set_deadline(0)
    assert made.watchdog.until == NOW
    made.now += SECOND
    made.watchdog.set_deadline(0)
    assert made.watchdog.until == NOW, "a repeated request does not extend it"


def test_late_feed_is_skipped(armed) -> None:
    """The feeding deadline can pass while the job waits in the thread's queue."""
    armed.now += TIMEOUT
    hold = threading.Event()
    armed.watchdog._feeder.submit(hold.wait)
    eventually(lambda: armed.watchdog._feeder.idle)
    armed.watchdog.progress(armed.now)
    armed.now += 3600 * SECOND + STOP_WITHIN
    hold.set()
    assert "feed" not in armed.settled()


def test_feeds_do_not_queue_behind_a_slow_feed(armed) -> None:
    hold = threading.Event()
    armed.watchdog._feeder.submit(hold.wait)
    eventually(lambda: armed.watchdog._feeder.idle)
    for _ in range(10):
        armed.now += TIMEOUT
        armed.watchdog.progress(armed.now)
    hold.set()
    assert armed.settled().count("feed") == 1


def test_slow_hardware_does_not_delay_a_start(make_setup) -> None:
    made = make_setup(crm=STOP_WITHIN)
    made.fake.gate.clear()
    made.watchdog.arm("crm")
    assert made.fake.operations == [], "arm has not waited for it"
    for _ in range(100):
        made.watchdog.progress(made.now)
    made.fake.gate.set()
    assert made.settled() == ["open /dog", "timeout 10"]


def test_failed_open_is_retried(make_setup) -> None:
    made = make_setup(crm=STOP_WITHIN)
    made.fake.refusal = "busy"
    made.watchdog.arm("crm")
    made.settled()
    assert made.watchdog.status.error == "cannot be opened: busy" and not made.watchdog.status.held
    assert not made.marked()
    made.fake.refusal = ""
    made.fed(after=SECOND - 1)
    assert made.fake.operations == []
    made.fed(after=1)
    assert made.fake.operations == ["open /dog", "timeout 10"]
    assert made.watchdog.status.held and not made.watchdog.status.error


def test_device_with_a_longer_timeout_than_requested_is_not_used(make_setup) -> None:
    made = make_setup(crm=STOP_WITHIN)
    made.fake.granted = 16
    made.watchdog.arm("crm")
    assert made.settled() == ["open /dog", "timeout 10", "V"]
    assert "16 s" in made.watchdog.status.error and not made.watchdog.status.held
    assert not made.marked()


def test_device_is_reopened_after_a_failed_feed(armed) -> None:
    armed.fake.sick = True
    armed.fed(after=TIMEOUT)
    assert armed.fake.operations[2:] == ["close"], "without the magic: something may still run"
    assert armed.watchdog.status.error == "cannot be fed: gone"
    armed.fed(after=TIMEOUT)
    assert armed.fake.operations[3:] == ["open /dog", "timeout 10"]


def test_new_settings_apply_immediately(armed) -> None:
    armed.configure(timeout=2 * TIMEOUT, crm=STOP_WITHIN)
    armed.configure(device="/cat", timeout=2 * TIMEOUT, crm=STOP_WITHIN)
    assert armed.settled()[2:] == ["V", "open /dog", "timeout 20", "V", "open /cat", "timeout 20"]
    armed.watchdog.configure(None, {})
    assert armed.settled()[8:] == ["V"]
    assert armed.watchdog.status.device == ""


def test_closing_with_an_armed_group_leaves_the_device_running(armed) -> None:
    asyncio.run(armed.watchdog.close())
    assert armed.fake.operations == ["open /dog", "timeout 10"]
    assert armed.marked(), "who cleans up finds it"


def test_completed_cleanup_stops_the_device(armed) -> None:
    armed.watchdog.cleanup_done()
    assert armed.settled()[2:] == ["V"]
    assert not armed.marked()
    assert not armed.fed(after=TIMEOUT)
    assert armed.fake.operations[2:] == ["V"], "nothing is armed any more"


def left(armed, after: int = 0) -> tuple[Leftover, FakeDevice]:
    """Simulate an agent that died `after` nanoseconds after opening its watchdog."""
    assert armed.fed(after=after)
    asyncio.run(armed.watchdog.close())
    fake = FakeDevice()
    return Leftover(armed.folder, fake.open), fake


def test_cleanup_stops_a_device_that_an_agent_left_running(armed) -> None:
    leftover, fake = left(armed)
    leftover.cleanup_done()
    leftover.cleanup_done()
    assert fake.operations == ["open /dog", "V"]
    Leftover(armed.folder, fake.open).cleanup_done()
    assert fake.operations == ["open /dog", "V"], "once"


def test_cleanup_feeds_the_device_until_the_agents_deadline(armed) -> None:
    armed.watchdog.set_deadline(NOW + SECOND)
    leftover, fake = left(armed)
    end = NOW + SECOND + STOP_WITHIN - RESERVE
    for now in (NOW + EVERY, NOW + 2 * EVERY - 1, NOW + 2 * EVERY, end - 1, end):
        leftover.progress(now)
    assert fake.operations == ["open /dog", "feed", "feed", "feed"]
    leftover.cleanup_done()
    assert fake.operations[4:] == ["V"]


def test_cleanup_does_not_open_the_device_after_the_feeding_deadline(armed) -> None:
    """Opening it would restart the timeout."""
    armed.watchdog.set_deadline(NOW + SECOND)
    leftover, fake = left(armed)
    leftover.progress(NOW + SECOND + STOP_WITHIN)
    assert fake.operations == []


def test_new_agent_feeds_and_stops_a_device_that_was_left_running(armed, make_setup) -> None:
    left(armed)
    later = make_setup(crm=STOP_WITHIN)
    later.watchdog.progress(NOW + EVERY)
    later.watchdog.cleanup_done()
    assert later.settled() == ["open /dog", "feed", "V"]


@pytest.mark.parametrize("first", ["progress", "cleanup_done"])
def test_device_in_use_by_another_process_is_left_alone(armed, first: str) -> None:
    leftover, fake = left(armed)
    fake.refusal = "busy"
    if first == "progress":
        leftover.progress(NOW + EVERY)
    leftover.cleanup_done()
    assert fake.operations == [] and not armed.marked()


@pytest.mark.parametrize("text", ["", "1", "x\n/dog"])
def test_incomplete_marker_file_is_ignored(tmp_path: Path, text: str) -> None:
    (tmp_path / MARKER).write_text(text)
    fake = FakeDevice()
    leftover = Leftover(tmp_path, fake.open)
    leftover.progress(NOW)
    assert "feed" not in fake.operations


def test_new_settings_after_the_feeding_deadline_do_not_restart_the_timeout(armed) -> None:
    armed.watchdog.set_deadline(NOW + SECOND)
    armed.now += SECOND + STOP_WITHIN
    armed.configure(timeout=2 * TIMEOUT, crm=STOP_WITHIN)
    assert armed.settled() == ["open /dog", "timeout 10"]


def test_a_bug_does_not_end_the_thread(armed) -> None:
    armed.watchdog._feeder.submit(lambda: 1 / 0)
    assert armed.fed(after=TIMEOUT)


def test_nowayout_device_is_not_opened(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(device, "attribute", lambda path, name: "1")
    with pytest.raises(OSError, match="nowayout"):
        device.KernelDevice(str(tmp_path / "dog"))


def test_missing_device_is_an_obstacle_before_any_group_needs_it(tmp_path: Path) -> None:
    setup = WatchdogSetup(tmp_path)
    setup.configure(device=str(tmp_path / "device"))
    assert str(tmp_path / "device") in setup.watchdog.obstacle()
    (tmp_path / "device").touch()
    assert (setup.watchdog.obstacle(), setup.settled()) == ("", [])
    setup.fake.refusal = "busy"
    setup.watchdog.arm("crm")
    setup.settled()
    assert "busy" in setup.watchdog.obstacle()
    asyncio.run(setup.watchdog.close())
