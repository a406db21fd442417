"""The migration guide moves a running Pacemaker cluster to hamgr, and back.

The cluster has one group with a VIP, an OCF service and a unit, and an IPMI device for each node.
"""

import re
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import combinations, pairwise
from pathlib import Path

import pytest

from tests.integration.install import application, bmc, guide
from tests.integration.install.cluster import APPLICATION_UNIT, VIP, Cluster, install_package
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, Site, fresh_nodes, wait_for

pytestmark = pytest.mark.nightly

PAGE = "migrate-from-pacemaker.md"
PACKAGES = ("corosync", "pacemaker", "pacemaker-cli-utils", "pcs", "resource-agents", *bmc.PACKAGES)
WORKER_ACTIVITY = "/var/log/worker"
WORKER = f"""#!/usr/bin/python3 -IS
import time
with open("{WORKER_ACTIVITY}", "a", buffering=1) as record:
    while True:
        print(time.monotonic(), file=record)
        time.sleep(0.05)
"""
RESTART_S = 0.5
"""A service that records no activity for longer than this is taken to have stopped."""
CLUSTER = """
pcs host auth n1 n2 n3 -u hacluster -p {password}
pcs cluster setup crm n1 addr=10.0.0.11 n2 addr=10.0.0.12 n3 addr=10.0.0.13 \
    totem token=10000 --enable --start --wait=170
pcs cluster cib draft.xml
"""
DEVICE = """
pcs -f draft.xml stonith create ipmi-{node} fence_ipmilan ip={address} ipport={port} \
    username={user} password={password} lanplus=1 cipher=3 pcmk_host_list={node}
"""
RESOURCES = f"""
pcs -f draft.xml resource create vip ocf:heartbeat:IPaddr2 ip={VIP} cidr_netmask=24 --group crm
pcs -f draft.xml resource create worker ocf:heartbeat:anything binfile=/usr/local/bin/worker \
    user=worker pidfile=/run/worker/pid --group crm
pcs -f draft.xml resource create app systemd:app \
    meta migration-threshold=3 failure-timeout=10m --group crm
pcs -f draft.xml constraint location crm prefers n2=100
pcs -f draft.xml resource defaults update resource-stickiness=200
pcs cluster cib-push draft.xml --config
"""
STOP_WITHIN = 'stop_within = "15s"'
INSTALL_DROP_IN = """
install -D -m 0644 /usr/share/hamgr/hamgr.hooks.conf /etc/systemd/system/hamgr.service.d/hooks.conf
systemctl daemon-reload
"""
EXIT_CANNOT_BE_APPLIED = 2
DOCTOR_FOUND_NO_FAULT = (0, 1)


