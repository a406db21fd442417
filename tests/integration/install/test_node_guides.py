"""The guides for replacing a node and renewing certificates, and the variations of `hamgr init`."""

import json
import shutil
from collections.abc import Iterable, Iterator
from datetime import timedelta

import pytest
import tomlkit

from hamgr.adapters import certificates
from hamgr.admin.doctor.registry import CHECKS, name_of
from hamgr.admin.provision import files, zookeeper
from tests.integration.install import guide
from tests.integration.install.cluster import VIP, Cluster, status
from tests.integration.install.nodes import Node, Site, fresh_nodes, wait_for
from tests.lab import secure_zookeeper
from tests.lab.netns import run
from tests.support.zookeeper import ensemble

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

INSTALL, RENEW, REPLACE = "install.md", "secrets.md", "change-nodes.md"
CREATE, JOIN = "2. Create the cluster", "3. Join the other nodes"
ABOUT_OWN_FILES = {
    "configuration",
    "configuration in use",
    "key file",
    "key in use",
    "servers",
    "access control",
    "server certificates",
    "session",
    "deadman",
    "units enabled",
    "nonlocal bind",
}


@pytest.fixture(scope="module")
def prepared() -> Iterator[Site]:
    with fresh_nodes() as site:
        (install,) = guide.section(INSTALL, "1. Install the package")
        download = "apt-get update -qq; apt-get download hamgr"
        site.each(lambda node: node.run(f"{download}; {install.text}"))
        yield site


@pytest.fixture
def site(prepared: Site) -> Iterator[Site]:
    """Nodes that have the package, and belong to no cluster."""
    with Cluster(prepared).single_holder():
        yield prepared
    print(Cluster(prepared).journals())  # noqa: T201 - pytest shows this only for a failed test
    prepared.heal()
    follow(prepared, guide.section(INSTALL, "Start over"))


def follow(site: Site, commands: Iterable[guide.Command]) -> None:
    """Run each command on one node after the other."""
    for command in commands:
        if command.text == "hamgr status":  # The reader repeats it until it is healthy.
            Cluster(site).wait_healthy()
        else:
            for name in command.nodes:
                site[name].run(command.text)


def create(site: Site, variation: str = CREATE) -> None:
    """Follow the installation guide, with the `hamgr init` command of a variation if given."""
    init, copies = guide.section(INSTALL, variation)[0], guide.section(INSTALL, CREATE)[1:]
    follow(site, [init, *copies, *guide.section(INSTALL, JOIN)])
    Cluster(site).wait_healthy()


def vip_owners(site: Site) -> list[str]:
    return [node.name for node in site.nodes if node.has_address(VIP)]


def placement(node: Node) -> tuple[str, int]:
    """Return the group's holder and epoch. The epoch changes whenever the group restarts."""
    (group,) = status(node)["groups"]
    return group["holder"], group["epoch"]


def complaints(node: Node) -> list[tuple[str, str]]:
    findings = json.loads(node.attempt("hamgr doctor --json").stdout)["findings"]
    assert ABOUT_OWN_FILES.issubset(map(name_of, CHECKS)) and findings
    return [
        (finding["check"], finding["what"])
        for finding in findings
        if finding["check"] in ABOUT_OWN_FILES and finding["severity"] != "ok"
    ]


def wait_for_servers(node: Node, down: int = 0) -> None:
    """Wait until all ZooKeeper servers but `down` serve. An election takes a few seconds."""
    wait_for(
        lambda: [check for check, _ in complaints(node)].count("servers") == down,
        "the ZooKeeper servers",
    )


def switch_over(site: Site, target: str) -> None:
    """Move the group, which needs a working ensemble."""
    site["n3"].run(f"hamgr switchover crm --to {target} --yes")
    wait_for(lambda: vip_owners(site) == [target], f"the VIP on {target}")
    Cluster(site).wait_healthy()


def expire_certificate(node: Node) -> None:
    """Make the node and its server use a certificate that expired yesterday."""
    issuer = certificates.KeyPair(node.read(files.CA_KEY), node.read(files.CA_CERTIFICATE))
    expired = certificates.issue(issuer, node.name, [node.address], timedelta(days=-1))
    node.write(files.NODE_IDENTITY, expired.combined, files.PRIVATE)
    node.run(f"systemctl restart {zookeeper.UNIT}")


def test_certificates_are_renewed_without_moving_the_group(site: Site) -> None:
    create(site)
    site.each(wait_for_servers)
    assert site.each(complaints) == [[], [], []]
    n1, n2, n3 = site.nodes
    before = placement(n1)
    n2.run("hamgr certificate renew --days 29")
    assert "certificate_expiring" in {problem["code"] for problem in status(n2)["problems"]}
    assert "configuration" in dict(complaints(n2))
    assert "server certificates" in dict(complaints(n1))

    identities = [node.read(files.NODE_IDENTITY) for node in site.nodes]
    n3.run(f"systemctl stop {zookeeper.UNIT}")
    wait_for_servers(n1, down=1)
    assert n1.attempt("hamgr certificate renew").returncode == 1, "it would end the quorum"
    assert n1.read(files.NODE_IDENTITY) == identities[0]
    n3.run("hamgr certificate renew")

    follow(site, guide.section(RENEW, "Renew the nodes' certificates"))
    assert not set(identities) & {node.read(files.NODE_IDENTITY) for node in site.nodes}
    Cluster(site).wait_healthy()
    assert site.each(complaints) == [[], [], []]
    assert placement(n1) == before


