"""`hamgr status` and `hamgr status --watch` on a pseudo-terminal."""

import os
import pty
import re
import select
import signal
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest
from rich.text import Text

from hamgr.cli.screen import fit
from hamgr.control import SOCKET
from tests.support.fake_agent import Agent
from tests.support.netns import interrupts
from tests.unit.status import cluster

pytestmark = pytest.mark.quick


TIMEOUT_S = 30.0
HOME, ENTER, LEAVE = "\x1b[H", "\x1b[?1049h", "\x1b[?1049l"
STYLE = re.compile(r"\x1b\[[\d;]*m")
YELLOW = "33m"
RESPONSE = msgspec.json.encode({"status": cluster.status()}) + b"\n"
"""The agent's network namespace differs from ours, so the last line ends with "namespace"."""


class Terminal:
    """Runs `hamgr status` on a pseudo-terminal of 120 by 40 characters and records its output."""

    def __init__(self, run_dir: Path, *args: str, **environment: str) -> None:
        self._master, slave = pty.openpty()
        self.resize(120, 40)
        paths = ["--run-dir", str(run_dir), "--config", str(run_dir / "none.toml")]
        inherited = {
            name: value
            for name, value in os.environ.items()
            if name not in ("COLUMNS", "LINES", "NO_COLOR")
        }
        self.process = subprocess.Popen(
            [sys.executable, "-m", "hamgr", "status", *args, *paths],
            stdin=slave,
            stdout=slave,
            stderr=slave,
            start_new_session=True,
            env={**inherited, "TERM": "xterm", **environment},
        )
        os.close(slave)
        self.output = ""

    def resize(self, columns: int, rows: int) -> None:
        termios.tcsetwinsize(self._master, (rows, columns))

    def wait_for(self, pattern: str) -> str:
        """Read until the latest frame matches `pattern`, and return that frame."""
        deadline = time.monotonic() + TIMEOUT_S
        while not re.search(pattern, self.frame(), re.DOTALL):
            left_s = max(0.0, deadline - time.monotonic())
            assert select.select([self._master], [], [], left_s)[0] and left_s, self.output[-3000:]
            try:
                self.output += os.read(self._master, 65536).decode().replace("\r", "")
            except OSError:  # EIO: the command has exited.
                assert re.search(pattern, self.frame(), re.DOTALL), self.output[-3000:]
        return self.frame()

    def frame(self) -> str:
        """Return the output since the cursor last moved to the top left corner, without styles."""
        return STYLE.sub("", self.output.rpartition(HOME)[2])

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._master)


Start = Callable[..., Terminal]


@pytest.fixture
def start(agent: Agent) -> Iterator[Start]:
    terminals: list[Terminal] = []

    def start_terminal(*args: str, **environment: str) -> Terminal:
        with interrupts():
            terminals.append(Terminal(agent(RESPONSE), *args, **environment))
        return terminals[-1]

    yield start_terminal
    for terminal in terminals:
        terminal.close()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("environment", "coloured"), [({}, True), ({"NO_COLOR": "1"}, False), ({"TERM": "dumb"}, False)]
)
def test_colour_depends_on_the_environment(
    start: Start, environment: dict[str, str], coloured: bool
) -> None:
    terminal = start(**environment)
    terminal.wait_for("degraded:.*witness")
    assert (YELLOW in terminal.output) == coloured


@pytest.mark.parametrize("stop_signal", [signal.SIGINT, signal.SIGTERM])
def test_terminal_is_restored_and_shows_the_last_status(
    start: Start, stop_signal: signal.Signals
) -> None:
    terminal = start("--watch")
    terminal.wait_for("hamgr status at .*witness")
    assert terminal.output.startswith(ENTER) and "\x1b[2J" not in terminal.output
    terminal.process.send_signal(stop_signal)
    assert terminal.process.wait(TIMEOUT_S) == 0
    after = terminal.wait_for(re.escape(LEAVE) + ".*witness\n$").partition(LEAVE)[2]
    assert "cluster crm" in after and "degraded:" in after


@pytest.mark.ci
def test_background_job_ignores_sigint_and_stops_on_sigterm(agent: Agent) -> None:
    """A shell script starts its background jobs with SIGINT ignored."""
    with interrupts(signal.SIG_IGN):
        terminal = Terminal(agent(RESPONSE), "--watch")
    try:
        terminal.wait_for("hamgr status at .*witness")
        terminal.process.send_signal(signal.SIGINT)
        terminal.resize(60, 12)
        terminal.wait_for("the window is too small")
        assert terminal.process.poll() is None
        terminal.process.send_signal(signal.SIGTERM)
        assert terminal.process.wait(TIMEOUT_S) == 0
        terminal.wait_for(re.escape(LEAVE))
    finally:
        terminal.close()


def test_display_follows_the_window_size(start: Start) -> None:
    terminal = start("--watch")
    terminal.wait_for("witness")
    terminal.resize(60, 12)
    lines = terminal.wait_for(r"\A(?=.*too small)([^\n]{60}\n){11}[^\n]{60}\Z").split("\n")
    assert any(line.startswith("degraded:") for line in lines)


@pytest.mark.ci
def test_display_is_marked_stale_when_the_agent_disappears(start: Start, tmp_path: Path) -> None:
    terminal = start("--watch")
    terminal.wait_for("degraded:")
    (tmp_path / SOCKET).rename(tmp_path / "moved")
    terminal.wait_for("unknown:.*the agent is not running")
    [stale] = [frame for frame in terminal.output.split(HOME) if "STALE SINCE" in frame]
    assert "witness" in stale and "the agent is not running" in stale
    (tmp_path / "moved").rename(tmp_path / SOCKET)
    terminal.wait_for("hamgr status at .*degraded:")


def test_health_stays_visible_in_a_short_window() -> None:
    nodes = [f"n{number}" for number in range(20)]
    lines = [Text(line) for line in ("title", "", "degraded:", "  n1 is down", "", *nodes)]
    *shown, notice = fit(lines, 6)
    assert shown == lines[:5] and "20 more" in notice.plain
    assert fit(lines, 25) == lines
    for height in (1, 2, 3):
        assert len(fit(lines, height)) == height
