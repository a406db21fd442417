"""Errors in services and placement rules: line, key and the key part of the message."""

import pytest

from hamgr.config.load import parse
from hamgr.drivers.ocf.agent import instance_name
from tests.unit.config.files import DEMOTE, GOOD, HOOK, MONITOR, PROMOTE, changed, errors, reading

pytestmark = pytest.mark.quick


NODES = 'nodes = ["n1", "n2"]'

SERVICE = [
    (
        NODES,
        NODES + '\nnode_attributes = { pingd = ">= 1OO" }',
        22,
        "group.crm.node_attributes.pingd",
        '">= 100"',
    ),
    (PROMOTE, 'promote = "bin/promote"', 26, "group.crm.service[0].promote", "absolute path"),
    (PROMOTE, 'promote = "/bin/a && /bin/b"', 26, "group.crm.service[0].promote", "shell syntax"),
    (PROMOTE, 'promote = "/bin/a \'b"', 26, "group.crm.service[0].promote", "not closed"),
    (PROMOTE, "promote = []", 26, "group.crm.service[0].promote", "is empty"),
    (PROMOTE, 'promote = ["/bin/a", 1]', 26, "group.crm.service[0].promote", "list of strings"),
    (DEMOTE, "", 24, "group.crm.service[0].demote", "is missing; hamgr must undo promote"),
    (PROMOTE, 'promote = "/bin/a \\u0000"', 26, "group.crm.service[0].promote", "null byte"),
    (HOOK, 'driver = "systemd"', 24, "group.crm.service[0].unit", 'write unit = "nginx.service"'),
    (HOOK, 'driver = "systemd"\nunit = "nginx"', 27, "group.crm.service[0].unit", "in full"),
    (
        HOOK,
        'driver = "systemd"\nunit = "a.service"\npromotable = true',
        28,
        "group.crm.service[0].promotable",
        "does not support promotion",
    ),
    (HOOK, 'driver = "ocf"\nagent = "nginx"', 27, "group.crm.service[0].agent", "PROVIDER"),
    (HOOK, 'driver = "ocf"', 24, "group.crm.service[0].agent", 'write agent = "ocf:'),
    (
        HOOK,
        'driver = "ocf"\nagent = "ocf:heartbeat:nginx"\nnotify = true',
        28,
        "group.crm.service[0].notify",
        "only to promotable services",
    ),
    (
        HOOK,
        'driver = "ocf"\nagent = "ocf:heartbeat:nginx"\ncheck_level = -1',
        28,
        "group.crm.service[0].check_level",
        "is negative",
    ),
    (
        MONITOR,
        MONITOR + "\nnotify = false",
        29,
        "group.crm.service[0].notify",
        'is for driver = "ocf"',
    ),
    (
        MONITOR,
        MONITOR + "\ncheck_level = 10",
        29,
        "group.crm.service[0].check_level",
        'is for driver = "ocf"',
    ),
    (PROMOTE, PROMOTE + '\nstart = "/bin/a"', 24, "group.crm.service[0].stop", "write stop = ..."),
    (
        MONITOR,
        MONITOR + "\npromotable = true",
        29,
        "group.crm.service[0].promotable",
        "write start, stop, promote and demote",
    ),
    (
        MONITOR,
        MONITOR + '\nunit = "a.service"',
        29,
        "group.crm.service[0].unit",
        'is for driver = "systemd"',
    ),
    (
        MONITOR,
        MONITOR + '\non_failure = "fence"',
        29,
        "group.crm.service[0].on_failure",
        "n1, n2",
    ),
    (
        MONITOR,
        MONITOR + '\non_failure = "restart"',
        29,
        "group.crm.service[0].on_failure",
        'write "move"',
    ),
    (MONITOR, MONITOR + '\ndriver = "magic"', 29, "group.crm.service[0].driver", 'write "hook"'),
    (MONITOR, MONITOR + "\nmax_restarts = -1", 29, "group.crm.service[0].max_restarts", "write 0"),
    (
        MONITOR,
        MONITOR + '\nrestart_window = "0s"',
        29,
        "group.crm.service[0].restart_window",
        "more than 0",
    ),
    (
        MONITOR,
        MONITOR + '\npromote_timeout = "0s"',
        29,
        "group.crm.service[0].promote_timeout",
        "more than 0",
    ),
    (
        MONITOR,
        MONITOR.replace(" }", ', timeout = "0s" }'),
        28,
        "group.crm.service[0].monitor.timeout",
        "more than 0",
    ),
    (
        MONITOR,
        MONITOR + '\n[[group.crm.service]]\nname = "app"\nmonitor = { command = "/bin/a" }',
        30,
        "group.crm.service[1].name",
        "another service of this group",
    ),
    (
        MONITOR,
        MONITOR + '\n[[group.crm.service]]\nname = "other"',
        29,
        "group.crm.service[1]",
        "has no commands",
    ),
]
OTHER = MONITOR + '\n[group.web]\nnodes = ["n2"]\nvips = ["10.0.0.101/24"]\n'
POLICY = [
    (NODES, NODES + '\nfailback = "soon"', 22, "group.crm.failback", '"after 5m"'),
    (NODES, NODES + "\nprefer = { n1 = 1.5 }", 22, "group.crm.prefer.n1", "an integer"),
    (NODES, NODES + "\nprefer = { n3 = 5 }", 22, "group.crm.prefer", "n3 is not in"),
    (NODES, NODES + "\nstickiness = -5", 22, "group.crm.stickiness", "0 or more"),
    (
        NODES,
        NODES + '\ncolocate_with = ["db"]',
        22,
        "group.crm.colocate_with",
        "db is not configured",
    ),
    (
        NODES,
        NODES + '\nanti_colocate_with = [{ group = "db", score = -5 }]',
        22,
        "group.crm.anti_colocate_with",
        "must be positive",
    ),
    (
        MONITOR,
        OTHER + 'colocate_with = ["crm"]\nanti_colocate_with = ["crm"]',
        32,
        "group.web.colocate_with",
        "anti-colocated",
    ),
    (
        MONITOR,
        OTHER + 'start_after = ["web"]',
        32,
        "group.web.start_after",
        "a group cannot refer to itself",
    ),
]


