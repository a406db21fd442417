"""The processes and files of a proxy that runs on this node."""

import asyncio
import copy
import logging
import os
import pwd
import re
import shutil
import signal
import socket
import subprocess
import threading
import time
from abc import abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Sequence
from hashlib import sha256
from pathlib import Path
from typing import ClassVar, NamedTuple, TypeVar
from zlib import crc32

from msgspec.structs import replace

from hamgr.adapters.net.port_owner import all_tcp_listeners, tcp_connections
from hamgr.adapters.process import progress
from hamgr.adapters.process.client import join_lines
from hamgr.drivers.balancer.messages import BalancerSetup
from hamgr.drivers.balancer.pool import Pool
from hamgr.drivers.balancer.provider import Provider, ProviderError
from hamgr.drivers.balancer.settings import ProxySettings, format_endpoint, parse_endpoint
from hamgr.drivers.units import jobs
from hamgr.drivers.units.definition import Unit, UnitError
from hamgr.drivers.units.processes import find_member, members, send_signal
from hamgr.files import write_file

log = logging.getLogger(__name__)

COMMAND_TIMEOUT_S = 20.0
CLOSE_TIMEOUT_S = 3.0
CONNECT_TIMEOUT_S = 0.2
"""The time in which the backend on an unreachable node must accept a connection to be drained."""
RETRY_S = 30.0
"""The time after which a rejected configuration is tried again. Its port may have become free, but
each attempt delays the updates of the backends."""
NOTICE_S = 1.0
"""How long responses announce the close before a drain. No client waits in this time."""
LAST_REQUEST_S = 0.3
"""How long a drain leaves idle connections open, so that busy clients are told to close theirs."""
_ENTER_CGROUP = 'echo $$ >"$0/cgroup.procs" && exec "$@"'

T = TypeVar("T")
SettingsT = TypeVar("SettingsT", bound=ProxySettings)


class ProxyProcess(NamedTuple):
    """A live process."""

    pid: int
    session: int
    title: str
    """The arguments, joined with spaces."""


