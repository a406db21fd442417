"""Facts of a healthy node (n2 of tests.unit.status.cluster), with helpers that vary them."""

from typing import Any

from msgspec.structs import replace

from hamgr.admin.doctor.facts import (
    AgentUnit,
    Clock,
    ConfigFile,
    Disk,
    DriverChecks,
    EnsembleFacts,
    Facts,
    FenceDevice,
    KeyFile,
    Link,
    LocalNode,
    Managers,
    NetworkFacts,
    Platform,
    ServiceCheck,
    Units,
    VipInterface,
    WatchdogDevice,
    ZooKeeperServerFacts,
)
from hamgr.admin.doctor.finding import DoctorFinding
from hamgr.admin.doctor.network import UNROUTED_ADDRESS
from hamgr.admin.doctor.registry import examine
from hamgr.config.load import parse
from hamgr.control import AgentStatus
from hamgr.drivers.settings import Diagnosis
from tests.unit.config.files import GOOD, changed
from tests.unit.status import cluster

NET, RING2 = "eth0", "eth1"
SETTINGS = {"arp_ignore": 0, "arp_announce": 0, "arp_filter": 0, "rp_filter": 0, "disable_ipv6": 0}
SERVERS = ("10.0.0.11:2181", "10.0.0.12:2181", "10.0.0.13:2181")


def here(*changes: tuple[str, str], **access: Any) -> LocalNode:
    """Return node n2 with these replacements in its configuration file and in [zookeeper]."""
    config = parse(changed(*changes) if changes else GOOD).config
    assert config is not None
    secured = {"ca_file": "/ca.pem", "user": "hamgr", "set_acls": True, **access}
    config = replace(config, zookeeper=replace(config.zookeeper, **secured))
    return LocalNode(node="n2", config=config, digest=agent().process.config_digest)


def agent(**changes: Any) -> AgentStatus:
    """Return the status of an agent on n2 that reaches all nodes, with `changes` applied."""
    status = cluster.status(
        counters={
            "rings_last_minute": {
                f"heard.{node}.{ring}": 600 for node in ("n1", "n3") for ring in (0, 1)
            }
        }
    )
    process = replace(status.process, config="/etc/hamgr/hamgr.toml", state_dir="/var/lib/hamgr")
    return replace(status, process=process, **changes)


def process(**changes: Any) -> AgentStatus:
    """Return that agent status with `changes` applied to its process information."""
    return replace(agent(), process=replace(agent().process, **changes))


def link(name: str, *addresses: str, **changes: Any) -> Link:
    settings = {**SETTINGS, **changes.pop("settings", {})}
    return Link(
        **{"name": name, "mtu": 1500, "addresses": addresses, "settings": settings, **changes}
    )


def network(**changes: Any) -> NetworkFacts:
    """Return two rings on two interfaces, each in its own subnet."""
    links = (link("lo", "127.0.0.1/8"), link(NET, "10.0.0.12/24"), link(RING2, "10.1.0.12/24"))
    sources = {
        UNROUTED_ADDRESS: "10.0.0.12",
        **{f"10.{ring}.0.{host}": f"10.{ring}.0.12" for ring in (0, 1) for host in (11, 13)},
    }
    return replace(
        NetworkFacts(
            links=links,
            sources=sources,
            vips=(VipInterface(address="10.0.0.100/24", interface=NET),),
            settings={"ipv4.ip_nonlocal_bind": 1, "ipv6.ip_nonlocal_bind": 1},
        ),
        **changes,
    )


def shared(**settings: int) -> NetworkFacts:
    """Return two interfaces in one subnet, with these sysctl settings on the VIP's interface."""
    return network(
        links=(
            link(NET, "10.0.0.12/24", "10.0.0.100/32", settings=settings),
            link(RING2, "10.0.0.112/24"),
        )
    )


def server(name: str = SERVERS[0], mode: str = "follower", **changes: Any) -> ZooKeeperServerFacts:
    """Return a server that answers every four-letter command."""
    answers = {
        "srvr": {"Mode": mode, "Latency min/avg/max": "0/2.5/40", "Zookeeper version": "3.9.6-2"},
        "mntr": {
            "zk_cnt_fsynctime": "90",
            "zk_avg_fsynctime": "3.5",
            "zk_max_fsynctime": "61",
            "zk_cnt_sync_process_time": "90",
        },
        "conf": {"minSessionTimeout": "1000", "maxSessionTimeout": "10000"},
    }
    for command, values in changes.pop("answers", {}).items():
        answers[command] = {**answers[command], **values}
    return ZooKeeperServerFacts(**{"name": name, "answer_ms": 2.0, "answers": answers, **changes})


def ensemble(*servers: ZooKeeperServerFacts) -> EnsembleFacts:
    """Return an ensemble of three servers that begins with the given ones."""
    rest = (server(SERVERS[0], "leader"), server(SERVERS[1]), server(SERVERS[2]))
    return EnsembleFacts(servers=(*servers, *rest[len(servers) :]))


def service_check(**changes: Any) -> dict[str, Any]:
    check = ServiceCheck(group="crm", service="app", driver="hook", **changes)
    return {"drivers": DriverChecks(services=(check,))}


def diagnosis(*, is_error: bool) -> dict[str, Any]:
    problem = Diagnosis(
        ("crm", "app"), "start", "/srv/start does not exist", "install it", is_error
    )
    return service_check(diagnoses=(problem,))


def fence_devices(**changes: Any) -> tuple[FenceDevice, ...]:
    return (FenceDevice(name="ipmi-n1", agent="fence_ipmilan", **changes),)


def device(**changes: Any) -> dict[str, Any]:
    return {"fence_devices": fence_devices(**changes)}


def watchdog(**changes: Any) -> WatchdogDevice:
    """Return a hardware watchdog that the agent holds."""
    return replace(
        WatchdogDevice(
            device="/dev/watchdog",
            timeout_s=10,
            identity="iTCO_wdt",
            shortest_s=2,
            longest_s=613,
            is_running=True,
            holder="hamgr",
            holder_pid=77,
            ours=True,
        ),
        **changes,
    )


def facts(**changes: Any) -> Facts:
    """Return the healthy facts with some of them replaced."""
    own = changes.get("agent", agent())
    good = Facts(
        status=cluster.from_agent(own) if isinstance(own, AgentStatus) else own,
        config=ConfigFile(path="/etc/hamgr/hamgr.toml"),
        here=here(),
        agent=agent(),
        key=KeyFile(path="/etc/hamgr/cluster.key", keys=(cluster.KEY,)),
        network=network(),
        ensemble=ensemble(),
        clock=Clock(slew=0.00002, synchronised=True),
        managers=Managers(),
        platform=Platform(),
        **service_check(),
        fence_devices=fence_devices(),
        units=Units(enabled={"hamgr.service": "enabled"}),
        home=AgentUnit(unit="hamgr.service"),
        disk=Disk(path="/var/lib/hamgr", free=1 << 30),
        watchdog=watchdog(),
    )
    return replace(good, **changes)


def found(changes: dict[str, Any], check: str) -> list[DoctorFinding]:
    return [item for item in examine(facts(**changes)) if item.check == check]
