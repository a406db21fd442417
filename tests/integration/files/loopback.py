"""A real GlusterFS volume from hamgr's volume files, without agents or systemd.

    with running_volume() as (n1, n2, n3):
        n3.kill("brick")
        (n1.mount / "a").write_text("missed by n3")
        n3.start("brick")
        n1.start("heal")
        wait_for((n3.brick / "a").exists, "the healing")

`mount` and `brick` are valid everywhere in the test. hamgr's own code, and programs that it starts,
run in `with node.entered():`, where the paths of `node.volume` and the network are the node's.
All mounts and links are in private namespaces, which only the calling thread and its new threads
and processes see.
"""

import ctypes
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Literal

import msgspec

from hamgr.drivers.replicated_directory import volume as volumes
from hamgr.drivers.replicated_directory.volume import Volume
from hamgr.model.types import NodeName
from tests.integration.install.nodes import wait_for
from tests.support.peer_files import write_peer_files

Role = Literal["brick", "mount", "heal", "names"]
PATH = "/srv/files"
USER = "www-data"
_CLONE_FS = 0x200
_CLONE_NEWNS = 0x20000
_CLONE_NEWNET = 0x40000000
_MS_BIND = 0x1000
_libc = ctypes.CDLL(None, use_errno=True)


def shell(script: str) -> str:
    """Return the output of a script. Raises CalledProcessError."""
    return subprocess.check_output(["sh", "-ec", script], text=True)


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextmanager
def _unshared(flags: int) -> Iterator[None]:
    """Run the block in new namespaces, and return to the former mounts and network."""
    directory = Path.cwd()
    with open("/proc/thread-self/ns/mnt") as mounts, open("/proc/thread-self/ns/net") as network:
        _check(_libc.unshare(flags))
        try:
            yield
        finally:
            # The kernel refuses the return while another thread shares the working directory.
            _check(_libc.unshare(_CLONE_FS))
            _check(_libc.setns(mounts.fileno(), 0))
            _check(_libc.setns(network.fileno(), 0))
            os.chdir(directory)


