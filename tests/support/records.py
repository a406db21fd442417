"""A fake ZooKeeper session that serves fixed records."""

from types import SimpleNamespace
from typing import Any

from kazoo.exceptions import NoNodeError

from hamgr.adapters.zookeeper import Tree


class Records:
    """Acts as both the session and the kazoo client.

    Each keyword argument is a path, with two underscores for each slash.
    """

    def __init__(self, **data_by_path: bytes) -> None:
        self.data_by_path = {
            f"/hamgr/crm/{path.replace('__', '/')}": data for path, data in data_by_path.items()
        }

    async def submit(self, call: Any) -> Any:
        found = call(self)
        if found is None:
            raise NoNodeError
        return found

    def get_children_async(self, folder: str) -> list[str]:
        return [
            path.removeprefix(f"{folder}/")
            for path in self.data_by_path
            if path.startswith(f"{folder}/")
        ]

    def get_async(self, path: str) -> Any:
        data = self.data_by_path.get(path)
        return None if data is None else (data, SimpleNamespace(version=0, ctime=1))


def tree(**data_by_path: bytes) -> Tree:
    """Return the tree of cluster "crm" with exactly these records."""
    records: Any = Records(**data_by_path)
    return Tree("crm", lambda: records)
