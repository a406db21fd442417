"""Test that the VIP watcher reports correctly even if its process is not scheduled in time."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from hamgr.model.types import MILLISECOND, NEVER
from tests.lab import vip_history
from tests.lab.spec import LabError
from tests.lab.vip_history import AddressWatch
from tests.support.netns import EVENT_TIMEOUT_S, Segment

pytestmark = pytest.mark.nightly


VIP, VIP6 = "10.0.0.100", "2001:db8::100"


class PausableWatcher:
    """A watcher of two hosts whose process can be paused."""

    def __init__(self, lan: Segment, folder: Path) -> None:
        self.lan = lan
        self._pid = folder / "pid"
        spaces = {machine: lan.namespace(machine) for machine in lan.machines}
        record_pid = ["sh", "-c", 'echo $$ > "$0"; exec "$@"', str(self._pid)]
        self.watcher = AddressWatch(
            [
                "ip",
                "netns",
                "exec",
                lan.namespace("switch"),
                *record_pid,
                *vip_history.command([VIP, VIP6], spaces),
            ]
        )

    def signal(self, number: signal.Signals) -> None:
        os.kill(int(self._pid.read_text()), number)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Pause the watcher process for the duration of the block."""
        self.signal(signal.SIGSTOP)
        time.sleep(0.02)
        yield
        time.sleep(0.05)
        self.signal(signal.SIGCONT)

    def add(self, machine: str, vip: str = VIP) -> None:
        self.lan.ip(machine, f"address add {vip}/{64 if ':' in vip else 24} dev eth0")

    def remove(self, machine: str, vip: str = VIP) -> None:
        self.lan.ip(machine, f"address del {vip}/{64 if ':' in vip else 24} dev eth0")


@pytest.fixture
def pausable(tmp_path: Path) -> Iterator[PausableWatcher]:
    with Segment("a", "b") as lan:
        result = PausableWatcher(lan, tmp_path)
        with result.watcher:
            yield result


@pytest.mark.parametrize("vip", [VIP, VIP6])
@pytest.mark.parametrize("origin, target", ["ab", "ba"])
def test_move_while_watcher_is_paused_is_no_overlap(
    pausable: PausableWatcher, origin: str, target: str, vip: str
) -> None:
    pausable.add(origin, vip)
    pausable.watcher.wait_owners(vip, [origin], EVENT_TIMEOUT_S)
    with pausable.paused():
        pausable.remove(origin, vip)
        pausable.add(target, vip)
        time.sleep(0.2)  # The kernel reports an IPv6 address only once it is usable.
    pausable.watcher.wait_owners(vip, [target], EVENT_TIMEOUT_S)
    result = pausable.watcher.tenures(vip)
    assert [tenure.node for tenure in result] == [origin, target]
    assert vip_history.max_owners(result) == 1
    assert vip_history.overlap_duration(result, time.monotonic_ns()) == 0


@pytest.mark.parametrize("origin, target", ["ab", "ba"])
def test_overlap_while_watcher_is_paused_is_counted_in_full(
    pausable: PausableWatcher, origin: str, target: str
) -> None:
    pausable.add(origin)
    pausable.watcher.wait_owners(VIP, [origin], EVENT_TIMEOUT_S)
    with pausable.paused():
        before = time.monotonic_ns()
        pausable.add(target)
        pausable.remove(origin)
        overlap = time.monotonic_ns() - before
    pausable.watcher.wait_owners(VIP, [target], EVENT_TIMEOUT_S)
    result = pausable.watcher.tenures(VIP)
    assert [tenure.node for tenure in result] == [origin, target]
    assert vip_history.max_owners(result) == 2
    assert vip_history.overlap_duration(result, time.monotonic_ns()) >= overlap


def test_watcher_reports_its_lateness(pausable: PausableWatcher) -> None:
    with pausable.paused():
        before = time.monotonic_ns()
        pausable.add("a")
        done = time.monotonic_ns()
    pausable.watcher.wait_owners(VIP, ["a"], EVENT_TIMEOUT_S)
    (result,) = pausable.watcher.tenures(VIP)
    assert result.earliest <= before < done < result.begin
    assert result.begin_late > 50 * MILLISECOND


def test_watcher_reports_existing_addresses_and_ignores_other_namespaces(
    tmp_path: Path,
) -> None:
    with Segment("a", "b", "other") as lan:
        lan.ip("a", f"address add {VIP}/24 dev eth0")
        lan.machines = ("a", "b")
        with PausableWatcher(lan, tmp_path).watcher as watcher:
            assert watcher.owners(VIP) == ["a"]
            for machine in ("other", "switch"):
                lan.ip(machine, f"address add {VIP}/24 dev lo")
            lan.ip("b", f"address add {VIP}/24 dev eth0")
            watcher.wait_owners(VIP, ["a", "b"], EVENT_TIMEOUT_S)
            assert [(tenure.node, tenure.end) for tenure in watcher.tenures(VIP)] == [
                ("a", NEVER),
                ("b", NEVER),
            ]
        lan.machines = ("a", "b", "other")


def test_queries_fail_after_watcher_process_dies(pausable: PausableWatcher) -> None:
    pausable.signal(signal.SIGKILL)
    with pytest.raises(LabError, match="exited while waiting"):
        pausable.watcher.wait_owners(VIP, ["a"], EVENT_TIMEOUT_S)
    with pytest.raises(LabError, match="exited unexpectedly"):
        pausable.watcher.tenures(VIP)
    pausable.watcher.close()
    with pytest.raises(LabError, match="exited unexpectedly"):
        pausable.watcher.owners(VIP)
