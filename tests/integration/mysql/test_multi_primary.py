"""Tests a group in which every member accepts writes, with TLS and behind a balancer."""

import time

import pytest

from tests.integration.drills.crm_site import PACKAGES
from tests.integration.install.cluster import VIP, problem_codes
from tests.integration.install.nodes import wait_for
from tests.soak.database import running
from tests.soak.self_electing import DATA, Mysql
from tests.support.databases.adoption import BALANCER
from tests.support.databases.mysql import as_root

pytestmark = pytest.mark.nightly


class MultiPrimary(Mysql):
    packages = PACKAGES  # This image has HAProxy.

    def prepare_site(self) -> None:
        self.site.each(lambda node: node.run("systemctl disable --now postgresql"))
        self.issue_certificates()

    def configuration(self) -> str:
        group = super().configuration().replace(f'vips = ["{VIP}/24"]', 'mode = "clone"')
        group = group.replace("promotable = true", "multi_primary = true") + self.tls_keys()
        balancer = BALANCER.format(port=self.product.port).replace(', role = "primary"', "")
        return group + balancer.replace("10.0.0.101", VIP)


def wait_written(*writers):
    now = time.monotonic_ns()
    wait_for(lambda: all(writer.has_written_since(now) for writer in writers), "the commits")


@pytest.mark.timeout(1200)
def test_all_members_write_and_one_with_an_errant_transaction_stays_outside():
    with running(MultiPrimary) as cluster:
        writers = [cluster.write(node.address, 3) for node in cluster.nodes]
        wait_written(*writers)
        commits = [commit for writer in writers for commit in writer.commits()]
        wait_for(lambda: not any(cluster.missing(n, commits) for n in cluster.nodes), "the rows")

        first, _, third = cluster.nodes
        first.run("hamgr maintenance on --yes")
        errant = ("STOP GROUP_REPLICATION", "SET GLOBAL super_read_only = 0", "CREATE DATABASE own")
        as_root(third.file(DATA), *errant)
        first.run("hamgr maintenance off --yes")
        wait_for(lambda: "reinit" in cluster.member(third).get("problem", ""), "the report")
        assert cluster.member(third)["state"] == "waiting" and problem_codes(first)
        assert as_root(third.file(DATA), "SELECT @@super_read_only") == [(1,)]
        assert as_root(third.file(DATA), "SHOW DATABASES LIKE 'own'")
        # A client that the balancer sends to the read-only member would wait there.
        wait_written(*(cluster.write(f"{VIP}:5000", 3) for _ in cluster.nodes))
