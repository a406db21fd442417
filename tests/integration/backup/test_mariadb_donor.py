"""Backups under load, from one real Galera member that may be the donor of a state transfer.

Galera suspends the commits at the end of a backup, unless the server is a donor.
"""

import os
import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path

import pytest

from hamgr.databases.mariadb.session import MariadbSession
from tests.integration.backup import mariadb_server
from tests.integration.backup.mariadb_server import Writer
from tests.integration.install.nodes import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
writer = mariadb_server.writer

CLIENTS = 4
ENDLESS_TRANSFER = """#!/bin/sh
case "$*" in *joiner*) echo ready 127.0.0.1:1 ;; esac
while [ -e "$0" ]; do sleep 1; done
"""


@pytest.fixture(autouse=True)
def endless_transfer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Replace the program for state transfers, so that the donor remains one."""
    script = tmp_path / "wsrep_sst_mariabackup"
    script.write_text(ENDLESS_TRANSFER)
    script.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    yield
    script.unlink()  # This ends its processes, which outlive the killed servers.


@contextmanager
def donating(writer: Writer, directory: Path) -> Iterator[None]:
    """Have an empty member without a vote request a full copy."""

    def is_donor() -> bool:
        [(_, state)] = writer.session.query("SHOW GLOBAL STATUS LIKE 'wsrep_local_state'")
        return state == "2"

    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    provider = f"gmcast.listen_addr=tcp://127.0.0.1:{port};gcache.size=4M;pc.weight=0"
    directory.mkdir()
    writer.session.query("SET GLOBAL wsrep_sst_method = mariabackup")
    command = (
        *(writer.settings.program, "--no-defaults", "--user=root", f"--datadir={directory}"),
        *("--skip_networking", f"--socket={directory}/socket", "--binlog_format=ROW"),
        *("--wsrep_on=ON", f"--wsrep_provider={writer.settings.provider}"),
        f"--wsrep_provider_options={provider};ist.recv_addr=127.0.0.1:{port + 1}",
        f"--wsrep_cluster_address=gcomm://127.0.0.1:{writer.settings.port}",
        *("--wsrep_node_address=127.0.0.1", "--wsrep_sst_method=mariabackup"),
    )
    with subprocess.Popen(command) as joiner:
        try:
            wait_for(is_donor, "the state transfer")
            yield
            assert is_donor()
        finally:
            joiner.kill()


@contextmanager
def inserting(writer: Writer) -> Iterator[None]:
    """Have several clients commit new rows without a pause."""
    has_ended = threading.Event()

    def insert() -> None:
        with closing(MariadbSession(writer.settings, None, is_local=False)) as client:
            while not has_ended.is_set():
                client.query("INSERT crm.t VALUES (NULL)")

    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(insert) for _ in range(CLIENTS)]
        try:
            yield
        finally:
            has_ended.set()
    for each in clients:
        each.result()


@pytest.mark.parametrize("is_donor", [pytest.param(True, marks=pytest.mark.affected), False])
def test_backup_under_load_restores_each_commit_once(
    writer: Writer, tmp_path: Path, is_donor: bool
) -> None:
    writer.query("ALTER TABLE crm.t MODIFY n int AUTO_INCREMENT")
    with donating(writer, tmp_path / "joiner") if is_donor else nullcontext():
        with inserting(writer):
            writer.back_up(0)
        [(count,)] = writer.session.query("SELECT COUNT(*) FROM crm.t")
        assert writer.restored_rows(None) == count
