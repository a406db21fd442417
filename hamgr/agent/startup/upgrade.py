"""Keeps an upgraded agent from joining agents of version 0.2 outside maintenance mode.

The database workers of the two versions cannot exchange reports. The Debian package refuses such
an upgrade earlier, but pip runs no script.
"""

import logging

from hamgr.adapters.store import DirectoryStore
from hamgr.agent.startup.startup import StartupConfig
from hamgr.config.specs import service_configs
from hamgr.files import write_file
from hamgr.model.records import UNPLANNED
from hamgr.model.types import GroupName, Maintenance

MARKER = "upgrade-checked"
"""The file in the state directory that shows that a version after 0.2 has run."""
_DATABASES = ("postgresql", "mysql", "mongodb")
"""The drivers that had such workers in version 0.2."""

log = logging.getLogger(__name__)


def check_upgrade(startup: StartupConfig, store: DirectoryStore) -> None:
    """Raise OSError if this is the first start after an upgrade, and it is not known to be safe."""
    marker = startup.state_dir / MARKER
    if marker.exists():
        return
    groups = {each.group for each in service_configs(startup.config) if each.driver in _DATABASES}
    groups -= store.maintenance().keys()
    cluster_id, _ = store.revision()
    if groups and cluster_id and not store.recovery():
        _require_maintenance(startup, groups)
    try:
        write_file(marker, b"")
    except OSError as error:  # The agent reports a full disk itself.
        log.warning("cannot write %s: %s", marker, error.strerror)


def _require_maintenance(startup: StartupConfig, groups: set[GroupName]) -> None:
    # The client would stay in the locked memory of every agent.
    from hamgr.client.zookeeper import ZooKeeperUnavailable, read_incompatible

    try:
        nodes, plan = read_incompatible(startup.config)
    except ZooKeeperUnavailable as error:
        raise OSError(
            f"the first start after an upgrade from version 0.2 needs ZooKeeper: {error}; if no "
            f"agent of that version runs, create the file {startup.state_dir / MARKER}"
        ) from None
    others, planned = sorted(nodes - {startup.node}), plan.groups if plan is not None else {}
    managed = [
        name for name in groups if planned.get(name, UNPLANNED).maintenance is not Maintenance.ON
    ]
    if others and managed:
        raise OSError(
            f"the database of {', '.join(sorted(managed))} cannot work with version 0.2 on "
            f"{', '.join(others)}; run `hamgr maintenance on` there, and upgrade all nodes before "
            "you turn it off"
        )
