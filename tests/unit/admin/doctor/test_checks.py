"""Each check detects its problems, and reports none on a healthy node."""

import inspect
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from hamgr.adapters.fence import OptionMismatch
from hamgr.admin.doctor import registry
from hamgr.admin.doctor.facts import (
    AgentUnit,
    Clock,
    ConfigFile,
    Disk,
    DriverChecks,
    EnsembleFacts,
    Facts,
    KeyFile,
    Managers,
    Missing,
    NetworkFacts,
    Platform,
    Units,
    VipInterface,
    WatchdogDevice,
    ZooKeeperServerFacts,
)
from hamgr.admin.doctor.finding import FindingSeverity, ok, unknown, warning
from hamgr.admin.doctor.network import UNROUTED_ADDRESS
from hamgr.admin.doctor.registry import CHECKS, examine, highest_severity, name_of
from hamgr.model.types import SECOND
from tests.unit.admin.doctor.healthy_facts import (
    NET,
    RING2,
    SERVERS,
    agent,
    device,
    diagnosis,
    ensemble,
    facts,
    found,
    here,
    link,
    network,
    process,
    server,
    shared,
    watchdog,
)
from tests.unit.status import cluster
from tests.unit.status.cluster import peer, snapshot

pytestmark = pytest.mark.quick


OK, NOTE, WARNING, UNKNOWN, FAULT = FindingSeverity
KEY, NEW = cluster.KEY, "9d00aa31"


def view(**changes: Any) -> Any:
    return agent(snapshot=snapshot(**changes))


def loss(lost: int, **changes: Any) -> Any:
    counted = {
        "heard.n1.0": 600 - lost,
        "lost.n1.0": lost,
        "heard.n1.1": 600,
        "heard.n3.0": 20,
        "lost.n3.0": 20,
    }
    return agent(counters={"rings_last_minute": counted}, **changes)


def peer_at(wall_clock: str) -> str:
    return msgspec.json.encode(agent(node="n1", wall_clock=wall_clock)).decode()


def keys(n1: tuple[str, ...], n2: tuple[str, ...], n3: tuple[str, ...], **changes: Any) -> Any:
    return agent(keys={"n1": n1, "n2": n2, "n3": n3}, **changes)


def links(*changed: Any) -> NetworkFacts:
    return network(
        links=(
            *changed,
            *(
                item
                for item in network().links
                if item.name not in {other.name for other in changed}
            ),
        )
    )


OWN_SUBNET = {f"10.{ring}.0.{host}": f"10.{ring}.0.12" for ring in (0, 1) for host in (11, 13)}
ASTRAY = {**OWN_SUBNET, "10.1.0.11": "10.0.0.12"}
VIRTUAL = Platform(hypervisor="kvm", has_own_uuid=False)
EXCLUSIVE = ('stop_within = "0s"', 'stop_within = "60s"')
FENCED = (
    ('stop_within = "0s"', 'fencing = "required"'),
    ("[group.crm]", '[fence.pdu]\ncommand = "/bin/true"\nnodes = ["n1", "n2"]\n[group.crm]'),
)
DATABASE = (
    "[group.crm]",
    """[group.db]
nodes = ["n1", "n2"]
service = [{ name = "db", driver = "postgresql", promotable = true }]
[group.crm]""",
)
STATEFUL = ('"postgresql"', '"ocf", agent = "ocf:pacemaker:Stateful"')
ELSEWHERE = (
    "[group.crm]",
    '[group.dmz]\nnodes = ["n1", "n3"]\nvips = ["10.9.0.1/24"]\n[group.crm]',
)
CHECKED = (
    "[group.db]",
    """[check.login]
command = "/bin/true"
[group.db]
end_to_end_check = 'login'""",
)

