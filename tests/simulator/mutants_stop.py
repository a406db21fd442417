"""Mutants of the rules that confirm a stop. mutants.py lists and runs them."""

from contextlib import ExitStack

from hamgr.engine import controller
from hamgr.engine.fencing import Fencing
from hamgr.engine.group import LocalGroup
from hamgr.engine.leader import planner, requests
from hamgr.engine.service import LocalService
from hamgr.engine.view import ClusterView
from hamgr.model.types import HardwareId, Role
from tests.simulator.mutants_lease import patch_attribute


def same_hardware_confirms_stop(stack: ExitStack) -> None:
    """A new boot with the same hardware ID ends the wait for `stop_within` (rule 26.8)."""
    patch_attribute(stack, ClusterView, "may_survive_reboot", lambda *_: False)


def late_ring_changes_identity(stack: ExitStack) -> None:
    """A machine is recognized only if it has all the recorded interfaces (rule 26.9)."""
    patch_attribute(
        stack, HardwareId, "matches", lambda self, recorded: recorded == " ".join(self.hashes)
    )


def rejoined_nodes_fence_at_once(stack: ExitStack) -> None:
    """Nodes that await their own fencing fence each other in any order (rule 26.10)."""
    patch_attribute(stack, Fencing, "_must_be_fenced_first", lambda *_: False)


def failed_probe_confirms_stop(stack: ExitStack) -> None:
    """A service whose probe fails counts as stopped (rule 31.1)."""
    original = LocalService._end_probe
    patch_attribute(
        stack, LocalService, "_end_probe", lambda self, role: original(self, role or Role.STOPPED)
    )


def hooks_assumed_stopped(stack: ExitStack) -> None:
    """A service that cannot be probed counts as stopped after maintenance (rule 31.3)."""
    patch_attribute(stack, LocalGroup, "is_verified_by_stop", lambda *_: False)


def silent_node_confirms_stop(stack: ExitStack) -> None:
    """Maintenance ends although a node has not answered (rule 31.4)."""
    patch_attribute(stack, requests, "_unverified_nodes", lambda *_: ())


def stray_instance_ignored(stack: ExitStack) -> None:
    """A group starts although a peer reports a stray instance (rule 31.5)."""
    patch_attribute(stack, controller, "stray_wait_reason", lambda *_: None)


def stray_instance_not_recorded(stack: ExitStack) -> None:
    """A stray instance is forgotten when its node becomes unreachable (rule 31.6)."""
    patch_attribute(stack, planner, "_record_strays", lambda draft, spec, group: group)
