"""Runs the configured integrations. Their libraries are imported only if they are used."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator

from hamgr.config.schema import Config
from hamgr.web.monitoring.collector import Collector
from hamgr.web.monitoring.integration import IntegrationError
from hamgr.web.monitoring.source import AgentSource

log = logging.getLogger(__name__)


class IntegrationTasks:
    """One task for each configured integration. A task that fails logs the cause and ends."""

    def __init__(self, tasks: asyncio.TaskGroup, source: AgentSource, collector: Collector) -> None:
        self._tasks = tasks
        self._source = source
        self._collector = collector
        self._running: dict[str, tuple[object, asyncio.Task[None]]] = {}
        """The settings and the task of each integration, by name."""

    async def configure(self, config: Config) -> None:
        """Start, stop or restart the integrations whose settings have changed."""
        wanted = {
            run.__name__: (settings, run)
            for settings, run in _integrations(config, self._source, self._collector)
        }
        for name, (settings, task) in list(self._running.items()):
            if name not in wanted or wanted[name][0] != settings:
                task.cancel()
                await asyncio.wait([task])
                del self._running[name]
                if name in self._collector.broken_integrations:
                    self._collector.broken_integrations.remove(name)
        for name, (settings, run) in wanted.items():
            if name not in self._running:
                task = self._tasks.create_task(_run_and_log_failure(run, self._collector))
                self._running[name] = settings, task

    def cancel(self) -> None:
        """Stop all integrations."""
        for _, task in self._running.values():
            task.cancel()


def _integrations(
    config: Config, source: AgentSource, collector: Collector
) -> Iterator[tuple[object, Callable[[], Awaitable[None]]]]:
    """Yield the settings and the main function of each configured integration."""
    cluster = config.cluster.name

    async def alerts() -> None:
        from hamgr.web.monitoring.alerts.alerter import Alerter

        await Alerter(config.alerts, cluster, collector, config.timing.slowness).run()

    async def consul() -> None:
        from hamgr.web.monitoring.consul import ConsulRegistrar

        await ConsulRegistrar(config.consul, cluster, source).run()

    async def datadog() -> None:
        from hamgr.web.monitoring.datadog import DatadogReporter

        await DatadogReporter(config.datadog, cluster, collector).run()

    if config.alerts.urls_file or config.alerts.command:
        yield (cluster, config.alerts), alerts
    if config.consul.url:
        yield (cluster, config.consul), consul
    if config.datadog.address:
        yield (cluster, config.datadog), datadog


async def _run_and_log_failure(run: Callable[[], Awaitable[None]], collector: Collector) -> None:
    """Keep a broken integration from ending the role endpoints, on which traffic depends."""
    name = run.__name__
    try:
        await run()
    except IntegrationError as error:
        log.error("[%s] is not working: %s", name, error)
    except ModuleNotFoundError:
        log.error("[%s] is not working; install hamgr with the extra [%s]", name, name)
    except Exception:
        log.exception("[%s] has stopped after an internal error; please report it", name)
    else:
        return
    collector.broken_integrations.append(name)
