"""Derives the configuration of one node from that of its cluster."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import tomlkit
from msgspec.structs import replace

from hamgr.admin.nodes.config_editor import NodeEditor
from hamgr.admin.provision import config_text, zookeeper
from hamgr.config.apps.stored import with_state_of, with_stored, without_stored
from hamgr.config.revisions import split_header
from hamgr.config.schema import SERVER_ID_MAX, Config
from hamgr.model.types import NodeName
from hamgr.options.values import ZooKeeperAddress


class SurvivorDraft(NamedTuple):
    """A configuration without `[stored]`, which needs validation, and what it gives up."""

    text: str
    notes: tuple[str, ...]


def draft(
    text: str, config: Config, node: NodeName, site: int, *, keeps_ensemble: bool, address: str = ""
) -> SurvivorDraft:
    """Remove the other nodes, and what cannot work without them.

    `site` is the number with which the node takes over the backups. Unless `keeps_ensemble`, the
    node gets a ZooKeeper server of its own. `address` replaces the node's addresses.
    """
    editor = NodeEditor(without_stored(split_header(text).document), config, 0)
    editor.give_vote(node, is_witness=False)
    for other in config.node.keys() - {node}:
        editor.remove(other)
    if address:
        editor.set_addresses(node, [address])
    tree: Any = tomlkit.parse(editor.text)
    notes = [*_remove_unplaced(tree, config, node)]
    if address:
        notes.append(f"{node} gets the address {address}. Update the users' DNS records.")
    for app in config.applications.values():
        if node in app.nodes and not app.vip and not config.has_one_node:
            notes.append(f"{app.name} has no VIP. Send its users only to {node}.")
    tree.pop("fence", None)
    if config.fence:
        notes.append("Fencing is removed. Configure it again when you have added nodes.")
    for name, group in tree.get("group", {}).items():
        group.pop("fencing", None)
        for service in group.get("service", ()):
            service.pop("never_promote", None)
            if service.get("replication") == "strict":
                del service["replication"]
                notes.append(f'Group {name} no longer has replication = "strict".')
            if service.get("driver") == "postgresql" and "backup" in service:
                service["backup"]["site"] = site
    if not keeps_ensemble:
        _use_own_server(tree, config, node, address)
    return SurvivorDraft(tomlkit.dumps(tree), tuple(notes))


def next_site(config: Config, node: NodeName, now: int) -> int:
    """Return about the Unix time `now`, or a higher number if a wrong clock has used that already.

    No two nodes get the same number, with which neither would exclude the other from the backups.
    """
    sites = [state.site for state in config.stored.app.values()]
    for group in config.group.values():
        tables = (getattr(service.settings, "backup", None) for service in group.service)
        sites += [table.site for table in tables if table is not None]
    lowest = max(now, max(sites, default=0) + 1)
    rank = sorted(config.node).index(node)
    return lowest + (rank - lowest) % len(config.node)


def with_state(text: str, former: Config, site: int) -> str:
    """Add the applications' state to a draft. A growth that was in progress ends."""
    apps = {
        name: replace(state, site=site) if state.profile else state
        for name, state in former.stored.app.items()
    }
    stored = replace(former.stored, app=apps, pinned_to="", copy_only=())
    return with_state_of(with_stored(text, stored), stored)


def _remove_unplaced(tree: Any, config: Config, node: NodeName) -> Iterator[str]:
    for name, app in config.applications.items():
        if node not in app.nodes:
            del tree["app"][name]
            yield f"Application {name} is removed, because it does not run on {node}."
    for name, group in config.group.items():
        if node not in group.nodes and name in tree.get("group", {}):
            del tree["group"][name]
            yield f"Group {name} is removed, because it does not run on {node}."


def _use_own_server(tree: Any, config: Config, node: NodeName, new_address: str) -> None:
    servers = config.cluster.servers
    number = zookeeper.server_id(config, node)
    address = str(config.node[node].addresses[0])
    server = servers[number] if number else ZooKeeperAddress(address, zookeeper.CLIENT_PORT)
    if new_address:
        server = ZooKeeperAddress(new_address, server.port)
    tree["cluster"]["zookeeper"] = [str(server)]
    # With a new ID, the server's unit discards the recorded members, and the former servers do not
    # count this one. `hamgr node` assigns IDs from the low end.
    tree["cluster"]["zookeeper_ids"] = [max({*range(1, SERVER_ID_MAX + 1)} - servers.keys())]
    if not zookeeper.is_managed(config):
        access = tree.setdefault("zookeeper", {})
        for key in access.keys() - {"session_timeout", "lease_ttl"}:
            del access[key]
        access.update(config_text.MANAGED_ACCESS)
