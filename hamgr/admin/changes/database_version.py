"""Writes a database's new major version into the configuration, for new nodes and new sites."""

from pathlib import Path
from typing import Any

import tomlkit
from msgspec.structs import replace

from hamgr.admin.changes.apply import ApplyOptions, apply_diff, compare
from hamgr.admin.changes.configuration import ConfigClient, StateUnknown
from hamgr.client.agent import AgentRefused
from hamgr.config.apps.stored import with_stored, without_stored
from hamgr.config.load import DEFAULT_FILE, parse
from hamgr.config.revisions import split_header

TIMEOUT_S = 20.0


def record(run_dir: Path, app: str, group: str, service: str, version: int) -> str:
    """Change the version wherever the configuration names one. Return the error, or ""."""
    client = ConfigClient(run_dir, Path(DEFAULT_FILE))
    try:
        applied = client.read_from_agent()
        if applied.parsed.config is None:
            return "it is invalid"
        stored, before = (
            applied.parsed.config.stored,
            split_header(applied.record.document).document,
        )
        tree: Any = tomlkit.parse(without_stored(before))
        for table in tree.get("group", {}).get(group, {}).get("service", ()):
            if table.get("name") == service and "version" in table:
                table["version"] = version
        if app:
            state = replace(stored.app[app], database_version=version)
            stored = replace(stored, app=stored.app | {app: state})
        if (text := with_stored(tomlkit.dumps(tree), stored)) == before:
            return ""
        diff = compare(client, Path("the new configuration"), parse(text), has_state=True)
    except (StateUnknown, AgentRefused) as error:
        return str(error)
    if diff.errors or diff.applied.record.revision != applied.record.revision:
        return "; ".join(diff.errors) or "another change was applied meanwhile"
    options = ApplyOptions(test=False, rollback=False, note="hamgr database upgrade")
    result = apply_diff(client, diff, TIMEOUT_S, lambda step: None, options)
    return "" if result.state == "done" else result.reason
