"""A client that inserts numbered rows, and records them as the PostgreSQL tests' writer does."""

import itertools
import sys
import time
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from hamgr.model.types import SECOND
from tests.support.databases.product import Insert, product


class Client(Protocol):
    """The part of a `Product` that writes."""

    @property
    def port(self) -> int: ...

    @property
    def errors(self) -> tuple[type[Exception], ...]: ...

    def writing(self, address: str, port: int) -> AbstractContextManager[Insert]: ...


def main(database: Client, address: str, record: Path, per_second: float) -> None:
    numbers = itertools.count(1)
    host, _, port = address.partition(":")
    with open(record, "a", buffering=1) as output:
        while True:
            try:
                with database.writing(host, int(port or database.port)) as insert:
                    for number in numbers:
                        sent = time.monotonic_ns()
                        term = insert(record.name, number)
                        output.write(f"{number} {sent} {time.monotonic_ns()} {term}\n")
                        time.sleep(max(0, 1 / per_second - (time.monotonic_ns() - sent) / SECOND))
            except database.errors:
                time.sleep(0.05)


if __name__ == "__main__":
    main(product(sys.argv[1], sys.argv[2]), sys.argv[3], Path(sys.argv[4]), float(sys.argv[5]))