CASES: list[tuple[str, dict[str, Any], FindingSeverity, str, str]] = [
    # check, changed facts, severity, location, part of the description
    ("virtual machine", {"here": here(EXCLUSIVE), "platform": VIRTUAL}, WARNING, "crm", "kvm"),
    ("machine identity", {"here": here(*FENCED), "platform": VIRTUAL}, WARNING, "n2", "UUID"),
    ("failed stop", {"here": here(EXCLUSIVE)}, WARNING, "crm", "n2"),
    ("application access", {"here": here(DATABASE)}, WARNING, "db/db", "application"),
    ("maintenance monitors", {"here": here(DATABASE, STATEFUL)}, WARNING, "db/db", "monitor"),
    (
        "vip observer",
        {"here": here(ELSEWHERE, ("witness = true", ""))},
        WARNING,
        "10.9.0.1/24",
        "n2",
    ),
    ("access control", {"here": here(ca_file=None)}, FAULT, "ensemble", "TLS"),
    ("access control", {"here": here(set_acls=False)}, FAULT, "ensemble", "ACLs"),
    (
        "access control",
        {"ensemble": replace(ensemble(), open_znodes=("/hamgr/crm",))},
        FAULT,
        "ensemble",
        "/hamgr/crm",
    ),
    (
        "access control",
        {"ensemble": replace(ensemble(), open_znodes=None)},
        NOTE,
        "ensemble",
        "ACLs",
    ),
    (
        "access control",
        {"ensemble": replace(ensemble(), weak_settings=("clientPort",))},
        FAULT,
        "/etc/hamgr/zookeeper/zoo.cfg",
        "clientPort",
    ),
    (
        "server versions",
        {"ensemble": ensemble(server(answers={"srvr": {"Zookeeper version": "3.9.3-1"}}))},
        WARNING,
        SERVERS[0],
        "ZOOKEEPER-4925",
    ),
    (
        "server certificates",
        {"ensemble": ensemble(server(mode="leader", expires="expires in 3 days"))},
        WARNING,
        SERVERS[0],
        "3 days",
    ),
    ("services", diagnosis(is_error=True), FAULT, "crm: app", "start: /srv/start does not exist"),
    ("services", diagnosis(is_error=False), WARNING, "crm: app", "start: /srv/start"),
    (
        "services",
        {"drivers": DriverChecks(plugin_errors=("broken",))},
        WARNING,
        "drivers",
        "broken",
    ),
    (
        "configuration",
        {"config": ConfigFile(path="F", faults=("cluster.name: is missing",))},
        FAULT,
        "F",
        "cluster.name: is missing",
    ),
    (
        "configuration",
        {"config": ConfigFile(path="F", warnings=("node: two voters",))},
        WARNING,
        "F",
        "node: two voters",
    ),
    (
        "configuration in use",
        {"agent": process(config_digest="fedc")},
        WARNING,
        "n2",
        "the agent's configuration differs from the",
    ),
    (
        "requirements",
        {"agent": view(peers=(peer("n1", config="fedc"), peer("n3")))},
        FAULT,
        "config_mismatch",
        "n1",
    ),
    (
        "key file",
        {"key": KeyFile(path="K", fault="others may read it")},
        FAULT,
        "K",
        "cannot be used: others may read it",
    ),
    (
        "key file",
        {"key": KeyFile(path="K", keys=(NEW, KEY))},
        NOTE,
        "K",
        f"{NEW} signs, and {KEY} is also accepted",
    ),
    (
        "key in use",
        {"key": KeyFile(path="K", keys=(NEW,))},
        WARNING,
        "K",
        f"has key {NEW}, but the agent uses key {KEY}",
    ),
    (
        "key on all nodes",
        {"agent": keys((KEY, NEW), (KEY,), (KEY,))},
        NOTE,
        "every node",
        f"n1 uses keys {KEY} and {NEW}",
    ),
    (
        "rings",
        {"agent": agent(rings={f"n{n}": (f"10.0.0.{n}",) for n in (1, 2, 3)})},
        NOTE,
        "cluster",
        "one ring",
    ),
    ("loss", {"agent": loss(60)}, FAULT, "n1, ring 1", "60 of its 600 heartbeats were"),
    ("loss", {"agent": loss(12)}, WARNING, "n1, ring 1", "(2.0%)"),
    ("loss", {"agent": loss(1)}, NOTE, "n1, ring 1", "(0.2%)"),
    (
        "ring links",
        {"network": network(links=())},
        FAULT,
        "ring 1, 10.0.0.12",
        "no interface of this node has this address",
    ),
    (
        "ring links",
        {"network": links(link(RING2, "10.1.0.12/24", fault="eth1 has no carrier"))},
        FAULT,
        "ring 2, 10.1.0.12",
        "eth1 has no carrier",
    ),
    (
        "ring links",
        {"network": links(link(NET, "10.0.0.12/24", mtu=1279))},
        FAULT,
        "ring 1, 10.0.0.12",
        "eth0 has an MTU of 1279",
    ),
    ("ring routes", {"network": network(sources={})}, FAULT, "n1, ring 1", "no route to 10.0.0.11"),
    (
        "ring routes",
        {"network": network(sources=ASTRAY)},
        WARNING,
        "n1, ring 2",
        "packets to 10.1.0.11 leave by eth0",
    ),
    (
        "ring routes",
        {
            "network": replace(
                links(link(RING2, "10.1.0.12/24", settings={"rp_filter": 1})), sources=ASTRAY
            )
        },
        FAULT,
        "n1, ring 2",
        "rp_filter is 1",
    ),
    (
        "ring routes",
        {"network": links(link(NET, "10.0.0.12/32"))},
        WARNING,
        "n1, ring 1",
        "a router",
    ),
    (
        "vip links",
        {"network": network(vips=(VipInterface(address="10.0.0.100/24", interface=""),))},
        FAULT,
        "10.0.0.100/24",
        "has an address in its",
    ),
    (
        "vip links",
        {"network": links(link(NET, "10.0.0.12/24", fault="eth0 is down"))},
        FAULT,
        "10.0.0.100/24",
        "its interface is unusable: eth0 is",
    ),
    (
        "vip links",
        {
            "here": here(('"10.0.0.100/24"', '"2001:db8::9/64"')),
            "network": replace(
                links(link(NET, "10.0.0.12/24", settings={"disable_ipv6": 1})),
                vips=(VipInterface(address="2001:db8::9/64", interface=NET),),
            ),
        },
        FAULT,
        "2001:db8::9/64",
        "IPv6 is turned off on eth0",
    ),
    (
        "arp",
        {"network": links(link(NET, "10.0.0.12/24", settings={"arp_ignore": 8}))},
        FAULT,
        NET,
        "this node answers no ARP",
    ),
    (
        "arp",
        {"network": shared(arp_announce=2)},
        WARNING,
        NET,
        "and arp_ignore is",
    ),
    (
        "arp",
        {"network": shared(arp_ignore=1, arp_announce=1)},
        WARNING,
        NET,
        "arp_announce is below 2",
    ),
    ("reverse path", {"network": shared(rp_filter=1)}, WARNING, NET, "rp_filter is 1"),
    (
        "reverse path",
        {
            "network": replace(
                links(link(NET, "10.0.0.12/24", settings={"rp_filter": 1})),
                sources={**OWN_SUBNET, UNROUTED_ADDRESS: "10.1.0.12"},
            )
        },
        NOTE,
        NET,
        "the default route",
    ),
    (
        "nonlocal bind",
        {"network": network(settings={"ipv6.ip_nonlocal_bind": 1})},
        NOTE,
        "crm",
        "ip_nonlocal_bind is 0 (ipv4)",
    ),
    (
        "servers",
        {"ensemble": ensemble(ZooKeeperServerFacts(name="a:1", fault="Connection refused"))},
        FAULT,
        "a:1",
        "cannot be reached from here: Connection refused",
    ),
    (
        "servers",
        {"ensemble": ensemble(ZooKeeperServerFacts(name="a:1"))},
        FAULT,
        "a:1",
        "accepts connections but does not answer",
    ),
    (
        "servers",
        {"ensemble": ensemble(ZooKeeperServerFacts(name="a:1", serves=False))},
        FAULT,
        "a:1",
        "accepts connections but serves no requests",
    ),
    (
        "servers",
        {"ensemble": ensemble(ZooKeeperServerFacts(name="a:1", forbidden=("srvr",)))},
        NOTE,
        "a:1",
        "srvr",
    ),
    (
        "servers",
        {"ensemble": ensemble(server("a:1", "leader", forbidden=("mntr", "conf")))},
        NOTE,
        "a:1",
        "does not allow mntr and conf",
    ),
    (
        "leader",
        {"ensemble": ensemble(server(SERVERS[0]))},
        FAULT,
        "ensemble",
        "none of the servers that answer",
    ),
    (
        "leader",
        {
            "ensemble": ensemble(
                *(ZooKeeperServerFacts(name=name, serves=False) for name in SERVERS)
            )
        },
        FAULT,
        "ensemble",
        "none of the servers that answer",
    ),
    (
        "leader",
        {"ensemble": ensemble(server(SERVERS[0], "leader"), server("b:1", "leader"))},
        FAULT,
        f"{SERVERS[0]}, b:1",
        "separate ensembles",
    ),
    (
        "leader",
        {"ensemble": ensemble(server(SERVERS[0], "leader"), server("b:1", "standalone"))},
        FAULT,
        "b:1",
        "runs standalone although several servers are",
    ),
    (
        "latency",
        {"ensemble": ensemble(server("a:1", "leader", answer_ms=340.0))},
        WARNING,
        "a:1",
        "took 340 ms",
    ),
    (
        "latency",
        {
            "ensemble": ensemble(
                server("a:1", "leader", answers={"srvr": {"Latency min/avg/max": "1/77.7/900"}})
            )
        },
        WARNING,
        "a:1",
        "78 ms on average",
    ),
    (
        "fsync",
        {
            "ensemble": ensemble(
                server("a:1", "leader", answers={"mntr": {"zk_max_fsynctime": "2100"}})
            )
        },
        WARNING,
        "a:1",
        "its slowest fsync took 2100 ms",
    ),
    (
        "fsync",
        {
            "ensemble": ensemble(
                server("a:1", "leader", answers={"mntr": {"zk_fsync_threshold_exceed_count": "3"}})
            )
        },
        WARNING,
        "a:1",
        "3 exceeded",
    ),
    (
        "fsync",
        {
            "ensemble": ensemble(
                server("a:1", "leader", answers={"mntr": {"zk_avg_fsynctime": "48.0"}})
            )
        },
        WARNING,
        "a:1",
        "takes 48 ms on average",
    ),
    (
        "fsync",
        {
            "ensemble": ensemble(
                server(
                    "a:1",
                    "leader",
                    answers={
                        "mntr": {
                            "zk_cnt_fsynctime": "0",
                            "zk_avg_fsynctime": "0.0",
                            "zk_max_fsynctime": "0",
                        }
                    },
                )
            )
        },
        WARNING,
        "a:1",
        "never calls fsync (forceSync=no)",
    ),
    (
        "session",
        {
            "ensemble": ensemble(
                server("a:1", "leader", answers={"conf": {"minSessionTimeout": "4001"}})
            )
        },
        NOTE,
        "a:1",
        "of 4001 to 10000",
    ),
    (
        "connected",
        {"agent": view(peers=(peer("n1", revision=32), peer("n3")))},
        FAULT,
        "n2",
        "the agent has plan 31, but",
    ),
    (
        "clock rate",
        {"clock": Clock(slew=-0.083, synchronised=True)},
        FAULT,
        "clock",
        "is being slewed 8.30 % slow",
    ),
    ("clock rate", {"clock": Clock(slew=0.02, synchronised=True)}, NOTE, "clock", "2.00 % fast"),
    (
        "clock rate",
        {"clock": Clock(slew=0.0, synchronised=False)},
        NOTE,
        "clock",
        "the wall clock is not synchronized",
    ),
    (
        "wall clock",
        {
            "agent": agent(
                wall_clock="2026-01-01T01:00:00Z",
                peer_statuses={"n1": peer_at("2026-01-01T00:00:00Z")},
            )
        },
        NOTE,
        "n1",
        "3600 s behind this node's;",
    ),
    (
        "managed elsewhere",
        {"managers": Managers(processes={"keepalived": 99})},
        WARNING,
        "keepalived",
        "(process 99)",
    ),
    (
        "managed elsewhere",
        {"managers": Managers(networkd={NET: ""})},
        WARNING,
        NET,
        "systemd-networkd",
    ),
    (
        "managed elsewhere",
        {"managers": Managers(networkmanager=(RING2,))},
        WARNING,
        RING2,
        "NetworkManager",
    ),
    (
        "real time",
        {"agent": process(is_realtime=False, realtime="ordinary (Operation not permitted)")},
        WARNING,
        "agent",
        "no real-time priority: ordinary (Operation not permitted)",
    ),
    ("real time", {"agent": process(memory_locked=False)}, WARNING, "agent", "not locked"),
    ("watchdog", {"watchdog": watchdog(exists=False)}, FAULT, "/dev/watchdog", "does not exist"),
    ("watchdog", {"watchdog": watchdog(nowayout=True)}, FAULT, "/dev/watchdog", "nowayout"),
    (
        "watchdog",
        {"watchdog": watchdog(holder="systemd", holder_pid=1, ours=False)},
        FAULT,
        "/dev/watchdog",
        "is held by systemd",
    ),
    (
        "watchdog",
        {"watchdog": watchdog(holder="wd_keepalive", ours=False)},
        FAULT,
        "/dev/watchdog",
        "is held by wd_keepalive (process 77)",
    ),
    (
        "watchdog",
        {
            "watchdog": watchdog(
                holder="",
                holder_pid=0,
                ours=False,
                is_running=False,
                open_error="cannot be opened: Device or resource busy",
            )
        },
        FAULT,
        "/dev/watchdog",
        "cannot be opened: Device or resource busy; the agent",
    ),
    (
        "watchdog",
        {"watchdog": watchdog(holder="", holder_pid=0, ours=False)},
        WARNING,
        "/dev/watchdog",
        "is running but no process feeds",
    ),
    (
        "watchdog",
        {"watchdog": watchdog(identity="Software Watchdog")},
        NOTE,
        "/dev/watchdog",
        "whose kernel",
    ),
    ("watchdog", {"watchdog": WatchdogDevice(device="")}, NOTE, "watchdog", "none is configured"),
    ("deadman", {"agent": process(deadman_alive=False)}, FAULT, "deadman", "is not running"),
    (
        "deadman",
        {"agent": process(deadman_shares_cgroup=True)},
        WARNING,
        "deadman",
        "runs in the control group of hamgr.service",
    ),
    (
        "units enabled",
        {"units": Units(enabled={"hamgr.service": "disabled"})},
        WARNING,
        "hamgr.service",
        "is disabled",
    ),
    (
        "units enabled",
        {"units": Units(enabled={"hamgr.service": ""})},
        WARNING,
        "hamgr.service",
        "not known to systemd",
    ),
    (
        "units enabled",
        {"units": Units(enabled={"hamgr.service": "enabled-runtime"})},
        WARNING,
        "hamgr.service",
        "is enabled-runtime, so it will not",
    ),
    (
        "fence device settings",
        device(mismatches=(OptionMismatch(key="options.ipp", text="no such option"),)),
        FAULT,
        "ipmi-n1",
        "options.ipp: no such option",
    ),
    (
        "fence device settings",
        device(secrets=("password: /etc/x: cannot be read",)),
        FAULT,
        "ipmi-n1",
        "password: /etc/x: cannot be read",
    ),
    (
        "fence device settings",
        device(unseen=("password: %d/x: the agent's",)),
        UNKNOWN,
        "ipmi-n1",
        "password: %d/x",
    ),
    (
        "state directory",
        {"disk": Disk(path="S", free=9 << 20)},
        WARNING,
        "S",
        "has only 9 MiB free",
    ),
    ("replaced files", {"kept_files": ("/srv/a",)}, WARNING, "/srv/a", "replaced"),
    ("state directory", {"disk": Disk(path="S", free=4096)}, FAULT, "S", "has only 4 KiB free"),
    (
        "state directory",
        {"disk": Disk(path="S", free=1 << 30, read_only=True)},
        FAULT,
        "S",
        "read-only",
    ),
]


