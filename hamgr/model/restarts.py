"""The processes of a node that no longer match their files (protocol rule 35.9)."""

from enum import StrEnum, auto

from msgspec import Struct

from hamgr.model.types import NodeName

AGENT = "hamgr.service"
"""The agent stands for its workers and its deadman too."""
WEB = "hamgr-web.service"
ZOOKEEPER = "hamgr-zookeeper.service"
ZOOKEEPER_TIMING = "/etc/hamgr/zookeeper/timing"
"""Changes with the time limits in zoo.cfg. That file also changes when no restart is needed."""
OPERATION = "cluster restart"
TARGET_STEP = "target {}"
"""The steps of the operation that choose what to restart, numbered from 0."""
NOTICE_S = 5.0
"""The time within which an agent notices that the package manager has run."""


class Change(StrEnum):
    """Why a process needs a restart."""

    REPLACED = auto()
    """Its program, a library or its certificate. Only this leads to an automatic restart."""
    VERSION = auto()
    """A new version of the application, or a new major version of the database or the system."""
    SETTINGS = auto()


class Outdated(Struct, frozen=True):
    """A service or unit with a process that was started before a file changed."""

    pid: int
    """Its oldest process, whose end shows a restart."""
    cause: Change
    file: str
    since: float
    """The Unix time of the change."""


class Escaped(Struct, frozen=True):
    """A process of a service outside its control groups, or the client of one (rule 14.7)."""

    pid: int
    program: str


class RestartFacts(Struct, frozen=True, kw_only=True):
    """The result of a node's last examination of its processes."""

    outdated: dict[str, Outdated] = {}
    """By "GROUP/SERVICE", or by the name of one of hamgr's own units."""
    escaped: dict[str, Escaped] = {}
    """By "GROUP/SERVICE"."""
    is_installing: bool = False
    """The package manager runs, has run a moment ago, or has left a package unconfigured."""
    is_allowed: bool = False
    """`upgrades.restart` permits automatic restarts now."""
    error: str = ""
    """Why `outdated` may be incomplete."""


def restart_order(node: NodeName, name: str) -> str:
    """Return the step that restarts a unit for an entry of `outdated`. Its result is "UNIT PID"."""
    return f"{node}: restarting {name}"
