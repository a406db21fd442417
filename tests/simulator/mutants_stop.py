"""Mutants of the rules that order or confirm a stop. mutants.py lists and runs them."""

from contextlib import ExitStack
from typing import Any

from msgspec.structs import replace

from hamgr.adapters import deadman
from hamgr.engine import controller
from hamgr.engine.dependencies import must_stop_nonexclusive
from hamgr.engine.fencing import Fencing
from hamgr.engine.group import LocalGroup
from hamgr.engine.leader import planner, requests
from hamgr.engine.service import LocalService
from hamgr.engine.view import ClusterView
from hamgr.model.types import SECOND, HardwareId, Role
from tests.simulator.mutants_lease import patch_attribute


def only_deadman_kills(stack: ExitStack) -> None:
    """The agent does not kill the services that a frozen deadman leaves running (rule 14.3)."""
    patch_attribute(stack, deadman, "agent_kill_delay", lambda after: 3600 * SECOND)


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


def unrecorded_stray_forgotten(stack: ExitStack) -> None:
    """A stray instance on an unreachable node counts only if the plan has it (rule 31.6)."""
    patch_attribute(
        stack, ClusterView, "_drop_superseded_strays", lambda view: view.unrecorded_strays.clear()
    )


def stop_order_drops_grants(stack: ExitStack) -> None:
    """A stop order ends the grants without waiting for their release (rule 34.2)."""

    def drop(draft: Any, spec: Any, group: Any, cause: Any) -> None:
        if group.grants:
            draft.set_group(spec.name, replace(group, holder=None, successor=None), cause)

    patch_attribute(stack, planner, "_stop_for_order", drop)


def stopped_group_fails_over(stack: ExitStack) -> None:
    """A group with a stop order gets a new holder once it has none (rule 34.2)."""
    original = planner._stop_for_order

    def assign(draft: Any, spec: Any, group: Any, cause: Any) -> None:
        if group.grants:
            original(draft, spec, group, cause)
        else:
            grant = planner._new_grant(draft, draft.view.node, group)
            draft.set_group(spec.name, replace(group, holder=grant, max_epoch=grant.epoch), cause)

    patch_attribute(stack, planner, "_stop_for_order", assign)


def replicas_stop_before_primary(stack: ExitStack) -> None:
    """Replicas obey a stop order while the group still has a holder (rule 34.3)."""

    def must_stop(group: Any, groups: Any, view: Any, now: int, *, shutting_down: bool) -> bool:
        if group.name in view.planned and view.planned[group.name].stop:
            return True
        return must_stop_nonexclusive(group, groups, view, now, shutting_down=shutting_down)

    patch_attribute(stack, controller, "must_stop_nonexclusive", must_stop)