@pytest.mark.parametrize(
    ("check", "changes", "severity", "where", "fragment"),
    CASES,
    ids=[f"{case[0]}: {case[4][:40]}" for case in CASES],
)
def test_problem_is_reported_with_location_and_remedy(
    check: str, changes: dict[str, Any], severity: FindingSeverity, where: str, fragment: str
) -> None:
    bad = [item for item in found(changes, check) if item.severity is not OK]
    matching = [
        item
        for item in bad
        if item.severity is severity and item.where == where and fragment in item.what
    ]
    assert matching, f"not among {bad}"
    assert matching[0].remedy or severity is NOTE
    assert highest_severity(bad) is severity, "no finding may be more severe"


@pytest.mark.parametrize(
    ("version", "snapshots", "differences", "severity"),
    [
        *((each, 0, 2, WARNING) for each in ("3.7.2", "3.8.0", "3.8.3", "3.9.0", "3.9.1", "3.9.3")),
        *((each, 0, 2, OK) for each in ("3.8.4", "3.8.10", "3.9.2", "3.9.4", "3.10.0")),
        ("3.9.3", 2, 0, NOTE),
        ("3.9.3", 2, 1, WARNING),
        ("3.9.3", 0, 0, WARNING),
        ("unknown", 0, 0, NOTE),
    ],
)
def test_defective_zookeeper_is_a_warning_unless_it_sends_only_snapshots(
    version: str, snapshots: int, differences: int, severity: FindingSeverity
) -> None:
    answers = {
        "srvr": {"Zookeeper version": f"{version}-1, built on 2025-01-01"},
        "mntr": {"zk_snap_count": str(snapshots), "zk_diff_count": str(differences)},
    }
    changes = {"ensemble": ensemble(server(mode="leader", answers=answers))}
    assert highest_severity(found(changes, "server versions")) is severity


