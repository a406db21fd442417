"""The revisions between one node and three (protocol rules 23.7 to 23.9). No I/O.

Each function takes the text of a valid configuration and returns the next text. It returns its own
result unchanged, so that an interrupted step can be repeated.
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
    """Pin a cluster of one node, and add nodes with these addresses, without votes or groups."""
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
    """Have the idle nodes copy the applications' data.

    The result lists them as voters, from which the drivers derive the witness's work. The voters
    that count are those of the plan, which change only on request.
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
    """Let the next start of each directory make it a replicated one."""
    return with_stored(text, replace(valid_config(text).stored, copy_only=()))


def without_pin(text: str, vip: str = "") -> str:
    """Let all servers run the groups. The only application gets the address `vip`, if given."""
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
    """Set `StoredTables.pinned_to`, and change nothing else."""
    return with_stored(text, replace(valid_config(text).stored, pinned_to=node))


def without_members(text: str) -> str:
    """Make the other nodes of a pinned cluster idle."""
    config, editor = _open(text)
    if len(voters(config)) == 1:
        return text
    for name in others(config):
        editor.make_idle(name)
    return _close(editor, config, copy_only=())


def without_idle_nodes(text: str) -> str:
    """Remove the idle nodes and the pin, which leaves a cluster of one node."""
    for name in others(valid_config(text)):
        config, editor = _open(text)
        editor.remove(name)
        if zookeeper.server_id(config, name):
            editor.set_server(name, None)
        text = _close(editor, config)
    return with_pin(text, "")


def others(config: Config) -> tuple[NodeName, ...]:
    """Return the nodes that are joining or leaving a pinned cluster."""
    pinned = config.stored.pinned_to
    return tuple(name for name in config.node if pinned and name != pinned)


def own_groups(config: Config) -> list[GroupName]:
    """Return the groups that belong to no application."""
    generated = generated_names(config)["group"]
    return [name for name in config.group if name not in generated]


def groups_with_data(config: Config) -> Iterator[GroupName]:
    """Yield those of `own_groups` that replicate data. Only the operator changes their nodes."""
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
