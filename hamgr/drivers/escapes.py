"""Recognizes the commands whose processes run outside their control group (rule 14.7).

A kill of the control group does not end such processes, and an empty one does not prove their end.
"""

import os
import re
from contextlib import suppress

_SCRIPT_BYTES_MAX = 1 << 16
_OPTIONS = r"(?: +-\S+(?: +[^-\s]\S*)??)*"
_CONTAINER = re.compile(
    rf"(?<![\w.-])(docker|docker-compose|nerdctl|podman|podman-compose){_OPTIONS}"
    rf"(?: +(?:compose|container|pod|kube){_OPTIONS})? +(run|start|restart|exec|up|play)\b"
)
_OTHER_MANAGER = re.compile(
    r"(?<![\w.-])(systemd-run|lxc-start"
    rf"|(?:systemctl|machinectl|virsh|lxc|incus)(?={_OPTIONS} +(?:re)?start\b))(?![^\s;])"
)
_COMMAND_START = re.compile(r"(?:^|[;&|]|\b(?:exec|then|else|do)\s)\s*(?:/\S*/)?")
_STAYS = re.compile(r"--cgroups[= ](disabled|split)\b")

RESOURCE_AGENTS = ("docker", "docker-compose", "lxc", "podman", "VirtualDomain", "Xen")
REMEDY = "use Podman with --cgroups=disabled or --cgroups=split, or run the program itself"


def shell_script(path: str) -> str:
    """Return the text of a file if it is a shell script, or else ""."""
    with suppress(OSError):
        if os.path.isfile(path):
            with open(path, errors="replace") as file:
                text = file.read(_SCRIPT_BYTES_MAX)
            return text if re.match(r"#!.*sh\b", text) else ""
    return ""


def container_escape(commands: str) -> str:
    """Return the words with which a line starts a container outside its control group, or ""."""
    for line in commands.replace("\\\n", " ").splitlines():
        for match in () if line.lstrip().startswith("#") else _CONTAINER.finditer(line):
            # `podman start` uses the option that the container got at its creation.
            options = {"run": line, "start": commands}.get(match[2], "")
            if match[1] != "podman" or not _STAYS.search(options):
                return f"{match[1]} {match[2]}"
    return ""


def other_manager(commands: str) -> str:
    """Return the program by which a command leaves its start to another manager, or ""."""
    return match[1] if (match := _OTHER_MANAGER.search(commands)) else ""


def other_manager_in_script(script: str) -> str:
    """Like `other_manager`, but only at the start of a command, because a script has messages."""
    for line in script.replace("\\\n", " ").splitlines():
        for start in () if line.lstrip().startswith("#") else _COMMAND_START.finditer(line):
            if match := _OTHER_MANAGER.match(line, start.end()):
                return match[1]
    return ""
