"""The operations and faults that MySQL and MongoDB pass on three installed nodes.

The shared cluster begins as a standalone server. `adoption.AdoptedMembers` has the disk faults.
"""

import signal
from collections.abc import Iterator

import pytest

from tests.integration.install.cluster import VIP
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql.writer import by_former_primaries
from tests.soak.database import running
from tests.soak.self_electing import SelfElecting
from tests.support.databases.adoption import FILE, Adopted, adopt_behind_balancer


class Standalone(Adopted, SelfElecting):
    """Only n1 has a server. Its client knows one address, which becomes the VIP."""

    def client_addresses(self) -> list[str]:
        self.nodes[0].run(f"ip address add {VIP}/24 dev eth0")
        return [VIP]

    def primary(self, other_than: Node | None = None) -> Node:
        """Wait until the primary has the VIP, and the clients have written."""

        def find() -> Node | None:
            holder = self.holder(other_than=other_than)
            return holder if self.member(holder).get("state") == "primary" else None

        primary = wait_for(find, "the VIP to follow the primary")
        self.wait_written()
        return primary

    def replicas(self) -> list[Node]:
        return self.others(self.holder())

    def change(self, old: str, new: str) -> None:
        """Apply a replacement in the configuration."""
        node = self.holder()
        assert old in node.read(FILE)
        node.write("/etc/hamgr/new.toml", node.read(FILE).replace(old, new), 0o600)
        node.run("hamgr config apply /etc/hamgr/new.toml --yes --overwrite --no-rollback")

    def assert_recovered(self) -> None:
        super().assert_recovered()
        assert not by_former_primaries(self.commits())
        self.wait_online()


def adopted(kind: type[Standalone]) -> Iterator[Standalone]:
    """Yield a cluster that has adopted its server, and survived a power cut of all nodes."""
    with running(kind) as cluster:
        cluster.nodes[0].run(f"ip address del {VIP}/24 dev eth0")
        adopt_behind_balancer(cluster, cluster.product.port)
        cluster.assert_recovered()
        # The first node would bootstrap if all had the same transactions.
        cluster.nodes[0].power_off()
        cluster.primary(other_than=cluster.nodes[0])
        cluster.assert_survives_power_cut()
        yield cluster


@pytest.mark.timeout(1800)
class ThreeMembers:
    """The module of a subclass provides the fixture `cluster`."""

    @pytest.fixture(autouse=True)
    def _recovers(self, cluster: Standalone) -> Iterator[None]:
        with cluster.recovering():
            yield

    def test_switchover_moves_the_primary_to_the_named_node(self, cluster: Standalone) -> None:
        target = cluster.replicas()[-1]
        target.run(f"hamgr switchover crm --to {target} --yes")
        assert cluster.primary() == target

    def test_lost_lease_moves_the_primary_without_stopping_it(self, cluster: Standalone) -> None:
        former, servers = cluster.primary(), cluster.server_pids()
        agents = former.processes("hamgr agent --config ")
        former.signal(agents, signal.SIGSTOP)
        try:
            cluster.holder(other_than=former)
        finally:
            former.signal(agents, signal.SIGCONT)
        cluster.primary(other_than=former)
        assert cluster.server_pids() == servers

    def test_standby_moves_the_primary_and_stops_the_member(self, cluster: Standalone) -> None:
        former = cluster.primary()
        try:
            former.run(f"hamgr standby {former} --yes")
            cluster.primary(other_than=former)
            wait_for(lambda: not former.processes(cluster.server_pattern), "the stop")
        finally:
            former.run(f"hamgr resume {former} --yes")

    def test_killed_primary_is_restarted_and_rejoins(self, cluster: Standalone) -> None:
        former = cluster.primary()
        former.signal(former.processes(cluster.server_pattern), signal.SIGKILL)
        wait_for(lambda: cluster.member(former).get("state") != "primary", "the crash")

    def test_reinit_keeps_the_old_data(self, cluster: Standalone) -> None:
        replica = cluster.replicas()[0]
        cluster.primary().run(f"hamgr database reinit crm {replica} --yes")
        replica.run(f"ls {cluster.data_volume}/.hamgr-kept-*/{cluster.product.lock_file}")
        commits = cluster.commits()
        wait_for(lambda: not cluster.missing(replica, commits), "the copy")

    def test_database_is_created_again_only_after_an_accepted_loss(
        self, cluster: Standalone
    ) -> None:
        cluster.site.power_off()
        for writer in cluster.writers():
            writer.stop()
        cluster.site.each(cluster.erase_data)
        cluster.site.heal()
        wait_for(lambda: cluster.summary(cluster.nodes[1]).get("all_compared"), "the comparison")
        cluster.assert_waits_for_operator(cluster.nodes)
        cluster.nodes[0].run("hamgr database accept-loss crm n2 --yes")
        cluster.wait_replicating()
        cluster.create_schema(cluster.holder())
        cluster.clients = [[cluster.write()]]
