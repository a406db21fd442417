"""A loopback volume whose nodes have the state that `local_copy` expects from their agents."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from msgspec import json

from hamgr.drivers.replicated_directory import local_copy
from hamgr.drivers.replicated_directory.copies import Copy
from hamgr.drivers.replicated_directory.volume import description_file
from tests.integration.files.loopback import LoopbackNode


@contextmanager
def as_joined(node: LoopbackNode) -> Iterator[None]:
    """Like `node.entered`, and `current_files` finds the node's copy."""
    state = node.brick / ".glusterfs/hamgr.json"
    if state.parent.exists() and not state.exists():
        state.write_bytes(json.encode(Copy(id=node.name, owner=0, has_joined=True)))
    run_dir = Path(node.volume.run_dir)
    description_file(run_dir, node.volume.path).write_bytes(json.encode(node.volume))
    with node.entered(), patch.object(local_copy, "RUN_DIR", run_dir):
        yield
