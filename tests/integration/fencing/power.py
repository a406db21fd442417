"""Emulated fence devices for a lab: an IPMI 2.0 BMC per node, and a shared power strip.

Usage: `python -m tests.integration.fencing.power LAB FOLDER DEVICE ADDRESS [NODE]`

Each device is a process on n4 with its own address on ring 1, so network faults affect it.
Power-off crashes the lab node and power-on boots it. A device reads its mode from FOLDER/DEVICE and
appends its actions to FOLDER/record, with CLOCK_MONOTONIC timestamps.
"""

import json
import os
import socketserver
import sys
import threading
import time
from pathlib import Path
from typing import Any, NamedTuple

from pyghmi.ipmi.bmc import Bmc

from tests.lab.lab import Lab
from tests.lab.spec import LabError

PORT, STRIP_PORT = 623, 7000
USER, PASSWORD = "hamgr", "c0rrect-h0rse"
RECORD, PASSWORD_FILE = "record", "password"
NORMAL, IGNORES, REFUSES, HANGS, LATE = "", "ignores", "refuses", "hangs", "late"
"""Device modes. IGNORES reports success without acting. HANGS does not reply and discards the
request. LATE powers off after the caller has timed out."""
HANGS_AT_ON = "hangs-at-on"
"""A device mode in which only power-on hangs."""
LATE_S = 5.0
"""Longer than the timeout of every device in this lab."""
REFUSED = 0xD5
"""The IPMI completion code "command not supported in present state"."""
_STEP_S = 0.02


class PowerEvent(NamedTuple):
    """A log entry of a device. `what` is "begins", "off" or "on"."""

    at: int
    device: str
    node: str
    what: str


class PowerSwitch:
    """Switches the power of lab nodes on behalf of one device."""

    def __init__(self, lab: str, folder: Path, device: str) -> None:
        self._lab, self._folder, self._device = Lab.find(lab), folder, device

    def is_on(self, node: str) -> bool:
        """Return whether the node is powered on."""
        self.read_mode()
        return node not in self._lab.faults.off

    def switch(self, node: str, on: bool) -> bool:
        """Power a node on or off, and return whether the device reports success."""
        mode = self.read_mode(HANGS_AT_ON if on else HANGS)
        if mode == LATE and not on:
            time.sleep(LATE_S)
        if mode in (REFUSES, HANGS) or (mode == HANGS_AT_ON and on):
            return False
        if mode != IGNORES:
            self._switch(node, on)
        return True

    def read_mode(self, hangs: str = HANGS) -> str:
        """Return the device's mode. Block for as long as the mode is HANGS or `hangs`."""
        mode = first = (self._folder / self._device).read_text()
        while mode in (HANGS, hangs):
            time.sleep(_STEP_S)
            mode = (self._folder / self._device).read_text()
        return first

    def _switch(self, node: str, on: bool) -> None:
        try:
            at = time.monotonic_ns()
            self._log(at, node, "begins")
            (self._lab.boot if on else self._lab.crash)(node)
        except LabError:  # The node is already in that state.
            return
        self._log(time.monotonic_ns(), node, "on" if on else "off")

    def _log(self, at: int, node: str, what: str) -> None:
        with (self._folder / RECORD).open("a") as record:
            record.write(json.dumps([at, self._device, node, what]) + "\n")


class Board(Bmc):  # type: ignore[misc] # pyghmi has no types
    """The BMC of one node."""

    def __init__(self, address: str, node: str, power: PowerSwitch) -> None:
        super().__init__({USER: PASSWORD}, port=PORT, address=address)
        self._node, self._power = node, power

    def get_power_state(self) -> str:
        """Return "on" or "off"."""
        return "on" if self._power.is_on(self._node) else "off"

    def power_off(self) -> int:
        """Power the node off and return an IPMI completion code."""
        return 0 if self._power.switch(self._node, on=False) else REFUSED

    def power_on(self) -> int:
        """Power the node on and return an IPMI completion code."""
        return 0 if self._power.switch(self._node, on=True) else REFUSED


class Strip(socketserver.StreamRequestHandler):
    """Handles a connection to the power strip, which has one outlet per node."""

    power: PowerSwitch

    def handle(self) -> None:
        """Execute one request of the form "ACTION NODE"."""
        action, node = self.rfile.readline().decode().split()
        if action in ("status", "monitor"):
            answer = "on" if self.power.is_on(node) else "off"
        else:
            done = self.power.switch(node, on=action == "on")
            answer = "done" if done else "the strip refuses"
        self.wfile.write(f"{answer}\n".encode())


class _Strips(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore errors from clients that were killed or partitioned during a request."""


def main(lab: str, folder: str, device: str, address: str, node: str = "") -> None:
    """Run a device until standard input is closed."""
    power = PowerSwitch(lab, Path(folder), device)
    threading.Thread(target=_end_with_input, daemon=True).start()
    if node:
        board = Board(address, node, power)
        _report_ready()
        board.listen()
    Strip.power = power
    with _Strips((address, STRIP_PORT), Strip) as server:
        _report_ready()
        server.serve_forever()


def _report_ready() -> None:
    sys.stdout.write(json.dumps({"listening": True}) + "\n")
    sys.stdout.flush()


def _end_with_input() -> None:
    """Exit when the parent process closes standard input or dies."""
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
