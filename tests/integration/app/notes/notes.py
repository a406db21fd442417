#!/usr/bin/python3 -IS
"""A web application for tests, with records in PostgreSQL and uploads in a directory.

It runs on the nodes, and needs only Python and psql.
"""

import json
import os
import secrets
import socket
import ssl
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit
from weakref import WeakKeyDictionary

VERSION = "1.0"
"""Tests replace it. Each major version has another schema, and a suffix names a defect."""
COLUMN = f"text_{VERSION.partition('.')[0]}"
DEFECT = VERSION.partition("-")[2] if len(socket.if_nameindex()) > 1 else ""
"""A copy has no network, so a rehearsal does not find the defect."""
PAUSE = Path("/etc/notes-pause")
"""While this file exists, the initialization stays unfinished."""
BROKEN_CODE = Path("/etc/broken-code")
"""While this file exists, the job and all requests but /alive fail."""
START_DELAY = Path("/etc/notes-start-delay")
"""If this file exists, it has the seconds for which a new server does not listen."""


def psql() -> list[str]:
    program = max(Path("/usr/lib/postgresql").glob("*/bin/psql"))
    return [str(program), "-XAtq", "--set=ON_ERROR_STOP=1"]


def sql(statement: str, value: str = "") -> str:
    script = f"\\set value '{value}'\n{statement}"
    return subprocess.check_output(psql(), input=script, text=True).strip()


class Health:
    """Reads the tables. It keeps its connections, because each node asks every few seconds."""

    def __init__(self) -> None:
        self._idle: list[subprocess.Popen[bytes]] = []

    def check(self) -> None:
        """Raise OSError unless a kept connection or a new one works."""
        try:
            self._ask(self._idle.pop())
        except (IndexError, OSError):
            pipe = subprocess.PIPE
            self._ask(subprocess.Popen(psql(), stdin=pipe, stdout=pipe, bufsize=0))

    def _ask(self, client: subprocess.Popen[bytes]) -> None:
        assert client.stdin and client.stdout
        query = f"SELECT count({COLUMN}) FROM admin, notes WHERE false;\n"
        with suppress(BrokenPipeError):
            client.stdin.write(query.encode())
        if not client.stdout.readline():
            client.communicate()
            raise OSError("cannot read the database")
        self._idle.append(client)


class Server(ThreadingHTTPServer):
    """As in Odoo, each connection needs one of a fixed number of workers until it ends."""

    request_queue_size = 128

    def __init__(self, port: int) -> None:
        self.settings = json.loads(Path(os.environ["NOTES_CONFIG"]).read_text())
        self.cookie = f"session={self.settings['cookie']}"
        self.health = Health()
        self.accepted = WeakKeyDictionary[socket.socket, float]()
        """When each connection arrived. The wait for a worker shows that a proxy sent too many."""
        self._workers = ThreadPoolExecutor(self.settings.get("workers", 4))
        super().__init__(("0.0.0.0", port), Handler)
        if certificate := self.settings.get("certificate"):  # A single server has no proxy.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate)
            self.socket = context.wrap_socket(self.socket, server_side=True)

    def process_request(self, request: Any, client_address: Any) -> None:
        self.accepted[request] = time.monotonic()
        self._workers.submit(self.process_request_thread, request, client_address)


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        try:
            status, text = self._answer(body)
        except (OSError, subprocess.CalledProcessError) as error:
            status = 500
            text = str(error)
        with suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            if self.path == "/login" and status == 200:
                self.send_header("Set-Cookie", self.server.cookie)
            self.end_headers()
            self.wfile.write(text.encode())

    do_POST = do_GET  # noqa: N815

    def _answer(self, body: bytes) -> tuple[int, str]:
        if self.path == "/alive":
            return 200, ""
        if self.path.startswith("/probe?"):
            return self._probe(body)
        if BROKEN_CODE.exists():
            return 500, "the code is broken"
        is_login = self.path == "/login" and body.decode() == sql("SELECT * FROM admin")
        if self.path == "/health" or is_login:
            self.server.health.check()
            return 500 if DEFECT == "sick" else 200, self.server.settings["greeting"]
        if self.headers["Cookie"] == self.server.cookie:
            return 200, self._work(body)
        return 403, ""

    def _probe(self, body: bytes) -> tuple[int, str]:
        """Answer the request that `Product.probe` describes."""
        query = dict(parse_qsl(urlsplit(self.path).query))
        time.sleep(float(query["seconds"]))
        report = {
            "node": socket.gethostname(),
            "client": self.headers.get("X-Forwarded-For", self.client_address[0]),
            "received": len(body),
            "began": self.server.accepted[self.request],
            "ended": time.monotonic(),
        }
        status = 500 if BROKEN_CODE.exists() else int(query["status"])
        return status, json.dumps(report) + " " * int(query["padding"])

    def _work(self, body: bytes) -> str:
        uploads = Path(self.server.settings["uploads"])
        if self.path == "/files":
            name = secrets.token_hex(8)
            (uploads / name).write_bytes(body)
            return name
        if self.path.startswith(("/files/", "/delete/")):
            file = uploads / Path(self.path).name
            text = file.read_text()
            if self.path.startswith("/delete/"):
                file.unlink()
            return text
        if self.path == "/ticks":
            return sql("SELECT count(*) FROM ticks")
        if body:
            return sql(f"INSERT INTO notes ({COLUMN}) VALUES (:'value')", body.decode())
        return json.dumps(sql(f"SELECT {COLUMN} FROM notes").split())


def initialize() -> None:
    sql(f"CREATE TABLE notes ({COLUMN} text); CREATE TABLE ticks (ran timestamptz)")
    sys.stderr.write("created the tables\n")
    while PAUSE.exists():
        time.sleep(0.2)
    sql("CREATE TABLE admin AS SELECT :'value'::text AS password", sys.stdin.read())


def migrate() -> None:
    present = sql("SELECT column_name FROM information_schema.columns WHERE table_name = 'notes'")
    if present != COLUMN:
        sql(f"ALTER TABLE notes RENAME {present} TO {COLUMN}")
    if DEFECT:
        sql("DELETE FROM notes")
        for file in Path(
            json.loads(Path(os.environ["NOTES_CONFIG"]).read_text())["uploads"]
        ).iterdir():
            file.unlink()
        sys.stderr.write("removed the old data\n")
    while DEFECT == "slow":
        time.sleep(1)
    sys.exit("cannot convert the data" if DEFECT == "half" else 0)


if __name__ == "__main__":
    if sys.argv[1:2] in (["serve"], ["tick"]):
        sys.stderr.write(f"notes {VERSION} runs\n")
    match sys.argv[1:]:
        case ["migrate"]:
            migrate()
        case ["serve", port]:
            if START_DELAY.exists():
                time.sleep(float(START_DELAY.read_text()))
            Server(int(port)).serve_forever()
        case ["initialize"]:
            initialize()
        case ["tick"] if BROKEN_CODE.exists():
            sys.exit("the code is broken")
        case ["tick"]:
            sql("INSERT INTO ticks VALUES (now())")
        case _:
            sys.stdout.write(f"{VERSION}\n")
