"""Updates the servers in zoo.cfg before hamgr-zookeeper.service starts without stored members.

ZooKeeper stores the members with its data, so a change of another node leaves the list in zoo.cfg
outdated. Servers that have lost their data would form separate ensembles from different lists.
"""

import sys
from pathlib import Path

from hamgr.admin.provision import files, zookeeper
from hamgr.admin.provision.files import PUBLIC, Changes, ProvisionError
from hamgr.admin.provision.node import in_use


def update(node: Changes) -> None:
    """Take the servers from the applied configuration, if it lists this server as it is.

    Raises ProvisionError.
    """
    config = in_use(node)
    settings = node.require(files.ZOO_CFG)
    own = node.require(files.MYID).strip(), zookeeper.server_hosts(settings)[0]
    for number, server in config.cluster.servers.items():
        if (str(number), server.host) == own:
            node.replace(files.ZOO_CFG, zookeeper.zoo_cfg(config, number, settings), PUBLIC)
    list(node.write())


if __name__ == "__main__":
    try:
        update(Changes(Path("/")))
    except ProvisionError as error:
        sys.exit(f"cannot update the servers in {files.ZOO_CFG}: {error}")
