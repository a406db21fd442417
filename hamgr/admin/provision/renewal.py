"""Renews this node's certificate. hamgr-certificate.timer runs this module on every node.

A node needs no other for that. The agent reads the file for each connection. ZooKeeper 3.8 reads it
only when it starts, so the automatic restart of rule 35.9 follows. The optional argument is the
lifetime of certificates in seconds.
"""

import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

from hamgr.adapters import certificates
from hamgr.admin.provision import authority, files, host, zookeeper
from hamgr.admin.provision.files import PRIVATE, Changes
from hamgr.admin.provision.node import in_use
from hamgr.config.schema import Config
from hamgr.model.errors import HamgrError
from hamgr.model.types import NodeName

_LAST_RESORT = timedelta(days=60)


def renew_if_due(node: Changes, name: NodeName, config: Config, lifetime: timedelta) -> None:
    """Replace the certificates of which less than a third remains. Raises HamgrError.

    Their validity begins when it did before. A clock that is years ahead would otherwise produce
    certificates that no other node accepts.
    """
    now = datetime.now(UTC)
    issuer = authority.issuer(node, config)
    own = certificates.validity(node.require(files.NODE_IDENTITY))
    if own.end - now < lifetime / 3:
        addresses = map(str, config.node[name].addresses)
        identity = certificates.issue(issuer, name, addresses, lifetime, own.start)
        node.replace(files.NODE_IDENTITY, identity.combined, PRIVATE)
    trusted = certificates.validity(issuer.certificate)
    if trusted.end - now < certificates.AUTHORITY_LIFETIME / 3:
        authority.renew(node, config, trusted.start)


def needs_restart(node: Changes, config: Config, number: int, lifetime: timedelta) -> bool:
    """Return whether ZooKeeper server `number` still uses a certificate that is about to expire.

    The automatic restart waits while a node is down, and can be turned off. A restart now may cost
    the ensemble its quorum for seconds, but the expiry would do so permanently.
    """
    try:
        loaded = node.locate(zookeeper.KEY_STORE).read_text()
    except FileNotFoundError:  # The server does not run.
        return False
    # The certificates of all nodes end together, so each server gets a margin of its own.
    servers = sorted(config.cluster.servers)
    share = 1 - servers.index(number) / (2 * len(servers))
    margin = min(lifetime / 4, _LAST_RESORT) * share
    return certificates.validity(loaded).end - datetime.now(UTC) < margin


def restart_if_due(node: Changes, config: Config, number: int, lifetime: timedelta) -> None:
    """Restart server `number` if `needs_restart` says so (rule 29.8). Raises HamgrError."""

    def is_due() -> bool:
        return needs_restart(node, config, number, lifetime) and host.is_active(zookeeper.UNIT)

    def restart() -> None:
        if is_due():
            sys.stdout.write(f"restarting {zookeeper.UNIT}, whose certificate is about to expire\n")
            host.restart_server(config, number)

    if not is_due():
        return
    from hamgr.client.zookeeper import ZooKeeperUnavailable, with_restart_lock

    try:
        with_restart_lock(config, restart)
    except ZooKeeperUnavailable:  # After an expiry, only restarts bring the ensemble back.
        restart()


def main(lifetime: timedelta) -> None:
    """Do what is due. Raises HamgrError and OSError."""
    node = Changes(Path("/"))
    config = in_use(node)
    if not zookeeper.is_managed(config):
        return
    name = host.local_node(config, None)
    with authority.locked(node, config):
        renew_if_due(node, name, config, lifetime)
        for location in node.write():
            sys.stdout.write(f"renewed {location}\n")
        if number := zookeeper.server_id(config, name):
            restart_if_due(node, config, number, lifetime)


if __name__ == "__main__":
    try:
        main(timedelta(seconds=int(sys.argv[1])) if sys.argv[1:] else certificates.NODE_LIFETIME)
    except (HamgrError, OSError) as error:
        sys.exit(f"cannot renew this node's certificate: {error}")
