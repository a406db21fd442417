"""Writes a database's new major version into the configuration, for new nodes and new sites."""

from typing import Any

import tomlkit
from msgspec.structs import replace

from hamgr.config.apps.stored import with_stored, without_stored
from hamgr.config.apps.table import StoredTables


def with_version(
    text: str, stored: StoredTables, *, app: str, group: str, service: str, version: int
) -> str:
    """Return a configuration that has this version wherever it names one."""
    tree: Any = tomlkit.parse(without_stored(text))
    for table in tree.get("group", {}).get(group, {}).get("service", ()):
        if table.get("name") == service and "version" in table:
            table["version"] = version
    if app:
        state = replace(stored.app[app], database_version=version)
        stored = replace(stored, app=stored.app | {app: state})
    return with_stored(tomlkit.dumps(tree), stored)
