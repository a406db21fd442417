"""Test the OCF driver with Debian's resource agents for PostgreSQL and MariaDB.

The servers listen only on Unix sockets in a temporary directory, so they need no TCP ports.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamgr.adapters.attributes.store import Lifetime
from hamgr.drivers.ocf.agent import ResourceAgent
from hamgr.model.topology import ClusterTopology, ServiceLocations
from hamgr.model.types import ObservedState
from tests.integration.ocf.ocf_service import INSTANCE, Service, serve, service
from tests.support.attributes import LocalAttributes
from tests.support.netns import EVENT_TIMEOUT_S, eventually

pytestmark = pytest.mark.nightly


PG_BIN = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/lib/postgresql"))


@pytest.fixture
def folder() -> Iterator[Path]:
    """A temporary directory that, unlike tmp_path, is accessible to non-root users."""
    path = Path(tempfile.mkdtemp(prefix="hamgr-ocf-"))
    path.chmod(0o755)
    yield path
    for pid_file in (*path.glob("*/data/postmaster.pid"), *path.glob("maria/pid")):
        end_leftover(int(pid_file.read_text().split()[0]), path)
    shutil.rmtree(path, ignore_errors=True)


def end_leftover(pid: int, folder: Path) -> None:
    """Kill a server left by a failed test, unless its PID has been reused."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        if str(folder) in Path(f"/proc/{pid}/cmdline").read_text():
            os.kill(pid, signal.SIGKILL)


def run_as(user: str, *argv: str | Path) -> str:
    """Run a program as `user` and return its standard output."""
    return subprocess.run(
        ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", *argv],
        check=True,
        capture_output=True,
        text=True,
        cwd="/",
    ).stdout


async def kill_and_wait(pid: int) -> None:
    """Kill a process and wait until it has exited."""
    os.kill(pid, signal.SIGKILL)
    await asyncio.to_thread(eventually, lambda: not Path(f"/proc/{pid}").exists())


async def wait_attribute(
    service: Service, attribute: str, value: str | None, node: str = "n1"
) -> None:
    """Run monitors until a node attribute has the given value."""
    lifetime = Lifetime.FOREVER if attribute.endswith("data-status") else Lifetime.REBOOT
    async with asyncio.timeout(EVENT_TIMEOUT_S):
        while service.attributes.get(node, attribute, lifetime) != value:
            result = await service.run("monitor", active=False)
            assert result.found in (ObservedState.STARTED, ObservedState.PROMOTED), result


# ---- PostgreSQL


def postgres(folder: Path, name: str) -> Path:
    """Create and return the directory for the data, sockets and log of one instance."""
    path = folder / name
    path.mkdir()
    shutil.chown(path, "postgres", "postgres")
    return path


def create_database(folder: Path, name: str) -> Path:
    path = postgres(folder, name)
    run_as("postgres", PG_BIN / "initdb", "--no-sync", "--auth=trust", "-D", path / "data")
    write_configuration(path)
    return path


def write_configuration(path: Path) -> None:
    """Overwrite postgresql.conf, to which the resource agent adds node-specific settings."""
    (path / "data" / "postgresql.conf").write_text(
        "listen_addresses = ''\nfsync = off\nshared_buffers = 1MB\nwal_keep_size = 64MB\n"
        f"unix_socket_directories = '{path}'\n"
    )


def pgsql(path: Path, **parameters: str) -> ResourceAgent:
    return ResourceAgent(
        name="ocf:heartbeat:pgsql",
        promotable="rep_mode" in parameters,
        notify="rep_mode" in parameters,
        parameters={
            "pgctl": str(PG_BIN / "pg_ctl"),
            "pgdata": str(path / "data"),
            "socketdir": str(path),
            "logfile": str(path / "log"),
            "tmpdir": str(path / "tmp"),
            **parameters,
        },
    )


def replica_of(folder: Path, primary: str = "n1") -> dict[str, str]:
    """Return the replication parameters. `master_ip` is the primary's socket directory."""
    return {
        "rep_mode": "async",
        "node_list": "n1 n2",
        "master_ip": str(folder / primary),
        "repuser": "postgres",
        "xlog_check_count": "1",
    }


def sql(path: Path, query: str) -> str:
    return run_as("postgres", "psql", "-h", path, "-XAt", "-c", query).strip()


def test_postgresql_start_stop_and_crash_detection(folder: Path) -> None:
    path = create_database(folder, "n1")

    async def scenario(service: Service) -> None:
        assert await service.found() == (True, ObservedState.STOPPED)
        for _ in range(2):
            result = await service.run("start")
            assert result.ok, result
        assert await service.found("monitor") == (True, ObservedState.STARTED)
        assert sql(path, "select 7") == "7"
        await kill_and_wait(int((path / "data" / "postmaster.pid").read_text().split()[0]))
        assert await service.found("monitor") == (False, ObservedState.STOPPED)
        assert (await service.run("start")).ok
        for _ in range(2):
            assert (await service.run("stop")).ok
        assert await service.found() == (True, ObservedState.STOPPED)

    serve(folder, pgsql(path), scenario)


def topology(*, promoted: tuple[str, ...], unpromoted: tuple[str, ...]) -> ClusterTopology:
    online = tuple(sorted((*promoted, *unpromoted)))
    return ClusterTopology(
        nodes=("n1", "n2"),
        online=online,
        locate=lambda *_: ServiceLocations(promoted=promoted, unpromoted=unpromoted),
    )


