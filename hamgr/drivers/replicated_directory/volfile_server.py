"""Hands the volume files to the local GlusterFS processes.

A running process can load a changed volume file only from a server, which it asks whenever it has
connected. It works on without that server. The protocol is the procedure GETSPEC of GlusterFS's
handshake program, in ONC RPC over a stream (RFC 5531).
"""

import asyncio
import struct
from contextlib import suppress
from pathlib import Path

from hamgr.drivers.replicated_directory.volume import SOCKET

_GETSPEC = (14398633, 2, 2)
"""The program, its version and the procedure."""
_LAST_FRAGMENT = 1 << 31


class VolfileServer:
    """Serves the files NAME.vol of a directory in memory, on a socket that only root can open."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._server: asyncio.Server | None = None
        self._opening = asyncio.Lock()
        self._clients: set[asyncio.StreamWriter] = set()

    async def open(self) -> None:
        """Listen, unless that has been done. Raises OSError."""
        async with self._opening:
            if self._server is None:
                self._directory.mkdir(0o700, exist_ok=True)
                self._server = await asyncio.start_unix_server(
                    self._serve, self._directory / SOCKET
                )

    def reload(self) -> None:
        """End all connections. The processes connect and ask again within three seconds."""
        for client in self._clients:
            client.close()

    def close(self) -> None:
        """Stop listening."""
        if self._server is not None:
            self._server.close()
        self.reload()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._clients.add(writer)
        with suppress(OSError, EOFError, ValueError, struct.error):
            while True:
                size = int.from_bytes(await reader.readexactly(4)) & ~_LAST_FRAGMENT
                if reply := self._answer(await reader.readexactly(size)):
                    writer.write((len(reply) | _LAST_FRAGMENT).to_bytes(4) + reply)
        self._clients.remove(writer)
        writer.close()

    def _answer(self, call: bytes) -> bytes:
        if struct.unpack_from(">3I", call, 12) != _GETSPEC:
            return b""
        # The credential, the verifier and the arguments each begin with a number and a string.
        offset = 24
        name = b""
        for _ in range(3):
            (size,) = struct.unpack_from(">I", call, offset + 4)
            name = call[offset + 8 : offset + 8 + size]
            offset += 8 + size + -size % 4
        text = (self._directory / f"{name.decode()}.vol").read_bytes()
        accepted = call[:4] + struct.pack(">5I", 1, 0, 0, 0, 0)
        # The result, the error number, the padded text, and an empty dictionary.
        result = struct.pack(">3I", len(text), 0, len(text)) + text + bytes(-len(text) % 4 + 4)
        return accepted + result
