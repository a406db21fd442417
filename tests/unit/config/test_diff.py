"""Differences between configurations, their predicted effects, and changes that are refused."""

import pytest

from hamgr.admin.changes.forecast import forecast
from hamgr.config.diff import (
    changes_during_maintenance,
    conflicts_with_plan,
    differences,
    merge_configs,
    moved_services,
    unsupported_changes,
)
from hamgr.config.load import cluster_spec, parse
from hamgr.config.schema import Config
from hamgr.config.specs import service_configs
from hamgr.model.records import Grant, GroupPlan, Plan, StopOrder, Voters
from hamgr.model.timing import Timing
from tests.unit.config.files import matches

pytestmark = pytest.mark.quick


FILE = """
[cluster]
name = "crm"
zookeeper = ["10.0.0.11"]
key_file = "/etc/hamgr/cluster.key"

[node.n1]
addresses = ["10.0.0.11", "10.1.0.11"]
[node.n2]
addresses = ["10.0.0.12", "10.1.0.12"]
[node.n3]
addresses = ["10.0.0.13", "10.1.0.13"]

[group.crm]
nodes = ["n1", "n2", "n3"]
vips = ["10.0.0.100/24"]

[[group.crm.service]]
name = "db"
promote = "/bin/up"
demote = "/bin/down"
monitor = { command = "/bin/check" }
"""
N4 = '[node.n4]\naddresses = ["10.0.0.14", "10.1.0.14"]\n'
WEB = '\n[group.web]\nnodes = ["n2", "n1"]\nvips = ["10.0.0.101/24"]\n'
APP = '\n[[group.crm.service]]\nname = "app"\npromote = "/bin/a"\ndemote = "/bin/b"\n'


def document(text: str) -> Config:
    reading = parse(text)
    assert reading.config is not None, reading.errors
    return reading.config


OLD = document(FILE)


def plan(holder: str = "n1", successor: str = "n2", **changes) -> Plan:
    grants = [
        Grant(node=node, incarnation=1, generation=1, epoch=epoch) if node else None
        for epoch, node in enumerate((holder, successor), 1)
    ]
    groups = {"crm": GroupPlan(holder=grants[0], successor=grants[1])}
    return Plan(
        **{
            "revision": 9,
            "by": "n1",
            "voters": Voters(number=1, names=("n1", "n2", "n3")),
            "times": Timing(),
            "groups": groups,
            **changes,
        }
    )


def predicted(new: str, alive: tuple[str, ...] = ("n1", "n2", "n3"), **planned) -> list[str]:
    return [item.text for item in forecast(OLD, document(new), plan(**planned), alive)]


def test_spelling_is_not_a_difference() -> None:
    same = document(FILE.replace('"/bin/up"', '["/bin/up"]') + '[heartbeat]\ninterval = "0.1s"\n')
    assert differences(OLD, same) == ()
    assert predicted(FILE) == []


@pytest.mark.parametrize(
    ("new", "found"),
    (
        (
            FILE.replace(".100/24", ".99/24"),
            [("group.crm.vips", ["10.0.0.100/24"], ["10.0.0.99/24"])],
        ),
        (
            FILE + '[heartbeat]\ninterval = "50ms"\n',
            [
                ("heartbeat.interval", "100ms", "50ms"),
                ("heartbeat.lease", "280ms", "135ms"),
                ("heartbeat.failure_timeout", "350ms", "172ms"),
            ],
        ),
        (
            FILE.replace("/bin/check", "/bin/look"),
            [("group.crm.service.db.monitor.command", "/bin/check", "/bin/look")],
        ),
    ),
)
def test_differences_are_listed_by_key(new: str, found: list[tuple[str, object, object]]) -> None:
    assert [(item.key, item.old, item.new) for item in differences(OLD, document(new))] == found


def test_services_are_compared_by_name_and_by_order() -> None:
    two = document(FILE + APP)
    (service,) = differences(OLD, two)
    assert service.key == "group.crm.service.app" and service.old is None
    start = FILE.index("[[group")
    turned = document(FILE[:start] + APP + FILE[start:])
    assert [(item.key, item.old, item.new) for item in differences(two, turned)] == [
        ("group.crm.service.order", ["db", "app"], ["app", "db"])
    ]


