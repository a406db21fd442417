"""Run a QEMU virtual machine with software CPU emulation, and execute shell commands in it.

The first serial port writes the console to a file, and the second is connected to a shell. QMP
reports resets. QEMU is killed when the test process exits.
"""

import json
import os
import re
import select
import socket
import subprocess
import time
from pathlib import Path
from typing import Any

from tests.integration.vm.kit import BootFiles

BOOT_S = 240
"""A boot takes about 20 s on an idle host and 80 s on a busy one."""
ANSWER_S = 480
"""The start of the agent has taken 170 s on a busy host."""
BOOTED = re.compile(rb"@booted (\S+)\r?\n")
HOST = "10.0.2.2"
"""The address of the host's loopback interface in QEMU's user networking."""
GUEST = "10.0.2.15"


class Guest:
    """A virtual machine that runs until `close` is called."""

    def __init__(self, kit: BootFiles, folder: Path, *devices: str) -> None:
        """Start the VM. Each of `devices` is passed to QEMU's -device option."""
        self.folder = folder
        folder.mkdir()
        self._output = b""
        self._serial = 0
        self.events: list[dict[str, Any]] = []
        """The QMP events that have not been consumed yet, in order."""
        arguments = [
            "qemu-system-x86_64",
            "-nodefaults",
            "-display",
            "none",
            "-m",
            "768",
            "-smp",
            "1",
            "-accel",
            "tcg,tb-size=192",
            "-cpu",
            "max",
            "-kernel",
            str(kit.kernel),
            "-initrd",
            str(kit.initramfs),
            "-append",
            "console=ttyS0 quiet mitigations=off net.ifnames=0 panic=0",
            "-virtfs",
            "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap",
            "-netdev",
            "user,id=net",
            "-device",
            "e1000,netdev=net",
            "-serial",
            f"file:{folder}/console",
            *self._socket("shell"),
            "-serial",
            "chardev:shell",
            *self._socket("qmp"),
            "-mon",
            "chardev=qmp,mode=control",
            *(argument for device in devices for argument in ("-device", device)),
        ]
        self._log = (folder / "qemu").open("wb")
        self._process = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=self._log,
            stderr=self._log,
        )
        self._shell, self._qmp = self._connected("shell"), self._connected("qmp")
        self._qmp_lines = b""
        self._qmp.sendall(b'{"execute": "qmp_capabilities"}\n')

    def _socket(self, name: str) -> list[str]:
        path = os.path.relpath(self.folder / name)
        return ["-chardev", f"socket,id={name},path={path},server=on,wait=off"]

    def _connected(self, name: str) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        deadline = time.monotonic() + BOOT_S
        while True:
            try:
                connection.connect(os.path.relpath(self.folder / name))
            except OSError:
                assert self._process.poll() is None and time.monotonic() < deadline, (
                    self.diagnostics()
                )
                time.sleep(0.05)  # QEMU does not signal when it is listening.
            else:
                return connection

    def until_booted(self) -> str:
        """Wait for the shell of the next boot and return the boot ID."""
        boot = self._await(BOOTED, BOOT_S)[1].decode()
        self._read(0)
        self.events.clear()  # Discard the events that preceded this boot.
        return boot

    def run(self, command: str, within_s: float = ANSWER_S) -> str:
        """Run a shell command, assert that it succeeds, and return its output."""
        status, output = self.try_run(command, within_s)
        assert not status, f"{command}: {output}\n{self.diagnostics()}"
        return output

    def try_run(self, command: str, within_s: float = ANSWER_S) -> tuple[int, str]:
        """Run a shell command and return its exit status and output."""
        self._serial += 1
        self._shell.sendall(f"{command}\necho @{self._serial} $?\n".encode())
        found = self._await(re.compile(rb"(?s)(.*)@%d (\d+)\n" % self._serial), within_s)
        return int(found[2]), found[1].decode(errors="replace").strip()

    def send(self, command: str) -> None:
        """Send a shell command without waiting for it to finish."""
        self._shell.sendall(f"{command}\n".encode())

    def until(self, command: str, within_s: float = ANSWER_S) -> str:
        """Repeat a shell command until it succeeds."""
        return self.run(f"until {command}; do sleep 0.2; done", within_s)

    def wait_for_event(self, event: str, within_s: float) -> dict[str, Any]:
        """Wait for a QMP event with this name, consume it and return it."""
        seen = len(self.events)
        deadline = time.monotonic() + within_s
        while not (
            matches := [message for message in self.events if message.get("event") == event]
        ):
            assert self._read(deadline), (
                f"no {event}, but {self.events[seen:]}; {self.diagnostics()}"
            )
        self.events.remove(matches[0])
        return matches[0]

    def diagnostics(self) -> str:
        """Return the most recent output of the console, the shell and QEMU."""
        console = self.folder / "console"
        return "\n".join(
            [
                console.read_bytes().decode(errors="replace")[-3000:] if console.exists() else "",
                self._output.decode(errors="replace")[-1000:],
                (self.folder / "qemu").read_text()[-1000:],
            ]
        )

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        for resource in (self._shell, self._qmp, self._log):
            resource.close()

    def _await(self, pattern: "re.Pattern[bytes]", within_s: float) -> "re.Match[bytes]":
        deadline = time.monotonic() + within_s
        while not (found := pattern.search(self._output)):
            assert self._read(deadline), f"waited for {pattern.pattern!r}; {self.diagnostics()}"
        self._output = self._output[found.end() :]
        return found

    def _read(self, deadline: float) -> bool:
        """Read from the shell and QMP. Return False if none arrives by `deadline`."""
        left = max(deadline - time.monotonic(), 0)
        ready, _, _ = select.select([self._shell, self._qmp], [], [], left)
        for connection in ready:
            data = connection.recv(65536)
            assert data, f"QEMU has exited; {self.diagnostics()}"
            if connection is self._shell:
                self._output += data
            else:
                *lines, self._qmp_lines = (self._qmp_lines + data).split(b"\n")
                self.events += [message for message in map(json.loads, lines) if "event" in message]
        return bool(ready)
