"""A lab whose nodes run PostgreSQL with the configuration of etc/examples/postgresql.toml.

    with running_cluster("demo") as cluster:
        writer = cluster.write()
        cluster.lab.crash(cluster.primary())
        cluster.wait_writing(writer)
        cluster.heal()
        cluster.wait_replicating()
        cluster.assert_nothing_lost()

Each node has its own /var/lib/postgresql, /etc/postgresql, /var/log/postgresql and /run/postgresql.
"""

import itertools
import json
import logging
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

from hamgr.drivers.units.definition import unit_name
from hamgr.drivers.units.processes import children, main_process
from hamgr.model.types import MILLISECOND
from tests.integration.install.disks import Disk
from tests.integration.lab.harness import running_lab
from tests.integration.postgresql import writer as client
from tests.integration.postgresql.writer import Commit, Writer
from tests.lab.lab import Lab
from tests.lab.node import AGENT, SYSTEMD
from tests.lab.spec import CLIENT, VIP, address
from tests.support import conda

log = logging.getLogger(__name__)
T = TypeVar("T")

_SAMPLE = (Path(__file__).parents[3] / "etc/examples/postgresql.toml").read_text()
EXAMPLE = _SAMPLE[_SAMPLE.index("\n[group.") :]
"""The group of the shipped example, without its cluster and nodes."""
GROUP, SERVICE = "crm", "db"
UNIT = unit_name((GROUP, SERVICE))
DATA_ROOT = "/var/lib/postgresql"
PRIVATE_PATHS = (DATA_ROOT, "/etc/postgresql", "/var/log/postgresql", "/run/postgresql")
DEBIAN_PROGRAMS = Path("/usr/lib/postgresql")
DEBIAN_VERSION = max((int(p.parts[-3]) for p in DEBIAN_PROGRAMS.glob("*/bin/postgres")), default=0)
"""The major version on this machine, or 0 without a server. Installed nodes may have another."""
NEWEST_PROGRAMS = Path("/opt/hamgr-test/postgresql-18/bin")
"""The programs of PostgreSQL 18. The server's user must be able to read them."""
AS_POSTGRES = ("setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups")
WAIT_S = float(os.environ.get("HAMGR_TEST_WAIT_S", "120"))
SMALL = 'parameters = { shared_buffers = "16MB" }\n'
"""Keeps the servers small."""


def programs(version: int) -> Path:
    """Return the directory of a version's programs. If Debian lacks it, conda-forge has it."""
    if version == DEBIAN_VERSION:
        return DEBIAN_PROGRAMS / f"{version}/bin"
    if not NEWEST_PROGRAMS.exists():
        conda.install(NEWEST_PROGRAMS.parent, f"postgresql={version}")
    return NEWEST_PROGRAMS


def example(keys: str = SMALL, nodes: Iterable[str] = ("n1", "n2", "n3")) -> str:
    """Return the shipped example with the lab's addresses, and further keys for the service."""
    text = EXAMPLE.replace("10.0.0.", "10.77.1.")
    return text.replace('["n1", "n2", "n3"]', json.dumps(list(nodes))) + keys


