"""Configures and queries the lab's ZooKeeper ensemble, which uses Debian's packages."""

import socket
from collections.abc import Sequence
from pathlib import Path

from hamgr.admin.provision.zookeeper import JAR_DIRECTORY, JARS, JAVA_PROPERTIES, server_settings
from hamgr.config.schema import ZooKeeperSettings
from tests.lab import netns, secure_zookeeper
from tests.lab.spec import DISK_ROOT, LabError, LabSpec, address, directory, namespace

PORT = 2181
_LOOPBACK = "127.0.0.1"
_JAVA = (
    "java",
    "-Xms32m",
    "-Xmx96m",
    "-Xss256k",
    "-XX:MaxMetaspaceSize=64m",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    "-Xshare:auto",
    "-XX:-UsePerfData",  # Otherwise a killed JVM leaves a file in /tmp/hsperfdata_root.
    "-Dzookeeper.admin.enableServer=false",
    "-Dzookeeper.jmx.log4j.disable=true",
    *JAVA_PROPERTIES,
)
_QUICK_SETTINGS = (
    "tickTime=500",
    "initLimit=10",
    "syncLimit=4",
    "maxClientCnxns=0",
    "preAllocSize=1024",
    "forceSync=no",
    "4lw.commands.whitelist=*",
)
_MAIN = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
_RESPONSE_TIMEOUT_S = 0.5


def port(spec: LabSpec) -> int:
    """Return the client port."""
    return secure_zookeeper.PORT if spec.secure else PORT


def make_secrets(spec: LabSpec) -> None:
    """Create the certificates and the password of a secure lab in its directory."""
    secure_zookeeper.prepare(
        directory(spec.name), {node: [address(node, 1), _LOOPBACK] for node in spec.servers}
    )


def write_configuration(spec: LabSpec, node: str, folder: Path) -> None:
    """Write a server's zoo.cfg and myid to `folder`."""
    data = DISK_ROOT / spec.name / node if spec.durable else folder / "data"
    for path in (folder, data):
        path.mkdir(parents=True, exist_ok=True)
    (data / "myid").write_text(str(spec.servers.index(node) + 1))
    lines = [
        *(
            server_settings(ZooKeeperSettings().session_timeout, str(data))
            if spec.durable
            else [*_QUICK_SETTINGS, f"dataDir={data}"]
        ),
        *(
            [f"secureClientPort={port(spec)}", *secure_zookeeper.lines(directory(spec.name), node)]
            if spec.secure
            else [f"clientPort={port(spec)}"]
        ),
        *(
            f"server.{number}={address(server, 1)}:2888:3888"
            for number, server in enumerate(spec.servers, 1)
        ),
    ]
    (folder / "zoo.cfg").write_text("\n".join(lines) + "\n")


def command(spec: LabSpec, folder: Path) -> Sequence[str]:
    """Return the command line of a server. Raises LabError if the packages are missing."""
    jars = [JAR_DIRECTORY / jar for jar in JARS]
    missing = [str(jar) for jar in jars if not jar.exists()]
    if missing:
        raise LabError(
            f"missing {', '.join(missing)}; "
            "run `apt-get install libzookeeper-java libslf4j-java default-jre-headless`"
        )
    return (
        *_JAVA,
        f"-XX:ErrorFile={folder}/crash.log",
        f"-Djava.io.tmpdir={folder}",
        *(secure_zookeeper.options(directory(spec.name)) if spec.secure else ()),
        "-cp",
        ":".join(map(str, jars)),
        _MAIN,
        str(folder / "zoo.cfg"),
    )


def mode(spec: LabSpec, node: str) -> str:
    """Return `leader`, `follower`, or "" if the server does not accept clients."""
    return server_status(spec, node).get("Mode", "")


def last_transaction(spec: LabSpec, node: str) -> int:
    """Return the id (zxid) of a server's last transaction. Raises LabError."""
    fields = server_status(spec, node)
    if "Zxid" not in fields:
        raise LabError(f"the ZooKeeper server on {node} does not respond")
    return int(fields["Zxid"], 16)


def server_status(spec: LabSpec, node: str) -> dict[str, str]:
    """Return the fields of the server's response to `srvr`, or {} if it does not respond."""
    with netns.open_socket(namespace(spec.name, node), socket.AF_INET, socket.SOCK_STREAM) as sock:
        sock.settimeout(_RESPONSE_TIMEOUT_S)
        try:
            sock.connect((_LOOPBACK, port(spec)))
            response = _query(spec, sock)
        except OSError:  # The server is not listening.
            return {}
    pairs = (line.partition(": ") for line in response.decode().splitlines())
    return {name: value for name, _, value in pairs}


def _query(spec: LabSpec, sock: socket.socket) -> bytes:
    if not spec.secure:
        return _send_srvr(sock)
    context = secure_zookeeper.client_context(directory(spec.name))
    with context.wrap_socket(sock, server_hostname=_LOOPBACK) as encrypted:
        return _send_srvr(encrypted)


def _send_srvr(sock: socket.socket) -> bytes:
    sock.sendall(b"srvr")
    return b"".join(iter(lambda: sock.recv(4096), b""))
