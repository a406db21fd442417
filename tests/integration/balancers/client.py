"""An HTTP client for tests. As a program, it sends requests until its standard input closes.

    client.py PER_SECOND PATH ADDRESS:PORT...

It does not wait for a response before the next request, and prints one JSON line for each.
It uses POST, which a proxy does not repeat once it is sent.
"""

import http.client
import json
import select
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple

TIMEOUT_S = 30.0


class Result(NamedTuple):
    target: str
    began: float
    ended: float
    """Seconds on CLOCK_MONOTONIC."""
    backend: str
    error: str


def request(target: str, path: str = "/", source: str = "") -> Result:
    """Send one request on a new connection, optionally from the address `source`."""
    connection = http.client.HTTPConnection(target, timeout=TIMEOUT_S, source_address=(source, 0))
    with closing(connection):
        return _send(connection, target, path)


def _send(connection: http.client.HTTPConnection, target: str, path: str) -> Result:
    began, backend, error = time.monotonic(), "", ""
    try:
        connection.request("POST", path)
        response = connection.getresponse()
        body = response.read().decode()
        backend, error = (body, "") if response.status == 200 else ("", str(response.status))
    except (OSError, http.client.HTTPException) as failure:
        error = repr(failure)
        connection.close()
    return Result(target, began, time.monotonic(), backend, error)


@contextmanager
def browsing(targets: list[str], path: str) -> Iterator[list[Result]]:
    """Run a thread with a kept-alive connection for each target, and yield the growing results.

    Like a browser, it reopens an idle connection that the server has closed. It repeats nothing.
    """
    results: list[Result] = []
    stopped = threading.Event()

    def browse(target: str) -> None:
        with closing(http.client.HTTPConnection(target, timeout=TIMEOUT_S)) as connection:
            while not stopped.wait(0.01):
                if connection.sock and select.select([connection.sock], [], [], 0)[0]:
                    connection.close()
                results.append(_send(connection, target, path))

    threads = [threading.Thread(target=browse, args=(target,)) for target in targets]
    for thread in threads:
        thread.start()
    try:
        yield results
    finally:
        stopped.set()
        for thread in threads:
            thread.join()


@contextmanager
def load(
    wrap: Callable[[list[str]], list[str]], per_second: int, path: str, *targets: str
) -> Iterator[list[Result]]:
    """Run this program through `wrap`, and yield the growing list of its results."""
    results: list[Result] = []
    argv = wrap([sys.executable, "-I", "-S", __file__, str(per_second), path, *targets])
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin is not None

        def read() -> None:
            for line in process.stdout or ():
                results.append(Result(*json.loads(line)))

        reader = threading.Thread(target=read)
        reader.start()
        try:
            yield results
        finally:
            process.stdin.close()
            reader.join()


def main(per_second: int, path: str, targets: list[str]) -> None:
    stopped, lock = threading.Event(), threading.Lock()

    def send(target: str) -> None:
        result = request(target, path)
        with lock:
            sys.stdout.write(json.dumps(result) + "\n")
            sys.stdout.flush()

    def repeat() -> None:
        while not stopped.wait(1 / per_second):
            for target in targets:
                threading.Thread(target=send, args=(target,)).start()

    sender = threading.Thread(target=repeat)
    sender.start()
    sys.stdin.read()
    stopped.set()
    sender.join()


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], sys.argv[3:])