def test_on_a_healthy_node_everything_is_ok() -> None:
    assert [item for item in examine(facts()) if item.severity is not OK] == []


@pytest.mark.parametrize("check", CHECKS, ids=name_of)
def test_every_check_has_a_docstring_and_a_good_and_a_bad_case(
    check: registry.Check,
) -> None:
    assert name_of(check) in {case[0] for case in CASES}
    assert check.__doc__
    assert {*inspect.signature(check).parameters} <= {*Facts.__struct_fields__}


@pytest.mark.parametrize(
    "changes",
    [
        {"home": AgentUnit(unit="")},
        {"here": here(*FENCED), "platform": Platform(hypervisor="kvm")},
        {"here": here(DATABASE, CHECKED), "platform": VIRTUAL},
        {"managers": Managers(networkd={NET: "static", "eth7": ""}, networkmanager=("eth7",))},
        {"network": shared(arp_ignore=1, arp_announce=2)},
        {"network": shared(arp_filter=1, arp_announce=2)},
        {"ensemble": EnsembleFacts(servers=(server("a:1", "standalone"),))},
        {
            "network": network(settings={}),
            "here": here(
                (
                    "[[group.crm.service]]\n",
                    '[group.b]\nnodes = ["n1"]\nvips = ["10.0.0.101/24"]\n[[group.b.service]]\n',
                )
            ),
        },
        {
            "agent": loss(
                60, snapshot=snapshot(peers=(peer("n1", rings_ago=(9 * SECOND, 31)), peer("n3")))
            )
        },
        {"agent": replace(process(started_ago_s=1.0), snapshot=snapshot(zookeeper=False))},
        {"units": Units(enabled={"hamgr-deadman.socket": "static"})},
        {"drivers": DriverChecks()},
    ],
    ids=[
        "a switch without systemd",
        "fenced virtual machine",
        "database with an end-to-end check",
        "networkd elsewhere",
        "arp is set",
        "arp_filter",
        "standalone",
        "a group of others",
        "loss of a silent ring",
        "just started",
        "enabled by another unit",
        "no services",
    ],
)
def test_harmless_variations_are_not_reported(changes: dict[str, Any]) -> None:
    checks = {
        "deadman",
        "managed elsewhere",
        "arp",
        "leader",
        "nonlocal bind",
        "loss",
        "connected",
        "units enabled",
        "services",
    }
    assert [
        item
        for item in examine(facts(**changes))
        if item.check in checks and item.severity is not OK
    ] == []