@pytest.mark.parametrize(
    ("new", "what"),
    (
        (FILE + WEB, ["web is new, and starts on n2"]),
        (
            FILE.replace("[group.crm]", "[group.erp]").replace("group.crm.", "group.erp."),
            [
                "crm is removed.* n1",
                "erp is new, and starts on n1",
            ],
        ),
        (
            FILE.replace('nodes = ["n1", "n2", "n3"]', 'nodes = ["n2", "n3"]'),
            ["crm moves from n1 to n2"],
        ),
        (
            FILE.replace('nodes = ["n1", "n2", "n3"]', 'nodes = ["n3", "n1"]'),
            ["crm may run on n3, n1, in this order of preference; it stays where it is"],
        ),
        (
            FILE.replace('["10.0.0.100/24"]', '["10.0.0.100/24", "10.0.0.99/24"]'),
            ["crm: 10.0.0.99/24 is added on n1"],
        ),
        (
            FILE.replace('["10.0.0.100/24"]', '["10.0.0.99/24"]'),
            [
                "10.0.0.100/24 is removed on n1",
                "crm: 10.0.0.99/24 is added on n1",
            ],
        ),
        (FILE + APP, ["app is started on n1"]),
        (FILE[: FILE.index("[[group")], ["db is stopped on n1"]),
        (
            FILE.replace("/bin/up", "/bin/upper"),
            ["db.*command"],
        ),
        (
            FILE.replace('check" }', 'check", interval = "9s" }'),
            ["db.*monitor"],
        ),
        (
            FILE + N4,
            [
                "n4 is added",
                "voters.* n1, n2, n3, n4",
            ],
        ),
        (
            FILE + '[heartbeat]\ninterval = "50ms"\n',
            ["interval 100 ms.*interval 50 ms"],
        ),
        (
            FILE.replace('zookeeper = ["10.0.0.11"]', 'zookeeper = ["10.0.0.12"]'),
            ["ZooKeeper.*10.0.0.12"],
        ),
        (
            FILE + '[zookeeper]\nca_file = "/ca.pem"\ncert_file = "/n.pem"\nkey_file = "/n.key"\n'
            'user = "u"\npassword_file = "/p"\nset_acls = true\nsession_timeout = "9s"\n',
            [
                f"zookeeper.{key} .*restart"
                for key in (
                    "session_timeout",
                    "ca_file",
                    "cert_file",
                    "key_file",
                    "user",
                    "password_file",
                    "set_acls",
                )
            ],
        ),
        (
            FILE + '[address]\nlifetime = "3s"\n',
            ["lifetime"],
        ),
    ),
)
def test_forecast_lists_each_effect(new: str, what: list[str]) -> None:
    assert matches(predicted(new), what)


def test_clone_group_follows_its_node_list() -> None:
    web = (
        FILE
        + WEB.replace('vips = ["10.0.0.101/24"]', 'mode = "clone"')
        + ('\n[[group.web.service]]\nname = "lb"\nstart = "/bin/a"\nstop = "/bin/b"\n')
    )
    found = forecast(
        document(web),
        document(web.replace('"n2", "n1"', '"n3", "n1"')),
        plan(),
        ("n1", "n2", "n3"),
        {},
    )
    assert [item.text for item in found] == ["web is stopped on n2", "web starts on n3"]


def test_changed_parameters_restart_nothing() -> None:
    thing = FILE[: FILE.index("[[group")] + (
        '[[group.crm.service]]\nname = "db"\ndriver = "ocf"\nagent = "ocf:heartbeat:Dummy"\n'
    )
    changed = document(f'{thing}parameters = {{ state = "/run/db" }}\n')
    assert matches(
        [item.text for item in forecast(document(thing), changed, plan(), ())],
        ["db.*not restarted"],
    )


def test_group_does_not_start_beside_one_that_has_a_stop_order() -> None:
    text = FILE + WEB + 'colocate_with = ["crm"]\n'
    assert matches(predicted(text), ["starts on n1"])
    assert matches(predicted(text, groups={"crm": GroupPlan(stop=StopOrder())}), ["as soon as"])


def test_nothing_moves_to_a_node_in_standby() -> None:
    without_n1 = FILE.replace('nodes = ["n1", "n2", "n3"]', 'nodes = ["n2", "n3"]')
    assert "crm moves from n1 to n3" in predicted(without_n1, successor="", standby=("n2",))
    assert "crm is stopped on n1: none of its nodes is available" in predicted(
        without_n1, successor="", standby=("n2", "n3")
    )


def test_group_stops_if_no_remaining_node_is_available() -> None:
    new = FILE.replace('nodes = ["n1", "n2", "n3"]', 'nodes = ["n3"]')
    assert predicted(new, alive=("n1", "n2")) == [
        "crm is stopped on n1: none of its nodes is available"
    ]


