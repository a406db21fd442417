"""The processes and files of a proxy that runs on this node."""

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import ClassVar, NamedTuple, TypeVar

from hamgr.adapters.process.client import join_lines
from hamgr.drivers.balancer.messages import Setup
from hamgr.drivers.balancer.pool import Pool
from hamgr.drivers.balancer.provider import Provider, ProviderError
from hamgr.drivers.balancer.settings import ProxySettings
from hamgr.files import write_file

COMMAND_TIMEOUT_S = 20.0
RETRY_S = 30.0
"""The time after which a rejected configuration is tried again. Its port may have become free."""
_JOIN_CGROUP = '{ mkdir -p "$0" && echo $$ >"$0/cgroup.procs"; } 2>/dev/null; exec "$@"'

SettingsT = TypeVar("SettingsT", bound=ProxySettings)


class Process(NamedTuple):
    """A live process."""

    pid: int
    session: int
    title: str
    """The arguments, joined with spaces."""


class Proxy(Provider[SettingsT]):
    """A proxy that hamgr runs with a generated configuration, if the settings have `listen`.

    The proxy is a daemon, so it outlives the worker and the agent.
    """

    program: ClassVar[str]
    default_user: ClassVar[str]
    graceful_signal: ClassVar[signal.Signals]

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self.config_file = self.directory / f"{self.program}.conf"
        self._loaded = self.directory / "loaded"
        """Contains the running configuration without its backends."""
        self._rejection = ("", "", 0.0)
        """The last rejected configuration, the error, and the time of the next attempt."""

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

    @abstractmethod
    def own_processes(self) -> list[Process]:
        """Return all processes of the proxy that hamgr runs."""

    @abstractmethod
    def old_processes(self) -> list[Process]:
        """Return those of `own_processes` that only finish the connections from before a reload."""

    def close_old_connections(self) -> None:
        """Close the connections from before a reload, by terminating the old proxy processes."""
        send_signal(self.old_processes(), signal.SIGTERM)

    def start(self, pool: Pool) -> None:
        """Generate and validate the configuration, and start the proxy."""
        if self.settings.listen:
            self.stop(0)
            self._install(pool, self.launch)

    def configure(self, pool: Pool) -> None:
        """Reload the proxy if the settings or the certificate have changed."""
        if not self.settings.listen or (text := self.render(())) == read_text(self._loaded):
            return
        rejected, error, retry_at = self._rejection
        if text == rejected and time.monotonic() < retry_at:
            raise ProviderError(error)
        try:
            self._install(pool, self.reload)
        except ProviderError as failure:
            self._rejection = (text, str(failure), time.monotonic() + RETRY_S)
            raise

    def stop(self, grace_s: float) -> None:
        """Close the listener, wait for the connections, and end all processes."""
        for number, timeout_s in ((self.graceful_signal, grace_s), (signal.SIGKILL, 5.0)):
            send_signal(self.own_processes(), number)
            if wait_until(lambda: not self.own_processes(), timeout_s):
                return
        raise ProviderError(f"{self.program} is still running after SIGKILL")

    def _install(self, pool: Pool, activate: Callable[[], None]) -> None:
        fingerprint, former = self.render(()), read_text(self.config_file)
        candidate = self.config_file.with_suffix(".new")
        candidate.write_text(self.render(pool))
        self.test(candidate)
        candidate.replace(self.config_file)
        try:
            activate()
        except (ProviderError, OSError):
            write_file(self.config_file, former.encode(), durable=False)
            raise
        self._loaded.write_text(fingerprint)
        for file in self.directory.glob("*.pem"):
            if file.name not in fingerprint:
                file.unlink()

    def certificate(self) -> Path:
        """Return a copy of the certificate chain and key, whose name changes with its content.

        The running configuration thus stays valid while the originals are being replaced.
        """
        files = filter(None, (self.settings.cert_file, self.settings.key_file))
        content = b"\n".join(Path(file).read_bytes() for file in files)
        copy = self.directory / f"{sha256(content).hexdigest()[:16]}.pem"
        copy.touch(0o600)
        if copy.read_bytes() != content:
            copy.write_bytes(content)
        return copy

    def user(self) -> pwd.struct_passwd:
        """Return the user of the proxy's worker processes."""
        name = self.settings.user or self.default_user
        try:
            return pwd.getpwnam(name)
        except KeyError:
            raise ProviderError(
                f"user {name} does not exist; install {self.program}, or set `user`"
            ) from None

    def run(self, *arguments: str | Path | int, is_daemon: bool = False) -> None:
        """Run the proxy's program. A daemon joins the control group of the service's group."""
        path = shutil.which(self.program) or shutil.which(self.program, path="/usr/sbin")
        if path is None:
            raise ProviderError(f"{self.program} is not installed; install its package")
        argv: Sequence[str] = (path, *map(str, arguments))
        if is_daemon and self.setup.cgroup:
            argv = ("sh", "-c", _JOIN_CGROUP, self.setup.cgroup, *argv)
        # A daemon would keep a pipe open.
        with tempfile.TemporaryFile("w+", errors="replace", dir=self.directory) as output:
            try:
                subprocess.run(
                    argv, stdout=output, stderr=output, timeout=COMMAND_TIMEOUT_S, check=True
                )
            except subprocess.SubprocessError as error:
                output.seek(0)
                lines = [line.strip() for line in output if "[NOTICE]" not in line]
                raise ProviderError(join_lines(lines) or str(error)) from None


def read_process(pid: int, program: str) -> Process | None:
    """Return a process if it is alive and runs `program` (proc(5))."""
    try:
        name, _, rest = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")
        state, _, _, session, *_ = rest.split()
        if name.partition("(")[2] != program or state in "ZX":
            return None
        title = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ")
    except (OSError, ValueError):
        return None
    return Process(pid, int(session), title)


def processes(program: str) -> Iterator[Process]:
    """Yield the live processes of a program."""
    for name in os.listdir("/proc"):
        if name.isdigit() and (process := read_process(int(name), program)):
            yield process


def send_signal(targets: Iterable[Process], number: signal.Signals) -> None:
    """Signal processes. Those that have ended are skipped."""
    for process in targets:
        with suppress(ProcessLookupError):
            os.kill(process.pid, number)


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
