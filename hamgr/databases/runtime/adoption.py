"""The steps of the adoption check that all databases share. They block, and need no root."""

import asyncio
import os
import pwd
import re
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Protocol

from hamgr.adapters.net.port_owner import tcp_listeners
from hamgr.adapters.process import progress
from hamgr.databases.runtime.inspection import (
    PRESENT_UNIT,
    Inspection,
    NodeAssessment,
    Obstacle,
    assess,
)
from hamgr.databases.runtime.system import ServerError, last_lines
from hamgr.model.errors import Finding

PROGRAM_TIMEOUT_S = 30


class Adoptable(Protocol):
    """A database server. Methods raise ServerError or OSError."""

    def outside_pid(self) -> int:
        """Return the ID of the data directory's server if hamgr did not start it, or else 0."""

    async def inspect(self) -> Inspection:
        """Describe that server without changing anything."""


def examine(server: Adoptable, port: int) -> NodeAssessment:
    """Return what an adoption would change, and what prevents it. Run as the server's user."""
    obstacles: list[Obstacle] = []
    try:
        if pid := server.outside_pid():
            obstacles += _supervision(pid)
            inspection = asyncio.run(server.inspect())
            return assess(inspection._replace(obstacles=[*obstacles, *inspection.obstacles]))
        if any(tcp_listeners(port, os.getuid())):
            message = f"a server with another data directory listens on port {port}"
            obstacles.append(Obstacle("data_directory", message, "name its directory, or stop it"))
    except (ServerError, OSError) as error:
        found = error.finding if isinstance(error, ServerError) else Finding(str(error))
        message = f"the running server cannot be adopted: {found.cause}"
        obstacles.append(Obstacle("driver", message, found.remedy or "correct that, and try again"))
    return NodeAssessment(tuple(obstacles))


def output(*argv: str, error: str = "") -> str:
    """Return the whole standard output of a program. Raises ServerError or OSError.

    The program has also failed if its standard error contains the text `error`.
    """
    name = Path(argv[0]).name
    try:
        result = progress.run(argv, PROGRAM_TIMEOUT_S, cwd="/")
    except subprocess.TimeoutExpired:
        raise ServerError(f"{name} made no progress for {PROGRAM_TIMEOUT_S} s") from None
    for line in result.stderr.splitlines():
        if error and error in line:
            raise ServerError(f"{name} failed: {last_lines(line)}")
    if result.returncode:
        raise ServerError(f"{name} failed: {last_lines(result.stderr or result.stdout)}")
    return result.stdout


def _supervision(pid: int) -> Iterator[Obstacle]:
    process = Path(f"/proc/{pid}")
    pattern = r"^0::.*/system\.slice/(?:[^/]+\.slice/)*([^/]+\.service)$"
    if match := re.search(pattern, (process / "cgroup").read_text(), re.MULTILINE):
        text = output("systemctl", "show", "-p", "MainPID,User,Restart,UnitFileState", match[1])
        properties = dict(line.partition("=")[::2] for line in text.splitlines())
        parent = int((process / "stat").read_text().rpartition(")")[2].split()[1])
        # A server that was started by hand can be in an unrelated unit, such as ssh.service.
        is_same_user = properties["User"] == pwd.getpwuid(os.getuid()).pw_name
        if is_same_user or int(properties["MainPID"]) in (pid, parent):
            yield from unit_obstacles(match[1], properties, pid)


def unit_obstacles(unit: str, properties: Mapping[str, str], pid: int) -> Iterator[Obstacle]:
    """Yield the ways in which the server's present unit could start it beside hamgr."""
    if properties["UnitFileState"] == "enabled":
        message = f"systemd starts {unit} at boot, outside the control of hamgr"
        yield Obstacle(PRESENT_UNIT, message, f"run `systemctl disable {unit}`")
    if (main := int(properties["MainPID"])) not in (0, pid):
        message = f"process {main} of {unit} manages the server, and could start it again"
        yield Obstacle("driver", message, "end that program as docs/reference/adoption.md says")
    elif main and properties["Restart"] != "no":
        message = f"{unit} would start the server again after a crash, without hamgr's options"
        remedy = f"run `systemctl mask {unit}`, which leaves the server running, or set Restart=no"
        yield Obstacle(PRESENT_UNIT, message, remedy)
