"""The check of the watchdog device."""

from collections.abc import Iterator

from hamgr.admin.doctor.facts import WatchdogDevice
from hamgr.admin.doctor.finding import DoctorFinding, fault, note, ok, warning

SOFTDOG = "Software Watchdog"
"""softdog's identity (drivers/watchdog/softdog.c)."""


def watchdog(watchdog: WatchdogDevice) -> Iterator[DoctorFinding]:
    """Check that the configured watchdog exists, is not used elsewhere, and accepts the timeout."""
    device = watchdog.device
    if not device:
        yield note(
            "watchdog",
            "none is configured, so a hung machine keeps its services until it is reset",
            "add a [watchdog] table; see docs/how-to/watchdog.md",
        )
        return
    if not watchdog.exists:
        yield fault(
            device,
            "does not exist",
            "load the driver for this machine's watchdog, or softdog, now and at boot "
            "(/etc/modules-load.d); see docs/how-to/watchdog.md",
        )
        return
    found = [*_driver(watchdog), *_holder(watchdog)]
    if not found:
        held = "held by the agent" if watchdog.ours else "closed because no group is active here"
        yield ok(device, f"{watchdog.identity}, {watchdog.timeout_s} s, {held}")
    yield from found
    if watchdog.identity == SOFTDOG:
        yield note(
            device,
            "is a software watchdog, which cannot reset a machine whose kernel hangs",
            "use a hardware watchdog if the machine has one",
        )


def _driver(watchdog: WatchdogDevice) -> Iterator[DoctorFinding]:
    if watchdog.nowayout:
        yield fault(
            watchdog.device,
            "its driver was loaded with nowayout, so it could never be stopped and the agent "
            "does not use it",
            f"load the driver ({watchdog.identity}) with nowayout=0",
        )
    if watchdog.timeout_s < watchdog.shortest_s:
        yield fault(
            watchdog.device,
            f"needs a timeout of at least {watchdog.shortest_s} s, not {watchdog.timeout_s} s",
            "raise timeout in [watchdog]",
        )
    if 0 < watchdog.longest_s < watchdog.timeout_s:
        yield fault(
            watchdog.device,
            f"needs a timeout of at most {watchdog.longest_s} s, not {watchdog.timeout_s} s",
            "lower timeout in [watchdog]",
        )


def _holder(watchdog: WatchdogDevice) -> Iterator[DoctorFinding]:
    if watchdog.holder_pid == 1:
        yield fault(
            watchdog.device,
            "is held by systemd, which keeps feeding it even if hamgr fails",
            "set RuntimeWatchdogSec=off in /etc/systemd/system.conf, or point WatchdogDevice= "
            "at another device",
        )
    elif watchdog.holder and not watchdog.ours:
        yield fault(
            watchdog.device,
            f"is held by {watchdog.holder} (process {watchdog.holder_pid})",
            "stop that process and disable its unit; only one process can use the device",
        )
    elif watchdog.open_error:
        yield fault(
            watchdog.device,
            f"{watchdog.open_error}; the agent retries every second",
            "look for details in the journal of hamgr and in the kernel log",
        )
    elif watchdog.is_running and not watchdog.holder:
        yield warning(
            watchdog.device,
            "is running but no process feeds it, so this machine will be reset soon",
            "run `hamgr agent --cleanup` or start the agent; either stops the watchdog once all "
            "services have stopped",
        )
