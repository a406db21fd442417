"""Each configuration error and warning: its line, its key and the key part of its message."""

import pytest

from hamgr.config.load import parse
from hamgr.options.values import TimeSpan
from tests.unit.config.files import GOOD, changed, errors, reading, warnings

pytestmark = pytest.mark.quick


INTERVAL = 'interval = "100ms"'
STOP_WITHIN = 'stop_within = "0s"'
VIPS = 'vips = ["10.0.0.100/24"]'
NODES = 'nodes = ["n1", "n2"]'
PROMOTE = 'promote = "/usr/local/lib/crm/promote"'
DEMOTE = 'demote = "/usr/local/lib/crm/demote"'
MONITOR = 'monitor = { command = "/usr/local/lib/crm/check" }'
HOOK = f"{PROMOTE}\n{DEMOTE}\n{MONITOR}"
SERVERS = 'zookeeper = ["10.0.0.11:2181", "10.0.0.12:2181", "10.0.0.13:2181"]'
N2 = 'addresses = ["10.0.0.12", "10.1.0.12"]'
N3 = '[node.n3]\naddresses = ["10.0.0.13", "10.1.0.13"]\nwitness = true'
NAME = 'name = "crm"'


def test_base_file_is_valid() -> None:
    assert (errors(), warnings()) == ([], [])


