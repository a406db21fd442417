"""The conditions under which a fault is measured: replay lag, client load and a busy disk."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from tests.bench.crm.system import System
from tests.integration.install.disks import Disk
from tests.integration.postgresql.writer import conninfo
from tests.lab.spec import CLIENT
from tests.soak.background import repeating

PGBENCH_CLIENTS = 16
_WARM_UP_S = 5.0
_BULK_LOAD = "CREATE TABLE bulk AS SELECT generate_series(1, 1200000); DROP TABLE bulk"
_LAG = "SELECT pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn()"
_DISK_WRITERS, _WRITE_BYTES, _DEVICE_DELAY_S = 4, 8 << 20, 0.02


@contextmanager
def replay_lag(system: System, node: str, lag_bytes: int) -> Iterator[None]:
    """Let a replica replay for 2% of the time, and load rows until it is `lag_bytes` behind."""
    cluster, primary = system.cluster, system.primary()

    def pause() -> None:
        with ExitStack() as stack:
            stack.enter_context(suppress(ProcessLookupError))
            for pid in system.lab.nodes[node].cgroup.pids():
                with suppress(OSError):
                    if b": startup" in Path(f"/proc/{pid}/cmdline").read_bytes():
                        os.kill(pid, signal.SIGSTOP)
                        stack.callback(os.kill, pid, signal.SIGCONT)
            time.sleep(0.49)

    with repeating(pause, 0.01):
        while int(cluster.sql(node, _LAG)[0]) < lag_bytes * 1.1:
            cluster.sql(primary, _BULK_LOAD)
        [current] = set(cluster.nodes) - {node, primary}
        cluster.wait(lambda: int(cluster.sql(current, _LAG)[0]) < 1 << 20, "one current replica")
        system.wait_writing()
        assert int(cluster.sql(node, _LAG)[0]) >= lag_bytes, "the replica has caught up too fast"
        yield


@contextmanager
def pgbench(system: System) -> Iterator[None]:
    """Run pgbench at full speed. Its clients end when they lose their connections."""
    program, target = system.cluster.programs / "pgbench", conninfo(system.primary_address())
    argv = [str(program), "--no-vacuum", f"--client={PGBENCH_CLIENTS}", "--time=600", target]
    command = system.lab.command_on(CLIENT, argv)
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT) as process:
        try:
            time.sleep(_WARM_UP_S)
            assert process.poll() is None, "pgbench has exited before the fault"
            yield
        finally:
            process.kill()


@contextmanager
def saturation(disk: Disk) -> Iterator[None]:
    """Keep a disk's queue full. The disk is slowed, so that the machine's own is not saturated."""

    def write(number: int) -> None:
        with open(disk.path / f"load-{number}", "wb", buffering=0) as file:
            file.write(bytes(_WRITE_BYTES))
            os.fsync(file.fileno())

    with ExitStack() as stack:
        stack.callback(disk.repair)
        disk.slow_down(_DEVICE_DELAY_S)
        for number in range(_DISK_WRITERS):
            stack.enter_context(repeating(partial(write, number), 0))
        yield
