"""Fresh Debian 12 machines in systemd containers, with a local repository that offers hamgr.

Each node has its own root file system, and its own network, process and cgroup namespaces. The
nodes n1, n2, ... have the addresses 10.0.0.11, 10.0.0.12, ... on eth0, and root can log in from
each to the others with ssh. The switch has the address 10.0.0.1 and serves as the client.

All state is in the kernel and in one directory, so several processes can control the same nodes.
"""

import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self, TypeVar

from hamgr.lab import netns, systemd
from hamgr.lab.cgroup import Cgroup, mount
from hamgr.lab.netns import run
from hamgr.lab.spec import LabError
from tests.integration.install import images

T = TypeVar("T")

STATE = Path("/run/hamgr-nodes")
CLIENT_ADDRESS = "10.0.0.1"
REPOSITORY = Path("/srv/repository")
"""Where the nodes see the package repository."""
CONTAINER_DROP_IN = "[Service]\nCapabilityBoundingSet=CAP_SYS_NICE\n"
"""The only change to the shipped units; see "Containers" in docs/reference/systemd-units.md."""
TIMEOUT_S = 180.0

_ENVIRONMENT = (
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME=/root",
    "LANG=C.UTF-8",
    "DEBIAN_FRONTEND=noninteractive",
)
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


