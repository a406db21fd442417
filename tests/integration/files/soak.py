"""What the soaks of applications with shared files have in common."""

import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import cast

from hamgr.drivers.replicated_directory.volume import DATA
from tests.integration.app.harness import App
from tests.integration.app.users import Staff
from tests.integration.install.nodes import Node, Site, wait_for
from tests.soak import faults
from tests.soak.database import Database

RECOVERY_S = 600
GLUSTERFS = "^/usr/sbin/glusterfsd? "
NODE_KINDS = (
    *("power-cut", "cold-start", "frozen-node", "frozen-agent", "killed-server", "killed-worker"),
    *("isolation", "partition", "one-way-partition", "full-partition", "interruption-3s"),
)
"""The kinds of faults that need no separate disk."""


@dataclass
class Copies:
    """What these kinds of faults use of a `Database`."""

    site: Site
    nodes: list[Node]
    cleanup: ExitStack
    server_pattern: str = GLUSTERFS
    blocked: list[tuple[str, str]] = field(default_factory=list)
    data_volume: str = str(DATA)


def wait_uploaded(staff: Staff) -> None:
    wanted = len(staff.files) + 3
    wait_for(lambda: len(staff.files) >= wanted, "further uploads", RECOVERY_S)


def inject(app: App, fault: faults.Fault, staff: Staff, server_pattern: str = GLUSTERFS) -> None:
    """Inject a fault and undo it. `server_pattern` names the processes for `killed-server`."""
    site = app.cluster.site
    copies = cast(Database, Copies(site, site.nodes, app.cluster.cleanup, server_pattern))
    primary = app.holder("db")
    targets = dict(zip(faults.Target, (primary, *app.cluster.others(primary)), strict=True))
    undos = []
    for step in fault.steps:
        print(f"{time.strftime('%T')} {step.kind} of {targets[step.target]}", flush=True)  # noqa: T201
        kind = faults.KINDS[step.kind]
        undos.append(kind.inject(copies, targets[step.target]))
        time.sleep(kind.onset_s + step.pause_s)
    if fault.awaits_writes:
        wait_uploaded(staff)
    for undo in undos if fault.undo_in_order else reversed(undos):
        undo()
        time.sleep(fault.undo_pause_s)
    site.heal()
