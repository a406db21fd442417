"""From one document to another: what differs, what would happen, what cannot be."""

import pytest

from hamgr.config.diff import (
    changes_during_maintenance,
    conflicts_with_plan,
    differences,
    merge_configs,
    moved_services,
    unsupported_changes,
)
from hamgr.config.forecast import forecast
from hamgr.config.load import cluster_spec, parse
from hamgr.config.schema import Document
from hamgr.model.records import Grant, GroupPlan, Plan, Voters
from hamgr.model.timing import Timing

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


def document(text: str) -> Document:
    reading = parse(text)
    assert reading.document is not None, reading.errors
    return reading.document


OLD = document(FILE)


def plan(holder: str = "n1", successor: str = "n2", **changes) -> Plan:
    rights = [
        Grant(node=node, incarnation=1, generation=1, epoch=epoch) if node else None
        for epoch, node in enumerate((holder, successor), 1)
    ]
    groups = {"crm": GroupPlan(holder=rights[0], successor=rights[1])}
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


def happens(new: str, alive: tuple[str, ...] = ("n1", "n2", "n3"), **planned) -> list[str]:
    return [one.text for one in forecast(OLD, document(new), plan(**planned), alive)]


def test_no_difference_whatever_the_spelling() -> None:
    same = document(FILE.replace('"/bin/up"', '["/bin/up"]') + '[heartbeat]\ninterval = "0.1s"\n')
    assert differences(OLD, same) == ()
    assert happens(FILE) == []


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
def test_what_differs_key_by_key(new: str, found: list[tuple[str, object, object]]) -> None:
    assert [(one.key, one.old, one.new) for one in differences(OLD, document(new))] == found


def test_services_are_compared_by_name_and_their_order_too() -> None:
    two = document(FILE + APP)
    (service,) = differences(OLD, two)
    assert service.key == "group.crm.service.app" and service.old is None
    start = FILE.index("[[group")
    turned = document(FILE[:start] + APP + FILE[start:])
    assert [(one.key, one.old, one.new) for one in differences(two, turned)] == [
        ("group.crm.service.order", ["db", "app"], ["app", "db"])
    ]