@pytest.mark.parametrize(
    ("new", "reason"),
    (
        (FILE.replace('name = "crm"', 'name = "erp"', 1), "cluster.name:"),
        (FILE + "[heartbeat]\nport = 7411\n", "heartbeat.port:"),
        (
            FILE.replace("10.0.0.1", "10.2.0.1").replace('"10.1.0.12"', '"10.1.0.99"'),
            "node:",
        ),
        (
            FILE.replace("100/24", "102/24") + WEB.replace("101/24", "100/24"),
            "group.web.vips: 10.0.0.100",
        ),
    ),
)
def test_unsupported_change_is_refused(new: str, reason: str) -> None:
    (error,) = unsupported_changes(OLD, document(new))
    assert f"{error.key}: {error.text}".startswith(reason)


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ('colocate_with = ["crm"]', "web moves from n2 to n1"),
        ('anti_colocate_with = ["crm"]', ""),
        ("prefer = { n1 = 10 }", ""),
        (
            'prefer = { n1 = 10 }\nfailback = "after 0s"',
            "web moves from n2 to n1",
        ),
    ],
)
def test_forecast_reports_a_move_caused_by_a_constraint(rule: str, expected: str) -> None:
    there = Grant(node="n2", incarnation=1, generation=1, epoch=1)
    both = plan(groups={**plan().groups, "web": GroupPlan(holder=there)})
    found = forecast(document(FILE + WEB), document(FILE + WEB + rule), both, ("n1", "n2", "n3"))
    assert matches(
        [item.text for item in found if item.what in ("moves", "stops")],
        [expected] * bool(expected),
    )


def test_new_group_starts_where_its_constraints_require() -> None:
    assert "web is new, and starts on n1" in predicted(FILE + WEB + 'colocate_with = ["crm"]')


@pytest.mark.parametrize(
    ("have", "expected"),
    [
        (
            "",
            ["crm stays on n1.*pingd"],
        ),
        ("n1 n2", []),
        ("n2", ["crm moves from n1 to n2.*pingd"]),
    ],
)
def test_forecast_reports_unmet_attribute_rules(have: str, expected: list[str]) -> None:
    attributes = {name: {"pingd": "1"} if name in have else {} for name in ("n1", "n2", "n3")}
    new = document(
        FILE.replace("[group.crm]\n", '[group.crm]\nnode_attributes = { pingd = ">= 1" }\n')
    )
    found = forecast(OLD, new, plan(), ("n1", "n2", "n3"), attributes)
    assert matches([item.text for item in found], expected)


def test_new_group_waits_if_no_node_has_the_required_attribute() -> None:
    found = forecast(
        OLD,
        document(FILE + WEB + "node_attributes = { disk = 'ssd' }"),
        plan(),
        ("n1", "n2", "n3"),
        {"n1": {"disk": "old"}, "n2": {}},
    )
    assert matches([found[0].text], ["web is new.*n2.*disk.*n1.*disk"])


@pytest.mark.parametrize(
    ("n1", "expected"),
    [
        ("1", ["web is stopped on n2"]),
        (
            "0",
            [
                "web stays on n2",
                "web stays on n1",
            ],
        ),
    ],
)
def test_clone_group_stops_on_nodes_without_the_required_attribute(
    n1: str, expected: list[str]
) -> None:
    web = WEB.replace('vips = ["10.0.0.101/24"]', 'mode = "clone"')
    balancer = '\n[[group.web.service]]\nname = "lb"\nstart = "/bin/a"\nstop = "/bin/b"\n'
    assert "web is new, and starts on n2, n1" in predicted(FILE + web + balancer)
    found = forecast(
        document(FILE + web + balancer),
        document(FILE + web + "node_attributes = { a = '1' }" + balancer),
        plan(),
        ("n1", "n2", "n3"),
        {"n1": {"a": n1}, "n2": {}},
    )
    assert matches([item.text for item in found], expected)


DB = FILE[FILE.index("[[group") :]


@pytest.mark.parametrize(
    ("new", "moved"),
    [
        (FILE.replace(DB, "") + WEB + DB.replace("group.crm", "group.web"), "group.web.service.db"),
        (FILE.replace('name = "db"', 'name = "sql"'), "group.crm.service.sql"),
        (
            FILE.replace(DB, "")
            + WEB.replace('"n2", "n1"', '"n4"')
            + N4
            + DB.replace("group.crm", "group.web"),
            "",
        ),
        (FILE + APP, ""),
        (FILE.replace(DB, APP), ""),
        (
            FILE.replace(DB, "")
            + WEB
            + DB.replace("group.crm", "group.web")
            + DB.replace("group.crm", "group.web").replace('name = "db"', 'name = "sql"'),
            "",
        ),
    ],
    ids=[
        "to-another-group",
        "renamed",
        "where-it-never-was",
        "added",
        "replaced",
        "by-a-script-of-several",
    ],
)
def test_a_service_is_not_stopped_and_started_at_once(new: str, moved: str) -> None:
    errors = moved_services(OLD, document(new))
    assert [error.key for error in errors] == [moved] * bool(moved)
    assert all("service db of group crm" in error.text for error in errors)


