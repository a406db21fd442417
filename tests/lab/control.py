"""A minimal client for the agent's control socket, which exchanges lines of JSON."""

import socket
from pathlib import Path
from typing import Any

import msgspec

SOCKET = "control.sock"
_RESPONSE_TIMEOUT_S = 1.0


def send_request(run_dir: Path, request: dict[str, Any]) -> dict[str, Any]:
    """Send a request and return the response, or {} if there is no complete response."""
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(_RESPONSE_TIMEOUT_S)
        try:
            sock.connect(str(run_dir / SOCKET))
            sock.sendall(msgspec.json.encode(request) + b"\n")
            with sock.makefile("rb") as stream:
                line = stream.readline()
        except OSError:  # The agent is not running or is frozen.
            return {}
    # An agent that is killed while responding leaves an incomplete line.
    return msgspec.json.decode(line, type=dict[str, Any]) if line.endswith(b"\n") else {}