@pytest.mark.parametrize(
    ("new", "what"),
    (
        (FILE + WEB, ["web is new, and starts on n2"]),
        (
            FILE.replace("[group.crm]", "[group.erp]").replace("group.crm.", "group.erp."),
            [
                "crm goes: it is stopped on n1, and its addresses are withdrawn",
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
                "crm: 10.0.0.100/24 is withdrawn on n1, and connections to it are cut",
                "crm: 10.0.0.99/24 is added on n1",
            ],
        ),
        (FILE + APP, ["crm: app is started on n1, beside the rest"]),
        (FILE[: FILE.index("[[group")], ["crm: db is stopped on n1; the rest goes on"]),
        (
            FILE.replace("/bin/up", "/bin/upper"),
            [
                "crm: db: the changed command is used from its next action on; the service is not "
                "restarted"
            ],
        ),
        (
            FILE.replace('check" }', 'check", interval = "9s" }'),
            ["crm: db: the changed monitor is used at once"],
        ),
        (
            FILE + N4,
            [
                "n4 is new: it takes part once hamgr is started there with this file",
                "the voters become n1, n2, n3, n4, now n1, n2, n3; no group has an heir for a "
                "moment (rule 23)",
            ],
        ),
        (
            FILE + '[heartbeat]\ninterval = "50ms"\n',
            [
                "the times become interval 50 ms, lease 135 ms, detection 172 ms, now interval 100 "
                "ms, lease 280 ms, detection 350 ms: the lease first, and once all have read that and the "
                "old one has passed, detection (rule 24)"
            ],
        ),
        (
            FILE.replace('zookeeper = ["10.0.0.11"]', 'zookeeper = ["10.0.0.12"]'),
            ["cluster.zookeeper counts on each node from its agent's next start on"],
        ),
        (
            FILE + '[zookeeper]\nca_file = "/ca.pem"\ncert_file = "/n.pem"\nkey_file = "/n.key"\n'
            'user = "u"\npassword_file = "/p"\nset_acls = true\nsession_timeout = "9s"\n',
            [
                f"zookeeper.{key} counts on each node from its agent's next start on"
                for key in (
                    "session",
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
            ["address: lifetime and renewal count from the next renewal on"],
        ),
    ),
)
def test_what_would_happen(new: str, what: list[str]) -> None:
    assert happens(new) == what


def test_what_runs_everywhere_comes_and_goes_with_its_nodes() -> None:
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
    assert [one.text for one in found] == ["web is stopped on n2", "web starts on n3"]


def test_changed_parameters_restart_nothing() -> None:
    thing = FILE[: FILE.index("[[group")] + (
        '[[group.crm.service]]\nname = "db"\ndriver = "ocf"\nagent = "ocf:heartbeat:Dummy"\n'
    )
    changed = document(f'{thing}parameters = {{ state = "/run/db" }}\n')
    assert [one.text for one in forecast(document(thing), changed, plan(), ())] == [
        "crm: db is not restarted; its changed parameters are used at once if its agent finds it "
        "with them, else from its next start on"
    ]


def test_nothing_moves_to_a_node_in_standby() -> None:
    without_n1 = FILE.replace('nodes = ["n1", "n2", "n3"]', 'nodes = ["n2", "n3"]')
    assert "crm moves from n1 to n3" in happens(without_n1, successor="", standby=("n2",))
    assert "crm is stopped on n1: none of its nodes is there to take it" in happens(
        without_n1, successor="", standby=("n2", "n3")
    )


def test_an_owner_whose_group_nobody_else_can_take_stops_it() -> None:
    new = FILE.replace('nodes = ["n1", "n2", "n3"]', 'nodes = ["n3"]')
    assert happens(new, alive=("n1", "n2")) == [
        "crm is stopped on n1: none of its nodes is there to take it"
    ]


@pytest.mark.parametrize(
    ("new", "reason"),
    (
        (FILE.replace('name = "crm"', 'name = "erp"', 1), "cluster.name: another name is another"),
        (FILE + "[heartbeat]\nport = 7411\n", "heartbeat.port: nodes that have changed"),
        (
            FILE.replace("10.0.0.1", "10.2.0.1").replace('"10.1.0.12"', '"10.1.0.99"'),
            "node: no ring stays as it is on every node",
        ),
        (
            FILE.replace("100/24", "102/24") + WEB.replace("101/24", "100/24"),
            "group.web.vips: 10.0.0.100 is a VIP of group crm until now",
        ),
    ),
)
def test_what_a_running_cluster_cannot_take_over(new: str, reason: str) -> None:
    (fault,) = unsupported_changes(OLD, document(new))
    assert f"{fault.key}: {fault.text}".startswith(reason)


@pytest.mark.parametrize(
    ("tie", "told"),
    [
        ('colocate_with = ["crm"]', "web moves from n2 to n1, by what groups want of their places"),
        ('anti_colocate_with = ["crm"]', ""),
        ("prefer = { n1 = 10 }", ""),
        (
            'prefer = { n1 = 10 }\nfailback = "after 0s"',
            "web moves from n2 to n1, by what groups want of their places",
        ),
    ],
)
def test_a_tie_that_moves_what_runs_is_told(tie: str, told: str) -> None:
    there = Grant(node="n2", incarnation=1, generation=1, epoch=1)
    both = plan(groups={**plan().groups, "web": GroupPlan(holder=there)})
    found = forecast(document(FILE + WEB), document(FILE + WEB + tie), both, ("n1", "n2", "n3"))
    assert [one.text for one in found if one.what in ("moves", "stops")] == [told] * bool(told)


def test_a_new_group_starts_where_its_ties_want_it() -> None:
    assert "web is new, and starts on n1" in happens(FILE + WEB + 'colocate_with = ["crm"]')


@pytest.mark.parametrize(
    ("have", "told"),
    [
        (
            "",
            [
                "crm stays on n1, since no node meets its needs: attribute pingd is not set, and has to "
                "be >= 1"
            ],
        ),
        ("n1 n2", []),
        ("n2", ["crm moves from n1 to n2: attribute pingd is not set, and has to be >= 1"]),
    ],
)
def test_a_need_that_nodes_do_not_meet_is_told(have: str, told: list[str]) -> None:
    attributes = {name: {"pingd": "1"} if name in have else {} for name in ("n1", "n2", "n3")}
    new = document(
        FILE.replace("[group.crm]\n", '[group.crm]\nnode_attributes = { pingd = ">= 1" }\n')
    )
    found = forecast(OLD, new, plan(), ("n1", "n2", "n3"), attributes)
    assert [one.text for one in found] == told


def test_a_new_group_that_needs_what_no_node_has_waits_for_it() -> None:
    found = forecast(
        OLD,
        document(FILE + WEB + "node_attributes = { disk = 'ssd' }"),
        plan(),
        ("n1", "n2", "n3"),
        {"n1": {"disk": "old"}, "n2": {}},
    )
    assert found[0].text == (
        "web is new, and starts as soon as one of its nodes can have it; n2: attribute disk is not "
        "set, and has to be ssd; n1: attribute disk is old, and has to be ssd"
    )


@pytest.mark.parametrize(
    ("n1", "told"),
    [
        ("1", ["web is stopped on n2: attribute a is not set, and has to be 1"]),
        (
            "0",
            [
                "web stays on n2, since no node meets its needs: attribute a is not set, and has to be "
                "1",
                "web stays on n1, since no node meets its needs: attribute a is 0, and has to be 1",
            ],
        ),
    ],
)
def test_one_on_every_node_starts_on_all_and_stops_where_its_need_is_not_met(
    n1: str, told: list[str]
) -> None:
    web = WEB.replace('vips = ["10.0.0.101/24"]', 'mode = "clone"')
    balancer = '\n[[group.web.service]]\nname = "lb"\nstart = "/bin/a"\nstop = "/bin/b"\n'
    assert "web is new, and starts on n2, n1" in happens(FILE + web + balancer)
    found = forecast(
        document(FILE + web + balancer),
        document(FILE + web + "node_attributes = { a = '1' }" + balancer),
        plan(),
        ("n1", "n2", "n3"),
        {"n1": {"a": n1}, "n2": {}},
    )
    assert [one.text for one in found] == told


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
    faults = moved_services(OLD, document(new))
    assert [fault.key for fault in faults] == [moved] * bool(moved)
    assert all("is db of group crm until now" in fault.text for fault in faults)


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
            [
                "node.n3: it has a right in crm; put it in standby first (hamgr standby n3), and stop hamgr "
                "there"
            ],
        ),
        (
            FILE.replace('"10.1.0.11"]', '"10.1.0.11"]\nvoter = false'),
            {},
            [
                "node.n1.voter: it has crm, and no owner may lose its vote; put it in standby first (hamgr "
                "standby n1)"
            ],
        ),
        (
            FILE + '[zookeeper]\nlease_ttl = "5s"\n',
            {},
            [
                'zookeeper.claim: it cannot be changed while the cluster runs; write claim = "2000ms", '
                "and times that go with it"
            ],
        ),
        (
            FILE,
            {"voters": Voters(number=1, names=("n8", "n9"))},
            [
                "node: none of the present voters would stay; add the new nodes first, apply that, and take "
                "the old ones out then"
            ],
        ),
    ),
)
def test_what_no_leader_would_grant(new: str, planned: dict, reason: list[str]) -> None:
    assert [*conflicts_with_plan(plan(**planned), document(new))] == reason


