"""Database members verify each other, in a new cluster and after a rolling upgrade."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.integration.install import images
from tests.integration.install.nodes import Node, wait_for
from tests.integration.security.database_members import (
    assert_impostor_is_refused,
    impostor_on_primary,
    install,
    wait_replicating,
)
from tests.soak.database import GROUP, Database, running
from tests.soak.postgresql import Postgresql
from tests.soak.self_electing import DATA, Mongodb, Mysql

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]


class MixedPostgresql(Postgresql):
    """n2 has its own certificate from Debian's package. The others have TLS turned off."""

    def prepare(self, node: Node) -> None:
        super().prepare(node)
        if node.name != "n2":
            node.run("cd /etc/postgresql/*/main; echo 'ssl = off' > conf.d/tls.conf")


KINDS = pytest.mark.parametrize("kind", [MixedPostgresql, Mysql, Mongodb], ids=lambda k: k.driver)


@contextmanager
def client(database: Database) -> Iterator[None]:
    """Write during and after the block. Every member must get every commit."""
    wait_replicating(database)
    writer = database.write(per_second=3)
    wait_for(writer.commits, "the first commit")
    yield
    wait_replicating(database)
    ended = time.monotonic_ns()
    wait_for(lambda: writer.has_written_since(ended), "a new commit")
    writer.stop()
    commits = writer.commits()
    wait_for(lambda: not any(database.missing(n, commits) for n in database.nodes), "all commits")


def assert_zookeeper_distrusts_members(database: Database) -> None:
    node = database.nodes[0]
    [file] = node.attempt(f"find {DATA}/.hamgr* /run/postgresql -name member.pem").stdout.split()
    verify = "openssl verify -CAfile /etc/hamgr/tls/ca.pem"
    node.run(f"{verify} /etc/hamgr/tls/node.pem")
    assert "issuer" in node.attempt(f"{verify} {file}").stderr


@KINDS
def test_new_cluster_refuses_an_impostor_after_a_key_rotation(kind: type[Database]) -> None:
    with running(kind) as database, client(database):
        assert_zookeeper_distrusts_members(database)
        database.rotate_key()
        wait_replicating(database)
        assert_impostor_is_refused(database)
        wait_replicating(database)
        if isinstance(database, Postgresql):
            assert "snakeoil" in database.sql(database.nodes[1], "SHOW ssl_cert_file")[0]
            with impostor_on_primary(database) as node:
                node.attempt(f"timeout 20 hamgr switchover {GROUP} --yes")
                database.holder(other_than=node)


@pytest.mark.parametrize("kind", [Mysql, Mongodb], ids=lambda kind: kind.driver)
def test_rolling_upgrade(kind: type[Database]) -> None:
    """Follow docs/how-to/upgrade.md. The suite `operations` does so for PostgreSQL."""
    new = images.build_package("+upgrade")
    with running(kind) as database, client(database):
        primary = database.holder()

        def servers() -> list[object]:
            return [node.processes(database.server_pattern) for node in database.nodes]

        before = servers()
        primary.run("hamgr maintenance on --yes")
        database.site.each(lambda node: install(node, new))
        for node in (*database.others(primary), primary):
            node.run("systemctl restart hamgr")
            wait_for(lambda: database.member(node).get("state"), "the new worker")  # noqa: B023
        database.wait_online()
        primary.run("hamgr maintenance off")
        wait_replicating(database)
        assert (servers(), database.holder()) == (before, primary)
        assert_impostor_is_refused(database)
