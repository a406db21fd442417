"""Keeps a change from dropping a copy of a replicated directory that the others still need."""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress

from msgspec import DecodeError, json

from hamgr.config.schema import Config, Service
from hamgr.config.specs import service_config
from hamgr.drivers.replicated_directory import copies
from hamgr.drivers.replicated_directory.copies import CopyReport
from hamgr.drivers.replicated_directory.growth_state import GrowthPhase, GrowthProgress
from hamgr.model.types import NodeName

ReadAttributes = Callable[[Collection[NodeName]], Mapping[NodeName, Mapping[str, str]]]


def needed_copies(
    old: Config, new: Config, online: Collection[NodeName], read: ReadAttributes
) -> Iterator[str]:
    """Yield an error for each such copy. An offline one may go, so that it can be replaced."""
    for name, group in old.group.items():
        for service in group.service if name in new.group else ():
            count = service.driver_class.offer(service.settings).copy_hosts
            if not count:
                continue
            hosts = _hosts(old, name, service, count)
            kept = _hosts(new, name, service, count)
            if not (leaving := {*hosts} - {*kept}):
                continue
            path = service.settings.path
            reports = _reports(path, read([each for each in hosts if each in online]))
            if len(kept) == 1:
                if not _can_serve_alone(kept[0], reports):
                    yield (
                        f"group.{name}.nodes: the copy of {path} on {kept[0]} is not known to have "
                        f"all files; wait until it has caught up, stop the group {name}, and try "
                        "again after some seconds"
                    )
                continue
            for node in leaving.intersection(online):
                if node not in reports or not copies.is_dispensable(node, hosts, reports):
                    yield (
                        f"group.{name}.nodes: {node} would lose its copy of {path}, and may have "
                        "files that another copy lacks; replace a failed node first, and wait "
                        "until the cluster is healthy"
                    )


def growth_progress(path: str, source: NodeName, read: ReadAttributes) -> GrowthProgress:
    """Return how far the plain directory `path` of the node `source` is on its way to copies."""
    report = _reports(path, read([source])).get(source, CopyReport())
    if report.copy and report.copy.has_joined and not report.copy.is_unfilled:
        return GrowthProgress(GrowthPhase.DONE, "")
    return report.growth or GrowthProgress(detail=f"{source} has not reported on {path}")


def _hosts(config: Config, group: str, service: Service, count: int) -> tuple[NodeName, ...]:
    seen = service_config(config, group, service)
    return (*seen.nodes, seen.arbiter) if seen.arbiter else seen.nodes[:count]


def _can_serve_alone(node: NodeName, reports: Mapping[NodeName, CopyReport]) -> bool:
    own = reports.get(node, CopyReport())
    if own.growth and own.growth.phase is not GrowthPhase.DONE:
        return True
    return own.is_sufficient and all(each.is_unused for each in reports.values())


def _reports(
    path: str, attributes: Mapping[NodeName, Mapping[str, str]]
) -> dict[NodeName, CopyReport]:
    reports = {}
    for node, values in attributes.items():
        with suppress(KeyError, DecodeError):
            reports[node] = json.decode(values[copies.attribute_name(path)], type=CopyReport)
    return reports
