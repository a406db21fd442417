"""A rotation of the cluster key replaces the CA of running ZooKeeper servers (rule 29.8)."""

import random
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hamgr.admin.provision import authority, files, host, zookeeper
from hamgr.admin.provision.node import in_use
from hamgr.cli.main import main
from hamgr.config.keys import read_keys
from hamgr.config.schema import Config
from hamgr.options.secrets import client_context
from tests.integration.security.zookeeper_servers import GREETINGS, response, start_server
from tests.support.netns import eventually
from tests.support.zookeeper import START_S

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
NEW = b"n" * 32


class Server:
    """A node's files below a directory, and its server without systemd."""

    def __init__(self, root: Path, number: int) -> None:
        self.root, self.number = root, number
        self.identity = f"{root}{files.NODE_IDENTITY}"
        self.key_file = Path(f"{root}{files.CLUSTER_KEY}")
        config = in_use(files.Changes(root))
        names = ("ca_file", "cert_file", "key_file", "password_file")
        moved = {name: f"{root}{getattr(config.zookeeper, name)}" for name in names}
        self.config = replace(config, zookeeper=replace(config.zookeeper, **moved))
        self.address = config.cluster.servers[number]
        self.start()

    def start(self) -> None:
        loaded = files.File(Path(self.identity).read_text(), files.PRIVATE)
        files.write_file(Path(f"{self.root}{zookeeper.KEY_STORE}"), loaded)
        self.process = start_server(self.root)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def follow(self, *keys: bytes) -> None:
        node = files.Changes(self.root)
        authority.follow_keys(node, self.root.name, self.config, keys)
        authority.install(node, self.config, self.number, keys)
        self.key_file.write_text("".join(f"{key.hex()}\n" for key in keys))


@pytest.fixture
def servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Server]]:
    def restart(config: Config, number: int) -> bool:
        assert len(host.serving(config)) == 3, "two servers are down at once"
        server = found[number - 1]
        server.stop()
        server.start()
        eventually(lambda: server.address in host.serving(config), within_s=START_S)
        return True

    monkeypatch.setattr(host, "restart_server", restart)
    monkeypatch.setattr(host, "is_active", lambda unit: True)
    network = f"127.{random.randrange(1, 255)}.{random.randrange(256)}"
    nodes = [f"--node=n{number}={network}.{number}" for number in (1, 2, 3)]
    init = ["init", *nodes, "--timing=virtual-machine", f"--bundle={tmp_path}/bundle"]
    join = ["join", f"{tmp_path}/bundle"]
    found: list[Server] = []
    with ExitStack() as stack:
        for number, command in enumerate((init, join, join), 1):
            root = tmp_path / f"n{number}"
            result = CliRunner().invoke(main, [*command, f"--root={root}", f"--as={root.name}"])
            assert result.exit_code == 0, result.output
            found.append(Server(root, number))
            stack.callback(found[-1].stop)
        eventually(lambda: len(host.serving(found[0].config)) == 3, within_s=START_S)
        yield found


def test_former_files_open_no_port_after_a_rotation(servers: list[Server], tmp_path: Path) -> None:
    def open_ports(identity: str) -> set[int]:
        tls = client_context(f"{n1.root}{files.CA_CERTIFICATE}", identity, identity)
        hosts = (n1.address.host, n2.address.host)
        return {port for port in GREETINGS if any(response(each, port, tls) for each in hosts)}

    n1, n2, n3 = servers
    (old,) = read_keys(n1.key_file)
    stolen = shutil.copy(n3.identity, f"{tmp_path}/stolen.pem")
    n1.follow(old, NEW)
    with pytest.raises(files.ProvisionError, match=n2.address.host):
        n1.follow(NEW, old)
    with ThreadPoolExecutor() as pool:  # A server ends with the thread that has started it.
        for keys in ((old, NEW), (NEW, old), (NEW,)):
            for step in [pool.submit(server.follow, *keys) for server in servers]:
                step.result()
        n3.stop()
        eventually(lambda: len(host.serving(n1.config)) == 2, within_s=START_S)
        with pytest.raises(files.ProvisionError, match=n3.address.host):
            n1.follow(NEW, bytes(32))
        assert open_ports(stolen) == set()
        assert open_ports(n3.identity) == {*GREETINGS}
