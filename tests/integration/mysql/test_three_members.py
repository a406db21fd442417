"""Tests the sample "etc/examples/mysql.toml" on three nodes."""

import signal
import socket
import ssl
from contextlib import suppress

import pytest

from tests.integration.install.nodes import wait_for
from tests.integration.mysql.vendor import StandaloneMysql
from tests.integration.security.impostor import obtains_login
from tests.support.databases.adoption import succeeds
from tests.support.databases.three_members import ThreeMembers, adopted

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def cluster():
    yield from adopted(StandaloneMysql)


class TestThreeMembers(ThreeMembers):
    def test_members_do_not_log_in_to_an_impostor_with_a_former_key(self, cluster: StandaloneMysql):
        def authorities():
            files = (node.read(f"{directory}/ca.pem") for node in cluster.nodes)
            return {text.count("BEGIN CERTIFICATE") for text in files}

        def listen():
            victim.signal(victim.processes(cluster.server_pattern), signal.SIGKILL)
            with cluster.on(victim), suppress(OSError):
                return socket.create_server((victim.address, cluster.product.port))

        def is_refused_by_tls():
            # The balancer and hamgr's probes also connect, and close without a word.
            with listener.accept()[0] as peer, suppress(ConnectionError):
                try:
                    assert not obtains_login(peer, context)
                except ssl.SSLError as error:
                    return "ALERT" in str(error)

        victim, context = cluster.replicas()[0], ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        directory, servers = f"{cluster.data_volume}/.hamgr-tls", cluster.server_pids()
        context.load_cert_chain(victim.file(f"{directory}/member.pem"))
        cluster.rotate_key()
        wait_for(lambda: authorities() == {1}, "the removal of the old authority")
        cluster.wait_written()
        assert cluster.server_pids() == servers
        with wait_for(listen, "the port") as listener:
            listener.settimeout(60)
            wait_for(is_refused_by_tls, "a member's connection")
            for _ in range(5):
                with listener.accept()[0] as peer, suppress(ConnectionError):
                    assert not obtains_login(peer, None)

    def test_setting_that_a_failover_would_change_is_reported(self, cluster: StandaloneMysql):
        replica = cluster.replicas()[0]
        cluster.sql(replica, "SET GLOBAL sql_mode = 'ANSI'")
        try:
            wait_for(lambda: "sql_mode" in replica.attempt("hamgr status -v").stdout, "the report")
        finally:
            cluster.sql(replica, "SET GLOBAL sql_mode = DEFAULT")

    def test_member_with_a_damaged_relay_log_rejoins(self, cluster: StandaloneMysql):
        replica = cluster.replicas()[0]
        replica.flush()
        replica.power_off()
        newest = max(replica.file(cluster.data_volume).glob("*-group_replication_applier.0*"))
        newest.write_bytes(bytes(newest.stat().st_size))

    def test_member_that_returns_after_an_accepted_loss_reports_its_transactions(
        self, cluster: StandaloneMysql
    ):
        former, others = cluster.primary(), cluster.replicas()
        # The clients' rows must survive, so they must not write while the group has one member.
        for writer in cluster.writers():
            writer.pause()
        cluster.sql(former, "CREATE DATABASE barrier")
        wait_for(
            lambda: all(cluster.sql(node, "SHOW DATABASES LIKE 'barrier'") for node in others),
            "the replicas to catch up",
        )
        former.run("hamgr maintenance on --group crm --yes")
        for node in others:
            cluster.sql(node, "STOP GROUP_REPLICATION")
        cluster.sql(former, "CREATE DATABASE lost")
        former.power_off()
        succeeds(others[0], "hamgr maintenance off --group crm --holder-is-down --yes")

        newest = cluster.site[wait_for(lambda: cluster.summary(others[0])["newest"], "the refusal")]
        wait_for(lambda: cluster.summary(newest)["obstacle"], "the refusal")
        # Until both members have settled, the command can refuse, and ask to be repeated.
        succeeds(newest, f"hamgr database accept-loss crm {newest} --yes")
        for writer in cluster.writers():
            writer.resume()
        cluster.primary(other_than=former)
        former.power_on()
        wait_for(lambda: "reinit" in cluster.member(former).get("problem", ""), "the report")
        assert cluster.sql(former, "SHOW DATABASES LIKE 'lost'")
        newest.run(f"hamgr database reinit crm {former} --yes")
