"""Runs a real agent and a real ZooKeeper server in a network namespace."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from hamgr.client import agent
from tests.support.netns import EVENT_TIMEOUT_S, Segment, eventually
from tests.support.zookeeper import JAVA

VIP = "10.0.0.100"
CONFIG = """\
[cluster]
name = "solo"
zookeeper = ["127.0.0.1:2181"]
key_file = "{folder}/key"

[node.n1]
addresses = ["10.0.0.1"]

[group.crm]
nodes = ["n1"]
vips = ["10.0.0.100/24"]

[[group.crm.service]]
name = "app"
promote = ["/bin/sh", "-c", "echo promote $HAMGR_EPOCH >> {folder}/hooks"]
demote = ["{folder}/demote"]
"""

SERVER = f"""
import socket
listener = socket.create_server(("0.0.0.0", 5000))
client = socket.create_connection(("{VIP}", 5000), source_address=("10.0.0.1", 0))
served = listener.accept()[0]
print("connected")
try:
    served.recv(1)
except OSError as error:
    print(error)
"""


class Machine:
    """The node of a single-node cluster, which forms a quorum by itself."""

    def __init__(self, lan: Segment, folder: Path) -> None:
        self.lan, self.folder = lan, folder
        self.run_dir, self.state_dir = folder / "run", folder / "state"
        self.config = folder / "hamgr.toml"
        self.config.write_text(CONFIG.format(folder=folder))
        key = folder / "key"
        key.write_text("00" * 32 + "\n")
        key.chmod(0o600)
        self.set_demote_script("exit 0")
        self.notify_socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.notify_socket.settimeout(EVENT_TIMEOUT_S)
        self.notify_socket.bind(str(folder / "notify"))
        self.notifications: list[str] = []
        self.inside: tuple[str, ...] = ()
        """A prefix for the agent's command line, for example to enter a mount namespace."""
        self.agent: subprocess.Popen[Any] | None = None
        self._server: subprocess.Popen[Any] | None = None

    @property
    def cluster(self) -> str:
        """The cluster name."""
        return self.config.read_text().split('"')[1]

    def set_demote_script(self, what: str) -> None:
        script = self.folder / "demote"
        script.write_text(f"#!/bin/sh\necho demote >> {self.folder}/hooks\n{what}\n")
        script.chmod(0o755)

    def hooks(self) -> list[str]:
        """Return the lines that the hooks have logged, in order."""
        log = self.folder / "hooks"
        return log.read_text().splitlines() if log.exists() else []

    def start(self, patch: str = "", **environment: str) -> subprocess.Popen[Any]:
        """Start the agent. `patch` is Python code that runs first, for example to inject a bug."""
        code = f"{patch}\nfrom hamgr.cli.main import main\nmain()"
        self.agent = self.lan.start(
            "n1",
            *self.inside,
            sys.executable,
            "-c",
            code,
            "agent",
            *self.arguments(),
            env={**os.environ, "NOTIFY_SOCKET": str(self.folder / "notify"), **environment},
            stderr=(self.folder / "log").open("ab"),
        )
        return self.agent

    def arguments(self) -> list[str]:
        return [
            "--config",
            str(self.config),
            "--node",
            "n1",
            "--run-dir",
            str(self.run_dir),
            "--state-dir",
            str(self.state_dir),
        ]

    def hamgr(self, *argv: str, **environment: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["ip", "netns", "exec", self.lan.namespace("n1"), sys.executable, "-m", "hamgr", *argv],
            capture_output=True,
            text=True,
            check=False,
            env={**os.environ, **environment},
        )

    def apply(self, *options: str) -> subprocess.CompletedProcess[str]:
        """Run `hamgr config apply` with the current file."""
        return self.hamgr(
            "config",
            "apply",
            str(self.config),
            "--yes",
            "--overwrite",
            "--allow-removal",
            "--no-rollback",
            *options,
            "--run-dir",
            str(self.run_dir),
        )

    def until_applied(self, revision: int) -> None:
        """Wait until the agent uses this configuration revision."""
        eventually(lambda: self.status()["process"]["config_revision"] == revision)

    def delete_saved_config(self) -> None:
        """Delete the saved configuration, so that the next start uses the file."""
        (self.state_dir / "configuration.json").unlink(missing_ok=True)

    def enter_maintenance(self) -> None:
        """Put all groups into maintenance and wait until the VIP is pinned."""
        done = self.hamgr("maintenance", "on", "--yes", "--run-dir", str(self.run_dir))
        assert done.returncode == 0, done.stdout + done.stderr
        eventually(lambda: self.status()["addresses"][0]["lifetime_s"] is None)

    def declare_dead(self) -> None:
        """Mark the member record as dead, as a leader does for an evicted node."""
        self.lan.call("n1", _declare_dead, self.cluster)

    def wait_for_notification(self, wanted: str) -> None:
        """Wait for an sd_notify message that starts with `wanted`."""
        while not any(line.startswith(wanted) for line in self.notifications):
            try:
                self.notifications += self.notify_socket.recv(4096).decode().splitlines()
            except TimeoutError:
                raise AssertionError(f"no notification {wanted}; {self.log()}") from None

    def clear_notifications(self) -> None:
        """Discard all sd_notify messages received so far."""
        self.notifications.clear()
        self.notify_socket.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                self.notify_socket.recv(4096)
        self.notify_socket.settimeout(EVENT_TIMEOUT_S)

    def until_active(self) -> None:
        eventually(lambda: self.has_vip() and self.phase() == "active")

    def has_vip(self) -> bool:
        return self.lan.has("n1", VIP)

    def serve_a_client(self) -> Callable[[], str]:
        """Open a local TCP connection to the VIP. Returns a function that waits for the server's
        error.
        """
        self._server = self.lan.start(
            "n1", sys.executable, "-uc", SERVER, stdout=subprocess.PIPE, text=True
        )
        assert self._server.stdout is not None
        assert self._server.stdout.readline() == "connected\n"
        return self._server.stdout.readline

    def connections(self) -> int:
        """Return the number of established TCP connections whose local address is the VIP."""
        return len(
            self.lan.run("n1", "ss", "-Htn", "state", "established", "src", VIP).splitlines()
        )

    def status(self) -> dict[str, Any]:
        answer: dict[str, Any] = agent.call(self.run_dir, {"do": "status"})["status"]
        return answer

    def phase(self) -> str:
        with contextlib.suppress(agent.AgentDown):
            snapshot = self.status()["snapshot"]
            return str(snapshot["groups"][0]["phase"]) if snapshot else ""
        return ""

    def ends(self) -> int:
        """Wait for the agent to exit and return its exit status."""
        assert self.agent is not None
        return int(self.agent.wait(EVENT_TIMEOUT_S))

    def stop(self) -> int:
        assert self.agent is not None
        self.agent.terminate()
        return self.ends()

    def kill_all(self) -> None:
        """Kill the agent and its children, including the deadman, so that the VIP remains."""
        assert self.agent is not None
        children = Path(f"/proc/{self.agent.pid}/task/{self.agent.pid}/children").read_text()
        for pid in (*map(int, children.split()), self.agent.pid):
            os.kill(pid, signal.SIGKILL)
        self.agent.wait()

    def sockets(self) -> int:
        """Return the number of sockets that the agent has open."""
        assert self.agent is not None
        count = 0
        for descriptor in Path(f"/proc/{self.agent.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # It was closed in the meantime.
                count += os.readlink(descriptor).startswith("socket:")
        return count

    def log(self) -> str:
        path = self.folder / "log"
        return path.read_text()[-4000:] if path.exists() else ""

    def close(self) -> None:
        if self.agent is not None and self.agent.poll() is None:
            self.kill_all()
        if self._server is not None:
            self._server.kill()
            self._server.wait()
        self.notify_socket.close()


@contextlib.contextmanager
def zookeeper(lan: Segment, machine: str, folder: Path) -> Iterator[None]:
    """Run a ZooKeeper server on the loopback interface of a namespace."""
    folder.mkdir()
    config = folder / "zoo.cfg"
    config.write_text(
        f"tickTime=500\ndataDir={folder}\nclientPort=2181\n"
        "clientPortAddress=127.0.0.1\n4lw.commands.whitelist=*\n"
    )
    with (folder / "log").open("wb") as log:
        server = lan.start(
            machine,
            *JAVA,
            "org.apache.zookeeper.server.quorum.QuorumPeerMain",
            str(config),
            stdout=log,
            stderr=log,
        )
    try:
        eventually(lambda: lan.call(machine, _serves), within_s=90)
        yield
    finally:
        server.kill()
        server.wait()


def _serves() -> bool:
    with (
        contextlib.suppress(OSError),
        socket.create_connection(("127.0.0.1", 2181), 1) as connection,
    ):
        connection.sendall(b"ruok")
        return connection.recv(4) == b"imok"
    return False


def _declare_dead(cluster: str) -> None:
    from kazoo.client import KazooClient

    from tests.support.records import rewrite

    zk = KazooClient("127.0.0.1:2181")
    zk.start()
    rewrite(zk, cluster, bytes(32), "members/n1", state="dead", by="test")
    zk.stop()
