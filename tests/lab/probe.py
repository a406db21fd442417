"""Controls the test client and reads its results.

Times are CLOCK_MONOTONIC nanoseconds, and are comparable with the agents' flight recorders.
"""

import time
from collections.abc import Collection, Iterator
from pathlib import Path

from hamgr.model.types import MILLISECOND, SECOND
from tests.lab import probe_client
from tests.lab.json_lines import JsonLinesProcess, Line
from tests.lab.outage import Acknowledged, ProbeResult
from tests.lab.programs import module_command


class Probe:
    """A client that writes every millisecond until it is closed."""

    def __init__(self, command: list[str], record: Path) -> None:
        self._record = record
        self._lines = JsonLinesProcess(command)

    def __enter__(self) -> "Probe":
        return self

    def __exit__(self, *_: object) -> None:
        self._lines.close()

    @property
    def served_by(self) -> str:
        """The node that currently serves the client, or "" during an outage."""
        events = self._lines.lines
        return str(events[-1].get("served", "")) if events else ""

    def wait_served(
        self, within_s: float, by: Collection[str] = (), other_than: Collection[str] = ()
    ) -> str:
        """Wait until a node in `by` (default: any) but not in `other_than` replies, and return it.

        Raises LabError on timeout.
        """

        def matches(node: str) -> bool:
            return bool(node) and (not by or node in by) and node not in other_than

        description = f"a reply from {', '.join(by) or 'a node'}"
        description += f" other than {', '.join(other_than)}" if other_than else ""
        lines = self._lines.wait(
            lambda events: bool(events) and matches(str(events[-1].get("served", ""))),
            within_s,
            description,
        )
        return str(lines[-1]["served"])

    def wait_silent(self, within_s: float) -> None:
        """Wait until the client receives no replies. Raises LabError on timeout."""
        self._lines.wait(lambda events: not events or "silent" in events[-1], within_s, "an outage")

    def follow(self, seconds: float) -> Iterator[str]:
        """Yield a message whenever replies stop, resume or come from another node."""
        deadline, count = time.monotonic() + seconds, 0
        while (remaining := deadline - time.monotonic()) > 0:
            for line in self._lines.after(count, remaining):
                count += 1
                yield _describe_event(line)

    def finish(self) -> ProbeResult:
        """Stop the client and return its results."""
        self._lines.close()
        return read(self._record)


def _describe_event(line: Line) -> str:
    if "silent" in line:
        return f"{line['since'] / SECOND:.3f}  {line['silent']} stopped replying"
    after = f" after {line['after'] / MILLISECOND:.1f} ms" if line["after"] else ""
    return f"{line['at'] / SECOND:.3f}  {line['served']} replies{after}"


def command(address: str, record: Path) -> list[str]:
    """Return the command that sends test requests to `address` and logs them in `record`."""
    return [*module_command(probe_client.__name__), address, str(record)]


def read(path: Path) -> ProbeResult:
    """Read the result file of a client."""
    names, _, rows = path.read_bytes().partition(b"\n")
    nodes = names.decode().split()
    sent, writes = 0, []
    for number, write in enumerate(_rows(rows, nodes)):
        sent = number + 1
        if write is not None:
            writes.append(write)
    return ProbeResult(sent, sorted(writes, key=lambda write: write.at))


def _rows(rows: bytes, nodes: list[str]) -> Iterator[Acknowledged | None]:
    for number, (sent, at, node) in enumerate(probe_client.ROW.iter_unpack(rows)):
        yield Acknowledged(number, sent, at, nodes[node]) if at else None
