"""Runs a command in a lab up to its request for confirmation."""

import os
import pty
import subprocess
import sys
from collections.abc import Callable

from tests.lab.lab import Lab


class ConfirmationPrompt:
    """Run `hamgr config apply` on a terminal until it asks for confirmation."""

    def __init__(self, lab: Lab, host: str, path: str) -> None:
        self._master, slave = pty.openpty()
        self._process = subprocess.Popen(
            lab._joined(
                host, [sys.executable, "-m", "hamgr", "config", "apply", path, "--overwrite"]
            ),
            env=lab._environment(host),
            stdin=slave,
            stdout=subprocess.PIPE,
        )
        os.close(slave)

    def __enter__(self) -> tuple[subprocess.Popen[bytes], Callable[[bytes], int]]:
        output = b""
        assert self._process.stdout is not None
        while b"Continue?" not in output:
            output += os.read(self._process.stdout.fileno(), 4096)
        return self._process, lambda args: os.write(self._master, args)

    def __exit__(self, *_: object) -> None:
        if self._process.poll() is None:
            self._process.kill()
            self._process.wait()
        os.close(self._master)
