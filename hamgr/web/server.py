"""Runs the listeners, the collector and the integrations, and follows the applied configuration."""

import asyncio
import logging
import os
import signal
import socket
import sys
import time
from pathlib import Path

from hamgr.adapters.ecs_log import add_ecs_handler
from hamgr.adapters.systemd import Notifier
from hamgr.client.agent import AgentError
from hamgr.config.load import digest, load, parse
from hamgr.config.schema import Config
from hamgr.config.web import parse_listener
from hamgr.web.app import full_app, probe_app
from hamgr.web.listener import HttpListener, ListenError, ListenerSettings
from hamgr.web.monitoring.alerts.delivery import receivers
from hamgr.web.monitoring.alerts.notices import Notice
from hamgr.web.monitoring.collector import APPLIED_FILE, POLL_S, Collector
from hamgr.web.monitoring.integration_tasks import IntegrationTasks
from hamgr.web.monitoring.source import AgentSource

log = logging.getLogger(__name__)

_SWITCH_INTERVAL_S = 0.0002
"""While a thread builds a report, the event loop waits this long for the GIL after each system
call. Python's default of 5 ms would delay the role endpoints."""
_WATCHDOG_S = 60
"""The time after which systemd replaces a process whose event loop does not run."""


class WebServer:
    """The parts of the process that depend on the configuration.

    Load balancers poll the listeners, and all nodes receive a new configuration at the same time.
    Only the dashboard's listener is therefore closed, and only if its own settings change.
    """

    def __init__(self, tasks: asyncio.TaskGroup, source: AgentSource, collector: Collector) -> None:
        self._source = source
        self._collector = collector
        self._probe = HttpListener(tasks, is_public=True)
        self._main = HttpListener(tasks)
        self._endpoints: dict[HttpListener, ListenerSettings | None] = {}
        self._integrations = IntegrationTasks(tasks, source, collector)
        self._app_settings: object = None
        self._ecs_address = ""
        self._ecs_handler: logging.Handler | None = None
        self._errors: list[str] = []

    async def configure(self, config: Config) -> None:
        """Apply a configuration. A listener that cannot be opened is logged."""
        web = config.web
        self._configure_log(config)
        self._collector.retention_days = web.retention_days
        settings = web, config.cluster, config.node
        if settings != self._app_settings:
            self._app_settings = settings
            self._probe.app = probe_app(config, self._source, self._collector)
            self._main.app = full_app(config, self._source, self._collector)
        self._endpoints = {
            self._probe: ListenerSettings(web.probe_listen) if web.probe_listen else None,
            self._main: ListenerSettings(web.listen, web.cert_file, web.key_file),
        }
        await self._update_listeners()
        await self._integrations.configure(config)

    @property
    def is_listening(self) -> bool:
        """Whether any listener is open."""
        return any(listener.endpoint for listener in self._endpoints)

    async def follow_agent(self, known_digest: str) -> None:
        """Apply each new configuration of the agent and retry closed listeners, until cancelled."""
        while True:
            await asyncio.sleep(POLL_S)
            await self._update_listeners()
            agent = self._collector.latest.agent
            if agent is None or agent.process.config_digest == known_digest:
                continue
            if (applied := await _applied_config(self._source)) is not None:
                known_digest = agent.process.config_digest
                await self.configure(applied)

    async def close(self) -> None:
        """Stop the integrations and the listeners."""
        self._integrations.cancel()
        await asyncio.gather(*(listener.move_to(None) for listener in self._endpoints))

    async def _update_listeners(self) -> None:
        errors = []
        for listener, endpoint in self._endpoints.items():
            if listener.endpoint == endpoint:
                continue
            try:
                await listener.move_to(endpoint)
            except ListenError as error:
                errors.append(str(error))
                if str(error) not in self._errors:
                    log.error("%s", error)
                continue
            if listener is self._main and endpoint is not None:
                scheme = "https" if endpoint.cert_file else "http"
                log.info("the dashboard is at %s://%s/", scheme, endpoint.listen)
        self._errors = errors

    def _configure_log(self, config: Config) -> None:
        if (address := config.log.ecs_address) == self._ecs_address:
            return
        if self._ecs_handler is not None:
            logging.getLogger().removeHandler(self._ecs_handler)
            self._ecs_handler.close()
        self._ecs_address = address
        self._ecs_handler = None
        if address:
            target = parse_listener(address)
            self._ecs_handler = add_ecs_handler(target, config.cluster.name, "", "hamgr.web")


async def serve(config_file: Path, run_dir: Path, state_dir: Path) -> bool:
    """Serve until SIGTERM or SIGINT. Return True after SIGHUP, which requests a restart.

    The settings come from the agent, or else from their last copy or `config_file`. Raises
    ConfigError, and ListenError if no listener can be opened at the start.
    """
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    source = AgentSource(run_dir)
    config = await _applied_config(source) or _copied_config(state_dir) or load(config_file)
    collector = Collector(source, state_dir, config.web.retention_days)
    ended: asyncio.Queue[bool] = asyncio.Queue()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(
            number, ended.put_nowait, number == signal.SIGHUP
        )
    restart = None
    async with asyncio.TaskGroup() as tasks:
        server = WebServer(tasks, source, collector)
        await server.configure(config)
        if server.is_listening:
            background = [
                tasks.create_task(collector.run()),
                tasks.create_task(server.follow_agent(digest(config))),
                tasks.create_task(_notify_watchdog()),
            ]
            restart = await ended.get()
            for task in background:
                task.cancel()
        await server.close()
    if restart is None:
        raise ListenError("no listener could be opened", "correct the errors above")
    return restart


async def send_test_alert(config_file: Path, run_dir: Path) -> dict[str, str]:
    """Send a notice to each receiver once, and return the error or "" for each.

    Raises ConfigError and IntegrationError.
    """
    config = await _applied_config(AgentSource(run_dir)) or load(config_file)
    notice = Notice(
        cluster=config.cluster.name,
        sender=socket.gethostname(),
        time=time.time(),
        state="event",
        key="test",
        severity="info",
        text="This is a test of the alerts of hamgr.",
    )
    return {receiver.name: await receiver.send(notice) for receiver in receivers(config.alerts)}


async def _notify_watchdog() -> None:
    """Turn the unit's watchdog on only now, so that it cannot end a slow start (sd_notify(3))."""
    notifier = Notifier(dict(os.environ))  # The program needs the variables again after SIGHUP.
    while True:
        notifier.notify(f"WATCHDOG_USEC={_WATCHDOG_S * 10**6}\nWATCHDOG=1")
        await asyncio.sleep(_WATCHDOG_S / 4)


def _copied_config(state_dir: Path) -> Config | None:
    try:
        return parse((state_dir / APPLIED_FILE).read_text(), placeholders=True).config
    except (OSError, UnicodeError):
        return None


async def _applied_config(source: AgentSource) -> Config | None:
    try:
        reply = await source.call({"do": "configuration"})
    except AgentError:
        return None
    return parse(reply["own"]["document"], placeholders=True).config
