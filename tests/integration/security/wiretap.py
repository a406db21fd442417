"""Records what passes the links of a network namespace that a test has created."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager

ALL_PROTOCOLS = socket.htons(3)
_SO_RCVBUFFORCE = 33


@contextmanager
def captured(tap: socket.socket) -> Iterator[bytearray]:
    """Yield the frames of a packet socket, which are complete after the block. Close the socket."""
    frames = bytearray()
    has_ended = threading.Event()

    def record() -> None:
        while True:
            is_last = has_ended.is_set()
            try:
                frames.extend(tap.recv(1 << 17))
            except BlockingIOError:
                if is_last:
                    return
                has_ended.wait(0.05)

    with tap:
        tap.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 64 << 20)
        tap.setblocking(False)
        thread = threading.Thread(target=record)
        thread.start()
        try:
            yield frames
        finally:
            has_ended.set()
            thread.join()
