"""Tests new settings by starting a server on an empty, temporary data directory.

PostgreSQL has no offline check of pg_hba.conf, libraries, certificates or combinations of
parameters. The server has only a private Unix socket, and neither archives nor replicates.
"""

import os
import re
import signal
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from hamgr import programs
from hamgr.adapters.process import progress
from hamgr.databases.postgresql import tls
from hamgr.databases.postgresql.checks import Service
from hamgr.databases.postgresql.layout import (
    DISCOVERED_KEYS,
    Layout,
    LayoutError,
    file_parameters,
    find_layout,
)
from hamgr.databases.postgresql.programs import ControlData
from hamgr.databases.postgresql.settings import MANAGED_PARAMETERS, PostgresqlSettings
from hamgr.databases.runtime.identity import Identity
from hamgr.databases.runtime.system import ServerError, last_lines
from hamgr.drivers.settings import Diagnosis
from hamgr.programs import Unlimited

TIMEOUT_S = 40.0
_ISOLATION = {
    "listen_addresses": "",
    "port": 5432,
    "archive_mode": "off",
    "max_worker_processes": 0,
    "logging_collector": "off",
    "log_destination": "stderr",
    "log_line_prefix": "",
    "log_min_messages": "warning",
    "lc_messages": "C",
    "fsync": "off",
    # The running server needs this memory. `_check_memory` examines the configured values.
    "shared_buffers": "16MB",
    "huge_pages": "off",
}
_ROUTINE = re.compile(r"starting PostgreSQL|listening on|database system|background worker|HINT:")
_LOCAL_ONLY = {"", "localhost", "127.0.0.1", "::1"}


def find_errors(service: Service, old: PostgresqlSettings | None) -> Iterator[Diagnosis]:
    """Yield why the server could not start or replicate. Call this as the database's user."""
    new = service.settings
    before = old or PostgresqlSettings()
    layout = find_layout(new, ".".join(service.key))
    if old and any(getattr(old, key) != getattr(new, key) for key in DISCOVERED_KEYS):
        with suppress(LayoutError):  # The change may be the remedy for that.
            if (former := find_layout(old, ".".join(service.key))) != layout:
                message = f"the server uses {former.bin}, {former.data} and {former.config}"
                yield Diagnosis(service.key, "version or directories", message, "keep these")
    changed = [k for k in ("parameters", "pg_hba", "tls") if getattr(new, k) != getattr(before, k)]
    if not changed:
        return
    for name, value in new.parameters.items():
        if value != before.parameters.get(name) and _prevents_replication(service, name, value):
            message = f"with {value!r}, the other members could not replicate after a restart"
            yield Diagnosis(service.key, f"parameters.{name}", message, "remove the parameter")
    with tempfile.TemporaryDirectory(prefix="hamgr-test-") as directory:
        server = _Server(service, layout, Path(directory))
        server.create()
        try:
            server.test()
        except ServerError as error:
            message = str(error).replace(f"{directory}/rules/", "").replace(f"{directory}/", "")
            yield Diagnosis(service.key, " or ".join(changed), message, "correct the value")


def _prevents_replication(service: Service, name: str, value: object) -> bool:
    if len(service.nodes) < 2:
        return False
    if name == "listen_addresses":
        return {each.strip() for each in str(value).split(",")} <= _LOCAL_ONLY
    is_count = name in ("max_wal_senders", "max_replication_slots") and str(value).isdecimal()
    return is_count and int(str(value)) < len(service.nodes)


