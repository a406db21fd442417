"""Watchdog facts and findings. A FIFO stands in for the device."""

import os
from pathlib import Path

import pytest

from hamgr.admin.doctor.collect.watchdog import watchdog
from hamgr.admin.doctor.facts import Missing, WatchdogDevice
from hamgr.admin.doctor.finding import FindingSeverity
from hamgr.admin.doctor.watchdog import watchdog as check
from hamgr.config.schema import WatchdogSettings
from tests.unit.admin.doctor import healthy_facts
from tests.unit.admin.doctor.healthy_facts import process

pytestmark = pytest.mark.quick


NOBODY = Missing("no agent")


@pytest.fixture
def device(tmp_path: Path):
    path = tmp_path / "dog"
    os.mkfifo(path)
    return str(path)


def test_none_is_configured() -> None:
    assert watchdog(WatchdogSettings(), NOBODY) == WatchdogDevice(device="")


def test_missing_device_is_reported(tmp_path: Path) -> None:
    path = str(tmp_path / "dog")
    assert watchdog(WatchdogSettings(device=path), NOBODY) == WatchdogDevice(
        device=path, exists=False
    )


def test_unused_device_has_no_holder(device: str) -> None:
    seen = watchdog(WatchdogSettings(device=device), NOBODY)
    assert (seen.holder, seen.ours, seen.timeout_s, seen.is_running) == ("", False, 10, False)


def test_process_that_holds_the_device_is_named(device: str) -> None:
    held = os.open(device, os.O_RDWR)
    try:
        seen = watchdog(WatchdogSettings(device=device), NOBODY)
        assert seen.holder_pid == os.getpid() and seen.holder and not seen.ours
        assert watchdog(WatchdogSettings(device=device), process(pid=os.getpid())).ours
    finally:
        os.close(held)


@pytest.mark.parametrize(
    ("limits", "fragment"),
    [
        ({"shortest_s": 11}, "needs a timeout of at least 11 s, not 10 s"),
        ({"longest_s": 9}, "needs a timeout of at most 9 s, not 10 s"),
    ],
)
def test_a_timeout_that_is_not_granted_is_a_fault(limits: dict[str, int], fragment: str) -> None:
    (finding,) = check(healthy_facts.watchdog(**limits))
    assert (finding.severity, finding.what) == (FindingSeverity.FAULT, fragment)


def test_closed_device_on_an_idle_node_is_ok() -> None:
    seen = healthy_facts.watchdog(holder="", holder_pid=0, ours=False, is_running=False)
    (finding,) = check(seen)
    assert finding.severity is FindingSeverity.OK and "closed" in finding.what