def prepare_for_pacemaker(node: Node, password: str) -> None:
    node.write("/usr/local/lib/application.py", Path(application.__file__).read_text())
    node.write("/etc/systemd/system/app.service", APPLICATION_UNIT)
    node.write("/usr/local/bin/worker", WORKER, 0o755)
    node.run(f"useradd --create-home worker; install -o worker /dev/null {WORKER_ACTIVITY}")
    # Debian's package starts a cluster of one node.
    node.run(f"pcs cluster destroy; echo hacluster:{password} | chpasswd; systemctl start pcsd")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Nodes on which Pacemaker runs the group on n2, and hamgr is not installed."""
    password = secrets.token_hex(8)
    with fresh_nodes(packages=PACKAGES) as site, ExitStack() as controllers:
        try:
            site.each(lambda node: prepare_for_pacemaker(node, password))
            script = CLUSTER.format(password=password)
            for node in site.nodes:
                controllers.enter_context(bmc.management_controller(site, node, password))
                script += DEVICE.format(
                    node=node.name,
                    address=CLIENT_ADDRESS,
                    port=bmc.port(node),
                    user=bmc.USER,
                    password=password,
                )
            site["n1"].run(script + RESOURCES, 400)
            Cluster(site).wait_served_by(site["n2"])
            yield Cluster(site)
        finally:
            for node in site.nodes:
                log = node.journal("-n", "150", "-t", "hamgr", "-t", "pacemaker-controld")
                print(log)  # noqa: T201 - shown for a failed test


@contextmanager
def outage(cluster: Cluster, name: str) -> Iterator[None]:
    """Print the longest time for which a client gets no answer while the block runs."""
    answers = [time.monotonic()]
    done = threading.Event()

    def request() -> None:
        while not done.wait(0.1):
            with suppress(OSError), cluster.connect() as connection:
                connection.sendall(b"?")
                if connection.recv(64):
                    answers.append(time.monotonic())

    client = threading.Thread(target=request)
    client.start()
    try:
        yield
    finally:
        done.set()
        client.join()
    longest_s = max(later - earlier for earlier, later in pairwise([*answers, time.monotonic()]))
    print(f"outage of {name}: {longest_s:.1f} s")  # noqa: T201


def periods(node: Node, record: str) -> list[tuple[float, float]]:
    """Return the first and last time of each period in which a service ran on a node."""
    found: list[tuple[float, float]] = []
    for at in map(float, node.read(record).split("\n")[:-1]):
        start = found.pop()[0] if found and at - found[-1][1] < RESTART_S else at
        found.append((start, at))
    return found


def wait_running_on(cluster: Cluster, holder: Node) -> None:
    """Wait until the holder runs both services. Fail if one has ever run on two nodes."""
    cluster.wait_served_by(holder)
    now = time.monotonic()
    wait_for(lambda: any(end > now for _, end in periods(holder, WORKER_ACTIVITY)), "the worker")
    for record in (application.ACTIVITY, WORKER_ACTIVITY):
        for a, b in combinations(cluster.site.nodes, 2):
            others = periods(b, record)
            for start, end in periods(a, record):
                overlaps = [other for other in others if other[0] < end and start < other[1]]
                assert not overlaps, f"{a} and {b} wrote {record} at the same time"


def import_configuration(n1: Node) -> None:
    for command in guide.section(PAGE, "1. Import the configuration"):
        n1.run(command.text.replace(">imported.toml", "--timing virtual-machine >imported.toml"))
    text, edits = re.subn(r"(?m)^# stop_within = .*", STOP_WITHIN, n1.read("imported.toml"))
    assert edits == 1
    n1.write("imported.toml", text)
    n1.run("hamgr config check --before-init imported.toml")


def prepare_nodes(site: Site) -> None:
    # The worker's resource agent switches users. Only the fence devices have secrets, and
    # `hamgr init` copies those.
    site.each(lambda node: node.run(INSTALL_DROP_IN))
    *start, preview = guide.section(PAGE, "2. Prepare the nodes")
    for command in start:
        site["n1"].run(command.text)
    result = site["n1"].attempt(preview.text)
    assert result.returncode == EXIT_CANNOT_BE_APPLIED, "the test must find Pacemaker's VIP"


def take_over(cluster: Cluster) -> None:
    site = cluster.site
    with outage(cluster, "the takeover"):
        for command in guide.section(PAGE, "3. Switch to hamgr"):
            site["n1"].run(command.text)
        wait_running_on(cluster, site["n2"])
    for result in site.each(lambda node: node.attempt("hamgr doctor")):
        assert result.returncode in DOCTOR_FOUND_NO_FAULT, result.stdout
    site.each(lambda node: cluster.others(node)[0].run(f"hamgr fence {node.name} --test"))
    cluster.wait_healthy()


def cut_power_of_holder(cluster: Cluster) -> None:
    with outage(cluster, "the holder's power cut"), cluster.failover() as old:
        old.power_off()
    wait_running_on(cluster, cluster.holder())
    wait_for(lambda: old.is_on, "the fence device to restore the power")
    old.wait_booted()
    cluster.wait_healthy()


def cut_power_of_all(cluster: Cluster) -> None:
    """Reboot all nodes, because Pacemaker would start its resources only with a majority."""
    site = cluster.site
    with outage(cluster, "the power cut of all nodes"):
        site.power_off()
        site.heal()
        wait_running_on(cluster, cluster.holder())
    cluster.wait_healthy()
    assert not [node for node in site.nodes if node.processes(r"sbin/(corosync|pacemakerd)")]


def return_to_pacemaker(cluster: Cluster) -> None:
    site, holder = cluster.site, cluster.holder()
    disable, *start, clean_up = guide.section(PAGE, "Return to Pacemaker")
    # After the power cut, a busy node can be healthy before pcsd listens. Wait for its start job.
    site.each(lambda node: node.run("systemctl start pcsd"))
    with outage(cluster, "the return to Pacemaker"):
        for node in (*cluster.others(holder), holder):
            node.run(disable.text)
        for command in start:
            site["n1"].run(command.text)
        wait_running_on(cluster, site["n2"])
    with cluster.uninterrupted_load():
        site.each(lambda node: node.run(clean_up.text))
        site["n3"].reboot()
    assert not site["n3"].run("systemctl list-units --no-legend 'hamgr*'")


@pytest.mark.timeout(1500)
def test_running_cluster_is_taken_over_fails_over_and_returns(cluster):
    with cluster.uninterrupted_load():
        cluster.site.each(install_package)
        import_configuration(cluster.site["n1"])
        prepare_nodes(cluster.site)
    with cluster.single_holder():
        take_over(cluster)
        cut_power_of_holder(cluster)
        cut_power_of_all(cluster)
        return_to_pacemaker(cluster)