FORM = [
    # old text, new text, line, key, part of the message
    (NAME, 'nmae = "crm"', 2, "cluster.nmae", 'unknown key; did you mean "name"?'),
    (
        NAME,
        'name = "crm"\ncolour = 1',
        3,
        "cluster.colour",
        "name, zookeeper, ",
    ),
    ("[address]", "[adress]", 9, "adress", 'did you mean "address"?'),
    (
        MONITOR,
        MONITOR.replace("{ ", '{ intervall = "1s", '),
        28,
        "group.crm.service[0].monitor.intervall",
        'did you mean "interval"?',
    ),
    (NAME, "", 1, "cluster.name", 'is missing; write name = "crm"'),
    (NAME, "name = 7", 2, "cluster.name", '"7"'),
    (MONITOR, "monitor = {}", 28, "group.crm.service[0].monitor.command", "is missing; write"),
    (INTERVAL, "interval = 100", 7, "heartbeat.interval", "has no unit; write a duration such as"),
    (INTERVAL, 'interval = "100"', 7, "heartbeat.interval", "is not a duration; write a number"),
    (INTERVAL, 'interval = "100 years"', 7, "heartbeat.interval", "us, ms, s, m, h"),
    (INTERVAL, 'interval = "-1s"', 7, "heartbeat.interval", "is not a duration"),
    (INTERVAL, 'interval = "25h"', 7, "heartbeat.interval", "longer than a day"),
    (INTERVAL, 'port = "7410"', 7, "heartbeat.port", "not an integer"),
    (INTERVAL, "port = true", 7, "heartbeat.port", "not an integer"),
    ("witness = true", 'witness = "yes"', 18, "node.n3.witness", "true or false"),
    ("[heartbeat]\n", "heartbeat = 1\n[zookeeper]\n", 6, "cluster.heartbeat", "unknown key"),
    (NODES, 'nodes = "n1"', 21, "group.crm.nodes", 'must be a list; write nodes = ["n1"]'),
    (
        "[[group.crm.service]]",
        "[group.crm.service]",
        24,
        "group.crm.service",
        "write [[group.crm.service]], with two brackets",
    ),
    (N3, "[node]\nn3 = 1", 17, "node.n3", "must be a table; write [node.n3]"),
]
SERVER = [
    (SERVERS, 'zookeeper = ["zk1:0"]', 3, "cluster.zookeeper[0]", "65535"),
    (SERVERS, 'zookeeper = ["zk1:2181/hamgr"]', 3, "cluster.zookeeper[0]", 'chroot = "/hamgr"'),
    (SERVERS, 'zookeeper = ["zk 1:2181"]', 3, "cluster.zookeeper[0]", "not a server address"),
    (
        SERVERS,
        'zookeeper = ["zk1..example:2181"]',
        3,
        "cluster.zookeeper[0]",
        "not a server address",
    ),
    (
        SERVERS,
        f'zookeeper = ["{"z" * 64}:2181"]',
        3,
        "cluster.zookeeper[0]",
        "not a server address",
    ),
    (
        SERVERS,
        f'zookeeper = ["zk1:{"2" * 5000}"]',
        3,
        "cluster.zookeeper[0]",
        "65535",
    ),
    (SERVERS, 'zookeeper = ["[zk1]:2181"]', 3, "cluster.zookeeper[0]", "not a server address"),
    (SERVERS, "zookeeper = [2181]", 3, "cluster.zookeeper[0]", 'write it as "host:port"'),
    (SERVERS, "zookeeper = []", 3, "cluster.zookeeper", "names no server"),
    (SERVERS, 'zookeeper = ["zk1", "zk2", "zk1:2181"]', 3, "cluster.zookeeper[2]", "named twice"),
    ('"/etc/hamgr/cluster.key"', '"cluster.key"', 4, "cluster.key_file", "begins with /"),
]
NAMES = [
    (NAME, 'name = "CRM"', 2, "cluster.name", "1 to 32"),
    (NAME, 'name = ".."', 2, "cluster.name", "beginning with a letter or a digit"),
    (NAME, f'name = "{"x" * 33}"', 2, "cluster.name", "1 to 32"),
    ('"app"', '"a/b"', 25, "group.crm.service[0].name", "not a valid name"),
    (
        "[group.crm]\n",
        '[group."a b"]\nnodes = ["n1", "n2"]\nvips = ["10.0.0.9/24"]\n[group.crm]\n',
        20,
        'group."a b"',
        "not a valid name",
    ),
]
TIMES = [
    (INTERVAL, 'interval = "4ms"', 7, "heartbeat.interval", "at least 5ms"),
    (INTERVAL, 'interval = "0s"', 7, "heartbeat.interval", "at least 5ms"),
    (INTERVAL, 'interval = "10001ms"', 7, "heartbeat.interval", "must be at most 10s"),
    (INTERVAL, 'interval = "10h"', 7, "heartbeat.interval", "interval (10h) must be at most 10s"),
    (
        INTERVAL,
        'failure_timeout = "11m"',
        7,
        "heartbeat.failure_timeout",
        "at most 10m",
    ),
    (INTERVAL, 'lease = "150ms"', 7, "heartbeat.lease", "at least two intervals (200ms)"),
    (INTERVAL, 'lease = "0s"', 7, "heartbeat.lease", "at least two intervals"),
    (
        INTERVAL,
        'failure_timeout = "345ms"',
        7,
        "heartbeat.failure_timeout",
        "(346ms)",
    ),
    (
        INTERVAL,
        'lease = "400ms"',
        6,
        "heartbeat.failure_timeout",
        "at least 1.2 x lease + 10ms (490ms)",
    ),
    (
        "[address]",
        '[zookeeper]\nlease_ttl = "1s"\n[address]',
        10,
        "zookeeper.lease_ttl",
        "(1750ms)",
    ),
    (
        "[address]",
        '[zookeeper]\nsession_timeout = "500ms"\n[address]',
        10,
        "zookeeper.session_timeout",
        "1s",
    ),
    ('lifetime = "2s"', 'lifetime = "2500ms"', 10, "address.lifetime", "whole number of sec"),
    (
        'lifetime = "2s"',
        'lifetime = "1s"',
        9,
        "address.renew_interval",
        "a third of lifetime",
    ),
    ('lifetime = "2s"', 'renew_interval = "0s"', 10, "address.renew_interval", "more than 0"),
    (INTERVAL, "port = 0", 7, "heartbeat.port", "65535"),
    (INTERVAL, "port = 65536", 7, "heartbeat.port", "65535"),
]
NODE = [
    (N2, 'addresses = ["n2.example.com"]', 15, "node.n2.addresses[0]", "DNS"),
    (N2, 'addresses = ["10.0.0.12/24", "10.1.0.12"]', 15, "node.n2.addresses[0]", "without a pref"),
    (
        N2,
        'addresses = ["0.0.0.0", "10.1.0.12"]',
        15,
        "node.n2.addresses[0]",
        "unicast host address",
    ),
    (N2, 'addresses = ["fe80::1", "10.1.0.12"]', 15, "node.n2.addresses[0]", "link-local"),
    (
        N2,
        'addresses = ["10.0.0.12", "127.0.0.1"]',
        15,
        "node.n2.addresses[1]",
        "loopback",
    ),
    (
        N2,
        'addresses = ["10.0.0.12", "0.1.2.3"]',
        15,
        "node.n2.addresses[1]",
        "unicast host address",
    ),
    (
        N2,
        'addresses = ["10.0.0.12", "255.255.255.255"]',
        15,
        "node.n2.addresses[1]",
        "unicast host address",
    ),
    (N2, "addresses = []", 15, "node.n2.addresses", "is empty; give at least one"),
    (N2, 'addresses = ["10.0.0.12"]', 15, "node.n2.addresses", "the others have 2"),
    (N2, 'addresses = ["10.0.0.12", "2001:db8::2"]', 15, "node.n2.addresses[1]", "ring 2 is IPv4"),
    (N2, 'addresses = ["10.0.0.11", "10.1.0.12"]', 15, "node.n2.addresses[0]", "address of n1"),
    (
        N2,
        'addresses = ["::ffff:10.0.0.11", "10.1.0.12"]',
        15,
        "node.n2.addresses[0]",
        'write "10.0.0.11"',
    ),
    (N2, 'addresses = ["10.0.0.12", "10.0.0.12"]', 15, "node.n2.addresses[1]", "address of n2"),
    ("witness = true", "witness = true\nvoter = false", 19, "node.n3.voter", "must be a voter"),
]
GROUP = [
    (NODES, 'nodes = ["n1", "nn2"]', 21, "group.crm.nodes[1]", 'did you mean "n2"?'),
    (NODES, 'nodes = ["n1", "zeus"]', 21, "group.crm.nodes[1]", "write a table [node.zeus]"),
    (NODES, 'nodes = ["n1", "n3"]', 21, "group.crm.nodes[1]", "is a witness"),
    (NODES, 'nodes = ["n1", "n1"]', 21, "group.crm.nodes[1]", "named twice"),
    (NODES, "nodes = []", 21, "group.crm.nodes", "is empty; name the nodes"),
    (
        NODES,
        NODES + '\nfencing = "required"',
        22,
        "group.crm.fencing",
        "n1, n2",
    ),
    (
        NODES,
        NODES + '\nfencing = "stonith"',
        22,
        "group.crm.fencing",
        'write "lease" or "required"',
    ),
    (NODES, NODES + '\nmode = "clone"', 23, "group.crm.vips", "clone group"),
    (NODES, NODES + '\nmode = "both"', 22, "group.crm.mode", '"active-passive" or "clone"'),
    (NODES, NODES + '\nfailback = "always"', 22, "group.crm.failback", 'write "never"'),
    (VIPS, 'vips = ["10.0.0.100"]', 22, "group.crm.vips[0]", '"10.0.0.100/24"'),
    (VIPS, 'vips = ["10.0.0/24"]', 22, "group.crm.vips[0]", "not an address with a prefix length"),
    (VIPS, "vips = [{ interface = 'eth0' }]", 22, "group.crm.vips[0].address", "is missing"),
    (VIPS, 'vips = ["224.0.0.1/24"]', 22, "group.crm.vips[0]", "write a unicast address"),
    (VIPS, 'vips = ["127.0.0.1/8"]', 22, "group.crm.vips[0]", "write a unicast address"),
    (VIPS, 'vips = ["0.0.0.5/24"]', 22, "group.crm.vips[0]", "write a unicast address"),
    (VIPS, 'vips = ["255.255.255.255/32"]', 22, "group.crm.vips[0]", "write a unicast address"),
    (VIPS, 'vips = ["240.0.0.1/24"]', 22, "group.crm.vips[0]", "write a unicast address"),
    (VIPS, 'vips = ["ff02::5/64"]', 22, "group.crm.vips[0]", "write a unicast address"),
    (VIPS, 'vips = ["10.0.0.5/0"]', 22, "group.crm.vips[0]", '"10.0.0.5/24"'),
    (VIPS, 'vips = ["2001:db8::5/0"]', 22, "group.crm.vips[0]", "::5/64"),
    (VIPS, 'vips = ["10.0.0.12/24"]', 22, "group.crm.vips[0]", "address of node n2"),
    (
        VIPS,
        'vips = ["10.0.0.9/24", "10.0.0.9/16"]',
        22,
        "group.crm.vips[1]",
        "VIP of group crm",
    ),
    (VIPS, 'vips = ["10.0.0.0/24"]', 22, "group.crm.vips[0]", "network address"),
    (VIPS, 'vips = ["10.0.0.255/24"]', 22, "group.crm.vips[0]", "is the broadcast address"),
    (
        VIPS,
        'vips = [{ address = "2001:db8::/64", interface = "eth0" }]',
        22,
        "group.crm.vips[0]",
        "subnet-router anycast",
    ),
    (VIPS, 'vips = ["fe80::7/64"]', 22, "group.crm.vips[0]", "link-local"),
    (VIPS, 'vips = ["fe80::7%eth0/64"]', 22, "group.crm.vips[0]", 'interface = "eth0"'),
    (
        VIPS,
        'vips = [{ address = "10.0.0.9/24", interface = "not a name" }]',
        22,
        "group.crm.vips[0].interface",
        "is not the name of an interface",
    ),
]


