"""Decisions about applying a configuration, shared by the agent and the simulator.

The engine does not choose its configuration. It stays safe with any configuration at any time,
because grants and leases alone determine which node may be active. The code that drives an
engine follows the `config` record in ZooKeeper and uses these functions to decide when to switch.
"""

from msgspec import Struct

from hamgr.model.reasons import Reason
from hamgr.model.records import ConfigRecord, Plan
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import MILLISECOND, SECOND, Duration, GroupName, NodeName

RECHECK_INTERVAL: Duration = SECOND
"""Interval between checks while a change is pending and no record is read."""
REFUSAL_RETRY: Duration = 10 * SECOND
"""Delay before a refused configuration is checked again."""
SUCCESSOR_TIMEOUT: Duration = 3 * SECOND
"""Longest wait for the nodes returned by `lagging_successors`."""
SUCCESSOR_POLL: Duration = 20 * MILLISECOND
"""Interval between two calls of `lagging_successors` during that wait."""


class ConfigState(Struct, frozen=True, kw_only=True):
    """The engine state that matters for applying a configuration; see `inspect.config_state`."""

    spec: ClusterSpec
    """The configuration that the engine uses."""
    plan: Plan | None = None
    zookeeper_problem: Reason | None = None
    """Why the ZooKeeper data cannot be used; None if it can."""
    operation: Reason | None = None
    """Names the operation in progress, if there is one."""
    is_leader: bool = False
    is_config_checked: bool = True
    """The engine has been told which configuration is in effect since it was created."""
    refused_digest: str = ""
    """Digest of the configuration that the engine reports as refused; empty if none."""
    has_orphans: bool = False
    """A service or group that was removed from the configuration has not stopped yet."""
    active_groups: tuple[GroupName, ...] = ()
    """The groups that are active on this node."""
    peer_digests: tuple[tuple[NodeName, str], ...] = ()
    """The configuration digest in each peer's last heartbeat, for peers that have sent one."""


def supersedes(record: ConfigRecord, current: ConfigRecord | None) -> bool:
    """Return whether the configuration in ZooKeeper (`record`) must replace the one in use.

    An older revision is never applied. `current` is the configuration in use, or None if the node
    has never applied one from ZooKeeper.
    """
    if current is None or record.revision > current.revision:
        return True
    return record.revision == current.revision and record.digest != current.digest


def must_publish(state: ConfigState, record: ConfigRecord | None, current: ConfigRecord) -> bool:
    """Return whether this node must write its configuration to ZooKeeper.

    The leader does so if there is no record. Every node does so if the record is older than its
    own configuration. This happens when ZooKeeper is restored from a backup, or when a leader that
    has missed a revision replaces a lost record.
    """
    is_due = state.is_leader if record is None else record.revision < current.revision
    return is_due and bool(current.document)


def must_notify_engine(state: ConfigState, refused_digest: str = "") -> bool:
    """Return whether the engine must be sent ConfigurationApplied for an unchanged configuration.

    A new engine starts no replica or clone until this event confirms that its configuration is
    current. The event also tells the engine which configuration this node has rejected
    (`refused_digest`), so that heartbeats can report it.
    """
    return not state.is_config_checked or state.refused_digest != refused_digest


def lagging_successors(state: ConfigState, spec: ClusterSpec, digest: str) -> list[NodeName]:
    """Return the nodes that must switch to the new configuration `spec` before this node does.

    These are the failover targets of groups that run here and that `spec` removes, as long as they
    report a configuration other than `digest`. Such a node would briefly take the group over when
    it stops here.
    """
    planned = state.plan.groups if state.plan is not None else {}
    digests = dict(state.peer_digests)
    removed = [name for name in state.active_groups if spec.group(name) is None]
    successors = [planned[name].successor for name in removed if name in planned]
    return [
        grant.node
        for grant in successors
        if grant is not None and digests.get(grant.node, digest) != digest
    ]
