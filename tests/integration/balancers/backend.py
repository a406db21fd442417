"""An HTTP server that answers with its name after a delay. It uses only the standard library.

    backend.py serve ADDRESS PORT NAME DELAY_MS
    backend.py start|stop DIRECTORY             as a hook; the file DIRECTORY/broken fails a start

`/sleep/MS` takes MS milliseconds instead of the usual delay, and `/error` answers with status 500.
After `/fail`, every request gets that status until `/recover`.
The hook's stop kills the server, so only draining can save the requests in progress.
"""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

PORT = 8000


async def serve(address: str, port: int, name: str, delay_ms: float) -> None:
    is_failing = False

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal is_failing
        with suppress(OSError, EOFError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
                path = head.split()[1]
                if path == "/socket":
                    writer.write(b"HTTP/1.1 101 OK\r\nUpgrade: echo\r\nConnection: upgrade\r\n\r\n")
                    continue
                is_slow = path.startswith("/sleep/")
                await asyncio.sleep((float(path[7:]) if is_slow else delay_ms) / 1000)
                is_failing = {"/fail": True, "/recover": False}.get(path, is_failing)
                status = "500 Error" if is_failing or path == "/error" else "200 OK"
                writer.write(
                    f"HTTP/1.1 {status}\r\nContent-Length: {len(name)}\r\n\r\n{name}".encode()
                )
        writer.close()

    await (await asyncio.start_server(answer, address, port)).serve_forever()


def command(*arguments: object) -> list[str]:
    return [sys.executable, "-I", "-S", __file__, *map(str, arguments)]


def hook(action: str, directory: Path) -> None:
    pid_file = directory / "backend.pid"
    if action == "stop":
        with suppress(FileNotFoundError, ProcessLookupError):
            os.kill(int(pid_file.read_text()), signal.SIGKILL)
        pid_file.unlink(missing_ok=True)
    elif (directory / "broken").exists():
        sys.exit("the new version does not start")
    else:
        argv = command("serve", "0.0.0.0", PORT, os.environ["HAMGR_NODE"], 0)
        quiet = subprocess.DEVNULL
        server = subprocess.Popen(argv, stdout=quiet, stderr=quiet, start_new_session=True)
        pid_file.write_text(str(server.pid))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        asyncio.run(serve(sys.argv[2], int(sys.argv[3]), sys.argv[4], float(sys.argv[5])))
    else:
        hook(sys.argv[1], Path(sys.argv[2]))