@pytest.mark.parametrize(
    ("old", "new", "line", "key", "fragment"),
    [*FORM, *SERVER, *NAMES, *TIMES, *NODE, *GROUP],
    ids=lambda value: None if isinstance(value, int) else str(value)[:40],
)
def test_error_has_location_and_remedy(
    old: str, new: str, line: int, key: str, fragment: str
) -> None:
    found = errors((old, new))
    matching = [error for error in found if error[:2] == (line, key) and fragment in error[2]]
    assert matching, f"not among {found}"
    assert reading((old, new)).config is None


@pytest.mark.parametrize(
    ("old", "new", "key"),
    [(case[0], case[1], case[3]) for case in [*SERVER, *NAMES, *TIMES, *NODE, *GROUP]],
)
def test_each_invalid_value_gives_one_error(old: str, new: str, key: str) -> None:
    assert [error[1] for error in errors((old, new))] == [key]


def test_ring_may_use_loopback_for_all_nodes() -> None:
    text = GOOD.replace("10.1.0.", "127.1.0.")
    assert parse(text).errors == ()


def test_the_longest_times_can_be_written_out_again() -> None:
    document = reading((INTERVAL, 'interval = "10s"\nfailure_timeout = "10m"')).config
    assert document is not None
    assert (
        reading(
            (
                INTERVAL,
                f'interval = "10s"\nfailure_timeout = "10m"\n[zookeeper]\nlease_ttl = "'
                f'{TimeSpan(document.timing.lease_ttl)}"',
            )
        ).errors
        == ()
    )


