"""Crash or isolate a node of a GlusterFS volume under load, and require that its copy is healed.

Example: `python -m tests.soak.healing --faults 40`

It runs no agent and no application, so it meets a race of the healing far sooner than
`tests.soak.application` does. The writers imitate Odoo's attachments and sessions.
"""

import os
import random
import signal
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import click

from hamgr.drivers.replicated_directory import handles, marking, missed_names, released_locks
from tests.integration.files.loopback import LoopbackNode, Role, run_program, running_volume
from tests.integration.install.nodes import wait_for
from tests.soak.background import repeating

_ROLES: tuple[Role, ...] = ("brick", "mount", "heal", "names")
_FAULTS_PER_VOLUME = 4
_SESSIONS = 20
_PAUSE_S = 0.1
_HEALING_S = 120


def upload(node: LoopbackNode) -> None:
    """Add an attachment and replace a session. Errors are expected during a fault."""
    name = os.urandom(20).hex()
    session = node.mount / "sessions" / str(random.randrange(_SESSIONS))
    with suppress(OSError):
        _write(node, node.mount / "files" / name[:2] / name, bytes(2000))
        _write(node, node.mount / "checklist" / name[:2] / name, b"")
        _write(node, session / name, name.encode())
        (session / name).rename(session / "state")
        (session / "state").chmod(0o644)


def _write(node: LoopbackNode, path: Path, content: bytes) -> None:
    if node.mount.is_mount():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def crash(victim: LoopbackNode, others: list[LoopbackNode]) -> None:
    """End all processes at once, and start them again as the agents would."""
    began = int(time.time())
    for process in victim.processes.values():
        process.send_signal(signal.SIGSTOP)
    victim.kill()
    time.sleep(2)
    victim.start("mount")
    for node in others:
        resume_removals(node)
        with node.entered() as volume:
            marking.mark_changes(volume, victim.name, began)
    run_program(missed_names, victim)
    victim.start("brick", "heal", "names")


def isolate(victim: LoopbackNode, _others: list[LoopbackNode]) -> None:
    """Drop the node's traffic for longer than a brick keeps a silent client's locks."""
    victim.silence()
    time.sleep(13)
    victim.reconnect()
    victim.wait_connected()


def resume_removals(node: LoopbackNode) -> None:
    """Run `released_locks` on the brick's log, because these nodes have no journal."""
    messages = (node.home / "brick.log").read_text(errors="replace").splitlines()
    with node.entered() as volume:
        released_locks.resume_removals(volume, messages)


def heal(nodes: list[LoopbackNode]) -> None:
    """Remove the known obstacles until no backlog is left. Raises TimeoutError."""
    deadline = time.monotonic() + _HEALING_S
    while time.monotonic() < deadline:
        for node in nodes:
            resume_removals(node)
        with suppress(TimeoutError):
            wait_for(lambda: not any(node.backlog() for node in nodes), "the healing", 15)
            return
        for node in nodes:
            handles.remove_unfinished(node.brick)
            handles.restore_handles(node.brick)
    raise TimeoutError(f"the backlogs remain: {[node.backlog() for node in nodes]}")


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--faults", "count", type=click.IntRange(1), default=40)
def main(count: int) -> None:
    """Run the faults in rounds, each with a new volume whose copies must end up equal."""
    for first in range(0, count, _FAULTS_PER_VOLUME):
        with running_volume(_ROLES, disk_mib=1024, inodes=200_000) as nodes:
            victim, *others = nodes
            with ExitStack() as writers:
                for node in (victim, *nodes):
                    writers.enter_context(repeating(partial(upload, node), _PAUSE_S))
                for number in range(first, min(first + _FAULTS_PER_VOLUME, count)):
                    time.sleep(2)
                    fault = (crash, isolate)[number % 2]
                    fault(victim, others)
                    heal(nodes)
                    click.echo(f"fault {number + 1} ({fault.__name__}): healed")
            assert victim.contents() == others[0].contents() == others[1].contents()


if __name__ == "__main__":
    main()