class ProxyProvider(Provider[SettingsT]):
    """A proxy that hamgr runs with a generated configuration, if the settings have `listen`.

    The proxy runs as a systemd unit, so it outlives the worker and the agent.
    """

    program: ClassVar[str]
    default_user: ClassVar[str]
    graceful_signal: ClassVar[signal.Signals]

    def __init__(self, setup: BalancerSetup) -> None:
        super().__init__(setup)
        self.config_file = self.directory / f"{self.program}.conf"
        self._loaded = self.directory / "loaded"
        """Contains the running configuration without its backends."""
        self._rejection = ("", "", 0.0)
        """The last rejected configuration, the error, and the time of the next attempt."""
        self._reopening = threading.Lock()
        """Held while the ports are closed for a change of their address."""
        self.closing_file = self.directory / "closing"
        """Exists while each response closes its connection."""
        self._drains: list[Sequence[str]] = []
        self._drain_due_by = 0.0
        self.cookie = f"hamgr_{crc32(setup.name.encode()):08x}"
        """The name of the cookie for sticky sessions. Browsers share cookies between ports."""

    @abstractmethod
    def render(self, pool: Pool) -> str:
        """Return the text of the generated configuration."""

    @abstractmethod
    def test(self, file: Path) -> None:
        """Have the proxy validate a configuration."""

    @abstractmethod
    def launch(self) -> None:
        """Start the proxy with `config_file`."""

    @abstractmethod
    def reload(self) -> None:
        """Have the running proxy use `config_file`. After an error, it keeps its configuration."""

    def activate(self, former: str, wanted: str) -> None:
        """Like `reload`, given the running and the new configuration without their backends."""
        self.reload()

    @property
    def unit(self) -> Unit:
        """The unit of a proxy that has `listen`."""
        assert self.setup.unit is not None
        return self.setup.unit

    def own_processes(self) -> list[int]:
        """Return the processes of the unit."""
        return members(self.unit.cgroup) if self.settings.listen else []

    @property
    def pid_file(self) -> Path:
        """The file in which the proxy names its current main process."""
        return self.directory / "pid"

    def main_process(self) -> int:
        """Return the process that `pid_file` names, or 0 if it has ended."""
        pid = read_pid(self.pid_file)
        if not self.settings.listen:
            return pid if read_process(pid, self.program) else 0
        return find_member(self.unit.cgroup, pid)

    @abstractmethod
    def old_processes(self) -> list[int]:
        """Return those of `own_processes` that only finish the connections from before a reload."""

    def listener_failure(self) -> str | None:
        """Return why new clients are refused, or None. A test connection would reach a backend."""
        port = self.settings.ports[0]
        with self._reopening:
            is_open = any(all_tcp_listeners(port))
        return None if is_open else f"{self.program} has closed port {port}"

    def close_old_connections(self) -> None:
        """Close the connections from before a reload, by terminating the old proxy processes."""
        send_signal(self.old_processes(), signal.SIGTERM)

    def dry_run(self, pool: Pool) -> None:
        """Generate and validate the configuration, in a directory that no proxy uses."""
        self.config_file.write_text(self.render(pool))
        self.test(self.config_file)

    def set_closing(self, is_closing: bool) -> None:
        """Choose whether responses have the header `Connection: close`."""
        if is_closing:
            self.closing_file.touch()
        else:
            self.closing_file.unlink(missing_ok=True)

    def replace_processes(self, pool: Pool) -> None:
        """Reload the proxy. Its old processes close each connection as soon as it is idle."""
        self._install(pool, self.reload)

    def serves_other_proxies(self) -> bool:
        """Return whether requests from the proxies of other nodes are running."""
        return False

    def announce_drain(self, vips: Sequence[str]) -> None:
        """Have responses close their connections, and wait up to NOTICE_S until the VIPs have none.

        Clients that pause for less than that thus have no idle connection for `drain` to close.
        """
        self._drain_due_by = time.monotonic() + 2 * NOTICE_S
        self.set_closing(True)
        wait_until(lambda: {*vips}.isdisjoint(tcp_connections(self.settings.ports)), NOTICE_S)

    def drain(
        self,
        vips: Sequence[str],
        within_s: float,
        replace_processes: Callable[[], None],
        is_cancelled: Callable[[], bool],
    ) -> int:
        """End the connections to VIPs that get no new ones. Return how many were still in use.

        Closing an idle connection fails a request that is already on its way, so responses announce
        the close first. This method runs beside the others, except in `replace_processes`.
        """
        ports = self.settings.ports
        deadline = time.monotonic() + within_s

        def is_done() -> bool:
            return is_cancelled() or {*vips}.isdisjoint(tcp_connections(ports))

        self._drains.append(vips)
        self._drain_due_by = 0.0
        try:
            self.set_closing(True)
            if wait_until(is_done, min(LAST_REQUEST_S, within_s)):
                return 0
            try:
                replace_processes()
            except (ProviderError, OSError) as error:
                log.info("idle connections stay open until the VIP moves: %s", error)
            if wait_until(is_done, max(deadline - time.monotonic(), LAST_REQUEST_S)):
                return 0
            remaining = list(tcp_connections(ports))
            if (host := parse_endpoint(self.settings.listen)[0]) in vips:
                remaining = [each for each in remaining if each == host]  # Others share the port.
            if {*remaining} <= {*vips} and not self.serves_other_proxies():
                # After the move, nothing could tell these clients to stop waiting.
                self.close_old_connections()
                wait_until(is_done, LAST_REQUEST_S)
            return sum(each in vips for each in remaining)
        finally:
            self._drains.remove(vips)

    def start(self, pool: Pool) -> None:
        """Generate and validate the configuration, and start the proxy."""
        if self.settings.listen:
            self.stop(0)
            self._install(pool, self.launch)

    def configure(self, pool: Pool) -> None:
        """Reload the proxy if the settings or the certificate have changed."""
        is_draining = self._drains or time.monotonic() < self._drain_due_by
        if not is_draining and self.closing_file.exists():
            self.set_closing(False)
        if not self.settings.listen or (text := self.render(())) == read_text(self._loaded):
            return
        rejected, error, retry_at = self._rejection
        if text == rejected and time.monotonic() < retry_at:
            raise ProviderError(error)
        try:
            if self._is_blocked_by_own_listeners():
                former = read_text(self.config_file)
                self._install(pool, lambda: self._reopen(pool, former))
            else:
                self._install(pool, lambda: self.activate(read_text(self._loaded), text))
        except ProviderError as failure:
            self._rejection = (text, str(failure), time.monotonic() + RETRY_S)
            raise

    def _listeners(self) -> set[tuple[str, int]]:
        """Return the address and port of every program's listeners on the configured ports."""
        ports = self.settings.ports
        return {(str(host), port) for port in ports for host, _ in all_tcp_listeners(port)}

    def _is_blocked_by_own_listeners(self) -> bool:
        """Return whether `listen` changes to or from all addresses, which overlap any other.

        If another program has the port too, each attempt of `_reopen` would refuse clients in vain.
        """
        host = parse_endpoint(self.settings.listen)[0]
        listeners = self._listeners()
        own = re.findall(r"(?:bind|listen) ([^\s;]+)", read_text(self._loaded))
        return all(format_endpoint(*each) in own for each in listeners) and any(
            old != host and {old, host} & {"0.0.0.0", "::"} for old, _ in listeners
        )

    def _reopen(self, pool: Pool, former: str) -> None:
        """Like `reload`, but first close the ports by another reload. Connections continue."""

        def load(text: str) -> None:
            write_file(self.config_file, text.encode(), 0o644, durable=False)
            self.reload()

        wanted = read_text(self.config_file)
        interim = copy.copy(self)
        with socket.create_server(("127.0.0.1", 0)) as unused:  # HAProxy needs some listener.
            listen = format_endpoint(*unused.getsockname())
        interim.settings = replace(self.settings, listen=listen, redirect_port=0)
        with self._reopening:
            try:
                load(interim.render(pool))
                wait_until(lambda: not self._listeners(), CLOSE_TIMEOUT_S)
                load(wanted)
            except (ProviderError, OSError):
                load(former)
                raise

    def stop(self, grace_s: float) -> None:
        """Close the listener, wait for the connections, and end all processes."""
        for number, timeout_s in ((self.graceful_signal, grace_s), (signal.SIGKILL, 5.0)):
            send_signal(self.own_processes(), number)
            if wait_until(lambda: not self.own_processes(), timeout_s):
                return
        raise ProviderError(f"{self.program} is still running after SIGKILL")

    def _install(self, pool: Pool, activate: Callable[[], None]) -> None:
        fingerprint = self.render(())
        former = read_text(self.config_file)
        candidate = self.config_file.with_suffix(".new")
        write_file(candidate, self.render(pool).encode(), 0o644, durable=False)
        self.test(candidate)
        candidate.replace(self.config_file)
        try:
            activate()
        except (ProviderError, OSError):
            # NGINX reads this file again to follow a failover, which cannot wait for a rollback.
            # A renewed certificate has no revision that could be rolled back.
            write_file(self.config_file, former.encode(), durable=False)
            raise
        write_file(self._loaded, fingerprint.encode(), 0o644, durable=False)
        for file in self.directory.glob("*.pem"):
            if file.name not in fingerprint:
                file.unlink()

    def certificate(self) -> Path:
        """Return a copy of the certificate chain and key, whose name changes with its content.

        The running configuration thus stays valid while the originals are being replaced.
        """
        files = filter(None, (self.settings.cert_file, self.settings.key_file))
        content = b"\n".join(Path(file).read_bytes() for file in files)
        file = self.directory / f"{sha256(content).hexdigest()[:16]}.pem"
        if not file.exists() or file.read_bytes() != content:
            write_file(file, content, durable=False)
        return file

    def https_port(self) -> str:
        """Return what follows the host name in a redirection to `listen`."""
        port = self.settings.ports[0]
        return "" if port == 443 else f":{port}"

    def user(self) -> pwd.struct_passwd:
        """Return the user of the proxy's worker processes."""
        name = self.settings.user or self.default_user
        try:
            return pwd.getpwnam(name)
        except KeyError:
            raise ProviderError(
                f"user {name} does not exist; install {self.program}, or set `user`"
            ) from None

    def command(self, *arguments: str | Path) -> list[str]:
        """Return a command line of the proxy's program."""
        return [find_program(self.program), *map(str, arguments)]

    def run(self, *arguments: str | Path, in_unit: bool = False) -> None:
        """Run the proxy's program until it exits. `in_unit` selects the unit's control group."""
        prefix = ["/bin/sh", "-c", _ENTER_CGROUP, self.unit.cgroup] if in_unit else []
        status, output = _run([*prefix, *self.command(*arguments)])
        if status:
            raise ProviderError(output or f"{self.program} exited with status {status}")

    def run_job(self, job: Coroutine[None, None, T]) -> T:
        """Run a function of `units.jobs`. An error quotes what the proxy has logged meanwhile."""
        began = time.time()
        try:
            return asyncio.run(job)
        except UnitError as error:
            time.sleep(jobs.JOURNAL_DELAY_S)
            matches = ("-t", self.program, "_TRANSPORT=stdout")  # The access log uses syslog.
            _, output = _run([*jobs.journal_command(self.unit, began), *matches])
            raise ProviderError(output or str(error)) from None


