"""An emulated IPMI 2.0 baseboard management controller (BMC) whose machine is a cgroup.

Power-off kills all processes in the cgroup. Power-on runs a command that must start a process in
it. The machine counts as on while the cgroup is populated.

Run as a module, the BMC prints "listening" and then one line per request. Terminating it does not
affect the machine. `--ignore off` or `--ignore on` makes it report success without acting.
"""

import argparse
import secrets
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from pyghmi.ipmi.bmc import Bmc

from tests.lab.cgroup import Cgroup, mount
from tests.lab.netns import NETNS
from tests.lab.spec import OwnerProcess

MACHINES = "hamgr-tests"
"""The parent cgroup of the machines. It is separate from that of the labs, because a starting lab
removes unowned cgroups there.
"""
PORT = 623
"""The RMCP port (IPMI 2.0, section 13.1.2)."""


class Board(Bmc):  # type: ignore[misc] # pyghmi has no types
    """The BMC of one machine."""

    def __init__(
        self,
        address: str,
        users: dict[str, str],
        machine: Cgroup,
        start: list[str],
        ignored: tuple[str, ...] = (),
    ) -> None:
        super().__init__(users, port=PORT, address=address)
        self._machine, self._start, self._ignored = machine, start, ignored
        self._children: list[subprocess.Popen[bytes]] = []

    def get_power_state(self) -> str:
        """Return "on" or "off"."""
        state = "on" if self._machine.populated else "off"
        self.log(f"status: {state}")
        return state

    def power_off(self) -> None:
        """Kill all processes of the machine without warning."""
        self.log("off")
        if "off" not in self._ignored:
            self._machine.kill()

    def power_on(self) -> None:
        """Start the machine unless it is already on."""
        self.log("on")
        if "on" not in self._ignored and not self._machine.populated:
            self._children = [child for child in self._children if child.poll() is None]
            # The machine outlives the BMC and must not keep the BMC's output pipe open.
            self._children.append(
                subprocess.Popen(
                    self._start,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,
                )
            )

    def log(self, line: str) -> None:
        """Print a line for the parent process."""
        sys.stdout.write(f"{line}\n")
        sys.stdout.flush()


def machine() -> Cgroup:
    """Create the cgroup of a machine, and remove cgroups left by killed test runs."""
    owner, parent = OwnerProcess.current(), mount() / MACHINES
    for path in parent.glob("*-*-*"):
        pid, started, _ = path.name.split("-")
        if not OwnerProcess(int(pid, 16), int(started, 16)).alive:
            with suppress(FileNotFoundError):  # A concurrent run may remove it first.
                Cgroup(path).remove()
    cgroup = Cgroup(parent / f"{owner.pid:x}-{owner.started:x}-{secrets.token_hex(4)}")
    cgroup.make()
    return cgroup


class BmcProcess:
    """A handle for a BMC that runs in a child process."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self.lines: list[str] = []
        """The lines that the BMC has printed, such as "status: on" or "off"."""
        self._process = process
        self._ready = threading.Event()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def wait(self, seconds: float) -> None:
        """Wait until the BMC is listening."""
        assert self._ready.wait(seconds) and self.lines, f"the BMC did not start: {self.lines}"

    def orders(self) -> list[str]:
        """Return the power commands received so far, without status queries."""
        return [line for line in self.lines if line in ("off", "on")]

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.lines.append(line.strip())
            self._ready.set()
        self._ready.set()


@contextmanager
def listening(
    namespace: str,
    address: str,
    user: str,
    password_file: Path,
    machine: Cgroup,
    start: Sequence[str],
    ignored: Sequence[str] = (),
) -> Iterator[BmcProcess]:
    """Run a BMC in a network namespace. `start` is the command that powers the machine on.

    The namespace is entered with nsenter(1), because `ip netns exec` would hide the cgroups.
    """
    ignore_options = [argument for action in ignored for argument in ("--ignore", action)]
    with subprocess.Popen(
        [
            "nsenter",
            f"--net={NETNS / namespace}",
            "--",
            sys.executable,
            "-m",
            "tests.support.bmc",
            "--address",
            address,
            "--user",
            user,
            "--password-file",
            str(password_file),
            "--cgroup",
            str(machine.path),
            *ignore_options,
            "--",
            *start,
        ],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[2],
    ) as process:
        try:
            board = BmcProcess(process)
            board.wait(60.0)
            yield board
        finally:
            process.kill()


def main() -> None:
    """Run a BMC until the process is terminated."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--address", required=True)
    parser.add_argument("--user", required=True)
    parser.add_argument("--password-file", type=Path, required=True)
    parser.add_argument("--cgroup", type=Path, required=True)
    parser.add_argument("--ignore", dest="ignored", action="append", default=[])
    parser.add_argument("start", nargs="+")
    arguments = parser.parse_args()
    board = Board(
        arguments.address,
        {arguments.user: arguments.password_file.read_text().strip()},
        Cgroup(arguments.cgroup),
        arguments.start,
        tuple(arguments.ignored),
    )
    board.log("listening")
    board.listen()


if __name__ == "__main__":
    main()
