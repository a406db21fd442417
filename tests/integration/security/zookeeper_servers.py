"""Runs ZooKeeper with a node's files, and greets its ports as a peer would."""

import socket
import ssl
import struct
import subprocess
from contextlib import ExitStack
from pathlib import Path

from hamgr.admin.provision import files, zookeeper
from hamgr.admin.provision.zookeeper import CLIENT_PORT, ELECTION_PORT, QUORUM_PORT
from tests.support.zookeeper import JAVA

ABSENT = 3
"""The server that is not started, so that a test can claim to be it."""
TIMEOUT_S = 20.0


def _frame(payload: bytes) -> bytes:
    return struct.pack(">i", len(payload)) + payload


GREETINGS = {
    CLIENT_PORT: b"srvr",
    # QuorumCnxManager.InitialMessage. The server responds with its vote.
    ELECTION_PORT: struct.pack(">qq", -65536, ABSENT) + _frame(b"127.0.0.1:3888"),
    # A FOLLOWERINFO packet with a LearnerInfo. The leader responds with its epoch.
    QUORUM_PORT: struct.pack(">iq", 11, 0)
    + _frame(struct.pack(">qiq", ABSENT, 0x10000, 0))
    + struct.pack(">i", -1),
}
"""The first message of a legitimate peer on each port."""


def start_server(root: Path) -> "subprocess.Popen[bytes]":
    """Run a node's server as its unit does, with the paths moved below `root`."""
    settings = Path(f"{root}{files.ZOO_CFG}").read_text()
    settings = settings.replace(zookeeper.KEY_STORE, files.NODE_IDENTITY)
    (root / "zoo.cfg").write_text(settings.replace("=/", f"={root}/"))
    data = Path(f"{root}{zookeeper.DATA_DIRECTORY}")
    data.mkdir(parents=True, exist_ok=True)
    (data / "myid").write_text(Path(f"{root}{files.MYID}").read_text())
    command = [
        *(argument for argument in JAVA if "admin" not in argument),
        f"-Djava.security.auth.login.config={root}{files.JAAS}",
        "org.apache.zookeeper.server.quorum.QuorumPeerMain",
        str(root / "zoo.cfg"),
    ]
    with (root / "log").open("wb") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def response(address: str, port: int, context: ssl.SSLContext | None) -> bytes:
    """Return the server's response to the port's greeting, or b"" if it refuses the connection."""
    try:
        with ExitStack() as stack:
            sock = stack.enter_context(socket.create_connection((address, port), TIMEOUT_S))
            if context is not None:
                sock = stack.enter_context(context.wrap_socket(sock, server_hostname=address))
            sock.sendall(GREETINGS[port])
            data = sock.recv(4096)
    except OSError:
        return b""
    return b"" if context is None and data.startswith(b"\x15\x03") else data  # a TLS alert
