"""Fresh Debian machines in systemd containers, with a local repository that offers hamgr.

Each node has its own root file system, and its own network, process and cgroup namespaces. The
nodes n1, n2, ... have the addresses 10.0.0.11, 10.0.0.12, ... on eth0, and root can log in from
each to the others with ssh. The switch has the address 10.0.0.1 and serves as the client.

A power cut discards the data that a node has not flushed. Only /var/log is exempt, so that a test
can read what happened before the cut.

All state is in the kernel and in one directory, so several processes can control the same nodes.
"""

import fcntl
import os
import re
import secrets
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import permutations
from pathlib import Path
from signal import Signals
from typing import Self, TypeVar
from urllib.parse import quote, unquote

from tests.integration.install import images
from tests.integration.install.disks import Disk, unmount
from tests.lab import netns, systemd
from tests.lab.cgroup import Cgroup, mount
from tests.lab.netns import run
from tests.lab.spec import LabError

T = TypeVar("T")

STATE = Path("/run/hamgr-nodes")
CLIENT, CLIENT_ADDRESS = "client", "10.0.0.1"
REPOSITORY = Path("/srv/repository")
"""Where the nodes see the package repository."""
STORAGE = Path("/srv/storage")
"""A directory that all nodes can write to, like that of a file server. It is kept in memory."""
TIMEOUT_S = 180.0
PACKAGE_S = 600.0
"""The limit for installing hamgr. Beside another suite, three nodes have needed over 180 s."""

_ENVIRONMENT = (
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME=/root",
    "LANG=C.UTF-8",
    "DEBIAN_FRONTEND=noninteractive",
)
_ROOT_DISK_MB = 4096
_CPU_PERIOD_US = 100_000
_FUSE, _LOG = "/dev/fuse", "/var/log"
_MASKED_UNITS = ("console-getty.service", "timers.target")
_POWER_SUPPLY = """
switch=$1 namespace=$2 port=$3 index=$4 mac=$5 address=$6; shift 6
while :; do
    ip netns add "$namespace"
    ip -n "$switch" link add "$port" index "$index" type veth \\
        peer name eth0 address "$mac" netns "$namespace"
    ip -n "$switch" link set "$port" master br0 up
    ip -n "$namespace" address add "$address/24" dev eth0
    ip -n "$namespace" link set eth0 up
    "$@"
    status=$?
    ip -n "$switch" link delete "$port"
    ip netns delete "$namespace"
    [ $status = 133 ] || exit
done
"""
"""Runs a container with a new network stack at each boot. Exit status 133 requests a reboot."""


def wait_for(condition: Callable[[], T | None], what: str, within_s: float = TIMEOUT_S) -> T:
    """Return the first true result of `condition`. Raises TimeoutError."""
    deadline, pause = time.monotonic() + within_s, 0.02
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {within_s:g} s for {what}")
        time.sleep(pause)
        pause = min(pause * 1.5, 1.0)
    return result


def _move(pids: Iterable[int], group: Path) -> None:
    for pid in pids:
        with suppress(OSError):  # The process may have ended.
            (group / "cgroup.procs").write_text(str(pid))