@pytest.mark.parametrize(
    ("missing", "checks"),
    [
        (
            "agent",
            {
                "configuration in use",
                "requirements",
                "key in use",
                "key on all nodes",
                "rings",
                "loss",
                "connected",
                "real time",
                "deadman",
                "wall clock",
            },
        ),
        (
            "network",
            {
                "ring links",
                "ring routes",
                "vip links",
                "vip observer",
                "arp",
                "reverse path",
                "nonlocal bind",
                "managed elsewhere",
            },
        ),
        (
            "ensemble",
            {
                "servers",
                "access control",
                "server certificates",
                "server versions",
                "leader",
                "latency",
                "fsync",
                "session",
            },
        ),
        ("disk", {"state directory"}),
        ("clock", {"clock rate"}),
    ],
)
def test_missing_fact_is_reported_and_other_checks_still_run(
    missing: str, checks: set[str]
) -> None:
    findings = examine(facts(**{missing: Missing("nobody answers")}))
    unchecked = {item.check for item in findings if item.severity is UNKNOWN}
    assert unchecked == checks
    assert {item.what for item in findings if item.severity is UNKNOWN} == {
        "not checked: nobody answers"
    }
    assert {item.severity for item in findings if item.check not in checks} == {OK}
    assert highest_severity(findings) is UNKNOWN