class Node:
    """One machine. Its disk survives reboots and power cuts, and loses no written data."""

    def __init__(self, site: "Site", number: int) -> None:
        self.name = f"n{number}"
        self.address = f"10.0.0.{10 + number}"
        self.site, self.number = site, number
        self._directory = site.directory / self.name
        self.root = self._directory / "root"
        """The node's disk, which does not include /run and /tmp."""
        self._machine = f"{site.prefix}-{self.name}"
        self._cgroup = Cgroup(mount() / self._machine)
        v1 = systemd.v1_hierarchy()
        self._groups = [self._cgroup.path, *([v1 / self._machine] if v1 else [])]

    def __repr__(self) -> str:
        return self.name

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Node) and self.root == other.root

    def __hash__(self) -> int:
        return hash(self.root)

    def create_disk(self, image: Path) -> None:
        """Mount an empty overlay on `image`."""
        upper, work = self._directory / "upper", self._directory / "work"
        for directory in (self.root, upper, work):
            directory.mkdir(parents=True)
        options = f"lowerdir={image},upperdir={upper},workdir={work}"
        run("mount", "-t", "overlay", "-o", options, "overlay", str(self.root))
        self.write("/etc/hostname", f"{self.name}\n")
        self.write("/etc/machine-id", f"{secrets.token_hex(16)}\n")
        for unit in _MASKED_UNITS:
            (self.root / systemd.UNITS / unit).symlink_to("/dev/null")

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Create a file on the node's disk."""
        file = self._file(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(mode)

    def read(self, path: str) -> str:
        """Return the content of a file on the node's disk, or "" if it does not exist."""
        file = self._file(path)
        return file.read_text() if file.exists() else ""

    def _file(self, path: str) -> Path:
        """Locate a file of the node. A relative path starts in the directory of `run`."""
        return self.root / Path("/root", path).relative_to("/")

    def command(self, *argv: str) -> list[str]:
        """Return the host command that runs a program as root on the node. Raises LabError."""
        if (init := self._init()) is None:
            raise LabError(f"{self.name} is not running")
        namespaces = ("--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup", "--root", "--wd")
        enter = ("nsenter", f"--target={init}", *namespaces)
        return [*enter, "--", "env", "--chdir=/root", "-i", *_ENVIRONMENT, *argv]

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a shell script, which stops at the first error, and return its result."""
        return subprocess.run(
            self.command("bash", "-e", "-o", "pipefail", "-c", script),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )

    def run(self, script: str) -> str:
        """Run a shell script and return its standard output. Raises LabError if it fails."""
        result = self.attempt(script)
        if result.returncode:
            raise LabError(
                f"{self.name}: `{script}` exited with status {result.returncode}:\n"
                f"{result.stdout}{result.stderr}"
            )
        return result.stdout

    def journal(self, *arguments: str) -> str:
        """Return the output of journalctl. The node need not be running."""
        directory = f"--directory={self.root}/var/log/journal"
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
        if self.is_on:
            return
        self.power_off()
        repository = f"--bind-ro={self.site.repository}:{REPOSITORY}"
        container = [*systemd.command(self.name, self.root, self._machine), repository]
        # The machine's name must be unique on the host, and the host name must not depend on it.
        container += [f"--machine={self._machine}", f"--hostname={self.name}"]
        # linkwatch delays carrier changes if both ends of a veth pair have the same index.
        link = (self.name, str(1000 + self.number), f"02:00:00:00:00:{self.number:02x}")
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
        """Cut the power. The node sends nothing more, not even TCP resets."""
        self.freeze()
        with suppress(LabError):  # The link does not exist if the node is off.
            run("ip", "-n", self.site.switch, "link", "delete", self.name)
        self._cgroup.kill()
        for group in self._groups:
            wait_for(lambda: systemd.remove_cgroup_tree(group), f"{self.name} to go off")  # noqa: B023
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

    def thaw(self) -> None:
        """Let the processes continue."""
        self._cgroup.freeze(False)

    def unplug(self) -> None:
        """Pull the cable, so that eth0 loses its carrier."""
        run("ip", "-n", self.site.switch, "link", "set", self.name, "down")

    def plug(self) -> None:
        """Put the cable back."""
        run("ip", "-n", self.site.switch, "link", "set", self.name, "up")

    def remove(self) -> None:
        """Switch the node off and unmount its disk."""
        self.power_off()
        systemd.OverlayRoot(self._directory).remove()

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
        self.repository = self.directory / "repository"
        self.prefix = f"hgn-{name}"
        self.switch = f"{self.prefix}-switch"
        """The network namespace of the switch and the client."""

    @classmethod
    def create(cls, name: str, count: int, packages: Iterable[str] = ()) -> Self:
        """Boot `count` nodes on which `apt-get install hamgr` works after `apt-get update`.

        hamgr's dependencies and the Debian `packages` are installed already. Raises LabError.
        """
        netns.check_privileges()
        site = cls(name)
        if site.directory.exists():
            raise LabError(f"the site {name} exists already; remove it or choose another name")
        package = images.build_package()
        image = images.root_file_system(images.dependencies(package), packages)
        site.directory.mkdir(parents=True)
        try:
            # The upper layer of an overlay cannot be on another overlay, and /run may be noexec.
            run("mount", "-t", "tmpfs", "-o", "mode=0755", "tmpfs", str(site.directory))
            site.publish(package)
            site._create_switch()
            for number in range(1, count + 1):
                Node(site, number).create_disk(image)
            site._configure_nodes()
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
        ports = f"{{ {', '.join(names)} }}"
        rules = f"iifname {ports} oifname != {ports} drop; iifname != {ports} oifname {ports} drop;"
        chain = f"type filter hook forward priority 0; {rules if names else ''}"
        table = "table bridge faults"
        script = f"add {table}\ndelete {table}\n{table} {{\nchain forward {{\n{chain}\n}}\n}}\n"
        run(*self.client_command("nft", "-f", "-"), script=script)

    def heal(self) -> None:
        """End all faults, and wait until every node has booted."""
        self.partition()
        self.each(Node.thaw)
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
        if os.path.ismount(self.directory):
            run("umount", "--lazy", str(self.directory))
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
            for unit in ("hamgr.service", "hamgr-deadman@.service"):
                node.write(f"/etc/systemd/system/{unit}.d/container.conf", CONTAINER_DROP_IN)


@contextmanager
def fresh_nodes(count: int = 3, packages: Iterable[str] = ()) -> Iterator[Site]:
    """Create a site with a random name, as `Site.create` does, and remove it afterwards."""
    site = Site.create(secrets.token_hex(3), count, packages)
    try:
        yield site
    finally:
        site.remove()
