"""The endpoint /metrics, for Prometheus."""

from collections.abc import Iterable

from litestar import Response, Router, get
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector as PrometheusCollector

from hamgr.web.monitoring.collector import Collector
from hamgr.web.monitoring.metrics import Family, current_values


class Exporter(PrometheusCollector):
    """Converts the collector's latest observation. A scrape puts no load on the agent."""

    def __init__(self, cluster: str, collector: Collector) -> None:
        self._cluster, self._collector = cluster, collector

    def collect(self) -> Iterable[Metric]:
        """Return the metrics, each with the labels `cluster` and `node`."""
        metrics: dict[Family, CounterMetricFamily | GaugeMetricFamily] = {}
        for family, value, labels in current_values(self._collector):
            if family not in metrics:
                kind = CounterMetricFamily if family.is_counter else GaugeMetricFamily
                metrics[family] = kind(
                    f"hamgr_{family.name.lower()}",
                    family.description,
                    labels=("cluster", "node", *family.labels),
                )
            metrics[family].add_metric((self._cluster, self._collector.node, *labels), value)
        return metrics.values()


def metrics_router(cluster: str, collector: Collector) -> Router:
    """Return the endpoint."""
    exporter = Exporter(cluster, collector)

    @get("/metrics", summary="Metrics in the text format of Prometheus", media_type="text/plain")
    async def metrics() -> Response[str]:
        text = generate_latest(exporter).decode()
        return Response(text, media_type=CONTENT_TYPE_PLAIN_0_0_4.partition("; charset")[0])

    return Router("/", route_handlers=[metrics], tags=["queries"])
