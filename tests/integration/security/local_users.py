"""Connection attempts by the local users of an installed node."""

import subprocess
from collections.abc import Sequence

from tests.integration.install.nodes import Node

NOBODY = ("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups")
PYTHON = ("/usr/bin/python3", "-IS")


def connects(prefix: Sequence[str], node: Node, port: int) -> bool:
    """Return whether a program that the command `prefix` runs can connect to a port."""
    source = f"import socket; socket.create_connection(('{node.address}', {port}), 1)"
    result = subprocess.run([*prefix, *PYTHON, "-c", source], capture_output=True, check=False)
    assert not result.returncode or b"TimeoutError" in result.stderr, result.stderr
    return not result.returncode
