"""MongoDB for the tests."""

import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pymongo
from pymongo.errors import PyMongoError

from hamgr.databases.self_electing.settings import DATABASE_USER
from tests.support.databases.product import (
    CLIENT_PASSWORD,
    CLIENT_USER,
    DATABASE,
    PASSWORD,
    Insert,
    Product,
)

Client = pymongo.MongoClient[dict[str, Any]]


class Mongodb(Product):
    driver, package, version, program_name = "mongodb", "mongodb", "8.0", "mongod"
    port, lock_file = 27017, "WiredTiger.lock"
    errors = (PyMongoError, OSError)
    parameters = {"wiredTigerCacheSizeGB": 0.25, "oplogSize": 64, "quiet": True}

    def connect(self, address: str, port: int, timeout_s: float = 30, **options: Any) -> Client:
        """Return a client of one server, by default with hamgr's account."""
        options = {"username": DATABASE_USER, "password": PASSWORD} | options
        if self.ca_file:
            options |= {"tlsCAFile": self.ca_file, "tlsAllowInvalidHostnames": True}
        return pymongo.MongoClient(
            address,
            port,
            directConnection=True,
            retryWrites=False,
            serverMonitoringMode="poll",
            serverSelectionTimeoutMS=2000,
            socketTimeoutMS=timeout_s * 1000,
            **options,
        )

    def tls_table(self, directory: str) -> dict[str, str]:
        return {"ca_file": f"{directory}/ca.pem", "pem_file": f"{directory}/server.both"}

    def create_schema(self, data: Path, port: int) -> None:
        roles = [{"role": "readWrite", "db": DATABASE}]
        with self.connect("127.0.0.1", port) as client:
            if not client.admin.command("usersInfo", CLIENT_USER)["users"]:
                client.admin.command("createUser", CLIENT_USER, pwd=CLIENT_PASSWORD, roles=roles)

    def rows(self, data: Path, port: int, writer: str, first: int) -> set[int]:
        with self.connect("127.0.0.1", port) as client:
            found = client[DATABASE].ledger.find({"writer": writer, "number": {"$gte": first}})
            return {row["number"] for row in found}

    @contextmanager
    def writes_blocked(self, data: Path, port: int) -> Iterator[None]:
        with self.connect("127.0.0.1", port) as client:
            client.admin.command("fsync", lock=True)
            try:
                yield
            finally:
                client.admin.command("fsyncUnlock")

    @contextmanager
    def writing(self, address: str, port: int) -> Iterator[Insert]:
        socket.create_connection((address, port), timeout=0.05).close()
        login = {"username": CLIENT_USER, "password": CLIENT_PASSWORD}
        with self.connect(address, port, 1, **login) as client:

            def insert(writer: str, number: int) -> int:
                reply = client[DATABASE].command(
                    "insert",
                    "ledger",
                    documents=[{"writer": writer, "number": number}],
                    writeConcern={"w": "majority"},
                )
                if reply["n"] != 1 or "writeConcernError" in reply:
                    raise PyMongoError(str(reply))
                return int(reply.get("opTime", {}).get("t", 0))  # A standalone server has no term.

            while not client.admin.command("hello")["isWritablePrimary"]:
                time.sleep(0.05)
            yield insert
