"""Remembers which copies the local mount knows, because it cannot be asked without a quorum.

A new copy waits until every mount knows it (see `copies`). After the loss of two copies, the
surviving mount in turn gets its quorum only from a new one.
"""

from contextlib import suppress

from msgspec import json

from hamgr import files
from hamgr.drivers.replicated_directory.copies import Reports
from hamgr.drivers.replicated_directory.volume import Volume
from hamgr.model.types import NodeName


def known_hosts(volume: Volume, observed: tuple[NodeName, ...]) -> tuple[NodeName, ...]:
    """Store and return the hosts that the mount knows. `observed` is empty if it does not tell.

    A mount forgets a host only by loading a volume file without it. So an observation stays true
    for the nodes that have been hosts ever since. Raises OSError.
    """
    file = volume.run_file("hosts")
    stored: tuple[NodeName, ...] = ()
    with suppress(FileNotFoundError):
        stored = json.decode(file.read_bytes(), type=tuple[NodeName, ...])
    known = observed or tuple(node for node in stored if node in volume.hosts)
    if known != stored:
        files.write_file(file, json.encode(known), durable=False)
    return known


def must_remount(volume: Volume, known: tuple[NodeName, ...], reports: Reports) -> bool:
    """Return whether two new copies wait for a mount that may not know them.

    Such a mount has no quorum, so stopping it interrupts nothing. `reports` includes this node's.
    """
    hosted = (report.copy for node, report in reports.items() if node in volume.hosts)
    waiting = [copy for copy in hosted if copy and not copy.has_joined]
    return known != volume.hosts and len(waiting) > 1
