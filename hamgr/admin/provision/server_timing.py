"""Gives this node's ZooKeeper server the time limits that belong to the configuration."""

from pathlib import Path

from hamgr.admin.provision import files, zookeeper
from hamgr.admin.provision.files import PUBLIC, Changes
from hamgr.config.schema import Config
from hamgr.model.restarts import ZOOKEEPER_TIMING


def update_server_timing(config: Config, root: Path) -> None:
    """Update zoo.cfg, so that the server is reported for a restart. Raises ProvisionError."""
    node = Changes(root)
    present = node.read(files.ZOO_CFG) if zookeeper.is_managed(config) else None
    if present is None:
        return
    session_timeout = config.zookeeper.session_timeout
    wanted = zookeeper.with_timing(present, session_timeout)
    if wanted != present:
        node.replace(ZOOKEEPER_TIMING, f"{session_timeout}\n", PUBLIC)
        node.replace(files.ZOO_CFG, wanted, PUBLIC)
        list(node.write())
