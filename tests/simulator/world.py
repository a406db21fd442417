"""Runs one scenario: a simulated cluster together with its fault injector and invariant checks."""

from unittest.mock import patch

from msgspec import Struct

from hamgr.engine.engine import Engine
from hamgr.engine.leader import leader
from hamgr.model import heartbeat
from hamgr.model.effects import Log
from hamgr.model.reasons import Code, describe_error
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import MILLISECOND, SECOND, Instant, NodeName
from tests.simulator.checks.convergence import RECOVERY_MIN
from tests.simulator.checks.invariants import InvariantChecker, InvariantViolated, RunResult
from tests.simulator.cluster import ScenarioCluster
from tests.simulator.hosts.clock import Livelock
from tests.simulator.hosts.environment import MakeEngine
from tests.simulator.hosts.zookeeper import Commit
from tests.simulator.injector import FaultInjector
from tests.simulator.record_summary import summarize_record
from tests.simulator.scenario import Scenario, cluster_spec

SMALL_DATAGRAM = 100
"""A datagram size in bytes so small that every heartbeat entry is sent in its own fragment."""
HISTORY_KEPT = 10
"""A history limit that is low enough for every run to exercise pruning."""
ROUTINE = (Code.PEER_REACHABLE, Code.PEER_SUSPECTS, Code.PLAN_WRITTEN)
"""Log messages that are too frequent, or that repeat another entry of the timeline."""


class TimelineEntry(Struct, frozen=True):
    """One entry in the timeline of a run."""

    at: Instant
    node: NodeName
    """The node concerned, or "" for faults and other external events."""
    text: str
    lanes: str = ""
    """A summary of every node at that time. See `InvariantChecker.lane`."""
    routine: bool = False
    """Whether a short timeline omits the entry."""


class World(ScenarioCluster):
    """One run of the simulator. Its result depends only on the scenario and the engine."""

    def __init__(
        self, scenario: Scenario, *, make_engine: MakeEngine = Engine, record: bool = False
    ) -> None:
        """Set up a run of the scenario. With `record`, the run's events are collected in
        `timeline`.
        """
        self.scenario = scenario
        self.spec = self.configuration()
        super().__init__(scenario, self.spec, make_engine)
        self.timeline: list[TimelineEntry] | None = [] if record else None
        self.checker = self.make_checker()
        self.observer = self.checker
        self.injector = FaultInjector(self, self.checker.availability)
        self.ensemble.on_commit = self._committed

    def configuration(self) -> ClusterSpec:
        """Return the initial configuration."""
        return cluster_spec(self.scenario)

    def make_checker(self) -> InvariantChecker:
        """Return the invariant checker for this run."""
        return InvariantChecker(self)

    def run(self) -> RunResult:
        """Run the scenario to its end or to the first violation."""
        starts = self.rng("starts")
        for host in self.hosts.values():
            self.scheduler.after(int(starts.random() * 200 * MILLISECOND), host.start_agent)
        self.injector.schedule()
        try:
            with (
                patch.object(leader, "HISTORY_KEPT", HISTORY_KEPT),
                patch.object(
                    heartbeat,
                    "BODY_MAX",
                    SMALL_DATAGRAM if self.scenario.small_datagrams else heartbeat.BODY_MAX,
                ),
            ):
                self._run_faults()
                self._run_recovery()
        except InvariantViolated:
            pass
        except Livelock as error:
            self.checker.note_violation("livelock", str(error))
        except AssertionError as error:
            self.checker.note_violation("assertion", describe_error(error))
        except Exception as error:  # any exception from an engine is a bug to report
            self.checker.note_violation("exception", describe_error(error))
        return self.checker.result()

    def _run_faults(self) -> None:
        self.scheduler.run_until(self.scenario.faults_end)

    def _run_recovery(self) -> None:
        convergence = self.checker.begin_recovery()
        self.injector.end()
        self.scheduler.run_until(self.now + RECOVERY_MIN)
        while self.now < self.scenario.end and not convergence.settled():
            self.scheduler.run_until(self.now + SECOND)
        self.checker.end_recovery()

    def note(self, node: NodeName, text: str, routine: bool = False) -> None:
        """Add an entry to the timeline, if one is being recorded."""
        if self.timeline is not None:
            lanes = "  ".join(self.checker.lane(host) for host in self.hosts.values())
            self.timeline.append(TimelineEntry(self.now, node, text, lanes, routine))

    def report(self, node: NodeName, effect: Log) -> None:
        """Count a log message from an engine and add it to the timeline.

        A message about an internal error while placing groups counts as an invariant violation.
        """
        self.counts[f"reason {effect.reason.name}"] += 1
        if effect.reason.code is Code.PLANNING_FAILED:
            self.checker.note_violation("exception", str(effect.reason.fields["detail"]))
        if self.timeline is not None:
            group = f"{effect.group}: " if effect.group else ""
            self.note(node, group + str(effect.reason), effect.reason.code in ROUTINE)

    def cut_power(self, node: NodeName) -> None:
        """Power off a host on behalf of its fence device, and tell the checker."""
        super().cut_power(node)
        self.checker.on_fenced(node)

    def _committed(self, commit: Commit) -> None:
        self.checker.on_commit(commit)
        if self.timeline is not None:
            records = [
                f"{path or 'root'}={summarize_record(znode.record)}"
                for path, znode in commit.changed
            ]
            self.note(commit.by, "WROTE " + ", ".join(records))
        self.injector.on_commit(commit)
