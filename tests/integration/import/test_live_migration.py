"""The migration guide moves the VIP of a running Keepalived pair to hamgr."""

import re
import signal
import subprocess
from itertools import pairwise
from tempfile import TemporaryFile

import pytest

from tests.integration.install import guide
from tests.integration.install.cluster import VIP, Cluster, install_package, status
from tests.integration.install.images import ROOT
from tests.integration.install.nodes import fresh_nodes, wait_for

pytestmark = pytest.mark.nightly


PAGE = "migrate-from-keepalived.md"
OUTAGE_MAX_S = 1.0
NOTIFY = '#!/bin/sh\necho "$@" >>/var/log/notify\n'


def start_keepalived(node):
    """Run the guide's example. It tracks a process, for which the test application stands in."""
    example = re.findall(
        r"^```text\n(.*?)^```", (ROOT / "docs/how-to" / PAGE).read_text(), re.M | re.S
    )
    node.write(
        "/etc/keepalived/keepalived.conf", example[0].replace("-x haproxy", "-f application")
    )
    node.write("/usr/local/bin/notify", NOTIFY, 0o755)
    node.run("systemctl start app; systemctl enable keepalived; systemctl restart keepalived")


def follow_guide(site):
    n1 = site["n1"]
    for command in guide.commands(PAGE):
        if command.text == "hamgr status":
            wait_for(
                lambda: [node["state"] for node in status(n1)["nodes"]] == ["online"] * 3,
                "three online nodes",
            )
        else:
            nodes = [site[name] for name in command.nodes]
            site.each(lambda node: node.run(command.text), nodes)  # noqa: B023


@pytest.mark.timeout(900)
def test_running_pair_is_migrated_without_losing_the_vip():
    with fresh_nodes(packages=["keepalived"]) as site, TemporaryFile("w+") as replies:
        cluster, n1, n2 = Cluster(site), site["n1"], site["n2"]
        site.each(install_package)
        start_keepalived(n1)
        assert cluster.holder() == n1
        start_keepalived(n2)
        cluster.wait_served_by(n1)
        command = site.client_command("ping", "-D", "-n", "-i", "0.02", VIP)
        with subprocess.Popen(command, stdout=replies) as ping:
            try:
                with cluster.uninterrupted_load():
                    follow_guide(site)
                    cluster.wait_healthy()
            finally:
                ping.send_signal(signal.SIGINT)
                print(cluster.journals())  # noqa: T201 - shown for a failed test
        replies.seek(0)
        times = [*map(float, re.findall(r"^\[([\d.]+)\] \d+ bytes from", replies.read(), re.M))]
        outage_s = max(later - earlier for earlier, later in pairwise(times))
        print(f"longest pause between {len(times)} replies: {outage_s:.3f} s")  # noqa: T201
        assert outage_s < OUTAGE_MAX_S

        with cluster.single_holder():
            n1.run("hamgr switchover web --yes")
            cluster.wait_served_by(n2)
        assert not n1.has_address(VIP)
        assert n1.read("/var/log/notify").splitlines()[-1] == "INSTANCE web BACKUP 150"
        wait_for(
            lambda: "INSTANCE web MASTER 150" in n2.read("/var/log/notify"), "the notification"
        )