@pytest.mark.parametrize(
    ("old", "new", "line", "key", "fragment"),
    [*SERVICE, *POLICY],
    ids=lambda value: None if isinstance(value, int) else str(value)[:40],
)
def test_error_has_location_and_remedy(
    old: str, new: str, line: int, key: str, fragment: str
) -> None:
    found = errors((old, new))
    matching = [error for error in found if error[:2] == (line, key) and fragment in error[2]]
    assert matching, f"not among {found}"
    assert len({error[1] for error in found}) == 1
    assert reading((old, new)).config is None


def test_constraints_on_unknown_groups_are_reported_with_other_errors() -> None:
    """An invalid node list does not suppress errors about group names."""
    wrong = changed(
        (
            NODES,
            'nodes = ["n1", "n9"]\nstickiness = []\nanti_colocate_with = ["crmm"]\ncolocate_with '
            '= ["crm"]',
        )
    )
    found = {error.key: error.text for error in parse(wrong).errors}
    assert found["group.crm.anti_colocate_with"] == "group crmm is not configured"
    assert found["group.crm.colocate_with"] == "a group cannot refer to itself"
    assert {"group.crm.nodes[1]", "group.crm.stickiness"} <= {*found}


def test_a_unit_belongs_to_one_group_of_a_node() -> None:
    unit = '\n[[group.{}.service]]\nname = "web"\ndriver = "systemd"\nunit = "nginx.service"\n'
    two = GOOD + unit.format("crm") + '\n[group.two]\nnodes = ["n2"]\n' + unit.format("two")
    (error,) = parse(two).errors
    assert error.key == "group.two.service[0].unit"
    assert "nginx.service is already used by service web of group crm" in error.text
    apart = changed((NODES, 'nodes = ["n1"]')) + two.removeprefix(GOOD)
    assert not parse(apart).errors, "no node has both"


def test_policies_are_read_as_they_are_written() -> None:
    document = reading(
        (
            NODES,
            NODES
            + """
prefer = { n1 = 100, n2 = "never" }
failback = "after 5m"
colocate_with = ["web", { group = "db", score = 50 }]
""",
        ),
        (
            MONITOR,
            MONITOR
            + """
[group.web]
nodes = ["n1", "n2"]
vips = ["10.0.0.101/24"]
[group.db]
nodes = ["n1", "n2"]
vips = ["10.0.0.102/24"]
""",
        ),
    ).config
    assert document is not None
    group = document.group["crm"]
    assert [(near.group, near.score < 1_000_000) for near in group.colocate_with] == [
        ("web", False),
        ("db", True),
    ]
    assert str(group.failback_after) == "5m" and group.prefer["n1"] == 100


OCF = """
[group.{group}]
nodes = ["n2"]
vips = ["10.0.0.{number}/24"]
[[group.{group}.service]]
name = "{name}"
driver = "ocf"
agent = "ocf:heartbeat:Dummy"
"""


def test_services_with_the_same_ocf_instance_name_are_an_error() -> None:
    def faulty(first: str, second: str) -> list[tuple[int | None, str, str]]:
        return errors(
            (
                MONITOR,
                MONITOR
                + OCF.format(group="a", name=first, number=101)
                + OCF.format(group="a-b", name=second, number=102),
            )
        )

    assert faulty("b-c", "d") == []
    (error,) = faulty("b-c", "c")
    assert error[1] == "group.a-b.service[0].name"
    assert f"instance name {instance_name('a-b', 'c')}" in error[2]