def find_program(name: str) -> str:
    """Return the path of a program. Raises ProviderError."""
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if path is None:
        raise ProviderError(f"{name} is not installed; install its package")
    return path


def give_to_group(path: Path, group: int) -> None:
    """Change the group of a file that the worker owns. Raises OSError."""
    # Without CAP_CHOWN, a file's owner can give it only to one of its own groups.
    own = os.getgroups()
    os.setgroups([*own, group])
    try:
        os.chown(path, -1, group)
    finally:
        os.setgroups(own)


def _run(argv: Sequence[str]) -> tuple[int, str]:
    """Return a command's exit status, and its output as one line. Raises ProviderError."""
    try:
        result = progress.run(argv, COMMAND_TIMEOUT_S)
    except subprocess.SubprocessError as error:
        raise ProviderError(str(error)) from None
    lines = (result.stdout + result.stderr).splitlines()
    return result.returncode, join_lines([line.strip() for line in lines if "[NOTICE]" not in line])


def accepts_connection(host: str, port: int) -> bool:
    """Return whether a TCP connection succeeds within CONNECT_TIMEOUT_S."""
    try:
        socket.create_connection((host, port), CONNECT_TIMEOUT_S).close()
    except OSError:
        return False
    return True


def read_process(pid: int, program: str) -> ProxyProcess | None:
    """Return a process if it is alive and runs `program` (proc(5))."""
    try:
        name, _, rest = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")
        state, _, _, session, *_ = rest.split()
        if name.partition("(")[2] != program or state in "ZX":
            return None
        title = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ")
    except (OSError, ValueError):
        return None
    return ProxyProcess(pid, int(session), title)


def read_processes(pids: Iterable[int], program: str) -> list[ProxyProcess]:
    """Return those of the processes that are alive and run `program`."""
    return [process for pid in pids if (process := read_process(pid, program))]


def read_pid(file: Path) -> int:
    """Return the number in a PID file, or 0."""
    text = read_text(file).strip()
    return int(text) if text.isdigit() else 0


def read_text(file: Path) -> str:
    """Return the content of a file, or "" if it does not exist."""
    try:
        return file.read_text()
    except FileNotFoundError:
        return ""


def wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Poll a condition, and return whether it became true in time."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.03)
    return True
