"""The program that resource agents run as crm_attribute, crm_node and so on.

It forwards its name and arguments to the hamgr agent and prints the reply. Resource agents call it
several times per action, so it must start quickly: importing `_socket` instead of `socket` halves
its run time. The request is `INSTANCE NUL COMMAND NUL ARGUMENT NUL ...` up to the end of the
stream. The reply is `STATUS LF STDOUT_LENGTH LF STDOUT STDERR`.
"""

import _socket
import os
import sys

UNREACHABLE = 102
"""Pacemaker's exit status CRM_EX_DISCONNECT. Resource agents retry when they get it."""
_TIMEOUT_S = 20.0
"""The hamgr agent normally replies at once, unless it is being stopped."""


def main() -> int:
    """Forward the command, print its output, and return its exit status."""
    name = os.path.basename(sys.argv[0])
    fields = [os.environ.get("OCF_RESOURCE_INSTANCE", ""), name, *sys.argv[1:]]
    try:
        reply = _exchange(os.environ["HAMGR_SHIM_SOCKET"], "\0".join(fields).encode())
        code, length, rest = reply.split(b"\n", 2)
    except (OSError, ValueError, KeyError) as error:
        sys.stderr.write(f"{name}: cannot reach the hamgr agent: {error!r}\n")
        return UNREACHABLE
    sys.stdout.buffer.write(rest[: int(length)])
    sys.stderr.buffer.write(rest[int(length) :])
    return int(code)


def _exchange(path: str, request: bytes) -> bytes:
    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
    connection.settimeout(_TIMEOUT_S)
    connection.connect(path)
    connection.sendall(request)
    connection.shutdown(_socket.SHUT_WR)
    reply = b""
    while part := connection.recv(65536):
        reply += part
    return reply


if __name__ == "__main__":
    sys.exit(main())