def test_one_ring_may_change_while_the_other_stays() -> None:
    assert unsupported_changes(OLD, document(FILE.replace('"10.0.0.1', '"10.2.0.1'))) == ()
    one_ring = FILE
    for number in (1, 2, 3):
        one_ring = one_ring.replace(f', "10.1.0.1{number}"', "")
    assert unsupported_changes(OLD, document(one_ring)) == ()
    assert unsupported_changes(document(one_ring), OLD) == ()


@pytest.mark.parametrize(
    ("new", "planned", "reason"),
    (
        (
            FILE.replace("[node.n3]", "[node.n4]").replace(', "n3"]', ', "n4"]'),
            {"successor": "n3"},
            ["node.n3.*hamgr standby n3"],
        ),
        (
            FILE.replace('"10.1.0.11"]', '"10.1.0.11"]\nvoter = false'),
            {},
            ["node.n1.voter.*hamgr standby n1"],
        ),
        (
            FILE + '[zookeeper]\nlease_ttl = "5s"\n',
            {},
            [],
        ),
        (
            FILE,
            {"voters": Voters(number=1, names=("n8", "n9"))},
            ["node: all current voters"],
        ),
    ),
)
def test_change_that_conflicts_with_the_plan_is_refused(
    new: str, planned: dict, reason: list[str]
) -> None:
    assert matches([*conflicts_with_plan(plan(**planned), document(new))], reason)


def test_group_in_maintenance_keeps_its_nodes_vips_and_services() -> None:
    for new in (
        FILE + APP,
        FILE.replace("100/24", "99/24"),
        FILE.replace(', "n3"]', "]"),
        FILE.replace("group.crm", "group.erp"),
    ):
        (error,) = changes_during_maintenance(OLD, document(new), ("crm",))
        assert error.key == "group.crm" and "hamgr maintenance off" in error.text
    assert (
        changes_during_maintenance(OLD, document(FILE.replace("/bin/up", "/bin/other")), ("crm",))
        == ()
    )


def test_merged_config_includes_items_of_the_former_config() -> None:
    former = document(FILE + APP + WEB)
    new = document(
        FILE.replace('nodes = ["n1", "n2", "n3"]', 'nodes = ["n3"]')
        .replace("100/24", "99/24")
        .replace("/bin/down", "/bin/newer")
    )
    merged = merge_configs(new, former)
    spec = cluster_spec(merged).group("crm")
    assert spec is not None and spec.nodes == ("n3", "n1", "n2")
    assert [str(vip.address) for vip in merged.group["crm"].vips] == [
        "10.0.0.99/24",
        "10.0.0.100/24",
    ]
    assert [(item.name, item.settings.demote) for item in merged.group["crm"].service] == [
        ("db", ("/bin/newer",)),
        ("app", ("/bin/b",)),
    ]
    assert "web" in merged.group


def test_drivers_know_the_address_of_each_node_while_one_is_removed() -> None:
    merged = merge_configs(document(FILE.replace("n3", "n4")), document(FILE))
    assert "n3" in merged.group["crm"].nodes
    (service,) = service_configs(merged)
    assert {*service.nodes} == {*service.addresses} == {"n1", "n2", "n4"}


def test_forecast_reports_a_delayed_failback() -> None:
    """Regression: a group moved ten seconds after a change whose forecast listed no move."""
    nodes = 'nodes = ["n1", "n2", "n3"]\n'
    prefers = FILE.replace(nodes, f"{nodes}prefer = {{ n3 = 100 }}\n")
    with_failback = prefers.replace(nodes, f'{nodes}failback = "after 10s"\n')
    moves = "crm moves from n1 to n3 after the failback delay"
    alive = ("n1", "n2", "n3")

    def effects(old: str, new: str) -> list[str]:
        return [item.text for item in forecast(document(old), document(new), plan(), alive)]

    assert effects(prefers, with_failback) == [moves]
    assert effects(FILE, prefers) == effects(FILE, FILE) == []
    assert effects(FILE.replace(nodes, f'{nodes}failback = "after 10s"\n'), with_failback) == [
        moves
    ]
    assert effects(with_failback, with_failback) == [], "the failback was already pending"
