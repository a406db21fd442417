"""Starts the configured integrations. Their libraries are imported only if they are used."""

import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any

from hamgr.config.schema import Config
from hamgr.monitoring.collector import Collector
from hamgr.monitoring.integration import IntegrationError
from hamgr.monitoring.source import AgentSource

log = logging.getLogger(__name__)


def integrations(
    config: Config, source: AgentSource, collector: Collector
) -> Iterator[Coroutine[Any, Any, None]]:
    """Yield a task for each integration. A task that fails logs the cause and ends."""
    cluster = config.cluster.name

    async def alerts() -> None:
        from hamgr.monitoring.alerts.alerter import Alerter

        await Alerter(config.alerts, cluster, collector).run()

    async def consul() -> None:
        from hamgr.monitoring.consul import ConsulRegistrar

        await ConsulRegistrar(config.consul, cluster, source).run()

    async def datadog() -> None:
        from hamgr.monitoring.datadog import DatadogReporter

        await DatadogReporter(config.datadog, cluster, collector).run()

    if config.alerts.urls_file or config.alerts.command:
        yield _contained(alerts, collector)
    if config.consul.url:
        yield _contained(consul, collector)
    if config.datadog.address:
        yield _contained(datadog, collector)


async def _contained(run: Callable[[], Awaitable[None]], collector: Collector) -> None:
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
