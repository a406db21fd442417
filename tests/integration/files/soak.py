"""What the soaks of three copies and of two with a witness have in common."""

from contextlib import ExitStack
from dataclasses import dataclass, field

from hamgr.drivers.replicated_directory.volume import DATA
from tests.integration.app.users import Staff
from tests.integration.install.nodes import Node, Site, wait_for

RECOVERY_S = 600


@dataclass
class Copies:
    """What these kinds of faults use of a `Database`. The server is GlusterFS."""

    site: Site
    nodes: list[Node]
    cleanup: ExitStack
    blocked: list[tuple[str, str]] = field(default_factory=list)
    data_volume: str = str(DATA)
    server_pattern: str = "^/usr/sbin/glusterfsd? "


def wait_uploaded(staff: Staff) -> None:
    wanted = len(staff.files) + 3
    wait_for(lambda: len(staff.files) >= wanted, "further uploads", RECOVERY_S)
