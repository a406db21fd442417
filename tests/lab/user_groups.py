"""Reads user-defined groups for a lab from TOML.

The text may contain [group.NAME], [check.NAME], [fencing] and [fence.NAME], with placeholders:

    {hook}   a test command for any service action (tests.lab.hook)
    {here}   a node-local directory that is emptied at boot, for the state of services
    {fence}  a fence command that switches the power of lab nodes (tests.lab.fence_command)
"""

import shlex
import sys
import tomllib
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from tests.lab import hook
from tests.lab.programs import module_command

_GENERATED_TABLES = ("cluster", "heartbeat", "zookeeper", "address", "node")


class CustomGroups(NamedTuple):
    """The properties of user-defined groups that the lab needs."""

    exclusive: tuple[str, ...]
    """The groups that run on one node at a time, in the order of the file."""
    clones: tuple[str, ...]
    vips: dict[str, tuple[str, ...]]
    """The VIPs of each group, without prefix lengths."""


@lru_cache
def read(text: str) -> CustomGroups:
    """Parse the text. Raises ValueError for unexpected tables; the agents validate the rest."""
    tables = tomllib.loads(text)
    groups = tables.pop("group", None)
    if tables.keys() & _GENERATED_TABLES or not isinstance(groups, dict) or not groups:
        raise ValueError(
            "expected at least one [group.NAME] table, and none of the tables that the lab "
            f"writes itself ({', '.join(_GENERATED_TABLES)})"
        )
    clones = tuple(name for name, group in groups.items() if group.get("mode") == "clone")
    return CustomGroups(
        exclusive=tuple(name for name in groups if name not in clones),
        clones=clones,
        vips={name: tuple(map(_address, group.get("vips", ()))) for name, group in groups.items()},
    )


def expand(text: str, lab: Path) -> str:
    """Return the text with all placeholders expanded for the lab in directory `lab`."""
    commands = {
        "{hook}": (sys.executable, "-I", "-S", hook.__file__, str(lab)),
        "{fence}": (*module_command("tests.lab.fence_command"), lab.name),
    }
    for placeholder, command in commands.items():
        text = text.replace(placeholder, shlex.join(command))
    return expand_here(text, lab)


def expand_here(text: str, lab: Path) -> str:
    """Return the text with {here} expanded."""
    return text.replace("{here}", str(local_dir(lab)))


def local_dir(lab: Path) -> Path:
    """Return the path at which each node sees its node-local directory."""
    return lab / hook.HERE


def _address(vip: Any) -> str:
    return str(vip["address"] if isinstance(vip, dict) else vip).partition("/")[0]
