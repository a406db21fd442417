"""Installs another build, and checks that database members refuse an impostor."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hamgr.adapters import certificates
from tests.integration.install.cluster import problem_codes
from tests.integration.install.nodes import Node, wait_for
from tests.integration.security import impostor
from tests.soak.database import Database
from tests.soak.postgresql import Postgresql

MEMBER_PORTS = {"postgresql": 5432, "mysql": 3306, "mongodb": 27017}
_RECORD = "/var/log/impostor"


def wait_replicating(database: Database) -> None:
    def works(node: Node) -> bool:
        member = database.member(node)
        is_working = member.get("state") in ("primary", "streaming") and member["in_sync_set"]
        return bool(is_working) and "error" not in member["details"]

    wait_for(lambda: all(map(works, database.nodes)), "three members without an error")


@contextmanager
def impostor_on_primary(database: Database) -> Iterator[Node]:
    """Have `nobody` take the primary's port when it is free. No member may trust it."""
    node = database.holder()
    issuer = certificates.authority(certificates.new_key())
    node.write("/opt/impostor.pem", certificates.issue(issuer, node.name, [node.address]).combined)
    node.write("/opt/impostor.py", Path(impostor.__file__).read_text())
    node.write(_RECORD, "")
    node.run(
        f"systemd-run --unit=impostor --uid=nobody -p StandardOutput=append:{_RECORD} "
        f"python3 -uIS /opt/impostor.py {MEMBER_PORTS[database.driver]} /opt/impostor.pem"
    )
    wait_for(lambda: node.read(_RECORD), "the impostor")
    yield node
    node.run("systemctl stop impostor")
    assert "trusted" not in node.read(_RECORD)


def assert_impostor_is_refused(database: Database) -> None:
    """End the primary. Maintenance mode keeps PostgreSQL's replicas connecting to its port."""
    is_postgresql = isinstance(database, Postgresql)
    if is_postgresql:
        database.holder().run("hamgr maintenance on --yes")
        wait_for(lambda: all("maintenance" in problem_codes(n) for n in database.nodes), "the mode")
    with impostor_on_primary(database) as node:
        number = signal.SIGINT if is_postgresql else signal.SIGKILL
        node.signal(node.processes(database.server_pattern), number)
        wait_for(lambda: node.read(_RECORD).split()[2:], "two connections to the impostor")
        if is_postgresql:
            node.run("hamgr maintenance off")
        database.holder(other_than=node)


def install(node: Node, package: Path) -> None:
    node.file("/opt/hamgr.deb").write_bytes(package.read_bytes())
    node.run("apt-get install -y /opt/hamgr.deb")
