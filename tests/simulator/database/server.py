"""A model of a database server with log shipping, with the behaviour that endangers a failover.

Like PostgreSQL, it knows timelines only by number, applies a new source or setting with a delay,
replays later than it flushes, serves its log to other replicas, and is unusable after an
interrupted rewind. A replica connects to a source only when it has replayed its log, and may have
received a part of a record. An offset is a number of log records.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from hamgr.databases.promotion import model
from hamgr.databases.promotion.model import Action, PromotionObservation, SyncReplicas
from hamgr.model.types import NodeName


class Record(NamedTuple):
    timeline: int
    id: int


class Violation(Exception):
    """The arguments are the kind of violation and a description."""


@dataclass
class Data:
    system: str
    log: list[Record]
    timeline: int = 1
    """The newest timeline whose history file the data has."""
    consistent_at: int = 0
    """The server answers no query before it has replayed this far."""
    is_damaged: bool = False
    opens_at: int = 0
    """A replica answers no query before it has replayed this far, but it can be promoted."""
    is_unmarked: bool = False
    """An operator has removed the mark of a replica. The next start restores it."""
    is_changed_by_rewind: bool = False
    first: int = 0
    """The log before this offset has been removed, so no replica can receive it."""

    def copy(self) -> "Data":
        return Data(self.system, list(self.log), self.timeline, len(self.log))


@dataclass
class Ledger:
    """Checks every acknowledgement against every promotion."""

    acknowledged: set[Record] = field(default_factory=set)
    promotions: int = 0
    inherited: frozenset[Record] = frozenset()
    """The log with which the newest primary was promoted."""
    records: int = 0
    tolerates_loss: bool = False
    restores: set[Record] = field(default_factory=set)
    """The record that ends the log of each restore from a backup that has not been promoted."""

    def new_record(self, timeline: int) -> Record:
        self.records += 1
        return Record(timeline, self.records)

    def promote(self, node: NodeName, log: list[Record]) -> int:
        self.promotions, self.inherited = self.promotions + 1, frozenset(log)
        if restored := self.restores & self.inherited:
            # From now on, data without this record has been replaced.
            self.acknowledged, self.restores = set(restored), self.restores - restored
        if not self.tolerates_loss and (lost := self.acknowledged - self.inherited):
            raise Violation("lost commit", f"{node} is promoted without {len(lost)} commits")
        return self.promotions

    def acknowledge(self, node: NodeName, promotion: int, record: Record) -> None:
        if promotion != self.promotions and record not in self.inherited:
            raise Violation("two primaries", f"{node} commits although it has been replaced")
        self.acknowledged.add(record)


class Server:
    """One node's server. `tick` advances it by one step."""

    def __init__(
        self,
        node: NodeName,
        servers: dict[NodeName, "Server"],
        ledger: Ledger,
        rng: random.Random,
        is_connected: Callable[[NodeName, NodeName], bool],
    ) -> None:
        self.node = node
        self.data: Data | None = None
        self.shows_record_ends = True
        self.lags = False
        """Whether the replica receives nothing for now."""
        self.replays = True
        """Whether the replica makes progress in its log."""
        self.hangs = False
        """Whether the disk completes no write. Observations and actions then hang too."""
        self.reloads = True
        """Whether the removal of the replica's source takes effect."""
        self.finds_end = True
        """Whether a detached replica can tell the end of its log before it has replayed it."""
        self.replay_rate = 50
        """The records that the replica replays in one step."""
        self.problem = self.adoption_problem = ""
        self.refuses_streaming = False
        """Whether the server has no WAL sender left."""
        self.repair_error = ""
        """Why rewinds and copies fail before they change anything."""
        self.repairs: list[model.Fetch | model.Rewind] = []
        self._can_rewind = False
        self._servers, self._ledger, self._rng = servers, ledger, rng
        self._is_connected = is_connected
        self._staging: Data | None = None
        self._promotion = 0
        self.kill()

    def kill(self) -> None:
        self.running = self.primary = False
        self._source = self._configured_source = ""
        self._standbys = SyncReplicas(())
        self._replayed = self._streaming = 0
        self._has_streamed = self._has_partial_record = False
        self._waiting: list[int] = []
        self._flushed: dict[NodeName, int] = {}

    def lose_power(self) -> None:
        """Stop, and discard a last record of which a primary had flushed only a part."""
        data = self.data
        if self.primary and data is not None and len(data.log) in self._waiting:
            logs = [each.data.log for each in self._servers.values() if each.data]
            logs += [each._staging.log for each in self._servers.values() if each._staging]
            if sum(data.log[-1] in log for log in logs) == 1:
                data.log.pop()
        self.kill()

    @property
    def ready(self) -> bool:
        data = self.data
        if not self.running or data is None:
            return False
        return self.primary or self._replayed >= max(data.consistent_at, data.opens_at)

    @property
    def is_replaced(self) -> bool:
        """Whether the server runs as a primary although another has been promoted since."""
        return self.primary and self._promotion != self._ledger.promotions

    def _record_ends(self) -> frozenset[int]:
        own = () if self._replayed in self._waiting else (self._replayed,)
        is_shown = self.primary and self.shows_record_ends
        return frozenset((*own, *self._flushed.values()) if is_shown else ())

    def observe(self) -> PromotionObservation:
        data = self.data
        if data is None:
            return PromotionObservation()
        return PromotionObservation(
            system=data.system,
            running=self.running,
            ready=self.ready,
            primary=self.primary,
            timeline=data.timeline,
            offset=self._replayed,
            backlog=len(data.log) - self._replayed if self.running else 0,
            end=self.find_end() if self.running and self.finds_end and not self.primary else None,
            settled=not (self._source or self.primary)
            and self.running
            and self._replayed == len(data.log) >= data.consistent_at,
            streaming=self._streaming,
            copy_reason=self._diagnose(data),
            is_changed_by_rewind=data.is_changed_by_rewind,
            unused=len(data.log) == 1,
            flushed=dict(self._flushed),
            record_ends=self._record_ends(),
            serves_copies=self.primary,
            problem=self.problem,
            may_have_been_opened=data.is_unmarked,
            adoption_problem=self.adoption_problem,
        )

    @property
    def received(self) -> int:
        """The flushed offset, which can lie within a record."""
        return len(self.data.log) + self._has_partial_record if self.data else 0

    def find_end(self) -> int | None:
        return None if self._source or self.data is None else len(self.data.log)

    def _diagnose(self, data: Data) -> str:
        if self._streaming or not self._reaches(self._source):
            return ""
        source, end = self._servers[self._source], len(data.log)
        if (theirs := source.data) is None or not source.primary:
            return ""
        if theirs.timeline < data.timeline or theirs.log[end - 1 : end] != data.log[-1:]:
            return "the logs have diverged"
        return "the log has been removed" if end < theirs.first else ""

    def tick(self) -> None:
        data = self.data
        if not self.running or data is None:
            return
        if self.primary:
            self._commit(data)
            return
        if self._rng.random() < 0.4 and self.reloads:
            self._source = self._configured_source
        self._receive(data)
        if self._rng.random() < 0.7 and self.replays:
            self._replayed = min(len(data.log), self._replayed + self.replay_rate)

    def _commit(self, data: Data) -> None:
        if len(self._waiting) < 200 and not self.hangs:
            self._append(data)
            self._waiting.append(len(data.log))
        self._flushed = {
            node: offset
            for node, offset in self._flushed.items()
            if self._servers[node].streams_from(self.node) and self._reaches(node)
        }
        sync_replicas = self._standbys
        flushed = max((self._flushed.get(name, 0) for name in sync_replicas.names), default=0)
        while self._waiting and (not sync_replicas.required or self._waiting[0] <= flushed):
            record = data.log[self._waiting.pop(0) - 1]
            self._ledger.acknowledge(self.node, self._promotion, record)

    def _append(self, data: Data) -> None:
        data.log.append(self._ledger.new_record(data.timeline))
        self._replayed = len(data.log)

    def streams_from(self, node: NodeName) -> bool:
        return self._source == node and bool(self._streaming)

    def _reaches(self, node: NodeName) -> bool:
        return bool(node) and self._servers[node].ready and self._is_connected(self.node, node)

    def _receive(self, data: Data) -> None:
        may_stream, self._streaming = self._streaming or self._replayed == len(data.log), 0
        if not (may_stream and self._reaches(self._source)):
            return
        source = self._servers[self._source]
        theirs, end = source.data, len(data.log)
        assert theirs is not None
        if theirs.system != data.system or theirs.timeline < data.timeline:
            return
        if source.refuses_streaming or end < theirs.first:
            return
        data.timeline = theirs.timeline
        if end > len(theirs.log) or theirs.log[end - 1].timeline != data.log[-1].timeline:
            return
        if theirs.log[end - 1] != data.log[-1]:
            return  # The next record's link to its predecessor does not match.
        if not (self.lags or self.hangs):
            available = len(theirs.log) if source._has_streamed else source._replayed
            data.log += theirs.log[end : min(available, end + self._rng.randint(0, 40))]
        self._has_streamed, self._has_partial_record = True, len(data.log) < len(theirs.log)
        self._streaming = data.log[-1].timeline
        if source.primary:
            source._flushed[self.node] = len(data.log)

    def stage_restore(self, backup: Data, timeline: int) -> None:
        """Prepare the data of a backup for `Install`."""
        end = self._ledger.new_record(timeline)
        self._ledger.restores.add(end)
        self._staging = Data(backup.system, [*backup.log, end], timeline)

    def begin(self, action: Action) -> None:
        """Apply the part of an action that remains if it is interrupted."""
        if isinstance(action, model.Fetch | model.Rewind):
            self.repairs.append(action)
        if isinstance(action, model.Rewind) and self.data is not None:
            self._can_rewind = self._reaches(action.source) and not self.repair_error
            if self._can_rewind:
                self.data.is_damaged = self.data.is_changed_by_rewind = True
        elif isinstance(action, model.Install) and self._rng.random() < 0.5:
            self.data = None

    def finish(self, action: Action) -> str:
        """Complete an action. Return its error, or ""."""
        match action:
            case model.Create():
                self.data = Data(f"system-{self.node}", [self._ledger.new_record(1)])
            case model.Start():
                self._start(action.sync_replicas)
            case model.Stop():
                self._stop(action.clean)
            case model.Convert():
                assert self.data is not None and not self.running
                log = [*self.data.log, self._ledger.new_record(action.timeline)]
                self._staging = Data(f"{self.data.system}^", log, action.timeline)
                return self.repair_error
            case model.Install():
                self.data, self._staging = self._staging, None
            case model.Fetch() | model.Rewind():
                return self._copy(action)
            case _:
                return self._reconfigure(action) if self.running else "the server is down"
        return ""

    def _start(self, sync_replicas: SyncReplicas | None) -> None:
        assert self.data is not None and not self.running
        if self.data.is_damaged:
            raise Violation("damaged data", f"{self.node} starts after an interrupted rewind")
        self.data.is_unmarked = self.data.is_changed_by_rewind = False
        self.running, self._replayed = True, max(1, len(self.data.log) - 100)
        self.data.consistent_at = max(self.data.consistent_at, self._replayed + 1) - 1
        if sync_replicas is not None:
            self.primary, self._standbys, self._replayed = True, sync_replicas, len(self.data.log)

    def _stop(self, clean: bool) -> None:
        if clean and self.primary and self.data is not None:
            self._append(self.data)
            for server in self._servers.values():
                if server.streams_from(self.node) and server.data is not None:
                    server._receive(server.data)
        self.kill()

    def _copy(self, action: model.Fetch | model.Rewind) -> str:
        theirs = self._servers[action.source].data
        if theirs is None or not self._reaches(action.source):
            return "cannot connect"
        if self.repair_error or (isinstance(action, model.Rewind) and not self._can_rewind):
            return self.repair_error or "cannot connect"
        if isinstance(action, model.Fetch):
            self._staging = theirs.copy()
            return ""
        data = self.data
        assert data is not None and not self.running
        pairs = zip(data.log, theirs.log, strict=False)
        common = sum(own.timeline == other.timeline for own, other in pairs)
        if theirs.log[:common] != data.log[:common]:
            raise Violation("damaged data", f"{self.node} is rewound across an ambiguous timeline")
        self.data = Data(data.system, data.log[:common], theirs.timeline, len(theirs.log))
        self.data.is_changed_by_rewind = True
        return ""

    def _reconfigure(
        self, action: model.Detach | model.Follow | model.Promote | model.SetSyncReplicas
    ) -> str:
        data = self.data
        assert data is not None
        if isinstance(action, model.Detach | model.Follow):
            self._configured_source = action.source if isinstance(action, model.Follow) else ""
            self._source = self._configured_source or self._source
            return ""
        self._standbys = action.sync_replicas
        if isinstance(action, model.Promote):
            self._promotion = self._ledger.promote(self.node, data.log)
            self.primary, self._source, self._streaming = True, "", 0
            data.timeline += 1
            self._append(data)
        return ""
