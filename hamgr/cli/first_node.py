"""Creates a cluster of one node for `hamgr app install` and `hamgr app adopt`."""

import os
from pathlib import Path

from hamgr.admin.provision import config_text, files, host
from hamgr.admin.provision.config_text import NodeEntry
from hamgr.admin.provision.files import Changes
from hamgr.cli import screen
from hamgr.client.agent import RUN_DIR
from hamgr.config.load import host_names

_INTERVAL = config_text.PRESETS["virtual-machine"]
"""One node has no failover that faster heartbeats could speed up."""


def this_machine() -> NodeEntry:
    """Return the name and address that this machine gets as a node. Raises ProvisionError."""
    return NodeEntry(host_names()[-1], (host.main_address(),))


def configuration(entry: NodeEntry) -> str:
    """Return the configuration of a cluster with only this node."""
    nodes = config_text.compose(config_text.DEFAULT_NAME, [entry], ())
    return config_text.complete(nodes, "the new configuration", _INTERVAL, None)


def ensure_cluster(run_dir: Path, *, yes: bool) -> None:
    """Create and start a cluster of this machine alone, unless it belongs to a cluster.

    This also finishes an interrupted creation. Raises ProvisionError or screen.Cancelled.
    """
    from hamgr.admin.provision import node as setup

    if run_dir != RUN_DIR or os.path.exists(files.APPLIED):
        return
    changes = Changes(Path("/"))
    if changes.read(files.CONFIG) is None:
        entry = this_machine()
        screen.echo(f"creating a cluster of one node: {entry.name} at {entry.addresses[0]}")
        if not yes:
            screen.confirm("For another address, or for more nodes, run `hamgr init` first.")
        text = configuration(entry)
        config = config_text.validated(text, None)
    else:
        text, config = setup.installed(changes)
    if not config.has_one_node:
        return
    (node,) = config.node
    host.check(config, node)
    setup.create_cluster(changes, node, text, config, in_place=False)
    list(changes.write())
    host.start((*host.units(config, node), *host.monitoring_units(config, node)))
