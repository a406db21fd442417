"""A minimal replacement for `hamgr agent` that runs under the real agent unit.

It starts app.service, reports readiness, and stops the service on SIGTERM. It logs both results.
"""

import asyncio
import logging
import signal
import sys

from hamgr.adapters.systemd import Notifier, log_handler
from hamgr.drivers.systemd.driver import SystemdDriver
from hamgr.model.effects import RunService
from hamgr.model.events import Event
from hamgr.model.types import SECOND, ServiceAction
from tests.support.drivers import systemd_driver

logger = logging.getLogger("standin")


async def agent() -> None:
    notifier, events, stopping = Notifier(), asyncio.Queue[Event](), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    units = systemd_driver({("g", "app"): "app.service"}, events.put_nowait)
    await units.start()
    await act(units, events, "start")
    notifier.notify("READY=1")
    await stopping.wait()
    await act(units, events, "stop")
    await units.close()


async def act(units: SystemdDriver, events: "asyncio.Queue[Event]", action: str) -> None:
    units.run(
        RunService(
            run=1,
            group="g",
            service="app",
            action=ServiceAction(action),
            epoch=1,
            timeout=10 * SECOND,
        )
    )
    logger.info("%s", await events.get())


logging.basicConfig(level=logging.INFO, handlers=[log_handler()])
if "--cleanup" not in sys.argv:
    asyncio.run(agent())