def without_services(text: str) -> str:
    return text.partition("[[group")[0]


WARNINGS = [
    (SERVERS, 'zookeeper = ["zk1:2181"]', 3, "cluster.zookeeper", "an ensemble of three"),
    (SERVERS, 'zookeeper = ["zk1:2181", "zk2:2181"]', 3, "cluster.zookeeper", "odd number"),
    (
        INTERVAL,
        'lease = "200ms"\nfailure_timeout = "300ms"',
        8,
        "heartbeat.failure_timeout",
        'write "350ms"',
    ),
    (N3, "", 12, "node", "two voters"),
    (
        N3,
        N3 + '\n[node.n4]\naddresses = ["10.0.0.14", "10.1.0.14"]',
        12,
        "node",
        "4 voters",
    ),
    (NODES, 'nodes = ["n1"]', 21, "group.crm.nodes", "cannot fail over"),
    (VIPS, 'vips = ["10.9.0.1/24"]', 22, "group.crm.vips[0]", "10.9.0.0/24"),
    (
        STOP_WITHIN,
        "",
        20,
        "group.crm.stop_within",
        "34s",
    ),
]


@pytest.mark.parametrize(("old", "new", "line", "key", "fragment"), WARNINGS)
def test_warning(old: str, new: str, line: int, key: str, fragment: str) -> None:
    found = warnings((old, new))
    assert [error[:2] for error in found] == [(line, key)]
    assert fragment in found[0][2]
    assert reading((old, new)).config is not None, "a warning does not fail"


def test_vip_with_explicit_interface_needs_no_address_in_its_subnet() -> None:
    assert warnings((VIPS, 'vips = [{ address = "10.9.0.1/24", interface = "eth0" }]')) == []


@pytest.mark.parametrize(
    "changes",
    [[(STOP_WITHIN, 'stop_within = "30s"')], [(STOP_WITHIN, ""), (PROMOTE, ""), (DEMOTE, "")]],
    ids=["a time", "nothing to stop"],
)
def test_stop_within_warning_is_omitted_if_set_or_unnecessary(
    changes: list[tuple[str, str]],
) -> None:
    assert warnings(*changes) == []


def test_all_addresses_of_point_to_point_subnets_are_valid_vips() -> None:
    for vip in ("10.0.0.100/32", "10.0.0.100/31", "2001:db8::/127", "2001:db8::/128"):
        entry = f'vips = [{{ address = "{vip}", interface = "eth0" }}]'
        assert errors((VIPS, entry)) == [], vip


def test_a_group_without_anything_to_move_is_refused() -> None:
    bare = without_services(changed((VIPS, "")))
    (error,) = parse(bare).errors
    assert (error.line, error.key) == (20, "group.crm")
    assert "nothing to move" in error.text


