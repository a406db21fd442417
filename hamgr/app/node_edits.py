"""Edits the configuration to go from one node to three, or back (rules 23.7 to 23.9). No I/O.

Each `with_` or `without_` function takes the text of a valid configuration and returns the new
text. Applying it twice has the same effect as once, so an interrupted step can be repeated.
`app.growth` defines the terms *pinned* and *idle*.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from hamgr.admin.nodes.config_editor import NodeEditor
from hamgr.admin.operations.revision import valid_config
from hamgr.admin.provision import zookeeper
from hamgr.config.apps.stored import with_stored, without_stored
from hamgr.config.diff import voters
from hamgr.config.expansion import generated_names
from hamgr.config.schema import Config
from hamgr.model.types import GroupName, NodeName


def with_idle_nodes(text: str, nodes: Mapping[NodeName, Sequence[str]], revision: int) -> str:
    """Return the configuration with `nodes`, {name: addresses}, added without votes or groups.

    All groups are restricted ("pinned") to the one existing node, so it keeps running everything.
    """
    if not (config := valid_config(text)).stored.pinned_to:
        [first] = config.node
        text = with_pin(text, first)
    for name, addresses in nodes.items():
        config, editor = _open(text, revision)
        if name not in config.node:
            editor.add(name, addresses)
            if zookeeper.is_managed(config):
                editor.set_server(name, addresses[0])
            text = _close(editor, config)
    return text


def with_members(text: str, witness: NodeName) -> str:
    """Return the configuration in which the new nodes receive the applications' data.

    The result also lists the new nodes as voters, because the drivers need that list to decide what
    runs on the witness. Voting begins only with `MemberActions.give_votes`.
    """
    config, editor = _open(text)
    if len(voters(config)) > 1:
        return text
    for name in others(config):
        editor.give_vote(name, is_witness=name == witness)
        for app in config.applications.values() if name != witness else ():
            editor.add_to_group(name, app.group("db"))
    return _close(editor, config, copy_only=others(config))


def with_shared_files(text: str) -> str:
    """Return the configuration in which the applications' directories may become replicated.

    Each directory switches from local to replicated storage when it next starts.
    """
    return with_stored(text, replace(valid_config(text).stored, copy_only=()))


def without_pin(text: str, vip: str = "") -> str:
    """Return the configuration in which the groups may run on all nodes except a witness.

    If `vip` is given, there must be exactly one application, which gets this virtual IP address.
    """
    config, editor = _open(text)
    if not config.stored.pinned_to:
        return text
    for name in (each for each in others(config) if not config.node[each].witness):
        for group in sorted({*own_groups(config)} - {*groups_with_data(config)}):
            editor.add_to_group(name, group)
    if vip:
        [app] = config.applications
        editor.set_vip(app, vip)
    return _close(editor, config, pinned_to="")


def with_pin(text: str, node: NodeName) -> str:
    """Return the configuration with all servers and primaries restricted ("pinned") to `node`.

    The value "" lifts the restriction.
    """
    return with_stored(text, replace(valid_config(text).stored, pinned_to=node))


def without_members(text: str) -> str:
    """Return the configuration in which only the node `stored.pinned_to` has a vote and groups."""
    config, editor = _open(text)
    if len(voters(config)) == 1:
        return text
    for name in others(config):
        editor.make_idle(name)
    return _close(editor, config, copy_only=())


def without_idle_nodes(text: str) -> str:
    """Return the configuration of a one-node cluster, with only the node `stored.pinned_to`."""
    for name in others(valid_config(text)):
        config, editor = _open(text)
        editor.remove(name)
        if zookeeper.server_id(config, name):
            editor.set_server(name, None)
        text = _close(editor, config)
    return with_pin(text, "")


def others(config: Config) -> tuple[NodeName, ...]:
    """Return the nodes that are joining or leaving: all except `stored.pinned_to`, if it is set."""
    pinned = config.stored.pinned_to
    return tuple(name for name in config.node if pinned and name != pinned)


def own_groups(config: Config) -> list[GroupName]:
    """Return the groups that belong to no application."""
    generated = generated_names(config)["group"]
    return [name for name in config.group if name not in generated]


def groups_with_data(config: Config) -> Iterator[GroupName]:
    """Yield the groups that replicate data and belong to no application.

    When the cluster grows, the operator must add the new nodes to these groups by hand.
    """
    for name in own_groups(config):
        for service in config.group[name].service:
            offer = service.driver_class.offer(service.settings)
            if service.promotable or offer.is_database or offer.copy_hosts:
                yield name
                break


def _open(text: str, revision: int = 0) -> tuple[Config, NodeEditor]:
    config = valid_config(text)
    return config, NodeEditor(without_stored(text), config, revision)


def _close(editor: NodeEditor, config: Config, **stored: Any) -> str:
    return with_stored(editor.text, replace(config.stored, **stored))
