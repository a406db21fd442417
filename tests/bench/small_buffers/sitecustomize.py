"""Limit the socket buffers of Python processes that have this directory in PYTHONPATH.

net.core.rmem_max and wmem_max apply to the whole machine, so a lab cannot lower them. This module
reduces each request instead, including those with SO_RCVBUFFORCE and SO_SNDBUFFORCE.
"""

import socket
from typing import Any

_REQUEST_MAX = 212_992 // 2
"""The kernel doubles the requested size (socket(7))."""
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 32, 33
_OPTIONS = (socket.SO_SNDBUF, socket.SO_RCVBUF, _SO_SNDBUFFORCE, _SO_RCVBUFFORCE)
_setsockopt = socket.socket.setsockopt


def _limited(sock: socket.socket, level: int, option: int, value: Any, *length: int) -> None:
    if level == socket.SOL_SOCKET and option in _OPTIONS:
        value = min(value, _REQUEST_MAX)
    _setsockopt(sock, level, option, value, *length)


socket.socket.setsockopt = _limited  # type: ignore[method-assign,assignment]