class LoopbackNode:
    """One node's processes, disk and network namespace."""

    def __init__(
        self, root: Path, name: NodeName, addresses: dict[NodeName, str], arbiter: NodeName = ""
    ) -> None:
        self.name = name
        self.address = addresses[name]
        self.home = root / name
        self.disk = self.home / "disk"
        self.mount = self.home / "mount"
        self.volume = Volume(
            path=PATH,
            user=USER,
            port=24010,
            node=name,
            addresses=addresses,
            run_dir=str(self.home / "run"),
            arbiter=arbiter,
            cert_file=str(self.home / "peer.pem"),
            ca_file=str(self.home / "peer-ca.pem"),
        )
        self.directory = self.disk / self.volume.name
        self.brick = self.directory / "brick"
        self.processes: dict[Role, subprocess.Popen[bytes]] = {}

    def create(self, disk_mib: int, inodes: int) -> None:
        """Create the network link, the disk and an empty brick."""
        shell(f"""mkdir -m 755 {self.home}; cd {self.home}; mkdir -m 755 disk mount run
            touch net; unshare --net=net true
            ip link add {self.name} up master switch type veth peer eth0 netns {self.home}/net
            truncate -s {disk_mib}M image
            mkfs.ext4 -q -b 4096 -I 256 -N {inodes} -E lazy_journal_init=1 image
            mount -o loop,noinit_itable image disk""")
        write_peer_files(self.home)
        self.run(f"ip link set lo up; ip link set eth0 up; ip addr add {self.address}/24 dev eth0")
        if self.name in self.volume.hosts:
            shell(f"""mkdir -m 700 {self.directory}; cd {self.directory}; chattr +S .
                mkdir -m 700 indices brick brick/.glusterfs; chown {USER}: brick""")

    @contextmanager
    def entered(self) -> Iterator[Volume]:
        """Give the calling thread the node's network, disk and current mount. Yield its volume."""
        with _unshared(_CLONE_NEWNS), (self.home / "net").open() as network:
            _check(_libc.setns(network.fileno(), 0))
            for source, target in ((self.disk, volumes.DATA), (self.mount, Path(PATH))):
                _check(_libc.mount(b"none", bytes(target.parent), b"tmpfs", 0, b"mode=755"))
                target.mkdir()
                _check(_libc.mount(bytes(source), bytes(target), None, _MS_BIND, None))
            yield self.volume

    def run(self, script: str) -> str:
        """Return the output of a script on the node. Raises CalledProcessError."""
        with self.entered():
            return shell(script)

    def start(self, *roles: Role, is_served: bool = False) -> None:
        """Start processes with the options of their units, and wait for a brick or a mount.

        With `is_served`, they get their volume files from the caller's `VolfileServer`.
        """
        for role in roles:
            volfile = self.volume.run_file(f"{role}.vol")
            if role == "names":
                self.volume.run_file("volume").write_bytes(msgspec.json.encode(self.volume))
            else:
                volfile.write_text(getattr(volumes, f"{role}_volfile")(self.volume))
            line = volumes.units(self.volume)[role].split("ExecStart=")[1].splitlines()[0]
            program, *words = shlex.split(line)
            options = [str(self.mount) if word == PATH else word for word in words]
            if role == "names":
                options.remove("-I")  # Use this checkout, even if another one is installed.
            elif not is_served:
                options = [each for each in options if not each.startswith("--volfile")]
                options.append(f"--volfile={volfile}")
            with self.entered(), (self.home / f"{role}.log").open("a") as log:
                argv = ["setpriv", "--pdeathsig=KILL", program, *options]
                self.processes[role] = subprocess.Popen(argv, stdout=log, stderr=log)
            if role == "brick":
                wait_for(lambda: self.run("ss -Hltn"), f"the brick on {self.name}")
            elif role == "mount":
                wait_for(self.reached, f"the mount on {self.name}")

    def stop(self, *roles: Role, number: int = signal.SIGTERM) -> None:
        """End these processes, or else all."""
        for role in roles or tuple(self.processes):
            process = self.processes.pop(role)
            process.send_signal(number)
            process.wait()
            if role == "mount":
                shell(f"umount --lazy --quiet --no-canonicalize {self.mount} || true")

    def kill(self, *roles: Role) -> None:
        """Like `stop`, with SIGKILL. After `silence`, the other nodes do not notice it."""
        self.stop(*roles, number=signal.SIGKILL)

    def silence(self, *others: "LoopbackNode") -> None:
        """Let the switch drop all frames between this node and `others`, or else all nodes."""
        peers = ",".join([each.name for each in others] or self.volume.addresses)
        shell(f"""nft 'add table bridge {self.name}
            add chain bridge {self.name} cut {{ type filter hook forward priority 0; }}
            add rule bridge {self.name} cut iifname {self.name} oifname {{ {peers} }} drop
            add rule bridge {self.name} cut oifname {self.name} iifname {{ {peers} }} drop'""")

    def reconnect(self) -> None:
        """Undo `silence`."""
        shell(f"nft 'add table bridge {self.name}; delete table bridge {self.name}'")

    def reached(self) -> set[NodeName]:
        """Return the hosts whose bricks answer the mount."""
        found = set()
        for host in self.volume.hosts:
            state = self.mount / f".meta/graphs/active/{volumes.client_name(host)}/private"
            with suppress(OSError):
                if "\nconnected = 1" in state.read_text():
                    found.add(host)
        return found

    def wait_connected(self) -> None:
        """Wait until the mount reaches all bricks. Raises TimeoutError."""
        wait_for(lambda: len(self.reached()) == volumes.COPIES, f"the connections of {self.name}")

    def backlog(self) -> list[str]:
        """Return the IDs of the files whose changes another copy lacks."""
        names = os.listdir(self.directory / "indices/xattrop")
        return [name for name in names if not name.startswith("xattrop-")]

    def contents(self) -> dict[str, bytes]:
        """Return the brick's regular files by their relative paths."""
        paths = {str(path.relative_to(self.brick)): path for path in self.brick.rglob("*")}
        return {
            name: path.read_bytes()
            for name, path in paths.items()
            if not name.startswith(".glusterfs") and path.is_file()
        }

    def close(self) -> None:
        """End the processes, and print their logs, which pytest shows for a failed test."""
        self.kill()
        for log in self.home.glob("*.log"):
            print(log, log.read_text(errors="replace")[-1500:], sep="\n")  # noqa: T201


def run_program(module: ModuleType, node: LoopbackNode) -> None:
    """Run one of the driver's programs on a node. Raises CalledProcessError."""
    description = node.volume.run_file("volume")
    description.write_bytes(msgspec.json.encode(node.volume))
    with node.entered():
        subprocess.run([sys.executable, "-m", module.__name__, description], check=True)


@contextmanager
def running_volume(
    roles: tuple[Role, ...] = ("brick", "mount"),
    *,
    count: int = 3,
    disk_mib: int = 256,
    inodes: int = 16384,
    arbiter: NodeName = "",
) -> Iterator[list[LoopbackNode]]:
    """Yield the nodes n1, n2 and so on, with `roles` started. Each has an ext4 disk in memory."""
    addresses = {NodeName(f"n{number}"): f"10.0.0.{number}" for number in range(1, count + 1)}
    with ExitStack() as stack:
        root = Path(tempfile.mkdtemp(prefix="hamgr-files-"))
        stack.callback(shutil.rmtree, root)
        stack.enter_context(_unshared(_CLONE_NEWNS | _CLONE_NEWNET))
        # Share the root, so that the test sees what a node mounts below it.
        shell(f"""mount --make-rprivate /; mount --make-shared -t tmpfs -o mode=755 none {root}
            ip link set lo up; ip link add switch up type bridge""")
        nodes = [LoopbackNode(root, name, addresses, arbiter) for name in addresses]
        for node in nodes:
            stack.callback(node.close)
            node.create(disk_mib, inodes)
        for role in roles:
            for node in nodes if role == "mount" else nodes[: volumes.COPIES]:
                node.start(role)
        for node in nodes if "mount" in roles else ():
            node.wait_connected()
        yield nodes