def test_no_group_is_a_warning() -> None:
    (warning,) = parse(GOOD.partition("[group")[0]).warnings
    assert "no group" in warning.text


def test_at_most_seven_voters_are_allowed() -> None:
    def nodes(count: int, non_voters: int) -> str:
        return "".join(
            f'[node.m{at}]\naddresses = ["10.0.0.{at + 50}", "10.1.0.{at + 50}"]\n'
            + ("voter = false\n" if at < non_voters else "")
            for at in range(count)
        )

    (error,) = parse(changed((N3, N3 + "\n" + nodes(5, 0)))).errors
    assert error.key == "node"
    assert "8 voters" in error.text
    assert "set voter = false on 1 or more" in error.text
    assert parse(changed((N3, N3 + "\n" + nodes(12, 8)))).errors == ()
    (error,) = [
        each
        for each in parse(
            changed(
                (N3, ""),
                ('"10.1.0.11"]\n', '"10.1.0.11"]\nvoter = false\n'),
                ('"10.1.0.12"]\n', '"10.1.0.12"]\nvoter = false\n'),
            )
        ).errors
    ]
    assert "no node is a voter" in error.text


def test_nodes_whose_names_fill_a_heartbeat_are_refused() -> None:
    def nodes(count: int, length: int) -> str:
        return "".join(
            f"[node.{'m' * (length - 2)}{at:02}]\nvoter = false\n"
            f'addresses = ["10.0.0.{at + 50}", "10.1.0.{at + 50}"]\n'
            for at in range(count)
        )

    assert parse(changed((N3, N3 + "\n" + nodes(12, 20)))).errors == ()
    (error,) = parse(changed((N3, N3 + "\n" + nodes(24, 32)))).errors
    assert error.key == "node"
    assert "27 nodes do not fit into one heartbeat; use shorter names" in error.text


def test_two_groups_cannot_have_one_vip() -> None:
    second = '\n[group.b]\nnodes = ["n1", "n2"]\nvips = ["10.0.0.100/24"]\n'
    (error,) = parse(GOOD + second).errors
    assert error.key == "group.crm.vips[0]"
    assert "VIP of group b" in error.text


def test_all_errors_are_reported_in_file_order() -> None:
    cases = [SERVER[0], TIMES[2], NODE[4], GROUP[0]]
    found = errors(*((case[0], case[1]) for case in cases))
    assert [error[1] for error in found] == [case[3] for case in cases]


def test_empty_file_reports_the_required_keys() -> None:
    found = parse("").errors
    assert [(error.line, error.key) for error in found] == [
        (None, "cluster.name"),
        (None, "cluster.zookeeper"),
        (None, "cluster.key_file"),
        (None, "node"),
    ]


def test_misspelled_key_is_checked_as_the_suggested_key() -> None:
    found = errors(("witness = true", "witnes = true"), (NODES, 'nodes = ["n1", "n3"]'))
    assert [error[1] for error in found] == ["node.n3.witnes", "group.crm.nodes[1]"]


PLACES = [
    (
        VIPS,
        """vips = [
    "10.0.0.300/24",
    "10.0.0.5/24",
    "10.0.0.0/24",
]""",
        [(23, "group.crm.vips[0]"), (25, "group.crm.vips[2]")],
    ),
    (
        NODES,
        """nodes = [
    1,
    "n1",
    "zeus",
    "n1",
]""",
        [(22, "group.crm.nodes[0]"), (24, "group.crm.nodes[2]"), (25, "group.crm.nodes[3]")],
    ),
    (
        SERVERS,
        """zookeeper = [
    "zk 1",
    "zk2",
    "zk2",
]""",
        [(4, "cluster.zookeeper[0]"), (6, "cluster.zookeeper[2]")],
    ),
    (
        N2,
        """addresses = [
    "n2",
    "10.1.0.12",
]
[node.n4]
addresses = [
    "n4",
    "2001:db8::4",
]
[node.n5]
addresses = [
    "n5",
    "10.1.0.12",
]""",
        [
            (16, "node.n2.addresses[0]"),
            (21, "node.n4.addresses[0]"),
            (22, "node.n4.addresses[1]"),
            (26, "node.n5.addresses[0]"),
            (27, "node.n5.addresses[1]"),
        ],
    ),
    (
        STOP_WITHIN,
        """stop_within = "0s"
service = [
    "x",
    {name="a", promote="/bin/true"},
    {name="a b", driver="magic", promote="/bin/true", demote="/bin/true"},
]""",
        [
            (25, "group.crm.service[0]"),
            (26, "group.crm.service[1].demote"),
            (27, "group.crm.service[2].name"),
            (27, "group.crm.service[2].driver"),
        ],
    ),
    (
        VIPS,
        "vips = [1, 2, 3, 4, '10.0.0.0/24', '10.0.0.255/24', '10.0.0.11/24', 'fe80::1/64']",
        [(22, f"group.crm.vips[{at}]") for at in range(8)],
    ),
]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    PLACES,
    ids=["vips", "nodes", "servers", "addresses", "services", "four bad ones before"],
)
def test_rejected_list_item_does_not_affect_later_items(
    old: str, new: str, expected: list[tuple[int, str]]
) -> None:
    text = changed((old, new)) if old != STOP_WITHIN else without_services(changed((old, new)))
    found = [(error.line, error.key) for error in parse(text).errors]
    assert sorted(found) == sorted(expected)