class Cluster:
    """Observes and disturbs the database of a lab. Faults of nodes and links are in `lab`."""

    def __init__(self, lab: Lab, version: int, stack: ExitStack) -> None:
        self.lab = lab
        self.nodes = lab.spec.group_nodes
        self.data = f"{DATA_ROOT}/{version}/main"
        """The data directory, as each node sees it."""
        self.programs = programs(version)
        self.writers: list[Writer] = []
        self.disks: dict[str, Disk] = {}
        self._stack, self._numbers = stack, itertools.count(1)

    def path(self, node: str, path: str = "") -> Path:
        """Return where the test finds a node's file; by default its data directory."""
        return self.lab.nodes[node].private.copy_of(path or self.data)

    def start(self) -> None:
        """Start the agents."""
        for name in self.lab.spec.servers:
            self.lab.nodes[name].wait_zookeeper()
        for name in self.lab.spec.members:
            self.lab.nodes[name].start_agent()
        for name in self.lab.spec.members:
            self.lab.nodes[name].wait_agent()

    def boot(self, *names: str) -> None:
        """Power nodes on, by default all that are off, and start their agents."""
        names = names or tuple(self.lab.faults.off)
        self.lab.boot(*names)
        for name in names:
            self.lab.nodes[name].start_agent()

    def heal(self) -> None:
        """Undo all faults of the lab, and start the agents that are not running."""
        self.lab.heal()
        for name in self.lab.spec.members:
            self.lab.nodes[name].start_agent()

    @contextmanager
    def checked(self) -> Iterator[None]:
        """After the block, heal the lab, and assert that it replicates and has lost nothing."""
        self.wait_writing(self.writers[0])
        began = time.monotonic_ns()
        try:
            yield
        finally:
            self.heal()
        self.wait_replicating()
        self.wait_writing(self.writers[0])
        self.assert_nothing_lost()
        log.info("longest gap between commits: %.3f s", self.writers[0].longest_gap_s(began))

    # Observation

    def summary(self, observer: str = "") -> dict[str, Any]:
        """Return the database's summary on `observer`, or on the first node that has one."""
        for name in [observer] if observer else self.lab.spec.members:
            status = None if name in self.lab.faults.off else self.lab.nodes[name].status()
            if summary := (status or {}).get("databases", {}).get(GROUP, {}).get(SERVICE):
                return dict(summary)
        return {"members": [], "obstacle": "", "newest": ""}

    def member(self, node: str, observer: str = "") -> dict[str, Any]:
        """Return a member's entry in the summary, by default in its own."""
        members = self.summary(observer or node)["members"]
        return next((dict(each) for each in members if each["node"] == node), {"details": {}})

    def primary(self, other_than: str = "") -> str:
        """Wait for a primary and return its node."""

        def find() -> str:
            candidates = (node for node in self.nodes if node != other_than)
            return next((n for n in candidates if self.member(n).get("state") == "primary"), "")

        return self.wait(find, "a primary")

    def replicas(self) -> list[str]:
        primary = self.primary()
        return [node for node in self.nodes if node != primary]

    def successor(self) -> str:
        status = self.lab.nodes[self.primary()].status() or {}
        return str((status["snapshot"]["plan"]["groups"][GROUP]["successor"] or {}).get("node", ""))

    def sync_set(self) -> set[str]:
        members = self.summary(self.primary())["members"]
        return {member["node"] for member in members if member["in_sync_set"]}

    def wait(self, condition: Callable[[], T], what: str, within_s: float = WAIT_S) -> T:
        """Wait for a condition. On timeout, fail with the state and the logs of all nodes."""
        deadline = time.monotonic() + within_s
        while not (result := condition()):
            assert time.monotonic() < deadline, f"waited {within_s:g} s for {what}\n{self.dump()}"
            time.sleep(0.1)
        return result

    def wait_replicating(self, sync_set: Iterable[str] | None = None) -> None:
        """Wait until all replicas stream, `sync_set` is the sync set, and a successor exists."""
        expected = set(self.nodes if sync_set is None else sync_set)

        def is_replicating() -> bool:
            members = [self.member(node) for node in self.nodes]
            states = sorted(str(member.get("state")) for member in members)
            return states == ["primary"] + ["streaming"] * (len(self.nodes) - 1) and (
                {member["node"] for member in members if member["in_sync_set"]} == expected
            )

        self.wait(is_replicating, "all members to replicate")
        self.lab.wait_settled(WAIT_S)

    def dump(self) -> str:
        parts = []
        for name, node in self.lab.nodes.items():
            parts += [f"{name}: {self.summary(name)}", node.tail(AGENT)]
            parts += self.server_log(name).splitlines()[-12:]
        return "\n".join(parts)

    def server_log(self, node: str) -> str:
        journal = self.lab.nodes[node].directory / "root/var/log/journal"
        argv = ["journalctl", f"--directory={journal}", f"--unit={UNIT}", "--all", "--quiet"]
        return subprocess.run(argv, capture_output=True, errors="replace", check=False).stdout

    def sql(self, node: str, *statements: str, database: str = "postgres") -> list[str]:
        """Run statements as the superuser on a node, and return the rows. Raises LabError."""
        commands = (part for statement in statements for part in ("-c", statement))
        psql = (str(self.programs / "psql"), "-XAtq", "-h", "/run/postgresql", "-d", database)
        argv = [*AS_POSTGRES, "env", "-C", "/", *psql, "-v", "ON_ERROR_STOP=1", *commands]
        return self.lab.output(node, argv).splitlines()

    def hamgr(self, node: str, *arguments: str) -> str:
        """Run a command that must succeed, and return its output."""
        result = self.lab.hamgr(node, *arguments)
        assert result.returncode == 0, f"{result.stdout}{result.stderr}\n{self.dump()}"
        return result.stdout

    def status(self, node: str) -> dict[str, Any]:
        """Return the output of `hamgr status --json`."""
        return dict(json.loads(self.lab.hamgr(node, "status", "--json").stdout))

    def apply(self, old: str, new: str) -> None:
        """Replace a text in the configuration, and apply it."""
        node = self.primary()
        file = self.lab.nodes[node].configuration
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))
        self.hamgr(node, "config", "apply", "--yes", "--overwrite", "--no-rollback")

    # Clients

    def create_schema(self, node: str = "") -> None:
        """Create the role, database and table for `write`, by default on the primary."""
        node = node or self.primary()
        self.sql(
            node,
            f"CREATE ROLE {client.USER} LOGIN PASSWORD '{client.PASSWORD}'",
            f"CREATE DATABASE {client.DATABASE} OWNER {client.USER}",
        )
        self.sql(node, f"SET ROLE {client.USER}", client.SCHEMA, database=client.DATABASE)

    def write(
        self, node: str = "", host: str = CLIENT, per_second: float = 50, row_count: int = 0
    ) -> Writer:
        """Start a client on `host` that writes to the VIP, or to the address of `node`.

        With `row_count`, each write also updates one of that many rows of pgbench_accounts.
        """
        record = self.lab.directory / f"writer-{next(self._numbers)}"
        command = Writer.command(address(node, 1) if node else VIP, record, per_second, row_count)
        writer = Writer(self.lab.command_on(host, command), record)
        self._stack.callback(writer.stop)
        self.writers.append(writer)
        return writer

    def wait_writing(self, writer: Writer) -> None:
        """Wait until a write that is sent from now on has been acknowledged."""
        since = time.monotonic_ns()
        self.wait(lambda: writer.has_written_since(since), "an acknowledged write")

    def commits(self) -> list[Commit]:
        return [commit for writer in self.writers for commit in writer.commits()]

    def lost(self) -> list[Commit]:
        """Return the acknowledged commits that the primary does not have."""
        commits = self.commits()
        return self.missing(self.primary(), commits)

    def missing(self, node: str, commits: Sequence[Commit]) -> list[Commit]:
        """Return the commits that a member does not have. Raises LabError."""
        first: dict[str, int] = {}
        for commit in commits:
            first[commit.writer] = min(commit.number, first.get(commit.writer, commit.number))
        ranges = (f"writer = '{writer}' AND number >= {at}" for writer, at in first.items())
        query = f"SELECT * FROM ledger WHERE {' OR '.join(ranges) or 'false'}"
        rows = set(self.sql(node, query, database=client.DATABASE))
        return [commit for commit in commits if f"{commit.writer}|{commit.number}" not in rows]

    def assert_nothing_lost(self) -> None:
        assert self.commits()
        assert self.lost() == [], self.dump()
        assert client.by_former_primaries(self.commits()) == [], self.dump()

    # Faults of the database

    def server_cgroup(self, node: str) -> str:
        """Return the directory of the control group of the server's unit."""
        folders = (folder for folder, _, _ in os.walk(self.lab.nodes[node].cgroup.path))
        return next(f"{folder}/{UNIT}" for folder in folders if folder.endswith("/system.slice"))

    def postmaster(self, node: str) -> int:
        if pid := main_process(self.server_cgroup(node)):
            return pid
        raise ProcessLookupError(f"no server runs on {node}")

    server_pid = postmaster

    def kill_server(self, node: str) -> None:
        os.kill(self.postmaster(node), signal.SIGKILL)

    def set_replay(self, node: str, *, paused: bool) -> None:
        """Stop or continue a replica's startup process. hamgr would undo pg_wal_replay_pause()."""
        for pid in children(self.postmaster(node)):
            with suppress(OSError):
                if "startup" in Path(f"/proc/{pid}/cmdline").read_text():
                    os.kill(pid, signal.SIGSTOP if paused else signal.SIGCONT)

    def worker(self, node: str) -> int:
        """Return the process ID of the driver's worker."""
        return next(
            pid
            for pid in self.lab.nodes[node].cgroup.below(AGENT).pids()
            if "PostgresqlHandler" in Path(f"/proc/{pid}/cmdline").read_text()
        )

    def mount_disks(self, path: str, options: str) -> None:
        """Mount a tmpfs at a private path of each node, and restart systemd so that it sees it."""
        self._mount(path, lambda _: ("-t", "tmpfs", "-o", options, "tmpfs"))

    def mount_loop_disks(self, size_mb: int) -> None:
        """Put each node's data on an entry of `disks`, which can hang or slow down."""
        root = Path(self._stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        for name in self.nodes:
            self.disks[name] = disk = Disk(root / name)
            self._stack.callback(disk.remove)
            disk.create(size_mb)
            shutil.chown(disk.path, "postgres", "postgres")
        self._mount(DATA_ROOT, lambda name: ("--bind", str(self.disks[name].path)))

    def _mount(self, path: str, source: Callable[[str], Sequence[str]]) -> None:
        for name in self.nodes:
            node, disk = self.lab.nodes[name], self.path(name, path)
            subprocess.run(["mount", *source(name), disk], check=True)
            self._stack.callback(subprocess.check_call, ["umount", "--lazy", str(disk)])
            node.cgroup.below(SYSTEMD).remove()
            node.start_machine()
        for name in self.nodes:
            self.lab.nodes[name].start_services()

    def fill_disk(self, node: str) -> Path:
        """Fill the data disk of a cluster that has `disk_mb`. Remove the returned file to undo."""
        disk = self.path(node, DATA_ROOT)
        assert disk.is_mount()
        with suppress(OSError), open(disk / "ballast", "wb", buffering=0) as ballast:
            while ballast.write(bytes(1 << 20)):
                pass
        return disk / "ballast"


@contextmanager
def prepared_cluster(
    purpose: str,
    groups: str = "",
    *,
    version: int = DEBIAN_VERSION,
    disk_mb: int = 0,
    loop_disks: bool = False,
    interval_ms: int = 200,
    initdb: Sequence[str] = (),
    systemd: bool = True,
    private_paths: Sequence[str] = (),
    **options: Any,
) -> Iterator[Cluster]:
    """Yield a cluster whose agents have not been started.

    With Debian's version, each node has the empty cluster that the package creates. With another,
    the nodes have no data, and `groups` must name the directories (see `newest_keys`). `disk_mb`
    limits the size of the data disks. `initdb` has options for that program. `options` are further
    fields of `LabSpec`.
    """
    with ExitStack() as stack:
        lab = stack.enter_context(
            running_lab(
                purpose,
                custom_groups=groups or example(),
                private_paths=(*PRIVATE_PATHS, "/dev/shm", *private_paths),
                agents=False,
                systemd=systemd,
                interval=interval_ms * MILLISECOND,
                **options,
            )
        )
        cluster = Cluster(lab, version, stack)
        stack.callback(save_logs, cluster)
        if loop_disks:
            cluster.mount_loop_disks(disk_mb or 8000)
        elif disk_mb:
            cluster.mount_disks(DATA_ROOT, f"size={disk_mb}m,mode=755,uid=postgres,gid=postgres")
        for node in cluster.nodes:
            shutil.chown(cluster.path(node, "/run/postgresql"), "postgres", "postgres")
            if version == DEBIAN_VERSION:
                create = ("pg_createcluster", "-o", "dynamic_shared_memory_type=mmap", str(version))
                lab.output(node, [*create, "main", "--", "--no-sync", *initdb])
        if not systemd:  # A container has segments of its own.
            stack.callback(_remove_shared_memory, cluster)
        yield cluster


@contextmanager
def running_cluster(
    purpose: str, groups: str = "", sync_set: Iterable[str] | None = None, **options: Any
) -> Iterator[Cluster]:
    """Yield a cluster that replicates and has the writer's table. See `prepared_cluster`."""
    with prepared_cluster(purpose, groups, **options) as cluster:
        cluster.start()
        cluster.primary()
        cluster.wait_replicating(sync_set)
        cluster.create_schema()
        yield cluster


def newest_keys() -> str:
    """Return the service's keys for PostgreSQL 18, which does not use Debian's layout here."""
    return f'bin_directory = "{NEWEST_PROGRAMS}"\ndata_directory = "{DATA_ROOT}/18/main"\n{SMALL}'


def _remove_shared_memory(cluster: Cluster) -> None:
    """Remove the System V segments that the servers would leave behind when the lab kills them."""
    for node in cluster.nodes:
        with suppress(OSError, IndexError):
            line = (cluster.path(node) / "postmaster.pid").read_text().split("\n")[6]
            subprocess.run(["ipcrm", "-m", line.split()[1]], check=False)


def save_logs(cluster: Cluster) -> None:
    """Copy the logs to the directory in HAMGR_TEST_LOGS, if that is set."""
    if target := os.environ.get("HAMGR_TEST_LOGS"):
        Path(target).mkdir(parents=True, exist_ok=True)
        for name, node in cluster.lab.nodes.items():
            prefix = f"{target}/{cluster.lab.spec.name}-{name}"
            Path(f"{prefix}-server.log").write_text(cluster.server_log(name))
            with suppress(FileNotFoundError):
                shutil.copy(node.log(AGENT), f"{prefix}-agent.log")
