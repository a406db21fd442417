"""Runs the hosts' part of a bulk transfer on loopback nodes, which have no agents."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from msgspec import json

from tests.integration.files.loopback import LoopbackNode

PRELUDE = """
import sys
from msgspec import json
from hamgr.drivers.replicated_directory import bulk, seeding, worker
from hamgr.waiting import wait_until
volume = json.decode(sys.argv[1], type=bulk.Volume)
"""
SERVE = """
wait_until(lambda: worker._transfers(volume.directory), 120)
wait_until(lambda: any(
    "trusted.hamgr.order" in bulk.os.listxattr(each)
    for each in volume.directory.glob("brick/.hamgr-*") if each.name in (bulk.FILL, bulk.SEED)
), 120)
bulk.serve(volume)
"""
RECEIVE_SEED = "seeding.prepare(volume); seeding.seed(volume)"


@contextmanager
def running(script: str, *nodes: LoopbackNode, waits: bool = True) -> Iterator[None]:
    """Run on each node what its agent would start in a unit, and wait for that at the end."""
    children = []
    try:
        for node in nodes:
            with node.entered() as volume:
                program = (sys.executable, "-c", PRELUDE + script, json.encode(volume).decode())
                unit = ("unshare", "--mount-proc", "--pid", "--kill-child")
                children.append(subprocess.Popen((*unit, *program)))
        yield
        for child in children if waits else ():
            child.wait(120)
    finally:
        for child in children:
            child.kill()
            child.wait()