@pytest.mark.parametrize(
    ("changes", "keys"),
    [
        (
            (INTERVAL, 'interval = 100\nlease = "300ms"\nfailure_timeout = "310ms"'),
            ["heartbeat.interval", "heartbeat.failure_timeout"],
        ),
        (
            (INTERVAL, 'interval = "100ms"\nlease = "150ms"\nfailure_timeout = 1'),
            ["heartbeat.lease", "heartbeat.failure_timeout"],
        ),
        (
            (INTERVAL, 'interval = "100ms"\nlease = "150ms"\nport = "a"'),
            ["heartbeat.lease", "heartbeat.port"],
        ),
        (
            (N3, N3 + '\nvoter = false\n[node.n4]\naddresses = ["x", "10.1.0.14"]'),
            ["node.n3.voter", "node.n4.addresses[0]"],
        ),
    ],
    ids=["no interval", "no detection", "no port", "no address"],
)
def test_error_is_reported_if_its_own_inputs_are_valid(
    changes: tuple[str, str], keys: list[str]
) -> None:
    assert [error[1] for error in errors(changes)] == keys


@pytest.mark.parametrize(
    ("old", "new", "remedy"),
    [
        (
            "[[group.crm.service]]",
            "service = [1]\n[[group.crm.services]]",
            "write [[group.crm.service]] and its keys below it",
        ),
        (MONITOR, 'monitor = "/bin/a"', "write monitor = { ... } with its keys in it"),
    ],
)
def test_suggested_table_syntax_is_valid_toml(old: str, new: str, remedy: str) -> None:
    assert remedy in " ".join(error[2] for error in errors((old, new)))


@pytest.mark.parametrize(
    ("value", "remedy"),
    [
        ('"10.0.0.11"', 'write zookeeper = ["10.0.0.11"]'),
        (
            '"10.0.0.11:2181,10.0.0.12:2181"',
            'write zookeeper = ["10.0.0.11:2181", "10.0.0.12:2181"]',
        ),
        ("2181", "write zookeeper = [...]"),
    ],
)
def test_single_value_gets_a_suggested_list(value: str, remedy: str) -> None:
    ((_, key, text),) = errors((SERVERS, f"zookeeper = {value}"))
    assert key == "cluster.zookeeper" and text.endswith(remedy)


def test_placement_errors_are_reported_with_other_errors() -> None:
    found = errors(
        (SERVERS, "zookeeper = 1"),
        (NODES, NODES + '\nfailback = "5m"\ncolocate_with = ["db"]\nfencing = "no"'),
    )
    assert {error[1] for error in found} == {
        "cluster.zookeeper",
        "group.crm.failback",
        "group.crm.colocate_with",
        "group.crm.fencing",
    }


@pytest.mark.parametrize(
    "changes",
    [
        (INTERVAL, 'interval = "1 s 5"\nlease = "1s"'),
        (N2, 'addresses = ["10.0.0.12", "10.1.0.x"]'),
        (SERVERS, 'zookeeper = ["zk1", "zk 2"]'),
        ("[node.n2]\n" + N2, "[node]\nn2 = 1"),
        (NODES, 'nodes = ["n1", 2]'),
        ('lifetime = "2s"', 'lifetime = 9\nrenew_interval = "3s"'),
    ],
)
def test_checks_that_depend_on_an_invalid_value_are_skipped(changes: tuple[str, str]) -> None:
    assert len(errors(changes)) == 1
    assert warnings(changes) == []
