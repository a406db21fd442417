"""Samples the memory, descriptors and threads of a node's long-lived hamgr processes."""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

from hamgr.adapters.process.runner import SERVER_MODULE
from tests.integration.install.nodes import Node
from tests.lab.node import AGENT
from tests.lab.spec import OwnerProcess

WEB = "web"
_NAMES = {
    "hamgr\0agent\0": AGENT,
    "hamgr\0web\0": WEB,
    "/deadman.py": "deadman",
    "/process/runner.py": "command runner",
}
"""The name of a process by a part of its command line."""


class Usage(NamedTuple):
    """The resources of a process."""

    memory_mib: float
    """Anonymous memory, resident or swapped. Unlike PSS, it does not depend on other processes."""
    descriptors: float
    threads: float


class Sample(NamedTuple):
    """The usage of a process, `at_s` seconds after the start of the observation."""

    at_s: float
    name: str
    process: OwnerProcess
    usage: Usage


def sample(node: Node, at_s: float) -> Iterator[Sample]:
    """Yield a sample for each long-lived hamgr process that is running on a node."""
    pids = node.processes("hamgr")
    seen = {""}
    # Until it executes its program, a child has the command line of its older parent.
    for process in sorted(map(OwnerProcess.of, pids), key=lambda each: (each.started, each.pid)):
        directory = Path(f"/proc/{process.pid}")
        with suppress(OSError, KeyError):  # The process has exited meanwhile.
            name = name_of((directory / "cmdline").read_text(errors="replace"))
            if process.started and name not in seen:
                seen.add(name)
                yield Sample(at_s, name, process, _usage(directory))


def medians(samples: Sequence[Sample], start_s: float, end_s: float) -> dict[str, Usage]:
    """Return the median usage by process name, from `start_s` until just before `end_s`."""
    usages: dict[str, list[Usage]] = {}
    for each in samples:
        if start_s <= each.at_s < end_s:
            usages.setdefault(each.name, []).append(each.usage)
    return {name: Usage(*map(median, zip(*rows, strict=True))) for name, rows in usages.items()}


def restarts(samples: Sequence[Sample], name: str) -> int:
    """Return how often a process was replaced. An exit without a replacement counts too."""
    processes = {each.process for each in samples if each.name == name}
    newest_s = max(each.at_s for each in samples)
    is_running = any((each.name, each.at_s) == (name, newest_s) for each in samples)
    return len(processes) - is_running


def name_of(command_line: str) -> str:
    """Return the name of a long-lived hamgr process, or "" for any other process."""
    if handler := command_line.partition(f"{SERVER_MODULE}\0")[2]:
        return re.split(r"[.:]", handler.rstrip("\0"))[-1].removesuffix("Handler") + " worker"
    return next((name for part, name in _NAMES.items() if part in command_line), "")


def _usage(directory: Path) -> Usage:
    fields = dict(re.findall(r"^(\w+):\s+(\d+)", (directory / "status").read_text(), re.MULTILINE))
    memory_kib = int(fields["RssAnon"]) + int(fields["VmSwap"])
    return Usage(memory_kib / 1024, len(os.listdir(directory / "fd")), int(fields["Threads"]))
