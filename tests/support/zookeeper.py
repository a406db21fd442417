"""Real ZooKeeper servers for tests, each on its own loopback address."""

import contextlib
import os
import random
import re
import shutil
import signal
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from hamgr.admin.provision.zookeeper import JAR_DIRECTORY, JARS, JAVA_PROPERTIES
from tests.lab import netns, secure_zookeeper
from tests.support.netns import eventually, frozen

JAVA = [
    "setpriv",
    "--pdeathsig",
    "KILL",
    "java",
    "-Xms32m",
    "-Xmx96m",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    "-Xss256k",
    "-XX:MaxMetaspaceSize=64m",
    "-Dzookeeper.forceSync=no",
    "-Dzookeeper.admin.enableServer=false",
    *JAVA_PROPERTIES,
    "-cp",
    ":".join(str(JAR_DIRECTORY / jar) for jar in JARS),
]
"""Makes a server exit with the test process, even if that process is killed."""
CLIENT_PORT, PEER_PORT, ELECTION_PORT = 2181, 2888, 3888
START_S = 90
"""Three servers start in 2.3 s on an idle machine, and have needed 22 s on a busy one."""


class Server:
    """One server of an ensemble, with the usual ports on its own address."""

    def __init__(
        self,
        number: int,
        folder: Path,
        addresses: list[str],
        tick_ms: int,
        secure: bool = False,
        lines: Sequence[str] = (),
        namespace: str = "",
    ) -> None:
        self.address = addresses[number]
        self._namespace = namespace
        self._inside = ["ip", "netns", "exec", namespace] if namespace else []
        self.secrets = folder if secure else None
        """The directory of the certificates and the password, if the server is secured."""
        self._folder = folder / str(number)
        self._folder.mkdir()
        self._process: subprocess.Popen[bytes] | None = None
        self._config = self._folder / "zoo.cfg"
        peers = (
            [
                f"server.{n}={address}:{PEER_PORT}:{ELECTION_PORT}"
                for n, address in enumerate(addresses, 1)
            ]
            if len(addresses) > 1
            else []
        )
        self._config.write_text(
            "\n".join(
                [
                    f"tickTime={tick_ms}",
                    "initLimit=20",
                    "syncLimit=4",
                    f"dataDir={self._folder}",
                    *self._doors(str(number)),
                    *lines,
                    "4lw.commands.whitelist=*",
                    "preAllocSize=1024",
                    "snapCount=10000",
                    *peers,
                    "",
                ]
            )
        )
        (self._folder / "myid").write_text(str(number + 1))

    def _doors(self, name: str) -> list[str]:
        if self.secrets is None:
            return [f"clientPortAddress={self.address}", f"clientPort={CLIENT_PORT}"]
        return [
            f"secureClientPortAddress={self.address}",
            f"secureClientPort={secure_zookeeper.PORT}",
            *secure_zookeeper.lines(self.secrets, name),
            "enforce.auth.enabled=false",  # As in a shared ensemble, where only ACLs protect hamgr.
        ]

    @property
    def port(self) -> int:
        return CLIENT_PORT if self.secrets is None else secure_zookeeper.PORT

    @property
    def host(self) -> str:
        """The client address, as "host:port"."""
        return f"{self.address}:{self.port}"

    def start(self) -> None:
        assert self._process is None
        options = secure_zookeeper.options(self.secrets) if self.secrets is not None else []
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [
                    *self._inside,
                    *JAVA,
                    *options,
                    "org.apache.zookeeper.server.quorum.QuorumPeerMain",
                    str(self._config),
                ],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def signal(self, number: signal.Signals) -> None:
        """Send a signal. For SIGSTOP, wait until the process has stopped."""
        assert self._process is not None
        pid = self._process.pid
        os.kill(pid, number)
        if number == signal.SIGSTOP:
            eventually(lambda: frozen(pid))

    def kill(self) -> None:
        """Kill the server with SIGKILL, even if it is stopped."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def wipe(self) -> None:
        """Delete all data, as after a disk replacement."""
        assert self._process is None
        shutil.rmtree(self._folder / "version-2")

    def has_logged(self, data: bytes) -> bool:
        """Return whether the transaction log contains `data`, committed or not."""
        return any(data in log.read_bytes() for log in self._folder.glob("version-2/log.*"))

    def mode(self) -> str:
        """Return "standalone", "leader" or "follower", or "" if the server is not serving."""
        return next(
            (
                line.removeprefix("Mode: ")
                for line in self._ask("srvr").splitlines()
                if line.startswith("Mode: ")
            ),
            "",
        )

    def sessions(self) -> list[str]:
        """Return the ids of the sessions that are connected here."""
        return [
            found for found in re.findall(r"sid=(0x[0-9a-f]+)", self._ask("cons")) if found != "0x0"
        ]

    def ephemerals(self) -> list[str]:
        """Return the paths of all ephemeral znodes."""
        return re.findall(r"^\t(/.*)", self._ask("dump"), re.M)

    def _ask(self, question: str) -> str:
        """Return the answer to a four-letter command, or "" if there is none."""
        with contextlib.suppress(OSError), self._connection() as sock:
            sock.sendall(question.encode())
            return b"".join(iter(lambda: sock.recv(4096), b"")).decode()
        return ""

    def _connection(self) -> socket.socket | ssl.SSLSocket:
        if self._namespace:
            sock = netns.open_socket(self._namespace, socket.AF_INET, socket.SOCK_STREAM)
        else:
            sock = socket.socket()
        try:
            sock.settimeout(2)
            sock.connect((self.address, self.port))
        except OSError:
            sock.close()
            raise
        if self.secrets is None:
            return sock
        return secure_zookeeper.client_context(self.secrets).wrap_socket(
            sock, server_hostname=self.address
        )

    def wait(self) -> None:
        """Wait until the server is serving requests."""
        end = time.monotonic() + START_S
        while not self.mode():
            assert time.monotonic() < end, (self._folder / "log").read_text()[-3000:]
            time.sleep(0.05)


@contextlib.contextmanager
def ensemble(
    count: int = 1,
    tick_ms: int = 500,
    *,
    secure: bool = False,
    lines: Sequence[str] = (),
    machines: Sequence[tuple[str, str]] = (),
) -> Iterator[list[Server]]:
    """Yield running servers, and always remove them afterwards.

    `secure` requires TLS and SASL. `lines` are added to zoo.cfg. `machines` optionally gives each
    server's address and network namespace.
    """
    net = f"127.{random.randrange(1, 255)}.{random.randrange(256)}"
    first = random.randrange(1, 250 - count)
    places = machines or [(f"{net}.{first + n}", "") for n in range(count)]
    addresses = [address for address, _ in places]
    folder = Path(tempfile.mkdtemp(prefix=f"hamgr-test-zookeeper-{os.getpid()}-"))
    if secure:
        # Connections between servers on loopback addresses come from 127.0.0.1.
        secure_zookeeper.prepare(
            folder,
            {str(number): [address, "127.0.0.1"] for number, address in enumerate(addresses)},
        )
    servers = [
        Server(number, folder, addresses, tick_ms, secure, lines, namespace)
        for number, (_, namespace) in enumerate(places)
    ]
    try:
        for server in servers:
            server.start()
        for server in servers:
            server.wait()
        yield servers
    finally:
        for server in servers:
            server.kill()
        shutil.rmtree(folder)
