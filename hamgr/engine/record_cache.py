"""This node's copy of the ZooKeeper records, and whether that copy is usable (rule 25).

A lagging ZooKeeper server can answer a new session with old data, so the cache ignores a record
with a lower version or revision than it already has. Versions do go back when the data is restored
from a backup. The cache detects that case from a write conflict and asks for a full reread.
"""

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.model import records as rec
from hamgr.model.effects import Op
from hamgr.model.reasons import Code, Reason
from hamgr.model.timing import timing_violations
from hamgr.model.types import Instant, NodeName, Rejection


class KnownMember(NamedTuple):
    """A node's member record, its ZooKeeper version, and when that version was first read."""

    record: rec.MemberRecord
    version: int
    since: Instant


class Applied(NamedTuple):
    """The result of offering a ZooKeeper record to the cache: whether it was stored and is new."""

    changed: bool = False
    """The cache now differs in a way that can affect decisions."""
    accepted: rec.Record | None = None
    """The record, if the cache stored it. It may equal the previous one."""


class RecordCache:
    """The newest trusted version of each record. Version -1 means that a record does not exist."""

    def __init__(self, cluster_id: str, revision: int) -> None:
        """Start with the cluster ID and the revision of the plan last saved on disk."""
        self.connected = False
        self.cluster_id = cluster_id
        self.revision = revision
        """The highest plan revision that this node has ever known, in any incarnation."""
        self.root: rec.Root | None = None
        self.root_read = False
        self.leader: rec.Leader | None = None
        self.leader_version = -1
        self.plan: rec.Plan | None = None
        self.plan_version = -1
        self.members: dict[NodeName, KnownMember] = {}
        self.requests: dict[str, tuple[rec.Request, int]] = {}
        """Each request with its version, by request ID."""
        self.submitted_at: dict[str, Instant] = {}
        """When each open request was stored, by path. This relies on the nodes' wall clocks."""
        self.versions: dict[str, int] = {}
        """The version last read at each path, trusted or not. Requests are not included."""
        self.rejected: dict[str, tuple[Rejection, int]] = {}
        """The reason and the znode's version for each record whose last read was rejected."""
        self._leader_read = False
        self._plan_read = False
        self._revision_read = 0
        """The revision of the plan last read, trusted or not."""
        self._unsafe_times: Reason | None = None
        self._conflicted: set[str] = set()
        """Paths that were part of a conflicting write and have not been read since."""
        self._needs_reread = False

    def set_connected(self, connected: bool) -> None:
        """Record whether the ZooKeeper connection is up."""
        self.connected = connected

    def learn_cluster_id(self, cluster_id: str) -> None:
        """Adopt a peer's cluster ID. Call this only while the ID is unknown (rule 25.1)."""
        self.cluster_id = cluster_id

    def is_other_cluster(self, cluster_id: str) -> bool:
        """Return whether a peer's cluster ID is known not to be this cluster's (rule 3.6).

        Without a usable root record, an unknown ID may be the result of a rebuild.
        """
        return (
            cluster_id not in ("", self.cluster_id)
            and self.root is not None
            and cluster_id not in self.root.follows
            and not self.zk_problem()
        )

    def zk_problem(self) -> Reason | None:
        """Return why ZooKeeper is not usable, or None if it is (rule 25.2)."""
        if not self.connected:
            return Code.ZK_DISCONNECTED()
        if self._unsafe_times:
            return self._unsafe_times
        if rec.ROOT not in self.rejected and (foreign := self.foreign_reason()):
            return foreign
        if self.rejected:
            for path in (rec.ROOT, rec.PLAN, rec.LEADER):
                if path in self.rejected:
                    return Code.ZK_RECORD_REJECTED(path=path or "root")
        if not (self.root_read and self._plan_read and self._leader_read):
            return Code.ZK_NOT_READ()
        if self._revision_read < self.revision:
            return Code.ZK_PLAN_OUTDATED(stored=self._revision_read, known=self.revision)
        return None

    def foreign_reason(self) -> Reason | None:
        """Return why ZooKeeper's data belongs to another cluster, or None."""
        if not self.cluster_id or not self.root_read:
            return None
        if self.root is None:
            return Code.ZK_ROOT_MISSING()
        if self.cluster_id != self.root.cluster_id and self.cluster_id not in self.root.follows:
            return Code.ZK_OTHER_CLUSTER(stored=self.root.cluster_id, known=self.cluster_id)
        return None

    def note_conflict(self, ops: Iterable[Op]) -> None:
        """Record a write conflict, so that the next read of these paths is trusted (rule 25.3).

        A lower version normally comes from a lagging server. After a conflict, it shows that the
        data was restored from a backup.
        """
        self._conflicted |= {op.path for op in ops}

    def invalidate(self) -> None:
        """Forget the cached ZooKeeper versions, and request that all records be read again.

        The plan is kept until another is read.
        """
        self.leader = None
        self.leader_version = -1
        self.plan_version = -1
        self._leader_read = self._plan_read = False
        self.members.clear()
        self.requests.clear()
        self.submitted_at.clear()
        self._needs_reread = True

    def take_reread(self) -> bool:
        """Return True once after each `invalidate`. The caller must then reread all records."""
        needed, self._needs_reread = self._needs_reread, False
        return needed

    def reject(self, path: str, rejection: Rejection, version: int) -> None:
        """Note that a znode holds no usable record. The cached copy stays (rule 29.4)."""
        self.rejected[path] = (rejection, version)

    def stored_version(self, path: str) -> int | None:
        """Return the version that a write must expect to replace whatever a znode holds.

        The result is -1 if the znode does not exist, and None if it has not been read.
        """
        return self.rejected[path][1] if path in self.rejected else self.versions.get(path)

    def apply(self, path: str, record: rec.Record | None, version: int, now: Instant) -> Applied:
        """Cache a ZooKeeper record, unless it is outdated or belongs to another cluster.

        `record` is None if the path does not exist.
        """
        folder, _, name = path.partition("/")
        self.rejected.pop(path, None)
        if folder != rec.REQUESTS:
            if path in self._conflicted and 0 <= version < self._trusted_version(path):
                self.invalidate()
            self._conflicted.discard(path)
            self.versions[path] = version
        if path == rec.ROOT:
            return self._apply_root(record)
        if self.foreign_reason():
            return Applied()
        if path == rec.LEADER:
            return self._apply_leader(record, version)
        if path == rec.PLAN:
            return self._apply_plan(record, version)
        if folder == rec.MEMBERS:
            return self._apply_member(name, record, version, now)
        if folder == rec.REQUESTS:
            return self._apply_request(name, record, version)
        return Applied()

    def note_submission(self, path: str, at: Instant | None) -> None:
        """Record when an open request was stored. None stands for any other record."""
        if at is None:
            self.submitted_at.pop(path, None)
        else:
            self.submitted_at[path] = at

    def _trusted_version(self, path: str) -> int:
        """Return the version of the stored record at a path, or -1."""
        if path == rec.LEADER:
            return self.leader_version
        if path == rec.PLAN:
            return self.plan_version
        member = self.members.get(path.removeprefix(f"{rec.MEMBERS}/"))
        return member.version if member is not None else -1

    def _apply_root(self, record: rec.Record | None) -> Applied:
        assert record is None or isinstance(record, rec.Root)
        changed = not self.root_read or self.root != record
        was_foreign = bool(self.foreign_reason())
        self.root = record
        self.root_read = True
        if record is not None and not self.foreign_reason():
            if was_foreign or self.cluster_id in record.follows:
                self.invalidate()
            self.cluster_id = record.cluster_id
        return Applied(changed, record)

    def _apply_leader(self, record: rec.Record | None, version: int) -> Applied:
        assert record is None or isinstance(record, rec.Leader)
        if self._leader_read and record is not None and version < self.leader_version:
            return Applied()
        changed = not self._leader_read or self.leader != record
        self.leader = record
        self.leader_version = version
        self._leader_read = True
        return Applied(changed, record)

    def _apply_plan(self, record: rec.Record | None, version: int) -> Applied:
        assert record is None or isinstance(record, rec.Plan)
        self._revision_read = record.revision if record is not None else 0
        if record is not None and self.plan is not None and record.revision < self.plan.revision:
            self._plan_read = True
            return Applied()
        self._unsafe_times = _unsafe(record)
        if self._unsafe_times:
            return Applied()
        changed = not self._plan_read or (record is not None and record != self.plan)
        self._plan_read = True
        if record is not None:
            self.plan = record
            self.plan_version = version
            self.revision = max(self.revision, record.revision)
        return Applied(changed, record)

    def _apply_member(
        self, node: NodeName, record: rec.Record | None, version: int, now: Instant
    ) -> Applied:
        assert record is None or isinstance(record, rec.MemberRecord)
        if record is None:
            return Applied(self.members.pop(node, None) is not None)
        known = self.members.get(node)
        if known is not None and version <= known.version:
            return Applied()
        self.members[node] = KnownMember(record, version, now)
        return Applied(changed=True, accepted=record)

    def _apply_request(self, name: str, record: rec.Record | None, version: int) -> Applied:
        assert record is None or isinstance(record, rec.Request)
        if record is None:
            return Applied(self.requests.pop(name, None) is not None)
        known = self.requests.get(name)
        if known is not None and version <= known[1]:
            return Applied()
        # The path determines the ID. An operator's script may have written another into the record.
        self.requests[name] = (replace(record, id=name), version)
        return Applied(changed=True, accepted=record)


def _unsafe(plan: rec.Plan | None) -> Reason | None:
    """Return why the timeouts in the leader's ZooKeeper record are unsafe, or None.

    Agents never write unsafe timeouts, so something else has changed the record (protocol rule
    24.6).
    """
    # With too short a `failure_timeout`, a successor would start during the holder's lease.
    violations = timing_violations(plan.times) if plan is not None else []
    return Code.ZK_UNSAFE_TIMING(detail=violations[0][1]) if violations else None
