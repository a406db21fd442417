"""A client of MariaDB that inserts numbered rows. Run it as a program, through `Writer`."""

import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pymysql

from tests.support.databases import writer
from tests.support.databases.product import CLIENT_PASSWORD, CLIENT_USER, DATABASE, Insert

_TERM = "SELECT IF(node = @@wsrep_node_name, term, 0) FROM hamgr.writer"
"""A member that accepts a write while another has the role counts as a former primary."""


class Client:
    port = 3306
    errors = (pymysql.Error, OSError)

    def __init__(self, *, reads_term: bool) -> None:
        self._term = _TERM if reads_term else "SELECT 0"

    @contextmanager
    def writing(self, address: str, port: int) -> Iterator[Insert]:
        connection = pymysql.connect(
            user=CLIENT_USER,
            password=CLIENT_PASSWORD,
            database=DATABASE,
            defer_connect=True,
            ssl_disabled=True,
        )
        with socket.create_connection((address, port), timeout=0.05) as endpoint:
            endpoint.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_NODELAY):
                endpoint.setsockopt(socket.IPPROTO_TCP, option, 1)
            endpoint.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 500)
            connection.connect(endpoint)
            cursor = connection.cursor()

            def insert(name: str, number: int) -> int:
                cursor.execute("INSERT INTO ledger VALUES (%s, %s)", (name, number))
                cursor.execute(self._term)
                terms = cursor.fetchall()
                connection.commit()
                return int(terms[0][0]) if terms else 0

            while cursor.execute("SELECT @@read_only") and cursor.fetchone() == (1,):
                time.sleep(0.05)
            yield insert


if __name__ == "__main__":
    client = Client(reads_term=sys.argv[1] == "True")
    writer.main(client, sys.argv[2], Path(sys.argv[3]), float(sys.argv[4]))
