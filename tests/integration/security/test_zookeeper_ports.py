"""ZooKeeper servers with the files of `hamgr init` and `hamgr join` refuse every stranger."""

import random
import re
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from click.testing import CliRunner
from kazoo.client import KazooClient
from kazoo.exceptions import KazooException
from kazoo.handlers.threading import KazooTimeoutError

from hamgr.adapters import certificates
from hamgr.admin.provision import files, zookeeper
from hamgr.admin.provision.zookeeper import CLIENT_PORT, ELECTION_PORT, QUORUM_PORT
from hamgr.cli.main import main
from hamgr.options.secrets import client_context
from tests.integration.security.zookeeper_servers import (
    GREETINGS,
    TIMEOUT_S,
    response,
    start_server,
)
from tests.support.netns import eventually
from tests.support.zookeeper import START_S

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

NAMES = ("n1", "n2", "n3")


class Ensemble(NamedTuple):
    root: Path
    """The root directory of node n1."""
    leader: str
    processes: dict[str, int]
    """The process id of each server, by address."""

    def file(self, path: str) -> str:
        return f"{self.root}{path}"

    def context(self, identity: str | None) -> ssl.SSLContext:
        return client_context(self.file(files.CA_CERTIFICATE), identity, identity)


@pytest.fixture(scope="module")
def ensemble(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ensemble]:
    folder = tmp_path_factory.mktemp("nodes")
    network = f"127.{random.randrange(1, 255)}.{random.randrange(256)}"
    addresses = {name: f"{network}.{number}" for number, name in enumerate(NAMES, 1)}
    nodes = [f"--node={name}={address}" for name, address in addresses.items()]
    init = ["init", *nodes, "--timing=virtual-machine", f"--bundle={folder}/bundle"]
    found = Ensemble(folder / "n1", "", {})
    with ExitStack() as stack:
        for name, command in (("n1", init), ("n2", ["join", f"{folder}/bundle"])):
            result = CliRunner().invoke(main, [*command, f"--root={folder / name}", f"--as={name}"])
            assert result.exit_code == 0, result.output
            process = stack.enter_context(start_server(folder / name))
            stack.callback(process.kill)
            found.processes[addresses[name]] = process.pid
        member = found.context(found.file(files.NODE_IDENTITY))

        def in_mode(mode: bytes) -> list[str]:
            return [a for a in found.processes if mode in response(a, CLIENT_PORT, member)]

        eventually(
            lambda: in_mode(b"Mode: leader") and in_mode(b"Mode: follower"), within_s=START_S
        )
        yield found._replace(leader=in_mode(b"Mode: leader")[0])


@pytest.mark.parametrize("port", GREETINGS)
def test_each_port_answers_only_a_certificate_of_the_cluster(
    ensemble: Ensemble, port: int, tmp_path: Path
) -> None:
    other_ca = certificates.authority(certificates.new_key())
    foreign = certificates.issue(other_ca, "n3", ["127.0.0.1"])
    files.write_file(tmp_path / "foreign.pem", files.File(foreign.combined, files.PRIVATE))
    strangers = {
        "plain text": None,
        "no certificate": ensemble.context(None),
        "another CA": ensemble.context(f"{tmp_path}/foreign.pem"),
    }
    assert [name for name, tls in strangers.items() if response(ensemble.leader, port, tls)] == []
    member = ensemble.context(ensemble.file(files.NODE_IDENTITY))
    assert response(ensemble.leader, port, member), (
        "the greeting is valid, and the port still works"
    )


@contextmanager
def session(ensemble: Ensemble, password: str | None) -> Iterator[Any]:
    """Yield a client that has a node's certificate."""
    identity = ensemble.file(files.NODE_IDENTITY)
    login = {"mechanism": "DIGEST-MD5", "username": zookeeper.USER, "password": password}
    client = KazooClient(
        hosts=f"{ensemble.leader}:{CLIENT_PORT}",
        use_ssl=True,
        ca=ensemble.file(files.CA_CERTIFICATE),
        certfile=identity,
        keyfile=identity,
        sasl_options=login if password else None,
    )
    try:
        client.start(TIMEOUT_S)
        yield client
    finally:
        client.stop()
        client.close()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("password", [None, "guess"])
def test_a_certificate_without_the_password_cannot_even_read(
    ensemble: Ensemble, password: str | None
) -> None:
    with pytest.raises((KazooException, KazooTimeoutError)), session(ensemble, password) as client:
        client.get_children_async("/").get(timeout=TIMEOUT_S)
    with session(ensemble, Path(ensemble.file(files.PASSWORD)).read_text().strip()) as client:
        assert client.get_children("/") == ["zookeeper"]


def test_the_servers_listen_on_no_other_port_or_address(ensemble: Ensemble) -> None:
    sockets = subprocess.check_output(["ss", "-Hltunp"], text=True).splitlines()
    for address, pid in ensemble.processes.items():
        listening = {
            re.sub(r"\[::ffff:|\]", "", s.split()[4]) for s in sockets if f"pid={pid}," in s
        }
        ports = [CLIENT_PORT, ELECTION_PORT, *([QUORUM_PORT] if address == ensemble.leader else [])]
        assert listening == {f"{address}:{port}" for port in ports}
