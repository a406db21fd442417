"""PostgreSQL with the operator's certificates at their default location, the data directory."""

import signal
from collections.abc import Iterator

import pytest

from hamgr.adapters import certificates
from tests.integration.install.nodes import Node, wait_for
from tests.soak.database import GROUP, running
from tests.soak.postgresql import Postgresql

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


def install_certificate(node: Node) -> str:
    """Give a node a new certificate, and return it."""
    pair = certificates.issue(certificates.authority(certificates.new_key()), node.name)
    node.write("server.crt", pair.certificate)
    node.write("server.key", pair.key)
    node.run("install -o postgres -m 0600 server.crt server.key /var/lib/postgresql/*/main")
    return pair.certificate


def wait_presented(node: Node, certificate: str) -> None:
    connect = f"openssl s_client -starttls postgres -connect {node.address}:5432 </dev/null"
    wait_for(lambda: certificate in node.attempt(connect).stdout, f"the certificate of {node}")


class OwnCertificates(Postgresql):
    def prepare(self, node: Node) -> None:
        super().prepare(node)
        install_certificate(node)
        node.run("sed -i '/^ssl_.*_file/d' /etc/postgresql/*/main/postgresql.conf")

    def wait_streaming(self) -> None:
        def works(node: Node) -> bool:
            member = self.member(node)
            return member.get("state") in ("primary", "streaming") and member["in_sync_set"]

        wait_for(lambda: all(map(works, self.nodes)), "three working members")


@pytest.fixture(scope="module")
def database() -> Iterator[OwnCertificates]:
    with running(OwnCertificates) as database:
        database.wait_streaming()
        yield database


def test_clone_keeps_the_certificate(database: OwnCertificates) -> None:
    replica = database.others(database.holder())[0]
    replica.run(f"hamgr database reinit {GROUP} {replica} --yes")
    database.wait_streaming()
    for node in database.nodes:
        wait_presented(node, node.read("server.crt"))


def test_renewed_certificate_is_loaded(database: OwnCertificates) -> None:
    for node in database.nodes:
        wait_presented(node, install_certificate(node))


def test_rewind_keeps_the_certificate(database: OwnCertificates) -> None:
    old = database.holder()
    old.signal(old.processes("^postgres: .*walsender"), signal.SIGSTOP)
    database.sql(old, "SET synchronous_commit = local", "CREATE TABLE unreplicated ()")
    old.signal(old.processes(f"^postgres: |{database.server_pattern}"), signal.SIGKILL)
    database.holder(other_than=old)
    wait_for(lambda: "rewinding" in old.journal("-t", "hamgr"), "the rewind")
    database.wait_streaming()
    wait_presented(old, old.read("server.crt"))