def test_node_with_the_state_of_an_earlier_cluster_must_start_over(site: Site) -> None:
    create(site)
    n3, start_over = site["n3"], guide.section(INSTALL, "Start over")
    n3.run("systemctl stop hamgr; cp -a /var/lib/hamgr earlier")
    follow(site, start_over)
    n3.run("mv earlier /var/lib/hamgr")
    follow(site, guide.section(INSTALL, CREATE))
    assert n3.attempt("hamgr join hamgr.bundle").returncode == 1
    assert n3.read(files.CONFIG) == ""
    for command in start_over:
        n3.run(command.text)
    follow(site, guide.section(INSTALL, JOIN))
    switch_over(site, "n3")


def test_a_cluster_recovers_from_expired_certificates(site: Site) -> None:
    create(site)
    before = placement(site["n1"])
    site.each(expire_certificate)
    wait_for(lambda: status(site["n1"])["health"] != "healthy", "the loss of ZooKeeper")
    assert vip_owners(site) == [before[0]]
    statuses = [node.attempt("hamgr certificate renew").returncode for node in site.nodes]
    assert statuses[0] == 3 and set(statuses) <= {0, 3}
    Cluster(site).wait_healthy()
    assert placement(site["n1"]) == before


def test_the_first_node_is_replaced_while_the_group_runs(site: Site) -> None:
    create(site)
    old, survivor = site["n1"], site["n2"]
    if placement(old)[0] != "n1":
        switch_over(site, "n1")
    follow(site, guide.section(REPLACE, "Replace a node")[:1])
    wait_for(lambda: vip_owners(site) in (["n2"], ["n3"]), "the handover")
    before = placement(survivor)
    old.run("apt-get purge -y hamgr; rm -rf /etc/hamgr /var/lib/{,private/}hamgr* hamgr.bundle")
    old.reboot()
    old.run("apt-get install -y hamgr")
    follow(site, guide.section(REPLACE, "Replace a node while ZooKeeper has no quorum"))
    survivor.run("hamgr resume n1")
    Cluster(site).wait_healthy()
    wait_for_servers(old)
    assert placement(survivor) == before and complaints(old) == []
    # The ensemble now depends on the new server.
    site["n3"].run(f"systemctl stop {zookeeper.UNIT}")
    wait_for(
        lambda: (
            [problem["code"] for problem in status(old)["problems"]] == ["zookeeper_server_stopped"]
        ),
        "the stopped server is the only problem",
    )
    wait_for_servers(old, down=1)
    wait_for(lambda: not old.attempt("hamgr switchover crm --to n1 --yes").returncode, "the move")
    wait_for(lambda: vip_owners(site) == ["n1"], "the VIP on n1")


def test_two_nodes_and_a_witness_survive_a_power_cut(site: Site) -> None:
    create(site, "Two nodes and a witness")
    holder, _ = placement(site["n3"])
    (other,) = {"n1", "n2"} - {holder}
    site[holder].power_off()
    wait_for(lambda: vip_owners(site) == [other], "the failover")
    site.heal()
    Cluster(site).wait_healthy()
    assert vip_owners(site) == [other]
    assert site["n3"].attempt("hamgr switchover crm --to n3 --yes").returncode != 0


def test_a_prepared_file_with_long_host_names_is_installed_twice(site: Site) -> None:
    names = {node: f"{node.name.upper()}.{'x' * 52}.internal" for node in site.nodes}
    text = tomlkit.dumps(
        {
            "cluster": {"name": "crm"},
            "heartbeat": {"interval": "500ms"},
            "node": {name: {"addresses": [node.address]} for node, name in names.items()},
            "group": {"crm": {"nodes": [*names.values()][1:], "vips": [f"{VIP}/24"]}},
        }
    )
    site["n1"].run(f"cat >crm.toml <<END\n{text}END")

    def processes(node: Node) -> str:
        return node.run(f"systemctl show -p InvocationID hamgr.service {zookeeper.UNIT}")

    create(site, "A prepared configuration file")
    before = site.each(processes)
    create(site, "A prepared configuration file")
    assert site.each(processes) == before and vip_owners(site) in (["n2"], ["n3"])


def test_an_existing_ensemble_holds_the_records_below_the_chroot(site: Site) -> None:
    addresses = [f"10.0.0.{host}" for host in (21, 22, 23)]
    for address in addresses:
        run("ip", "-n", site.switch, "address", "replace", f"{address}/24", "dev", "br0")
    with ensemble(3, 1000, secure=True, machines=[(a, site.switch) for a in addresses]) as servers:
        secrets, home = servers[0].secrets, site["n1"].root / "root"
        assert secrets is not None
        for name in ("ca.pem", "client.pem", "client.key"):
            shutil.copy(secrets / name, home)
        shutil.copy(secrets / secure_zookeeper.PASSWORD, home / "password")
        init = guide.section(INSTALL, "An existing ZooKeeper ensemble")[0].text
        assert (
            site["n1"]
            .attempt(f"umask 077; echo guess >wrong; {init} --zookeeper-password-file wrong")
            .returncode
            == 1
        )
        assert site["n1"].read(files.CONFIG) == ""
        create(site, "An existing ZooKeeper ensemble")
        assert site.each(lambda node: node.run("ss -Hltn | grep -c ':2281' || true")) == ["0\n"] * 3
        switch_over(site, "n2" if placement(site["n1"])[0] != "n2" else "n1")
        assert complaints(site["n2"]) == []
        sessions = servers[0].ephemerals()
        assert sessions and all(path.startswith("/teams/crm/hamgr/crm/") for path in sessions)
        follow(site, guide.section(INSTALL, "Start over"))
        assert site["n1"].attempt(init).returncode == 1, "the ensemble still holds a cluster crm"