class _Server:
    def __init__(self, service: Service, layout: Layout, directory: Path) -> None:
        self._service = service
        self._layout = layout
        self._directory = directory
        self._data = directory / "data"
        self._hba = directory / "rules/pg_hba"

    def create(self) -> None:
        user = self._service.settings.user
        # The smallest WAL files permit all settings. `_check_wal_sizes` uses the real size.
        options = ("--no-sync", "-E", "UTF8", "--no-locale", "--wal-segsize=1")
        self._run("initdb", "-D", self._data, "-U", user, *options)
        self._hba.parent.mkdir()
        # A rule can name files relative to the directory of pg_hba.conf.
        for file in self._layout.config.glob("*"):
            if file.name != self._hba.name:
                self._hba.with_name(file.name).symlink_to(file)

    def test(self) -> None:
        settings = self._service.settings
        self._hba.write_text(
            "\n".join([f"local postgres {settings.user} peer", *settings.pg_hba, ""])
        )
        # Values can be confidential, so they are not passed on the command line.
        with open(self._data / "postgresql.conf", "w", errors="surrogateescape") as file:
            for name, value in self._parameters().items():
                escaped = str(value).replace("\\", "\\\\").replace("'", "\\'")
                file.write(f"{name} = '{escaped}'\n")
        self._check_memory()
        self._check_wal_sizes()
        self._start_and_connect()

    def _parameters(self) -> dict[str, object]:
        """Return the settings that the real server would have, except those that hamgr manages."""
        layout = self._layout
        settings = self._service.settings
        values: dict[str, object] = dict(file_parameters(layout.config / "postgresql.conf"))
        if own := settings.tls:
            values |= {"ssl": "on", "ssl_cert_file": own.cert_file, "ssl_key_file": own.key_file}
        values |= settings.parameters
        values |= file_parameters(layout.data / "postgresql.auto.conf")
        issued = Identity(layout.sockets / f"hamgr-{'.'.join(self._service.key)}").pem_file
        if not tls.is_true(values.get("ssl")) and issued.exists():
            values |= tls.issued_parameters(issued)
        values = {"ssl_cert_file": "server.crt", "ssl_key_file": "server.key", **values}
        for name, value in values.items():
            if re.fullmatch(r"ssl_\w+_(file|dir)", name) and value:
                values[name] = layout.data / str(value)
        return {name: value for name, value in values.items() if name not in MANAGED_PARAMETERS}

    def _read(self, name: str) -> str:
        return self._run("postgres", "-C", name, "-D", self._data).split()[-1]

    def _check_wal_sizes(self) -> None:
        segment_mb = 1
        with suppress(ServerError):  # A member without data leaves this test to the others.
            control = ControlData(self._run("pg_controldata", self._layout.data))
            segment_mb = control.segment_bytes >> 20
        for name in ("min_wal_size", "max_wal_size"):
            if int(self._read(name)) < 2 * segment_mb:
                raise ServerError(f"{name} must be at least {2 * segment_mb} MB, or two WAL files")

    def _check_memory(self) -> None:
        read = self._read
        memory = dict(re.findall(r"(\w+):\s+(\d+)", Path("/proc/meminfo").read_text()))
        if (needed := int(read("shared_memory_size"))) > (total := int(memory["MemTotal"]) >> 10):
            raise ServerError(f"the server needs {needed} MB of memory, but there are {total} MB")
        if read("huge_pages") == "on" and read("huge_page_size") == "0":
            pages = int(read("shared_memory_size_in_huge_pages"))
            if pages > int(memory.get("HugePages_Total", 0)):
                raise ServerError(f"the server needs {pages} huge pages, which are not reserved")

    def _start_and_connect(self) -> None:
        directory = self._directory
        log = self._directory / "log"
        options: Mapping[str, object] = {
            **_ISOLATION,
            "data_directory": self._data,
            "hba_file": self._hba,
            "unix_socket_directories": directory,
            "external_pid_file": directory / "pid",
        }
        argv = [str(self._layout.bin / "postgres"), "-D", str(self._data)]
        argv += [f"--{name}={value}" for name, value in options.items()]
        with (
            log.open("wb") as out,
            programs.started(argv, stop_s=0, stdout=out, stderr=out) as process,
        ):
            limit = progress.CommandLimit(process.pid, TIMEOUT_S)
            try:
                while not self._is_ready():
                    if process.status is not None:
                        raise ServerError(self._cause(log.read_text(errors="replace")))
                    if limit.is_exceeded():
                        raise TimeoutError(f"the server made no progress for {TIMEOUT_S:g} s")
                    time.sleep(0.05)
                self._run("psql", "-Xw", "-h", directory, "-p", 5432, "-d", "postgres", "-c", "")
            finally:
                process.send_signal(signal.SIGQUIT)
                # The server kills the children that have not ended after five seconds.
                process.wait(limit_s=Unlimited.LIMITED_ELSEWHERE)

    def _is_ready(self) -> bool:
        with suppress(FileNotFoundError):
            return (self._data / "postmaster.pid").read_text().split()[-1:] == ["ready"]
        return False

    def _cause(self, log: str) -> str:
        lines = (" ".join(line.split()) for line in log.splitlines() if not _ROUTINE.search(line))
        return re.sub(
            rf'line (\d+) of configuration file "{re.escape(str(self._hba))}"',
            lambda match: f"entry {int(match[1]) - 1} of pg_hba",
            " / ".join(lines),
        )

    def _run(self, program: str, *arguments: object) -> str:
        argv = self._layout.bin / program, *arguments
        result = progress.run(argv, TIMEOUT_S, env={**os.environ, "LC_ALL": "C"})
        if result.returncode:
            # Without the time and the process ID, equal errors of several nodes are shown once.
            raise ServerError(last_lines(re.sub(r"(?m)^\d.*?\[\d+\] ", "", result.stderr)))
        return result.stdout
