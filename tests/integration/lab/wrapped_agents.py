"""Start lab agents through a wrapper command that gives each a private disk, key or clock."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from tests.integration.lab.harness import running_lab
from tests.lab.config_text import FILE, KEY
from tests.lab.lab import Lab
from tests.lab.node import AGENT, Node

Wrapper = Callable[[Node], Sequence[str]]
"""Returns the command prefix that a node's `hamgr agent` is started with."""
_BIND_MOUNT = 'mount --bind "$0" "$1" && shift && exec "$@"'
_TMPFS = 'mount -t tmpfs -o "size=$1" tmpfs "$0" && shift && exec "$@"'
_UNSHARE = ("unshare", "--mount", "--propagation", "private", "sh", "-c")


@contextmanager
def running_wrapped_lab(purpose: str, wrap: Wrapper) -> Iterator[Lab]:
    """Run a lab whose agents are started through the wrapper, and yield it once it has settled."""
    with running_lab(purpose, agents=False) as lab:
        for node in lab.nodes.values():
            start_wrapped_agent(node, wrap)
        for node in lab.nodes.values():
            node.wait_agent()
        lab.wait_settled()
        yield lab


def start_wrapped_agent(node: Node, wrap: Wrapper) -> None:
    """Start a node's agent through the wrapper."""
    node.cgroup.below(AGENT).start(
        node.namespace, [*wrap(node), *node.agent_command()], node.log(AGENT)
    )


def small_state_dir(node: Node) -> Sequence[str]:
    """Return a wrapper that mounts a 256 KiB tmpfs on the node's state directory."""
    return *_UNSHARE, _TMPFS, str(node.state_dir), "256k"


def private_key_dir(node: Node) -> Sequence[str]:
    """Return a wrapper that gives the node a private copy of the cluster key.

    The wrapper bind-mounts a directory, because a bind-mounted file cannot be replaced by a rename.
    """
    shared = node.configuration.parent / "etc"
    private = node.directory / "etc"
    if not private.exists():
        shared.mkdir(exist_ok=True)
        private.mkdir()
        key = node.configuration.with_name(KEY)
        private_key = private / KEY
        private_key.touch(mode=0o600)
        private_key.write_text(key.read_text())
        text = node.configuration.read_text()
        node.configuration.write_text(text.replace(f'"{key}"', f'"{shared / KEY}"'))
    assert node.configuration.name == FILE
    return *_UNSHARE, _BIND_MOUNT, str(private), str(shared)
