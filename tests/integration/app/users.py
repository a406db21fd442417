"""Users of any application: they log in over HTTPS, write records and upload files."""

import http.client
import os
import random
import secrets
import select
import socket
import ssl
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Protocol

from tests.integration.postgresql.users import (
    PAUSE_S,
    TIMEOUT_S,
    Request,
    Users,
    failures,
    longest_s,
)
from tests.lab import netns

ERRORS = (OSError, http.client.HTTPException)
COUNT = 3
_REUSE_S = 9.0
"""The proxy closes a connection that has been idle for ten seconds. A request that is sent at that
moment fails, and a real browser would repeat it (L512; RFC 9112, section 9.3.1)."""


class Browser:
    """A verified HTTPS connection from outside the cluster, which never repeats a request."""

    def __init__(
        self, namespace: str, address: str, hostname: str, authority: str, port: int = 443
    ) -> None:
        """`authority` is the text of the only CA certificate that it trusts; "" accepts any."""
        self.hostname, self.cookies = hostname, dict[str, str]()
        self.origin = f"https://{hostname}:{port}".removesuffix(":443")
        self._namespace, self._address = namespace, address
        self._context = ssl.create_default_context(cadata=authority or None)
        if not authority:
            self._context.check_hostname, self._context.verify_mode = False, ssl.CERT_NONE
        self._kept = http.client.HTTPSConnection(hostname, port, context=self._context)
        self._used_at = 0.0

    @contextmanager
    def connection(self) -> Iterator[http.client.HTTPConnection]:
        """Yield the connection, after reopening it if the server has closed it, or soon will."""
        kept = self._kept
        is_expiring = time.monotonic() - self._used_at > _REUSE_S
        try:
            if kept.sock is None or is_expiring or select.select([kept.sock], [], [], 0)[0]:
                kept.close()
                kept.sock = self.connect()
            yield kept
            self._used_at = time.monotonic()
        except BaseException:
            kept.close()
            raise

    def request(
        self, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> bytes:
        """Send GET, or POST with a body, and keep the cookies. Raises ERRORS from status 400 on."""
        cookie = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        with self.connection() as connection:
            method = "GET" if body is None else "POST"
            connection.request(method, path, body, {"Cookie": cookie, **(headers or {})})
            response = connection.getresponse()
            content = response.read()
        for header in response.headers.get_all("Set-Cookie", []):
            name, _, value = header.partition(";")[0].partition("=")
            self.cookies[name] = value
        if response.status >= http.client.BAD_REQUEST:
            raise OSError(f"{method} {path}: HTTP status {response.status}: {content[:200]!r}")
        return content

    def certificate(self) -> bytes:
        """Return the certificate that a new connection gets."""
        with self.connect() as connection:
            return connection.getpeercert(binary_form=True) or b""

    def close(self) -> None:
        self._kept.close()

    def connect(self) -> ssl.SSLSocket:
        """Open a further connection."""
        with netns.open_socket(self._namespace, socket.AF_INET, socket.SOCK_STREAM) as plain:
            plain.settimeout(TIMEOUT_S)
            # As in browsers. A small body would otherwise wait 40 ms for the headers' delayed ACK.
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # A user who waited for a dead node would send nothing that could be judged.
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
                plain.setsockopt(socket.IPPROTO_TCP, option, 1)
            plain.connect((self._address, self._kept.port))
            return self._context.wrap_socket(plain, server_hostname=self.hostname)


class Session(Protocol):
    """A user who has logged in, and never logs in again. All methods raise one of ERRORS."""

    def write(self, reference: str) -> None:
        """Create a record with this text."""

    def records(self) -> set[str]:
        """Return the texts of all records."""

    def upload(self, content: bytes) -> str:
        """Store a file, and return what `download` needs."""

    def download(self, name: str) -> bytes:
        """Return the content of a file."""

    def delete(self, name: str) -> None:
        """Delete a file."""

    def start_job(self) -> Callable[[], bool]:
        """Give the scheduler a task, and return a function that tells whether it has run."""


class Staff(Users):
    """The requests of working users, and what was acknowledged to them."""

    def __init__(self, sessions: list[Session], pause_s: tuple[float, float] = PAUSE_S) -> None:
        """`pause_s` is the range of the time between a user's requests."""
        super().__init__(len(sessions))
        self._pause_s = pause_s
        self.sessions, self.files = sessions, dict[str, bytes]()

    def act(self, user: int) -> None:
        """Write, upload and download in turn until `stopped` is set."""
        session, uploaded, turn = self.sessions[user], "", 0
        while not self.stopped.wait(random.uniform(*self._pause_s)):
            turn = (turn + 1) % 3
            began, error, reference = time.monotonic(), "", ""
            try:
                if turn == 1:
                    session.write(reference := secrets.token_hex(8))
                elif turn == 2 or not uploaded:
                    uploaded = session.upload(content := os.urandom(2000).hex().encode())
                    self.files[uploaded] = content
                elif session.download(uploaded) != self.files[uploaded]:
                    error = f"{uploaded} has another content"
            except ERRORS as failure:
                error = repr(failure)
            self.requests.append(Request(user, began, time.monotonic(), reference, error))

    def summary(self) -> str:
        """Return the figures, and the first failed requests with times that a journal shows."""
        failed, offset = failures(self.requests), time.time() - time.monotonic()
        counts = f"{len(failed)} of {len(self.requests)} requests failed"
        lines = [f"{counts}; the longest took {longest_s(self.requests):.1f} s"]
        for each in failed[:5]:
            began = time.strftime("%T", time.localtime(each.began + offset))
            lines.append(f"  from {began} for {each.ended - each.began:.1f} s: {each.error}")
        return "\n".join(lines)

    def assert_nothing_lost(self) -> None:
        """Fail unless each original login still works, and all records and files exist."""
        written = {each.reference for each in self.requests if each.reference and not each.error}
        assert written and self.files, "the users have achieved nothing that could be lost"
        for session in self.sessions:
            assert written - session.records() == set()
        download = self.sessions[0].download
        assert [name for name, content in self.files.items() if download(name) != content] == []

    def assert_no_failure(self) -> None:
        """Fail if any request has failed."""
        failed = failures(self.requests)
        assert not failed, "\n".join(map(str, failed))


@contextmanager
def working(sessions: list[Session], pause_s: tuple[float, float] = PAUSE_S) -> Iterator[Staff]:
    """Let users work from before the block until each has been served after it."""
    staff = Staff(sessions, pause_s)
    with ThreadPoolExecutor(len(sessions)) as pool:
        workers = [pool.submit(staff.act, user) for user in range(len(sessions))]
        try:
            for _ in range(3):
                staff.wait_served()
            yield staff
            staff.wait_served()
        finally:
            staff.stopped.set()
            # Prefer the error that has ended a user. The waits only report that user's silence.
            for worker in workers:
                worker.result()
    print(staff.summary())  # noqa: T201
