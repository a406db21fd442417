"""Clients that read and write in Tryton, and treat their connections as a browser does."""

import http.client
import random
import secrets
import select
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import NamedTuple

from tests.integration.install.nodes import wait_for
from tests.integration.postgresql import tryton
from tests.lab import netns

COUNT = 8
PAUSE_S = (0.1, 0.9)
"""The range of the time between a user's requests."""
TIMEOUT_S = 60.0


class Request(NamedTuple):
    """One request. Times are seconds on the monotonic clock."""

    user: int
    began: float
    ended: float
    reference: str
    """The opportunity that the request creates, or "" for a search."""
    error: str


class _Session(tryton.Api):
    """Keeps its connection, and reopens it if the server has closed it. It repeats no request."""

    def __init__(self, address: str, port: int) -> None:
        super().__init__(address, port)
        self._kept = http.client.HTTPConnection(address, port, timeout=TIMEOUT_S)

    def close(self) -> None:
        self._kept.close()

    @contextmanager
    def _connection(self) -> Iterator[http.client.HTTPConnection]:
        kept = self._kept
        try:
            if kept.sock is None or select.select([kept.sock], [], [], 0)[0]:
                kept.close()
                kept.connect()
                # A user who waited for a dead node would send nothing that could be judged.
                kept.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
                    kept.sock.setsockopt(socket.IPPROTO_TCP, option, 1)
            yield kept
        except BaseException:
            kept.close()
            raise


class Users:
    """The requests of running clients."""

    def __init__(self, count: int = COUNT) -> None:
        self._count = count
        self.requests: list[Request] = []
        self.stopped = threading.Event()

    def wait_served(self) -> None:
        """Wait until each user has succeeded with a new request. Raises TimeoutError."""
        since = time.monotonic()
        wait_for(
            lambda: (
                len({r.user for r in self.requests if r.began > since and not r.error})
                == self._count
            ),
            "a response to each user",
        )

    @contextmanager
    def observed(self) -> Iterator[list[Request]]:
        """Yield a list that afterwards has the requests that the block can have affected."""
        self.wait_served()
        first, found = len(self.requests), list[Request]()
        yield found
        self.wait_served()
        found += self.requests[first:]

    def lost(self, api: tryton.Api) -> set[str]:
        """Return the acknowledged opportunities that Tryton does not find."""
        created = {each.reference for each in self.requests if each.reference and not each.error}
        return created - api.references()

    def work(self, user: int, session: _Session) -> None:
        """Write and read in turn until `stopped` is set."""
        reference = ""
        with closing(session):
            while not self.stopped.wait(random.uniform(*PAUSE_S)):
                reference = "" if reference else secrets.token_hex(8)
                began, error = time.monotonic(), ""
                try:
                    if reference:
                        session.create_opportunity(reference)
                    else:
                        session.call("sale.opportunity", "search_read", [], 0, 20, None, ["number"])
                except tryton.ApiError as failure:
                    error = str(failure)
                self.requests.append(Request(user, began, time.monotonic(), reference, error))


def failures(requests: list[Request]) -> list[Request]:
    """Return the requests that have failed."""
    return [each for each in requests if each.error]


def longest_s(requests: list[Request]) -> float:
    """Return the duration of the slowest request."""
    return max(each.ended - each.began for each in requests)


@contextmanager
def working_users(
    namespace: str, address: str, port: int = 80, count: int = COUNT
) -> Iterator[Users]:
    """Log the users in from a network namespace, and let them work. Raises ApiError."""
    users, workers = Users(count), []
    with ThreadPoolExecutor(count) as pool:
        try:
            with netns.entered(namespace):  # The threads inherit it.
                for user in range(count):
                    session = _Session(address, port)
                    session.log_in()
                    workers.append(pool.submit(users.work, user, session))
            yield users
        finally:
            users.stopped.set()
    for worker in workers:
        worker.result()
