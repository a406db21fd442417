"""A fake `hamgr agent` for testing the systemd units. It has no engine and needs no cluster.

It guards 10.99.0.100/24 on eth0 with a 280 ms lease that it renews while it runs. On its first
start only, it adds the VIP and starts a service, which must stop within 200 ms of lease expiry.
With --cleanup, it gives the previous deadman one second to act, stops it, and logs what remained.
"""

import asyncio
import logging
import signal
import subprocess
import sys
import time
from pathlib import Path

from hamgr.adapters.deadman import DeadmanProcess, KillRule
from hamgr.adapters.process import cgroup
from hamgr.adapters.process.client import CommandRunner, cgroup_name
from hamgr.adapters.runtime.lock import RunLock
from hamgr.adapters.runtime.realtime import become_realtime
from hamgr.adapters.systemd import Notifier, log_handler
from tests.integration.deadman.feeder import deletion

RUN, STATE = Path("/run/hamgr"), Path("/var/lib/hamgr")
VIP = "10.99.0.100/24"
SERVICE = ("/bin/sh", "-c", "sleep 1000 >/dev/null 2>&1 & echo $! >/run/service")
logger = logging.getLogger("hamgr.engine")


def address(*command: str) -> str:
    return subprocess.run(
        ["ip", "address", *command], capture_output=True, text=True, check=True
    ).stdout


def has_vip() -> bool:
    return VIP in address("show")


async def agent() -> None:
    notifier = Notifier()
    lock = RunLock(RUN)
    lock.take()
    lock.stop_previous_deadman()
    logger.info("%s", become_realtime())
    kill_rule = KillRule(200_000_000, (f"{cgroup.current()}/{cgroup_name('crm')}",))
    deadman = DeadmanProcess(
        ["crm"],
        lambda event: None,
        run_dir=RUN,
        lock_fd=lock.fileno(),
        kill_rule=lambda group: kill_rule,
    )
    mount = cgroup.mount_point()
    assert mount is not None
    runner = CommandRunner(mount / cgroup.current())
    deadman.load("crm", (deletion(VIP, "eth0"),))
    await deadman.start()
    deadman.set_deadline(time.monotonic_ns() + 280_000_000, 0, False)
    if not (STATE / "started").exists():
        (STATE / "started").touch()
        deadman.arm("crm")
        address("add", VIP, "dev", "eth0")
        runner.start(SERVICE, {}, 5.0, lambda ended: None, group="crm")
    logger.info("active", extra={"group": "crm", "reason": "ACTIVE", "facts": {"epoch": 7}})
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    notifier.notify(f"READY=1\nSTATUS=deadman: {deadman.facts.home}")
    while not stopping.is_set():
        deadman.set_deadline(time.monotonic_ns() + 280_000_000, 0, False)
        notifier.notify("WATCHDOG=1")
        await asyncio.sleep(0.05)
    notifier.notify("STOPPING=1")
    logger.info("stopping: vip=%s deadman=%s", has_vip(), deadman.alive)
    await deadman.close()


def cleanup() -> None:
    time.sleep(1)
    vip_present = has_vip()
    old = RunLock(RUN).stop_previous_deadman()
    logger.info("cleanup: vip=%s deadman=%s", vip_present, bool(old))


logging.basicConfig(level=logging.INFO, handlers=[log_handler()])
if "--cleanup" in sys.argv:
    cleanup()
else:
    asyncio.run(agent())
