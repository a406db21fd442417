"""A client for Tryton's JSON-RPC API, and a program that creates sales opportunities with it.

The program records each acknowledged opportunity in the format that `writer.Writer` reads.
"""

import base64
import http.client
import itertools
import json
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

PORT, DATABASE = 8000, "crm"
USER, PASSWORD = "admin", "only-for-the-lab"
_OPPORTUNITY = "sale.opportunity"
_SETUP_STEP = "ir.module.config_wizard.item"
_CONNECT_TIMEOUT_S = 0.1
"""The kernel would wait a second for a lost SYN, which would count as an outage."""
_RESPONSE_TIMEOUT_S = 60.0
_TCP_OPTIONS = {
    socket.TCP_USER_TIMEOUT: 500,
    socket.TCP_KEEPIDLE: 1,
    socket.TCP_KEEPINTVL: 1,
    socket.TCP_KEEPCNT: 1,
}
"""Detect a dead node as the SQL writer does, but let a live server take its time."""


class ApiError(OSError):
    """Tryton did not answer, or answered with an error. A write may or may not have happened."""


class Api:
    """A session with a Tryton server. All methods raise ApiError.

    Tryton keeps sessions in the database, so they survive a failover. `new_socket` returns a TCP
    socket, for example in another network namespace.
    """

    def __init__(
        self,
        address: str,
        port: int = PORT,
        new_socket: Callable[[], socket.socket] = socket.socket,
    ) -> None:
        self._address, self._port, self._new_socket = address, port, new_socket
        self._headers = {"Content-Type": "application/json"}
        self._context: dict[str, int] = {}

    def log_in(self, password: str = PASSWORD) -> None:
        """Open a session as the administrator, in the user's company if there is one."""
        user, token, *_ = self._request("common.db.login", USER, {"password": password})
        session = base64.b64encode(f"{USER}:{user}:{token}".encode()).decode()
        self._headers["Authorization"] = f"Session {session}"
        (row,) = self.call("res.user", "read", [user], ["company"])
        self._context = {"company": row["company"]} if row["company"] else {}

    def call(self, model: str, method: str, *arguments: Any) -> Any:
        """Call a method of a model, and return its result."""
        return self._request(f"model.{model}.{method}", *arguments, self._context)

    def create(self, model: str, **values: Any) -> int:
        """Create a record, and return its id."""
        return int(self.call(model, "create", [values])[0])

    def create_company(self) -> None:
        """Create the company that opportunities belong to, and assign the user to it."""
        currency = self.create("currency.currency", name="Euro", code="EUR", symbol="€")
        party = self.create("party.party", name="Example Ltd")
        company = self.create("company.company", party=party, currency=currency)
        users = self.call("res.user", "search", [("login", "=", USER)], 0, None, None)
        self.call("res.user", "write", users, {"companies": [("add", [company])]})
        self.call("res.user", "write", users, {"company": company})
        self._context = {"company": company}
        # Otherwise the web client begins with a setup wizard.
        steps = self.call(_SETUP_STEP, "search", [], 0, None, None)
        self.call(_SETUP_STEP, "write", steps, {"state": "done"})

    def create_opportunity(self, reference: str) -> int:
        """Create a sales opportunity, and return its id."""
        return self.create(_OPPORTUNITY, reference=reference, description="Request for a quote")

    def references(self) -> set[str]:
        """Return the references of all sales opportunities."""
        rows = self.call(_OPPORTUNITY, "search_read", [], 0, None, None, ["reference"])
        return {row["reference"] for row in rows}

    def _request(self, method: str, *parameters: Any) -> Any:
        body = json.dumps({"id": 1, "method": method, "params": parameters}).encode()
        try:
            with self._connection() as connection:
                connection.request("POST", f"/{DATABASE}/rpc/", body, self._headers)
                response = connection.getresponse()
                content = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise ApiError(f"{method}: {error!r}") from error
        if response.status != http.client.OK:
            raise ApiError(f"{method}: HTTP status {response.status}")
        answer = json.loads(content)
        if "error" in answer:
            raise ApiError(f"{method}: {answer['error']}")
        return answer["result"]

    @contextmanager
    def _connection(self) -> Iterator[http.client.HTTPConnection]:
        connection = http.client.HTTPConnection(self._address, self._port)
        with self._new_socket() as connection.sock:
            self._connect(connection.sock)
            yield connection

    def _connect(self, stream: socket.socket) -> None:
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _TCP_OPTIONS.items():
            stream.setsockopt(socket.IPPROTO_TCP, option, value)
        stream.settimeout(_CONNECT_TIMEOUT_S)
        stream.connect((self._address, self._port))
        stream.settimeout(_RESPONSE_TIMEOUT_S)


def reference(writer: str, number: int) -> str:
    """Return the reference of the opportunity with this number in a writer's record."""
    return f"{writer}/{number}"


def command(address: str, record: Path, per_second: float, port: int = PORT) -> list[str]:
    """Return the command for `writer.Writer`. The timeline in its commits is always 0."""
    return [sys.executable, __file__, address, str(port), str(record), str(per_second)]


def main(api: Api, record: Path, per_second: float) -> None:
    has_session = False
    with open(record, "a", buffering=1) as output:
        for number in itertools.count(1):
            sent = time.monotonic_ns()
            try:
                if not has_session:
                    api.log_in()
                    has_session = True
                api.create_opportunity(reference(record.name, number))
                output.write(f"{number} {sent} {time.monotonic_ns()} 0\n")
            except ApiError as error:
                with open(record.with_suffix(".errors"), "a") as errors:
                    errors.write(f"{number} {sent} {time.monotonic_ns()} {error}\n")
            time.sleep(1 / per_second)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C in the demo needs no traceback.
    main(Api(sys.argv[1], int(sys.argv[2])), Path(sys.argv[3]), float(sys.argv[4]))
