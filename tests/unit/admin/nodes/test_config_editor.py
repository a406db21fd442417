"""Edits of the nodes in a configuration's text."""

import pytest

from hamgr.admin.nodes.config_editor import NodeEditor
from hamgr.admin.provision import config_text, zookeeper

pytestmark = pytest.mark.quick


HEAD = """[cluster]
name = "crm"
zookeeper = ["10.0.0.11:2281", "10.0.0.12:2281", "10.0.0.13:2281"]
[zookeeper]
"""
TABLES = "".join(f'[node.n{n}]\naddresses = ["10.0.0.1{n}"]\n\n' for n in (0, 1, 2, 3))
INLINE = "[node]\n" + "".join(f'n{n} = {{ addresses = ["10.0.0.1{n}"] }}\n' for n in (0, 1, 2, 3))
DOTTED = "[node]\n" + "".join(f'n{n}.addresses = ["10.0.0.1{n}"]\n' for n in (0, 1, 2, 3))
SCATTERED = TABLES.replace("[node.n3]", "[fencing]\nmax_per_hour = 5\n[node.n3]")
REST = """
# The database.
[group.crm]
nodes = ["n1", "n2", "n3"]  # by speed
prefer.n1 = 5
prefer.n3 = 1
vips = ["10.0.0.100/24"]

[[group.crm.service]]
name = "db"
driver = "postgresql"
promotable = true
never_promote = ["n3"]

[group.web]
nodes = ["n2", "n3"]
vips = [{ address = "10.0.0.101/24", interface = { n2 = "eth0", n3 = "eth1" } }]
track_interfaces = [{ n3 = "eth3", n2 = "eth2" }]

[fence.own]
agent = "fence_ipmilan"
nodes = ["n3"]

[fence.shared]
agent = "fence_apc"
nodes = { n1 = "1", n2 = "2", n3 = "3" }
"""


def editor_of(text: str, revision: int = 1) -> NodeEditor:
    return NodeEditor(text, config_text.validated(text, "test"), revision)


@pytest.fixture(params=[TABLES, INLINE, DOTTED, SCATTERED], ids=range(4))
def text(request: pytest.FixtureRequest) -> str:
    return config_text.complete(HEAD + request.param + REST, "test", None, None)


def test_removal_drops_every_reference_and_keeps_the_comments(text: str) -> None:
    editor = editor_of(text)
    editor.remove("n3")
    editor.set_server("n3", None)
    config = config_text.validated(editor.text, "result")
    assert "n3" not in editor.text and "10.0.0.13" not in editor.text
    assert list(config.fence) == ["shared"]
    assert "# by speed" in editor.text and "# The database.\n[group.crm]" in editor.text


def test_added_node_votes_only_after_the_second_edit(text: str) -> None:
    name, editor = "db4.example.com", editor_of(text)
    editor.add(name, ["10.0.0.14"])
    editor.add_to_group(name, "crm")
    assert not config_text.validated(editor.text, "result").node[name].voter
    editor = editor_of(editor.text)
    editor.give_vote(name, is_witness=False)
    config = config_text.validated(editor.text, "result")
    assert config.node[name].voter and config.group["crm"].nodes[-1] == name
    assert "# The database.\n[group.crm]" in editor.text or TABLES not in text


def test_only_the_replaced_server_gets_a_new_id(text: str) -> None:
    used: set[int | None] = {1}
    for revision in (1, 2, 250):
        editor = editor_of(text, revision)
        editor.set_addresses("n1", ["10.0.0.21"])
        editor.set_server("n1", "10.0.0.21")
        text = editor.text
        config = config_text.validated(text, "result")
        own, *others = (zookeeper.server_id(config, name) for name in ("n1", "n2", "n3"))
        assert own and others == [2, 3] and (own not in used or revision == 250)
        used.add(own)