async def becomes_primary(n1: Service) -> None:
    """Start a single node as a replica, wait for its score, and promote it."""
    assert (await n1.run("start")).ok
    n1.set_topology(lambda: topology(promoted=(), unpromoted=("n1",)))
    await wait_attribute(n1, f"master-{INSTANCE}", "1000")
    assert n1.scores[-1].score == 1000
    result = await n1.run("promote")
    assert result.ok, result
    assert await n1.found("monitor") == (True, ObservedState.PROMOTED)


def test_postgresql_replica_takes_over(folder: Path) -> None:
    """The resource agent sets scores and data states through hamgr's Pacemaker commands."""
    attributes = LocalAttributes()
    data = create_database(folder, "n1")
    other = postgres(folder, "n2")

    async def scenario() -> None:
        async with (
            service(
                folder / "one",
                pgsql(data, **replica_of(folder, "n2")),
                node="n1",
                attributes=attributes,
            ) as n1,
            service(
                folder / "two", pgsql(other, **replica_of(folder)), node="n2", attributes=attributes
            ) as n2,
        ):
            await becomes_primary(n1)
            sql(data, "create table kept as select 42 as answer")
            run_as(
                "postgres",
                PG_BIN / "pg_basebackup",
                "-h",
                str(data),
                "-D",
                str(other / "data"),
                "-X",
                "stream",
                "-c",
                "fast",
            )
            write_configuration(other)
            assert (await n2.run("start")).ok
            both = topology(promoted=("n1",), unpromoted=("n2",))
            n1.set_topology(lambda: both)
            n2.set_topology(lambda: both)
            await wait_attribute(n1, f"{INSTANCE}-data-status", "STREAMING|ASYNC", "n2")
            assert n2.scores[-1].score == 100, "the primary must mark the replica as promotable"
            assert await n2.found("monitor", active=False) == (True, ObservedState.STARTED)
            await kill_and_wait(int((data / "data" / "postmaster.pid").read_text().split()[0]))
            n2.set_topology(lambda: topology(promoted=(), unpromoted=("n2",)))
            await wait_attribute(n2, f"master-{INSTANCE}", "1000", "n2")
            result = await n2.run("promote")
            assert result.ok, result
            assert await n2.found("monitor") == (True, ObservedState.PROMOTED)
            assert sql(other, "select answer from kept") == "42"
            assert (await n2.run("demote")).ok
            assert n2.scores[-1].score == -1000000
            assert await n2.found() == (True, ObservedState.STOPPED), (
                "this agent demotes by stopping"
            )

    asyncio.run(scenario())


def test_postgresql_start_failure_names_the_missing_data_directory(folder: Path) -> None:
    path = postgres(folder, "n1")

    async def scenario(service: Service) -> None:
        result = await service.run("start")
        assert (
            not result.ok
            and "exit status 5" in result.reason
            and str(path / "data") in result.reason
        )

    serve(folder, pgsql(path), scenario)


# ---- MariaDB


def mariadb(folder: Path) -> ResourceAgent:
    """Create a database owned by `nobody`, because the core packages add no `mysql` user."""
    path = folder / "maria"
    path.mkdir()
    shutil.chown(path, "nobody", "nogroup")
    subprocess.run(
        [
            "mariadb-install-db",
            "--no-defaults",
            "--user=nobody",
            "--skip-test-db",
            "--auth-root-authentication-method=normal",
            f"--datadir={path}/data",
        ],
        check=True,
        capture_output=True,
    )
    (path / "conf").write_text(
        "[mariadbd]\nskip-networking\nlog-bin\nserver-id=1\n"
        "innodb-buffer-pool-size=8M\ninnodb-log-file-size=4M\n"
        f"init-file={path}/first\n"
    )
    # This gives the server a GTID.
    (path / "first").write_text("create database if not exists kept;\n")
    return ResourceAgent(
        name="ocf:heartbeat:mariadb",
        promotable=True,
        notify=True,
        parameters={
            "binary": "/usr/sbin/mariadbd",
            "client_binary": "/usr/bin/mariadb",
            "config": f"{path}/conf",
            "datadir": f"{path}/data",
            "socket": f"{path}/socket",
            "pid": f"{path}/pid",
            "log": f"{path}/log",
            "user": "nobody",
            "group": "nogroup",
            "node_list": "n1",
            "replication_user": "root",
            "replication_passwd": "",
        },
    )


@pytest.mark.affected
def test_mariadb_promotion_demotion_and_crash_detection(folder: Path) -> None:
    async def scenario(service: Service) -> None:
        assert await service.found() == (True, ObservedState.STOPPED)
        result = await service.run("start")
        assert result.ok, result
        await wait_attribute(service, f"master-{INSTANCE}", "100")
        assert service.scores[-1].score == 100
        assert (await service.run("promote")).ok
        assert await service.found("monitor") == (True, ObservedState.PROMOTED)
        assert (await service.run("demote")).ok
        assert service.scores[-1].score == -1
        assert await service.found("monitor", active=False) == (True, ObservedState.STARTED)
        await kill_and_wait(int((folder / "maria" / "pid").read_text()))
        assert await service.found("monitor", active=False) == (False, ObservedState.STOPPED)
        assert (await service.run("start")).ok
        for _ in range(2):
            assert (await service.run("stop")).ok
        assert await service.found() == (True, ObservedState.STOPPED)

    serve(folder, mariadb(folder), scenario)
