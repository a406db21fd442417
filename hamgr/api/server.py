"""Runs the listeners and the collector, and restarts them when the configuration changes."""

import asyncio
import contextlib
import logging
import signal
import socket
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

import uvicorn
from litestar import Litestar

from hamgr.adapters.ecs_log import add_ecs_handler
from hamgr.api.app import full_app, probe_app
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.config.load import digest, load, parse
from hamgr.config.schema import Config
from hamgr.config.web import parse_listener
from hamgr.monitoring.alerts.delivery import receivers
from hamgr.monitoring.alerts.notices import Notice
from hamgr.monitoring.collector import POLL_S, Collector
from hamgr.monitoring.integrations import integrations
from hamgr.monitoring.source import AgentSource
from hamgr.options.secrets import resolve_path

log = logging.getLogger(__name__)

_CONNECTIONS_MAX = 512


class ListenError(Exception):
    """A listener cannot be opened. The message gives the cause and the remedy."""


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to `serve`, which stops several servers."""
        yield


async def serve(config_file: Path, run_dir: Path, state_dir: Path) -> bool:
    """Serve until SIGTERM or SIGINT. Return True instead if the process should start again.

    The settings come from the agent, or from `config_file` while the agent is down. Raises
    ConfigError and ListenError.
    """
    source = AgentSource(run_dir)
    config = await _applied_config(source) or load(config_file)
    web = config.web
    if address := config.log.ecs_address:
        add_ecs_handler(parse_listener(address), config.cluster.name, "", "hamgr.web")
    collector = Collector(source, state_dir, web.retention_days)
    listeners = [
        _listener(full_app(config, source, collector), web.listen, web.cert_file, web.key_file)
    ]
    if web.probe_listen:
        listeners.append(_listener(probe_app(config, source, collector), web.probe_listen))
    log.info("the dashboard is at %s://%s/", "https" if web.cert_file else "http", web.listen)

    ended: asyncio.Queue[bool] = asyncio.Queue()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(
            number, ended.put_nowait, number == signal.SIGHUP
        )
    async with asyncio.TaskGroup() as tasks:
        for server, sock in listeners:
            tasks.create_task(server.serve([sock]))
        background = [
            tasks.create_task(collector.run()),
            tasks.create_task(_await_change(config, source, collector, ended)),
            *map(tasks.create_task, integrations(config, source, collector)),
        ]
        restart = await ended.get()
        for task in background:
            task.cancel()
        for server, _ in listeners:
            server.should_exit = True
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


def _own_settings(config: Config) -> object:
    """Return the part of the configuration that this process reads only when it starts."""
    return config.web, config.alerts, config.consul, config.datadog, config.log, tuple(config.node)


async def _await_change(
    config: Config, source: AgentSource, collector: Collector, ended: "asyncio.Queue[bool]"
) -> None:
    known = digest(config)
    while True:
        await asyncio.sleep(POLL_S)
        agent = collector.latest.agent
        if agent is None or agent.process.config_digest == known:
            continue
        if (applied := await _applied_config(source)) is not None:
            known = agent.process.config_digest
            if _own_settings(applied) != _own_settings(config):
                log.info("restarting, because the applied configuration has changed")
                ended.put_nowait(True)
                return


async def _applied_config(source: AgentSource) -> Config | None:
    try:
        reply = await source.call({"do": "configuration"})
    except (AgentDown, AgentRefused):
        return None
    return parse(reply["own"]["document"], placeholders=True).config


def _listener(
    app: Litestar, listen: str, cert_file: str = "", key_file: str = ""
) -> tuple[uvicorn.Server, socket.socket]:
    settings = uvicorn.Config(
        app,
        log_config=None,
        log_level="warning",
        access_log=False,
        ws="none",
        proxy_headers=False,
        server_header=False,
        limit_concurrency=_CONNECTIONS_MAX,
        timeout_graceful_shutdown=1,
        ssl_certfile=resolve_path(cert_file) if cert_file else None,
        ssl_keyfile=resolve_path(key_file) if key_file else None,
    )
    try:
        settings.load()
    except (OSError, ssl.SSLError) as error:
        raise ListenError(
            f"cannot use the certificate {cert_file} with the key {key_file}: {error}; put both "
            "in /etc/hamgr/web in PEM format, and restart hamgr-web"
        ) from None
    address, port = parse_listener(listen)
    try:
        sock = socket.create_server(
            (str(address), port),
            family=socket.AF_INET6 if address.version == 6 else socket.AF_INET,
            dualstack_ipv6=address.version == 6 and address.is_unspecified,
        )
    except OSError as error:
        raise ListenError(
            f"cannot listen on {listen}: {error.strerror}; free the port, or change it in [web]"
        ) from None
    # asyncio disables Nagle's algorithm only on sockets that it has created itself.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return _Server(settings), sock
