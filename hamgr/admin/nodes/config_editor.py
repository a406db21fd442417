"""Edits the nodes in the text of a configuration, and keeps its comments and layout."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

import tomlkit
from tomlkit.items import Item, Table

from hamgr.admin.provision import zookeeper
from hamgr.admin.provision.config_text import SERVERS_MAX
from hamgr.config.schema import SERVER_ID_MAX, Config
from hamgr.model.types import GroupName, NodeName
from hamgr.options.values import ZooKeeperAddress

_NODE_KEYS = ("nodes", "prefer", "never_promote", "interface", "instances")
"""The keys in groups and fence devices whose lists or tables have an entry for each node."""
_REMOVED = "removed table"
"""The header of a table of which only the comments remain. No valid file has this header."""
_FREE_FORM_KEYS = ("parameters", "options", "environment", "secrets", "node_attributes", "settings")


class NodeEditor:
    """A valid configuration that is being edited. The result needs validation."""

    def __init__(self, text: str, config: Config, revision: int) -> None:
        self._tree: Any = tomlkit.parse(text)
        self._config = config
        self._revision = revision

    @property
    def text(self) -> str:
        """The edited text."""
        return re.sub(rf"(?m)^[ \t]*\[{_REMOVED}\].*\n+", "", tomlkit.dumps(self._tree))

    def add(self, name: NodeName, addresses: Sequence[str]) -> None:
        """Add a node without a vote, so that the majority does not depend on it yet."""
        self._list_nodes_of_applications()
        nodes = self._tree["node"]
        comments = (
            _take_trailing_comments(list(nodes.values())[-1]) if isinstance(nodes, Table) else []
        )
        nodes[name] = {"voter": False, "addresses": list(addresses)}
        for comment in comments:
            nodes[name].add(comment)

    def add_to_group(self, name: NodeName, group: GroupName) -> None:
        """Make a node the last choice of a group, unless the group has it already."""
        if name in self._config.group[group].nodes:
            return
        table = self._tree.get("group", {}).get(group, {})
        if "nodes" not in table:  # The group belongs to an application.
            table = self._tree["app"][group.rpartition("-")[0]]
        if name not in table["nodes"]:
            table["nodes"].append(name)

    def give_vote(self, name: NodeName, *, is_witness: bool) -> None:
        """Make a node a voter."""
        node = self._tree["node"][name]
        if is_witness:
            node["witness"] = True
        if not self._config.node[name].voter:
            del node["voter"]

    def make_idle(self, name: NodeName) -> None:
        """Leave a node as `add` does: without a vote, and in no group."""
        self._list_nodes_of_applications()
        self._tree["node"][name].pop("witness", None)
        self._tree["node"][name]["voter"] = False
        for kind in ("group", "app"):
            for table in self._tree.get(kind, {}).values():
                _remove_references(table, name)

    def set_vip(self, app: str, vip: str) -> None:
        """Give an application a VIP. Users who still have a node's address keep being served."""
        if not self._config.app[app].address:
            self._tree["app"][app].update(address=vip, all_addresses=True)

    def set_addresses(self, name: NodeName, addresses: Sequence[str]) -> None:
        """Replace a node's addresses."""
        self._tree["node"][name]["addresses"] = list(addresses)

    def remove(self, name: NodeName) -> None:
        """Remove a node, the references to it, and the fence devices that serve no other."""
        _remove_table(self._tree["node"], name)
        for device, fence in self._config.fence.items():
            if {*fence.nodes} == {name}:
                _remove_table(self._tree["fence"], device)
        for kind in ("group", "fence", "app"):
            for table in self._tree.get(kind, {}).values():
                _remove_references(table, name)

    def set_server(self, name: NodeName, host: str | None) -> None:
        """Remove a node's ZooKeeper server, if any, and list a new one at `host` unless it is None.

        The new server never has the ID of the old one, whose votes it does not remember.
        """
        servers = self._config.cluster.servers
        new_id = self._unused_id(servers)
        old_id = zookeeper.server_id(self._config, name) if name in self._config.node else None
        port = servers.pop(old_id).port if old_id else zookeeper.CLIENT_PORT
        if host is not None:
            servers[new_id] = ZooKeeperAddress(host, port)
        self._tree["cluster"]["zookeeper"] = [str(server) for server in servers.values()]
        self._tree["cluster"]["zookeeper_ids"] = list(servers)

    def _list_nodes_of_applications(self) -> None:
        """Write the default of `nodes` out, because it would include a node without groups."""
        for app, table in self._tree.get("app", {}).items():
            if not table.get("nodes"):
                table["nodes"] = [*self._config.application(app).nodes]

    def _unused_id(self, servers: Mapping[int, ZooKeeperAddress]) -> int:
        """Derive an ID from the revision, so that it also differs from those of removed servers."""
        first = SERVERS_MAX + self._revision - 1
        ids = ((first + offset) % SERVER_ID_MAX + 1 for offset in range(SERVER_ID_MAX))
        return next(each for each in ids if each not in servers)


def _take_trailing_comments(table: object) -> list[Item]:
    """Remove and return the lines after a table's last key. They describe the next table."""
    comments: list[Item] = []
    while isinstance(table, Table) and table.value.body and table.value.body[-1][0] is None:
        comments.insert(0, table.value.body.pop()[1])
    return comments


def _remove_table(parent: Any, name: str) -> None:
    table = parent[name]
    if isinstance(table, Table) and "\n#" in table.as_string():
        for key in list(table):
            del table[key]
        table.display_name = _REMOVED
    else:
        del parent[name]


def _remove_references(table: Any, name: NodeName) -> None:
    for key, value in list(table.items()):
        if key in _NODE_KEYS:
            if isinstance(value, list) and name in value:
                del value[value.index(name)]
            elif isinstance(value, Mapping) and name in value:
                del table[key][name]
        elif key not in _FREE_FORM_KEYS:
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, dict) and key == "track_interfaces":
                    child.pop(name, None)
                elif isinstance(child, dict):
                    _remove_references(child, name)
