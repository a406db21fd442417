"""Keeps a change from dropping a copy of a replicated directory that the others still need."""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress

from msgspec import DecodeError, json

from hamgr.config.schema import Config
from hamgr.drivers.replicated_directory import copies
from hamgr.drivers.replicated_directory.copies import CopyReport
from hamgr.model.types import NodeName

ReadAttributes = Callable[[Collection[NodeName]], Mapping[NodeName, Mapping[str, str]]]


def needed_copies(
    old: Config, new: Config, online: Collection[NodeName], read: ReadAttributes
) -> Iterator[str]:
    """Yield an error for each such copy. An offline one may go, so that it can be replaced."""
    for name, group in old.group.items():
        for service in group.service if name in new.group else ():
            count = service.driver_class.offer(service.settings).copy_hosts
            hosts = group.nodes[:count]
            for node in {*hosts}.intersection(online) - {*new.group[name].nodes[:count]}:
                path = service.settings.path
                reports = _reports(path, read([each for each in hosts if each in online]))
                if node not in reports or not copies.is_dispensable(node, hosts, reports):
                    yield (
                        f"group.{name}.nodes: {node} would lose its copy of {path}, and may have "
                        "files that another copy lacks; replace a failed node first, and wait "
                        "until the cluster is healthy"
                    )


def _reports(
    path: str, attributes: Mapping[NodeName, Mapping[str, str]]
) -> dict[NodeName, CopyReport]:
    reports = {}
    for node, values in attributes.items():
        with suppress(KeyError, DecodeError):
            reports[node] = json.decode(values[copies.attribute_name(path)], type=CopyReport)
    return reports
