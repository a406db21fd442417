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
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

VERSION = "1.0"
"""Tests replace it. Each major version has another schema, and a suffix names a defect."""
COLUMN = f"text_{VERSION.partition('.')[0]}"
DEFECT = VERSION.partition("-")[2] if len(socket.if_nameindex()) > 1 else ""
"""A copy has no network, so a rehearsal does not find the defect."""
PAUSE = Path("/etc/notes-pause")
"""While this file exists, the initialization stays unfinished."""


def sql(statement: str, value: str = "") -> str:
    psql = max(Path("/usr/lib/postgresql").glob("*/bin/psql"))
    script = f"\\set value '{value}'\n{statement}"
    command = [str(psql), "-XAtq", "--set=ON_ERROR_STOP=1"]
    return subprocess.check_output(command, input=script, text=True).strip()


def serve(port: int) -> None:
    settings = json.loads(Path(os.environ["NOTES_CONFIG"]).read_text())
    uploads, cookie = Path(settings["uploads"]), f"session={settings['cookie']}"

    def answer(path: str, body: bytes) -> str:
        if path == "/files":
            (uploads / (name := secrets.token_hex(8))).write_bytes(body)
            return name
        if path.startswith(("/files/", "/delete/")):
            file = uploads / Path(path).name
            text = file.read_text()
            if path.startswith("/delete/"):
                file.unlink()
            return text
        if path == "/ticks":
            return sql("SELECT count(*) FROM ticks")
        if body:
            return sql(f"INSERT INTO notes ({COLUMN}) VALUES (:'value')", body.decode())
        return json.dumps(sql(f"SELECT {COLUMN} FROM notes").split())

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            is_login = self.path == "/login" and body.decode() == sql("SELECT * FROM admin")
            try:
                if self.path == "/health" or is_login:
                    query = f"SELECT {COLUMN} FROM notes LIMIT 0; SELECT :'value' FROM admin"
                    status, text = (
                        500 if DEFECT == "sick" else 200,
                        sql(query, settings["greeting"]),
                    )
                elif self.headers["Cookie"] == cookie:
                    status, text = 200, answer(self.path, body)
                else:
                    status, text = 403, ""
            except (OSError, subprocess.CalledProcessError) as error:
                status, text = 500, str(error)
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            if is_login:
                self.send_header("Set-Cookie", cookie)
            self.end_headers()
            self.wfile.write(text.encode())

        do_POST = do_GET  # noqa: N815

    listen(ThreadingHTTPServer(("0.0.0.0", port), Handler), settings.get("certificate", ""))


def listen(server: ThreadingHTTPServer, certificate: str) -> None:
    if certificate:  # A single server has no proxy.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate)
        server.socket = context.wrap_socket(server.socket, server_side=True)
    server.serve_forever()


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
            serve(int(port))
        case ["initialize"]:
            initialize()
        case ["tick"]:
            sql("INSERT INTO ticks VALUES (now())")
        case _:
            sys.stdout.write(f"{VERSION}\n")
