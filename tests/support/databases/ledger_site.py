"""A web application and its scheduler, which run on the nodes with hamgr's libraries.

    ledger_site.py serve|schedule DRIVER PORT USER PASSWORD DATABASE

As in PHP, each request opens a connection. As in Odoo, the scheduler connects once, and stays alive
but idle after an error.
"""

import sys
import threading
import time
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

PORTS = (8000, 8072)


def connect(driver: str, port: int, user: str, password: str, database: str) -> Any:
    """Return a connection in autocommit mode to the local proxy."""
    common: dict[str, Any] = {"host": "127.0.0.1", "port": port, "user": user, "autocommit": True}
    if driver == "postgresql":
        import psycopg

        return psycopg.connect(**common, password=password, dbname=database, prepare_threshold=None)
    import pymysql

    return pymysql.connect(**common, password=password, database=database, ssl_disabled=True)


def _own_connection() -> Any:
    return connect(sys.argv[2], int(sys.argv[3]), *sys.argv[4:])


class Handler(BaseHTTPRequestHandler):
    """`POST /NAME/NUMBER` inserts a row. `GET` answers with the port."""

    def do_GET(self) -> None:
        self._answer(200, str(self.connection.getsockname()[1]))

    def do_POST(self) -> None:
        _, name, number = self.path.split("/")
        try:
            with closing(_own_connection()) as connection:
                connection.cursor().execute("SELECT 1")
                time.sleep(0.2)
                connection.cursor().execute("INSERT INTO ledger VALUES (%s, %s)", (name, number))
        except Exception as error:
            self._answer(500, repr(error))
        else:
            self._answer(200, "")

    def _answer(self, status: int, body: str) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body.encode())))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *arguments: Any) -> None:
        pass


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        for each in PORTS:
            threading.Thread(target=ThreadingHTTPServer(("", each), Handler).serve_forever).start()
    else:
        with suppress(Exception):
            cursor = _own_connection().cursor()
            while True:
                cursor.execute("INSERT INTO ledger VALUES ('cron', %s)", (int(time.time()),))
                time.sleep(2)
    threading.Event().wait()
