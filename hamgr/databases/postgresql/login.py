"""Opens a new session and runs a query, as a client does. libpq hides a failed login's SQLSTATE.

Source: PostgreSQL manual, "Frontend/Backend Protocol" and "PostgreSQL Error Codes".
"""

import asyncio
from contextlib import closing
from pathlib import Path

from hamgr.databases.runtime.system import ServerError

_SERVER_FAULTS = ("58", "XX", "57P03")
"""System errors, internal errors, and a server that is shutting down. A restart can end these."""
_LENGTH_MAX = 30000
"""The postmaster reports a failed fork as plain text, whose beginning reads as a greater length."""


async def log_in(socket: Path, user: str, within_s: float) -> str:
    """Return why a working server refuses the session, such as a limit, or "" if it answers.

    Raises ServerError if the cause is a fault of the server.
    """
    fields = f"user\0{user}\0database\0postgres\0application_name\0hamgr\0log_statement\0none\0\0"
    try:
        async with asyncio.timeout(within_s):
            reader, writer = await asyncio.open_unix_connection(socket)
            with closing(writer):
                writer.write(_message(b"", b"\0\3\0\0" + fields.encode()))
                if refusal := await _read_until_ready(reader):
                    return refusal
                writer.write(_message(b"Q", b"SELECT 1\0"))
                refusal = await _read_until_ready(reader)
                writer.write(_message(b"X", b""))
                return refusal
    except TimeoutError:
        raise ServerError(f"no answer in {within_s:g} s") from None
    except (OSError, EOFError) as error:
        raise ServerError(f"{socket}: {error}") from None


def _message(kind: bytes, body: bytes) -> bytes:
    return kind + (len(body) + 4).to_bytes(4, "big") + body


async def _read_until_ready(reader: asyncio.StreamReader) -> str:
    while True:
        header = await reader.readexactly(5)
        kind = header[:1]
        length = int.from_bytes(header[1:], "big")
        if length > _LENGTH_MAX:
            return "it cannot create a process"
        body = await reader.readexactly(length - 4)
        if kind == b"Z":
            return ""
        if kind == b"R" and any(body):
            return "it asks for a password"
        if kind == b"E":
            error = {each[:1]: each[1:] for each in body.decode(errors="replace").split("\0")}
            if error["C"].startswith(_SERVER_FAULTS):
                raise ServerError(error["M"])
            return error["M"]