class Node:
    """One machine."""

    def __init__(self, site: "Site", number: int) -> None:
        self.name = f"n{number}"
        self.site, self.number = site, number
        self._directory = site.directory / self.name
        self.root = self._directory / "root"
        """The node's disk, which does not include /run and /tmp."""
        self._machine = f"{site.prefix}-{self.name}"
        self.namespace = self._machine
        """The network namespace, which exists while the node is on."""
        self._cgroup = Cgroup(mount() / self._machine)
        v1 = systemd.v1_hierarchy()
        self._groups = [self._cgroup.path, *([v1 / self._machine] if v1 else [])]
        cpu = systemd.v1_hierarchy("cpu")
        self._cpu_group = cpu / self._machine if cpu else None
        """With cgroup v1, the group that exists while the node has a CPU quota."""

    def __repr__(self) -> str:
        return self.name

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Node) and self.root == other.root

    def __hash__(self) -> int:
        return hash(self.root)

    @property
    def address(self) -> str:
        """The address on eth0."""
        changed = self._directory / "address"
        return changed.read_text() if changed.exists() else f"10.0.0.{10 + self.number}"

    @property
    def mac(self) -> str:
        """The MAC address of eth0, by which hamgr recognizes a container."""
        kind = 1 if (self._directory / "other-hardware").exists() else 0
        return f"02:00:00:{kind:02x}:00:{self.number:02x}"

    def move_disks(self) -> None:
        """Cut the power. From the next boot on, the node's disks are in another machine."""
        self.power_off()
        (self._directory / "other-hardware").touch()
        run("ip", "-n", self.site.switch, "neighbour", "flush", "to", self.address)

    def create_disks(self, image: Path, volumes: Mapping[str, int]) -> None:
        """Create the root disk as an overlay on `image`, and the `volumes` of `Site.create`."""
        self.root.mkdir(parents=True)
        (self._directory / "image").symlink_to(image)
        run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", str(self._directory / "log"))
        run("cp", "-aT", str(image / "var/log"), str(self._directory / "log"))
        for path, size_mb in {"/": _ROOT_DISK_MB, **volumes}.items():
            disk = Disk(self._directory / "disks" / quote(path, safe=""))
            disk.create(size_mb)
            if path != "/" and os.path.exists(f"{image}{path}"):
                run("cp", "-aT", f"{image}{path}", str(disk.path))
        self._mount()
        # Only the build of the image may skip dpkg's flushes.
        self.file("/etc/dpkg/dpkg.cfg.d/unsafe-io").unlink(missing_ok=True)
        self.write("/etc/hostname", f"{self.name}\n")
        self.write("/etc/machine-id", f"{secrets.token_hex(16)}\n")
        for unit in _MASKED_UNITS:
            (self.root / systemd.UNITS / unit).symlink_to("/dev/null")

    @property
    def disks(self) -> dict[str, Disk]:
        """The disks by their mount points on the node, beginning with "/"."""
        return {unquote(path.name): Disk(path) for path in sorted(self._directory.glob("disks/*"))}

    def flush(self) -> None:
        """Make everything that the node has written durable."""
        for disk in self.disks.values():
            disk.flush()

    def restore_snapshot(self, path: str) -> None:
        """Cut the power, and return the disk at `path` to its last `Disk.take_snapshot`."""
        if not self.disks[path].snapshot.exists():
            raise LabError(f"{self.name} has no snapshot of {path}; take one first")
        with self._locked():
            self._switch_off(loses_data=True)
            self._restart_disks(restored=path)

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Create a file on the node's disk, and flush it."""
        file = self.file(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("w") as stream:
            stream.write(text)
            stream.flush()
            file.chmod(mode)
            os.fsync(stream)

    def read(self, path: str) -> str:
        """Return the content of a file on the node's disk, or "" if it does not exist."""
        with self._locked():
            file = self.file(path)
            return file.read_text(errors="replace") if file.exists() else ""

    def file(self, path: str) -> Path:
        """Locate a file on the node's disks. A relative path starts in the directory of `run`."""
        return self.root / Path("/root", path).relative_to("/")

    @property
    def run_directory(self) -> Path:
        """The node's /run, which exists while the node is on."""
        return Path(f"/proc/{self._init()}/root/run")

    def memory_file_system(self, path: str) -> Path:
        """Locate /run, /tmp or /var/log. The first two exist only while the node is on."""
        return self._directory / "log" if path == _LOG else Path(f"/proc/{self._init()}/root{path}")

    def resize(self, path: str, size: str = "20%") -> None:
        """Give a `memory_file_system` a size in the syntax of tmpfs(5). Raises LabError."""
        remount = ("mount", "-o", f"remount,size={size}")
        if path == _LOG:
            run(*remount, str(self.memory_file_system(path)))
        else:
            self.run(f"test $(stat -fc %T {path}) = tmpfs; {shlex.join(remount)} {path}")

    def processes(self, pattern: str) -> list[int]:
        """Return the host's IDs of the processes whose command line matches a pattern."""
        found = []
        for pid in self._cgroup.pids():
            with suppress(OSError):
                line = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ")
                found += [pid] if re.search(pattern, line) else []
        return found

    def signal(self, pids: Iterable[int], number: Signals) -> None:
        """Send a signal to those of the processes that still run on this node."""
        for pid in pids:
            self._cgroup.signal(pid, number)

    def command(self, *argv: str) -> list[str]:
        """Return the host command that runs a program as root on the node. Raises LabError."""
        if (init := self._init()) is None:
            raise LabError(f"{self.name} is not running")
        namespaces = ("--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup", "--root", "--wd")
        enter = ("nsenter", f"--target={init}", *namespaces)
        return [*enter, "--", "env", "--chdir=/root", "-i", *_ENVIRONMENT, *argv]

    def attempt(
        self, script: str, timeout_s: float = TIMEOUT_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a shell script, which stops at the first error, and return its result."""
        return subprocess.run(
            self.command("bash", "-e", "-o", "pipefail", "-c", script),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )

    def run(self, script: str, timeout_s: float = TIMEOUT_S) -> str:
        """Run a shell script and return its standard output. Raises LabError if it fails."""
        result = self.attempt(script, timeout_s)
        if result.returncode:
            raise LabError(
                f"{self.name}: `{script}` exited with status {result.returncode}:\n"
                f"{result.stdout}{result.stderr}"
            )
        return result.stdout

    def journal(self, *arguments: str) -> str:
        """Return the output of journalctl. The node need not be running."""
        directory = f"--directory={self._directory}/log/journal"
        return run("journalctl", directory, "--no-pager", "-q", "-o", "short-precise", *arguments)

    def has_address(self, address: str) -> bool:
        """Whether the node has this IPv4 address. This is fast, and works while it is frozen."""
        try:
            routes = Path(f"/proc/{self._init()}/net/fib_trie").read_text()
        except OSError:
            return False
        return f" {address} /32 host LOCAL" in " ".join(routes.split())

    @property
    def is_on(self) -> bool:
        """Whether the node has power."""
        return self._cgroup.populated

    def power_on(self) -> None:
        """Switch the node on if it is off. Does not wait for the boot."""
        with self._locked():
            if not self.is_on:
                self._switch_off(loses_data=False)
                self._switch_on()

    def _switch_on(self) -> None:
        shared = (self.site.directory / "shared").read_text().splitlines()
        read_only = (f"{self.site.repository}:{REPOSITORY}", *shared)
        (storage := self.site.directory / "storage").mkdir(exist_ok=True)
        container = systemd.command(
            self.name, self.root, self._machine, read_only=read_only, bind_mounts={storage: STORAGE}
        )
        # The machine's name must be unique on the host, and the host name must not depend on it.
        container += [f"--machine={self._machine}", f"--hostname={self.name}"]
        if os.path.exists(_FUSE):
            container.append(f"--bind={_FUSE}")
        # linkwatch delays carrier changes if both ends of a veth pair have the same index.
        link = (self.name, str(1000 + self.number), self.mac)
        script = ("sh", "-c", _POWER_SUPPLY, "sh", self.site.switch, self._machine)
        supply = systemd.in_cgroups(self._groups, [*script, *link, self.address, *container])
        with (self._directory / "console").open("ab") as console:
            subprocess.run(
                ["setsid", "--fork", *supply],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                check=True,
            )
        wait_for(lambda: self.is_on, f"{self.name} to get power")

    def wait_booted(self) -> None:
        """Wait until systemd has started the enabled units or given up on them."""

        def has_booted() -> bool:
            if not self.is_on:
                raise LabError(f"{self.name} is off: {(self._directory / 'console').read_text()}")
            with suppress(LabError):
                state = self.attempt("systemctl is-system-running --wait").stdout.strip()
                return state in ("running", "degraded")
            return False

        wait_for(has_booted, f"{self.name} to boot")

    def power_off(self) -> None:
        """Cut the power. The node loses its unflushed data, and does not even send TCP resets."""
        with self._locked():
            # A node that has shut down in order keeps its data, unless a disk has failed.
            loses_data = self.is_on or any(disk.has_failed for disk in self.disks.values())
            self._switch_off(loses_data=loses_data)
            if loses_data:
                self._restart_disks()

    def _switch_off(self, *, loses_data: bool) -> None:
        self.freeze()
        with suppress(LabError):  # The link does not exist if the node is off.
            run("ip", "-n", self.site.switch, "link", "delete", self.name)
        for disk in self.disks.values() if loses_data else ():
            disk.cut_power()
        self._cgroup.kill()
        for group in self._groups:
            wait_for(lambda: systemd.remove_cgroup_tree(group), f"{self.name} to go off")  # noqa: B023
        self.end_cpu_limit()
        netns.delete([name for name in netns.existing(self._machine) if name == self._machine])
        systemd.remove_leftovers(self._machine)

    def reboot(self) -> None:
        """Shut down in order, and wait until the node has booted again."""
        before = self._init()
        self.attempt("systemctl reboot")
        wait_for(lambda: self._init() not in (before, None), f"{self.name} to restart")
        self.wait_booted()

    def freeze(self) -> None:
        """Stop all processes. The kernel still answers ARP requests and pings."""
        self._cgroup.freeze(True)

    @property
    def is_frozen(self) -> bool:
        """Whether `freeze` is in effect."""
        return self._cgroup.frozen

    def thaw(self) -> None:
        """Let the processes continue."""
        self._cgroup.freeze(False)

    def limit_cpu(self, cores: float) -> None:
        """Give all of the node's processes one CPU quota. Raises LabError.

        It lasts until `end_cpu_limit` or a power cut. Only version 1 limits real-time processes.
        """
        quota_us, group = int(cores * _CPU_PERIOD_US), self._cpu_group
        if not self.is_on:
            return
        if group is None:
            if not (limit := self._cgroup.path / "cpu.max").exists():
                raise LabError(f"{limit} is missing; enable the cpu controller of its parent")
            limit.write_text(f"{quota_us} {_CPU_PERIOD_US}")
            return
        group.mkdir(exist_ok=True)
        (group / "cpu.cfs_period_us").write_text(str(_CPU_PERIOD_US))
        (group / "cpu.cfs_quota_us").write_text(str(quota_us))
        with suppress(OSError):  # A kernel with this file admits no real-time process without it.
            (group / "cpu.rt_period_us").write_text(str(_CPU_PERIOD_US))
            (group / "cpu.rt_runtime_us").write_text(str(quota_us))
        for _ in range(2):  # A process can fork before it has been moved.
            _move(self._cgroup.pids(), group)

    def end_cpu_limit(self) -> None:
        """Remove the quota of `limit_cpu`, if there is one."""
        if (group := self._cpu_group) is None:
            if (limit := self._cgroup.path / "cpu.max").exists():
                limit.write_text("max")
            return

        def remove() -> bool:
            _move(map(int, (group / "cgroup.procs").read_text().split()), group.parent)
            return systemd.remove_cgroup_tree(group)

        if group.exists():
            wait_for(remove, f"the end of the CPU quota of {self.name}")

    def unplug(self) -> None:
        """Pull the cable, so that eth0 loses its carrier."""
        run("ip", "-n", self.site.switch, "link", "set", self.name, "down")

    def plug(self) -> None:
        """Put the cable back."""
        run("ip", "-n", self.site.switch, "link", "set", self.name, "up")

    def repair_disks(self) -> None:
        """End all disk faults. A node with a failed disk is switched off, as for a replacement."""
        if any(disk.has_failed for disk in self.disks.values()):
            self.power_off()
        with self._locked():
            for disk in self.disks.values():
                disk.repair()

    def remove(self) -> None:
        """Switch the node off and unmount its disks."""
        with self._locked():
            for disk in self.disks.values():
                disk.remove()  # A process that waits for a hung disk cannot be killed.
            self._switch_off(loses_data=False)
            self._unmount()
            unmount(self._directory / "log")

    def _mount(self) -> None:
        sources = {path: disk.path for path, disk in self.disks.items()}
        layers = sources.pop("/")
        for name in ("upper", "work"):
            (layers / name).mkdir(exist_ok=True)
        options = f"lowerdir={self._directory}/image,upperdir={layers}/upper,workdir={layers}/work"
        run("mount", "-t", "overlay", "-o", options, "overlay", str(self.root))
        for path, source in {_LOG: self._directory / "log", **sources}.items():
            run("mount", "--bind", "--mkdir", str(source), str(self.file(path)))

    def _unmount(self) -> None:
        systemd.OverlayRoot(self._directory).remove()
        unmount(self.root)

    def _restart_disks(self, restored: str = "") -> None:
        self._unmount()
        for path, disk in self.disks.items():
            disk.restart(from_snapshot=path == restored)
        self._mount()

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Wait for a power cut by another process, such as a BMC, which remounts the disks."""
        with (self._directory / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def _init(self) -> int | None:
        """Return the host's process id of the node's systemd, or None if it is not running."""
        for pid in self._cgroup.below("payload", "init.scope").pids():
            with suppress(OSError):
                if f"NSpid:\t{pid}\t1\n" in Path(f"/proc/{pid}/status").read_text():
                    return pid
        return None


class Site:
    """Nodes on one switch, and their package repository. `Site(name)` finds an existing site."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.directory = STATE / name
        self._on_disk = images.CACHE / "sites" / name
        self.repository = self.directory / "repository"
        self.prefix = f"hgn-{name}"
        self.switch = f"{self.prefix}-switch"
        """The network namespace of the switch and the client."""

    @classmethod
    def create(
        cls,
        name: str,
        count: int,
        packages: Iterable[str] = (),
        volumes: Mapping[str, int] | None = None,
        shared: Iterable[Path] = (),
        *,
        package: Path | None = None,
        on_disk: bool = False,
    ) -> Self:
        """Boot `count` nodes on which `apt-get install hamgr` works after `apt-get update`.

        hamgr's dependencies and the Debian `packages` are installed already. `volumes` maps the
        mount points of further disks to their sizes in MiB. The nodes can read this machine's
        directories in `shared`. `package` replaces that of the checkout. With `on_disk`, the disks
        and STORAGE are on this machine's disk, and not in its memory. Raises LabError.
        """
        netns.check_privileges()
        site = cls(name)
        if site.directory.exists():
            raise LabError(f"the site {name} exists already; remove it or choose another name")
        package = package or images.build_package()
        image = images.root_file_system(images.dependencies(package), packages)
        site.directory.mkdir(parents=True)
        try:
            if on_disk:
                # A reboot of this machine removes the site, but not these files.
                shutil.rmtree(site._on_disk, ignore_errors=True)
                site._on_disk.mkdir(parents=True)
                run("mount", "--bind", "--make-private", str(site._on_disk), str(site.directory))
            else:  # /run may be small or noexec.
                run("mount", "-t", "tmpfs", "-o", "mode=0755", "tmpfs", str(site.directory))
            (site.directory / "shared").write_text("\n".join(map(str, shared)))
            site.publish(package)
            site._create_switch()
            for number in range(1, count + 1):
                Node(site, number).create_disks(image, volumes or {})
            site._configure_nodes()
            site.each(Node.flush)
            site.each(Node.power_on)
            site.each(Node.wait_booted)
        except BaseException:
            site.remove()
            raise
        return site

    @property
    def nodes(self) -> list[Node]:
        """All nodes, in order."""
        numbers = sorted(int(path.name[1:]) for path in self.directory.glob("n[0-9]*"))
        return [Node(self, number) for number in numbers]

    def __getitem__(self, name: str) -> Node:
        for node in self.nodes:
            if node.name == name:
                return node
        raise LabError(f"the site {self.name} has no node {name}")

    def each(self, action: Callable[[Node], T], nodes: Sequence[Node] = ()) -> list[T]:
        """Run `action` for the given nodes, or for all, in parallel."""
        with ThreadPoolExecutor() as pool:
            return list(pool.map(action, nodes or self.nodes))

    def add(self, number: int, volumes: Mapping[str, int]) -> Node:
        """Boot one more fresh node, from the image of the others."""
        image, node = (self.directory / self.nodes[0].name / "image").readlink(), Node(self, number)
        node.create_disks(image, volumes)
        self._configure_nodes()
        node.power_on()
        node.wait_booted()
        return node

    def discard(self, node: Node) -> None:
        """Remove a node with its disks."""
        node.remove()
        shutil.rmtree(self.directory / node.name)

    def readdress(self, node: Node, address: str) -> None:
        """Give a running node another address, which it also has after a power cut."""
        node.run(f"ip address del {node.address}/24 dev eth0; ip address add {address}/24 dev eth0")
        (self.directory / node.name / "address").write_text(address)
        self._configure_nodes()

    def publish(self, package: Path) -> None:
        """Add a package file to the repository."""
        self.repository.mkdir(exist_ok=True)
        shutil.copy(package, self.repository)
        index = run("env", f"--chdir={self.repository}", "dpkg-scanpackages", "--multiversion", ".")
        (self.repository / "Packages").write_text(index)

    def partition(self, *names: str) -> None:
        """Separate these nodes from the others; without names, end the partition.

        All nodes keep their carrier, and the client still reaches all of them.
        """
        pairs = permutations((node.name for node in self.nodes), 2)
        self.block([(a, b) for a, b in pairs if (a in names) != (b in names)])

    def block(self, pairs: Iterable[tuple[str, str]]) -> None:
        """Drop the frames of exactly these (sender, receiver) pairs of node names or `CLIENT`."""
        table = "bridge faults"
        script = f"add table {table}\ndelete table {table}\nadd table {table}\n"
        for hook in ("input", "forward", "output"):
            script += f"add chain {table} {hook} {{ type filter hook {hook} priority 0; }}\n"
        for sender, receiver in pairs:
            if sender == CLIENT:
                rule = f"output oifname {receiver}"
            elif receiver == CLIENT:
                rule = f"input iifname {sender}"
            else:
                rule = f"forward iifname {sender} oifname {receiver}"
            script += f"add rule {table} {rule} drop\n"
        run(*self.client_command("nft", "-f", "-"), script=script)

    def power_off(self, nodes: Sequence[Node] = ()) -> None:
        """Cut the power of these nodes, or of all, so that none sees another one fail."""
        for node in nodes or self.nodes:
            node.freeze()
        self.each(Node.power_off, nodes)

    def heal(self) -> None:
        """End all faults, and wait until every node has booted."""
        self.partition()
        self.each(Node.repair_disks)
        self.each(Node.thaw)
        self.each(Node.end_cpu_limit)
        self.each(Node.power_on)
        self.each(Node.wait_booted)
        self.each(Node.plug)

    def client_command(self, *argv: str) -> list[str]:
        """Return the host command that runs one of the host's programs on the nodes' network."""
        return ["nsenter", f"--net={netns.NETNS / self.switch}", "--", *argv]

    def remove(self) -> None:
        """Remove everything, even if the site was only partly created."""
        for node in self.nodes:
            node.remove()
        netns.delete(netns.existing(self.switch))
        unmount(self.directory)
        shutil.rmtree(self._on_disk, ignore_errors=True)
        with suppress(OSError):  # The site is gone already, or other sites exist.
            self.directory.rmdir()
            STATE.rmdir()

    def _create_switch(self) -> None:
        run("ip", "netns", "add", self.switch)
        commands = (
            "link set lo up",
            "link add br0 address 02:00:00:00:01:00 type bridge forward_delay 0 mcast_snooping 0",
            f"address add {CLIENT_ADDRESS}/24 dev br0",
            "link set br0 up",
        )
        run("ip", "-n", self.switch, "-batch", "-", script="\n".join(commands))

    def _configure_nodes(self) -> None:
        """Give the nodes what an administrator's servers have: names, ssh keys and apt sources."""
        first = self.nodes[0]
        run("chroot", str(first.root), "ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "/key")
        private, public = first.read("/key"), first.read("/key.pub")
        for name in ("key", "key.pub"):
            (first.root / name).unlink()
        hosts = "".join(f"{node.address} {node.name}\n" for node in self.nodes)
        for node in self.nodes:
            node.write("/etc/hosts", f"127.0.0.1 localhost\n{hosts}")
            node.write("/root/.ssh/id_ed25519", private, 0o600)
            node.write("/root/.ssh/authorized_keys", public)
            node.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\n")
            node.write("/etc/apt/sources.list", f"deb [trusted=yes] file:{REPOSITORY} ./\n")


@contextmanager
def fresh_nodes(
    count: int = 3,
    packages: Iterable[str] = (),
    volumes: Mapping[str, int] | None = None,
    shared: Iterable[Path] = (),
) -> Iterator[Site]:
    """Create a site with a random name, as `Site.create` does, and remove it afterwards."""
    site = Site.create(secrets.token_hex(3), count, packages, volumes, shared)
    try:
        yield site
    finally:
        site.remove()