def test_missing_informational_fact_is_only_a_note() -> None:
    findings = examine(facts(units=Missing("no systemd", matters=False)))
    assert [(item.check, item.what) for item in findings if item.severity is NOTE] == [
        ("units enabled", "not checked: no systemd")
    ]
    assert highest_severity(findings) is NOTE


def test_result_is_the_highest_severity_and_unknown_outranks_warning() -> None:
    assert highest_severity([]) is OK
    assert highest_severity([ok("a", "b"), warning("a", "b", "c"), unknown("a", "b")]) is UNKNOWN
    assert (
        highest_severity(
            [unknown("a", "b"), found({"disk": Disk(path="S", free=0)}, "state directory")[0]]
        )
        is FAULT
    )


@pytest.mark.parametrize(
    ("check", "settings", "remedy"),
    [
        ("arp", {"arp_ignore": 8}, "`sysctl net.ipv4.conf.bond0/20.arp_ignore=1`"),
        ("reverse path", {"rp_filter": 1}, "`sysctl net.ipv4.conf.bond0/20.rp_filter=2`"),
    ],
)
def test_sysctl_remedy_for_a_vlan_uses_a_slash(
    check: str, settings: dict[str, int], remedy: str
) -> None:
    """sysctl(8) writes a dot in an interface name as a slash."""
    vlan = network(
        links=(link("bond0.20", "10.0.0.12/24", settings=settings), link(RING2, "10.1.0.12/24")),
        vips=(VipInterface(address="10.0.0.100/24", interface="bond0.20"),),
        sources={**OWN_SUBNET, UNROUTED_ADDRESS: "10.1.0.12"},
    )
    assert any(remedy in item.remedy for item in found({"network": vlan}, check))
