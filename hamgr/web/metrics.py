"""The endpoint /metrics, for Prometheus."""

from collections.abc import Iterable

from litestar import Response, Router, get
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector as PrometheusCollector

from hamgr.web.monitoring.collector import Collector
from hamgr.web.monitoring.metrics import Family, current_values


class Exporter(PrometheusCollector):
    """Converts the collector's latest observation. A scrape puts no load on the agent."""

    def __init__(self, cluster: str, collector: Collector) -> None:
        self._cluster = cluster
        self._collector = collector

    def collect(self) -> Iterable[Metric]:
        """Return the metrics, each with the labels `cluster` and `node`."""
        metrics: dict[str, Metric] = {}
        common = {"cluster": self._cluster, "node": self._collector.node}
        for family, value, labels in current_values(self._collector):
            series = family.name.lower()
            name = family.histogram or series.removesuffix("_total")
            if name not in metrics:
                metrics[name] = Metric(f"hamgr_{name}", family.description, _type_of(family))
            own = dict(zip(family.labels, labels, strict=True))
            metrics[name].add_sample(f"hamgr_{series}", common | own, value)
        return metrics.values()


def _type_of(family: Family) -> str:
    if family.histogram:
        return "histogram"
    return "counter" if family.is_counter else "gauge"


def metrics_router(cluster: str, collector: Collector) -> Router:
    """Return the endpoint."""
    exporter = Exporter(cluster, collector)

    @get("/metrics", summary="Metrics in the text format of Prometheus", media_type="text/plain")
    async def metrics() -> Response[str]:
        text = generate_latest(exporter).decode()
        return Response(text, media_type=CONTENT_TYPE_PLAIN_0_0_4.partition("; charset")[0])

    return Router("/", route_handlers=[metrics], tags=["queries"])
