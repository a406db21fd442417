"""All state that this node keeps for one group."""

from collections.abc import Mapping

from hamgr.engine.eligibility import Backoff, Eligibility
from hamgr.engine.fence_intents import UncleanGrants
from hamgr.engine.following import PrimaryFollower
from hamgr.engine.grants import GrantState
from hamgr.engine.group import LocalGroup
from hamgr.engine.maintenance import LocalMaintenance
from hamgr.engine.preparation import Preparation
from hamgr.engine.replicas import ReplicaNotifier
from hamgr.model.reasons import Reason
from hamgr.model.types import NEVER, GroupName, Instant


class ManagedGroup:
    """The components that manage one group on this node.

    Each component is changed only through its own methods. The remaining attributes are written
    only by `GroupController`.
    """

    def __init__(self, local: LocalGroup, preparation: Preparation) -> None:
        self.local = local
        self.preparation = preparation
        self.grants = GrantState(local)
        self.maintenance = LocalMaintenance(local, self.grants)
        self.backoff = Backoff(local)
        self.eligibility = Eligibility(local, self.backoff)
        self.replicas = ReplicaNotifier(local)
        self.follower = PrimaryFollower(local)
        self.unclean = UncleanGrants()
        self.wait_reason: Reason | None = None
        """The local condition or other group that delays a start under a usable grant."""
        self.stop_wait: Reason | None = None
        """Set while the group stays down because a former holder may still be running it."""
        self.dependency_depth = 0
        """The length of the longest chain of groups that start after this one."""
        self.had_stop_failed = False
        self.announced = (True, False, 0)
        """The last values that triggered a heartbeat: (eligible, up and awaited, primary term)."""

    @property
    def name(self) -> GroupName:
        """The name of the group."""
        return self.local.spec.name

    def next_monitor(self) -> Instant:
        """Return when the next monitor is due, or NEVER."""
        if self.maintenance.is_on or self.local.mode.is_frozen:
            return NEVER
        return self.local.next_monitor()


Groups = Mapping[GroupName, ManagedGroup]