def test_what_is_in_maintenance_keeps_its_nodes_addresses_and_services() -> None:
    for new in (
        FILE + APP,
        FILE.replace("100/24", "99/24"),
        FILE.replace(', "n3"]', "]"),
        FILE.replace("group.crm", "group.erp"),
    ):
        (fault,) = changes_during_maintenance(OLD, document(new), ("crm",))
        assert fault.key == "group.crm" and "end the maintenance first" in fault.text
    assert (
        changes_during_maintenance(OLD, document(FILE.replace("/bin/up", "/bin/other")), ("crm",))
        == ()
    )


def test_joined_has_what_may_be_left_of_the_former_one() -> None:
    former = document(FILE + APP + WEB)
    new = document(
        FILE.replace('nodes = ["n1", "n2", "n3"]', 'nodes = ["n3"]')
        .replace("100/24", "99/24")
        .replace("/bin/down", "/bin/newer")
    )
    wide = merge_configs(new, former)
    spec = cluster_spec(wide).group("crm")
    assert spec is not None and spec.nodes == ("n3", "n1", "n2")
    assert [str(vip.address) for vip in wide.group["crm"].vips] == ["10.0.0.99/24", "10.0.0.100/24"]
    assert [(one.name, one.demote) for one in wide.group["crm"].service] == [
        ("db", ("/bin/newer",)),
        ("app", ("/bin/b",)),
    ]
    assert "web" in wide.group


def test_what_goes_back_by_its_failback_is_foretold() -> None:
    """A group moved ten seconds after a change that said nothing of it (bug)."""
    nodes = 'nodes = ["n1", "n2", "n3"]\n'
    prefers = FILE.replace(nodes, f"{nodes}prefer = {{ n3 = 100 }}\n")
    goes_back = prefers.replace(nodes, f'{nodes}failback = "after 10s"\n')
    moves = "crm moves from n1 to n3 when that has been fit for as long as failback asks"
    alive = ("n1", "n2", "n3")

    def told(old: str, new: str) -> list[str]:
        return [one.text for one in forecast(document(old), document(new), plan(), alive)]

    assert told(prefers, goes_back) == [moves]
    assert told(FILE, prefers) == told(FILE, FILE) == []
    assert told(FILE.replace(nodes, f'{nodes}failback = "after 10s"\n'), goes_back) == [moves]
    assert told(goes_back, goes_back) == [], "it is on its way already"
