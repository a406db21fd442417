"""Test-side control of a vip_host.py process."""

import asyncio
import contextlib
import functools
import json
import os
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hamgr.adapters.net.templates import build_templates
from tests.support.netns import EVENT_TIMEOUT_S, Segment, eventually, frozen

HOST = Path(__file__).with_name("vip_host.py")
V4, V6 = ("10.0.0.100", 24, None), ("2001:db8::100", 64, None)


@functools.cache
def _templates() -> str:
    """Build the frame templates once, because that takes longer than most tests."""
    return repr(asyncio.run(build_templates()))


class VipHost:
    """An Addresses adapter that runs as a separate process on one machine."""

    def __init__(
        self, lan: Segment, machine: str, env: dict[str, str] | None = None, **groups: Any
    ):
        self.lan, self.machine, self.groups = lan, machine, groups
        self.process = lan.start(
            machine,
            sys.executable,
            str(HOST),
            json.dumps(groups),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"TEMPLATES": _templates()} | (env or {}),
        )
        self._answers: queue.Queue[dict[str, Any]] = queue.Queue()
        self._events: queue.Queue[dict[str, Any]] = queue.Queue()
        threading.Thread(target=self._read, daemon=True).start()
        assert self._answers.get(timeout=EVENT_TIMEOUT_S)["answer"] == "ready"

    def call(self, method: str, *arguments: Any) -> Any:
        """Call a method of Addresses and return its result."""
        self.begin(method, *arguments)
        return self.result()

    def begin(self, method: str, *arguments: Any) -> None:
        """Call a method of Addresses without waiting for its result."""
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps([method, *arguments]) + "\n")
        self.process.stdin.flush()

    def result(self) -> Any:
        """Wait for the result of the call made with `begin`."""
        return self._answers.get(timeout=EVENT_TIMEOUT_S)["answer"]

    def frozen(self) -> bool:
        """Whether the process is stopped (SIGSTOP)."""
        return frozen(self.process.pid)

    def freeze(self) -> None:
        """Stop the process now."""
        self.process.send_signal(signal.SIGSTOP)
        eventually(self.frozen)

    def thaw(self) -> None:
        """Resume the process."""
        self.process.send_signal(signal.SIGCONT)

    def event(self, name: str, **facts: Any) -> dict[str, Any]:
        """Return the next event, asserting its type and the given fields."""
        event = self._events.get(timeout=EVENT_TIMEOUT_S)
        assert event["event"] == name, event
        assert {key: event[key] for key in facts} == facts, event
        return event

    def wait_for(self, name: str, **facts: Any) -> dict[str, Any]:
        """Skip events until one has this type and the given fields, and return it."""
        while True:
            event = self._events.get(timeout=EVENT_TIMEOUT_S)
            assert event["event"] != "exit"
            if event["event"] == name and {key: event[key] for key in facts} == facts:
                return event

    def events(self, within_s: float) -> Iterator[dict[str, Any]]:
        """Yield events until none arrives within the given time."""
        with contextlib.suppress(queue.Empty):
            while True:
                yield self._events.get(timeout=within_s)

    def no_events(self, within_s: float) -> bool:
        """Assert that no event arrives within the given time, and return True."""
        try:
            event = self._events.get(timeout=within_s)
        except queue.Empty:
            return True
        raise AssertionError(f"unexpected: {event}")

    def add(self, group: str = "g", epoch: int = 1, probe: str = "none") -> dict[str, Any]:
        """Add a group's VIPs and wait for success."""
        self.call("add", group, epoch, probe)
        return self._succeeded(self.wait_for("AddressesAdded", group=group, epoch=epoch))

    def remove(self, group: str = "g", epoch: int = 1) -> dict[str, Any]:
        """Remove a group's VIPs and wait for success."""
        self.call("remove", group, epoch)
        return self._succeeded(self.wait_for("AddressesRemoved", group=group, epoch=epoch))

    @staticmethod
    def _succeeded(event: dict[str, Any]) -> dict[str, Any]:
        assert event["ok"], event
        return event

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            message = json.loads(line)
            (self._events if "event" in message else self._answers).put(message)
        self._answers.put({"answer": "the process has exited"})
        self._events.put({"event": "exit"})
