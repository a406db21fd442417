"""A fake control socket that sends a fixed response, and helpers for commands that use it."""

import contextlib
import json
import re
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from hamgr.control import SOCKET

Agent = Callable[[bytes], Path]
REQUEST_FILE = "request"


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    """Yield a function that serves the given bytes to every client and returns the run directory.

    The function may be called once per test. `last_request` returns what the client sent.
    """
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(tmp_path / SOCKET))
    listener.listen()
    threads: list[threading.Thread] = []

    def serve(response: bytes) -> None:
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            with connection, contextlib.suppress(ConnectionError):  # The client may be killed.
                (tmp_path / REQUEST_FILE).write_bytes(connection.recv(65536))
                connection.sendall(response)

    def start(response: bytes) -> Path:
        threads.append(threading.Thread(target=serve, args=(response,), daemon=True))
        threads[0].start()
        return tmp_path

    yield start
    listener.shutdown(socket.SHUT_RDWR)
    listener.close()
    for thread in threads:
        thread.join()


def was_contacted(run_dir: Path) -> bool:
    """Return whether the fake agent has received a request."""
    return (run_dir / REQUEST_FILE).exists()


def last_request(run_dir: Path) -> dict[str, Any]:
    """Return the last request that the fake agent received."""
    request: dict[str, Any] = json.loads((run_dir / REQUEST_FILE).read_bytes())
    return request


def lines(*responses: dict[str, Any]) -> bytes:
    """Encode responses as lines of JSON."""
    return b"".join(json.dumps(response).encode() + b"\n" for response in responses)


def completed(state: str, reason: str) -> dict[str, Any]:
    """Return the final response to an operator request."""
    return {"answer": {"id": "7", "kind": "switchover", "state": state, "reason": reason}}


def run(command: click.Command, run_dir: Path, *args: str, typed: str = "") -> tuple[int, str]:
    """Run a command and return its exit status and output, with durations replaced by N."""
    paths = ["--run-dir", str(run_dir), "--config", str(run_dir / "none.toml")]
    result = CliRunner().invoke(command, [*args, *paths], input=typed)
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result.exit_code, re.sub(r"\d+\.\d s\)", "N s)", result.output)
