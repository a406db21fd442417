"""Injects faults into one cluster, and checks its recovery, its data and its statements."""

import itertools
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from hamgr.databases.promotion.model import CommitMode
from hamgr.model.types import SECOND, Instant
from hamgr.status.codes import ProblemCode
from hamgr.web.monitoring import store
from tests.integration.host.packages import replaced_files
from tests.integration.install.cluster import VIP
from tests.integration.install.nodes import Node
from tests.integration.postgresql.writer import Commit, by_former_primaries
from tests.lab import readiness
from tests.lab.spec import LabError
from tests.soak import health, monitoring
from tests.soak.background import repeating
from tests.soak.database import GROUP, Database, member_of, running
from tests.soak.faults import KINDS, Fault, Step, Target, Undo
from tests.soak.known_failures import REPORTED_ONLY

FINDINGS = (
    "lost",
    "two primaries",
    "manual repairs",
    "false healthy",
    "not survived",
    "needless copies",
    "missed alerts",
    "false alerts",
    "wrong downtime",
)
RECHECKED = 10 * SECOND
"""The check after a fault includes the commits of this time before it. The last check has all."""
_FIRST_START_S = 300.0
_RESTART_FACTOR = 3
"""A rolling restart may take this multiple of the time for a recovery."""
_POLL_S = 0.4


class Miss(Exception):
    """The cluster did not recover in time."""


class Run:
    """A cluster with one writer on the VIP and one on each member's address."""

    def __init__(self, database: Database, within_s: float = 120) -> None:
        self.database = database
        self.lost: set[Commit] = set()
        self.by_former_primaries: set[Commit] = set()
        self.misses: list[str] = []
        """The cause of each manual repair."""
        self.needless_copies: list[str] = []
        """For each fault and node with a needless copy, the first log line about it."""
        self.after_healthy = 0
        """The number of single faults that have followed the status `healthy`."""
        self.not_survived: list[str] = []
        """Those of them that have caused a manual repair, a loss or a second primary."""
        self.decisions = 0
        """How often hamgr correctly asked for `accept-loss`, or for the removal of a rollback."""
        self.statements: list[health.Statement] = []
        """What the nodes reported during long outages."""
        self.events: list[str] = []
        """What has been done for the current fault."""
        self._within_s = within_s
        addresses = (VIP, *(node.address for node in database.nodes))
        self._writers = [database.write(address) for address in addresses]
        self._clients = {
            GROUP: lambda: [commit.acknowledged for commit in self._writers[0].commits()],
            **database.start_users(),
        }
        """When the client of each group has succeeded."""
        self._alerts = monitoring.receive_alerts(database) if database.options.alerts else []
        self._missed_alerts: list[monitoring.Span] = []
        self._false_alerts: list[monitoring.Alert] = []
        self._wrong_downtime: list[str] = []
        self._cold_starts: list[monitoring.Span] = []
        self._cpu_quotas: list[monitoring.Span] = []
        self._started = self._injections = 0
        self._roles = dict(zip(Target, (node.name for node in database.nodes), strict=True))
        self._copies: set[str] = set()
        self._damaged: set[Node] = set()
        self._destroyed: set[Commit] = set()
        self._was_healthy = False
        """The status was `healthy` before the last step of the current fault."""

    def start(self) -> None:
        """Wait for the new cluster, and start to judge its statements. Raises Miss."""
        self.recover(max(_FIRST_START_S, self._within_s))
        self._copies = self._copies.union(*map(self.database.copies, self.database.nodes))
        # Without these two checks, a changed message or format would make a count 0 for good.
        if not self._copies:
            raise Miss("the logs do not show the copies that created the replicas")
        self.require_healthy()
        self._wait(self._missing_healthy, time.monotonic() + self._within_s)
        self.database.cleanup.enter_context(repeating(self._collect_statements, 1))
        self._started = time.monotonic_ns()

    def stay_quiet(self, seconds: float) -> None:
        """Inject nothing, and count each alert as false."""
        time.sleep(monitoring.DELIVERY / SECOND)  # Alerts about the installation may be queued.
        earlier = len(self._alerts)
        time.sleep(seconds)
        self._false_alerts += self._alerts[earlier:]

    def check_monitoring(self) -> list[str]:
        """Judge the alerts and each node's report since the start. Return the downtimes."""
        time.sleep(monitoring.DELIVERY / SECOND)
        lines, nodes = [], self.database.nodes
        reports = {node: monitoring.reported_downtime(node, self._started) for node in nodes}
        spans = self._outages()
        # Users need both their pages and their commits.
        spans[monitoring.USERS] = of_users = [span for own in spans.values() for span in own]
        timed_out = []
        if self.database.has_client_timeout:
            timed_out = monitoring.reported_as_slow(of_users, self._cpu_quotas, self._alerts)
        unexplained = [span for span in of_users if span not in timed_out]
        self._missed_alerts += monitoring.missed(unexplained, self._alerts, self._cold_starts)
        for group in (GROUP, monitoring.USERS):
            observed_s = monitoring.seconds(spans[group])
            slow = monitoring.slow_answers(spans[group], self._cpu_quotas)
            slow_s = monitoring.seconds([*slow, *timed_out])
            for node, down_s in reports.items():
                lines.append(f"{group}: client {observed_s:.1f} s, {node} {down_s[group]:.1f} s")
                if not monitoring.agrees(down_s[group], observed_s, self._injections, slow_s):
                    self._wrong_downtime.append(lines[-1])
        return lines

    def commits(self, since: Instant = 0) -> list[Commit]:
        """Return the commits that were acknowledged after `since`, and that no fault erased."""
        commits = (commit for writer in self._writers for commit in writer.commits())
        return [c for c in commits if c.acknowledged > since and c not in self._destroyed]

    def outage_s(self, since: Instant) -> float:
        """Return the longest time without an acknowledged write through the VIP."""
        return self._writers[0].longest_gap_s(since)

    def false_healthy(self) -> dict[Instant, list[health.Statement]]:
        """Return the statements that the client contradicts, by the start of their outage."""
        now = time.monotonic_ns()
        return {
            began: statement
            for successes in self._clients.values()
            for began, statement in health.false_healthy(
                list(self.statements), successes(), now
            ).items()
        }

    def findings(self) -> Counter[str]:
        """Return those counts of `FINDINGS` that are not 0."""
        return +Counter({name: len(cases) for name, cases in self.cases().items()})

    def failures(self) -> set[str]:
        """Return the names of the findings that fail a run."""
        return set(self.findings()).difference(REPORTED_ONLY)

    def target(self, step: Step) -> Node:
        """Return the node that a step hits."""
        return self._node(step.target)

    def inject(self, fault: Fault) -> None:
        """Inject a fault, undo it, wait for the recovery, and record the findings.

        Raises Miss if the cluster does not recover, and LabError if the injection itself fails.
        """
        if not all(writer.is_running for writer in self._writers):
            raise LabError("a writer has exited, so the checks are incomplete; see its output")
        began, harm = time.monotonic_ns(), len(self.lost) + len(self.by_former_primaries)
        miss = self._disturb(fault)
        self._injections += 1
        if any(step.kind == "cold-start" for step in fault.steps):
            self._cold_starts.append((began, time.monotonic_ns()))
        if any(step.kind == "cpu-quota" for step in fault.steps):
            self._cpu_quotas.append((began, time.monotonic_ns()))
        try:
            if len(self._damaged) > 1:
                self._decide_if_asked(began)
            self.recover()
            if any(KINDS[step.kind].is_upgrade for step in fault.steps):
                self._wait_restarted()
            self.check(began - RECHECKED)
        except Miss as error:
            miss = str(error)
            self.check_unrecovered()
            raise
        finally:
            self.misses += [miss] if miss else []
            self._check_copys()
            self.after_healthy += self._was_healthy
            if self._was_healthy and (
                miss or len(self.lost) + len(self.by_former_primaries) > harm
            ):
                self.not_survived.append(" + ".join(self.events))

    def require_healthy(self) -> None:
        """Wait until no node reports a problem that can concern a failover. Raises Miss.

        hamgr gets only the help for which it asks: `hamgr clear` after repeated crashes, and the
        removal of a rollback.
        """

        def problem() -> str:
            self._discard_rollbacks()
            for node in self.database.nodes:
                problems = health.api_problems(node)
                if ProblemCode.SERVICE_CRASHING in problems:
                    node.attempt(f"hamgr clear {GROUP} --yes")
                if problems:
                    return f"{node} still says: {'; '.join(problems.values())}"
            return ""

        try:
            self._wait(problem, time.monotonic() + self._within_s)
        except Miss as error:
            self.misses.append(str(error))
            raise

    def recover(self, within_s: float = 0) -> None:
        """Wait until writes have resumed and all members replicate. Raises Miss."""
        deadline = time.monotonic() + (within_s or self._within_s)
        self._wait_writing(deadline)
        # The members must have a new row, so that the check does not rely on hamgr's status alone.
        while True:
            self._wait(lambda: next(self._obstacles(), ""), deadline)
            self._wait_writing(deadline)
            with suppress(Miss):
                self._wait_replicated(self._writers[0].commits()[-1], time.monotonic() + 3)
                return
            if time.monotonic() > deadline:
                raise Miss("a member is reported as streaming, but does not receive new rows")

    def check(self, since: Instant = 0) -> None:
        """Look for lost commits and for commits by former primaries. Raises Miss."""
        self._compare(self.commits(since), self._node(Target.PRIMARY))

    def check_unrecovered(self) -> None:
        """Count the commits that the VIP's node lacks, or else those that every member lacks."""
        commits, nodes = self.commits(), self.database.nodes
        self.by_former_primaries.update(by_former_primaries(commits))
        asked = [node for node in nodes if node.has_address(VIP)] or nodes
        with suppress(LabError):
            missing = [self.database.missing(node, commits) for node in asked]
            self.lost.update(set(commits).intersection(*missing))

    def check_all_members(self) -> None:
        """Look for every acknowledged commit on every member. Raises Miss."""
        commits = self.commits()
        try:
            self.recover()
            for node in self.database.nodes:
                self._compare(commits, node)
        except Miss as error:
            self.misses.append(str(error))
            raise

    def save_logs(self, directory: Path) -> None:
        """Save the findings, and the logs and the status of all nodes."""
        directory.mkdir(parents=True, exist_ok=True)
        for node in self.database.nodes:
            (directory / f"{node}-status.txt").write_text(f"{self.database.agent_status(node)}\n")
            (directory / f"{node}-journal.txt").write_text(node.journal("--all"))
            with suppress(OSError):
                events = node.file(str(store.STATE_DIR.parent / "private" / store.STATE_DIR.name))
                shutil.copytree(events, directory / f"{node}-web", dirs_exist_ok=True)
        lines = (f"{name}: {case}\n" for name, cases in self.cases().items() for case in cases)
        (directory / "findings.txt").write_text("".join(lines))
        timeline = monitoring.timeline(self._outages(), self._alerts)
        (directory / "outages-and-alerts.txt").write_text(timeline)

    def cases(self) -> dict[str, list[Any]]:
        """Return what each of `FINDINGS` counts."""
        cases: tuple[list[Any], ...] = (
            sorted(self.lost),
            sorted(self.by_former_primaries),
            self.misses,
            list(self.false_healthy().values()),
            self.not_survived,
            self.needless_copies,
            self._missed_alerts,
            self._false_alerts,
            self._wrong_downtime,
        )
        return dict(zip(FINDINGS, cases, strict=True))

    def _outages(self) -> dict[str, list[monitoring.Span]]:
        return {
            group: monitoring.outages(successes(), self._started)
            for group, successes in self._clients.items()
        }

    def _disturb(self, fault: Fault) -> str:
        """Inject a fault and undo it. Return how the cluster failed to tolerate it, or ""."""
        self.events, self._damaged, undos, miss = [], set(), list[Undo](), ""
        observer, is_noticed = self.database.nodes[0], True
        for step in fault.steps:
            # A fault that leaves the status `healthy` makes the next one a single fault.
            self._was_healthy = is_noticed and not health.api_problems(observer)
            kind, node = KINDS[step.kind], self.target(step)
            must_write = fault.awaits_writes or bool(
                undos and self._was_healthy and kind.is_tolerated
            )
            self.events.append(f"{step} {node}" if kind.targets else str(step))
            self._damaged |= {node} if kind.damages_data else set()
            undos.append(kind.inject(self.database, node))
            time.sleep(kind.onset_s)
            if must_write:
                try:
                    self._wait_writing(time.monotonic() + self._within_s)
                except Miss:
                    miss = "no writes until the fault was undone"
            time.sleep(step.pause_s)
            observer = self.database.others(node)[0]
            is_noticed = (kind.onset_s + step.pause_s) * SECOND >= health.OUTAGE
        for number, undo in enumerate(undos if fault.undo_in_order else reversed(undos)):
            time.sleep(fault.undo_pause_s * number)
            undo()
        return miss

    def _wait_restarted(self) -> None:
        """Wait for the rolling restart that follows an upgrade. Raises Miss."""
        deadline = time.monotonic() + _RESTART_FACTOR * self._within_s
        for node in self.database.nodes:
            while files := replaced_files(node):
                if time.monotonic() > deadline:
                    raise Miss(f"a replaced file is still in use: {min(files)}")
                time.sleep(2)
        # Another fault would make the restart fail, after which it waits for an operator.
        self.database.nodes[0].attempt("hamgr operation wait", _RESTART_FACTOR * self._within_s)
        self.recover()

    def _decide_if_asked(self, began: Instant) -> None:
        """Act as the operator when both copies of a commit may have been restored. Raises Miss."""
        database, since = self.database, time.monotonic_ns()

        def decide() -> str:
            if self._writers[0].has_written_since(since):
                return ""
            summary = database.summary(database.nodes[0])
            if not (summary.get("obstacle") and summary.get("all_compared")):
                return "no writes, and no request for a decision"
            try:
                commits = self.commits(began)
                missing = [database.missing(node, commits) for node in database.nodes]
                database.nodes[0].run(
                    f"hamgr database accept-loss {GROUP} {summary['newest']} --yes"
                )
            except LabError as error:
                return str(error)
            self._destroyed.update(set(commits).intersection(*missing))
            self.decisions += 1
            return ""

        self._wait(decide, time.monotonic() + self._within_s)

    def _discard_rollbacks(self) -> None:
        """Act as the operator. `check` still finds each acknowledged write that was rolled back."""
        self.decisions += sum(map(self.database.discard_rollback, self.database.nodes))

    def _compare(self, commits: list[Commit], node: Node) -> None:
        self.by_former_primaries.update(by_former_primaries(commits))

        def compare() -> str:
            try:
                self.lost.update(self.database.missing(node, commits))
            except LabError as error:
                return str(error)
            return ""

        self._wait(compare, time.monotonic() + self._within_s)

    def _check_copys(self) -> None:
        for node in self.database.nodes:
            new = self.database.copies(node) - self._copies
            self._copies |= new
            if node in self._damaged or not new:
                continue
            if new := new - self.database.unavoidable_copies(node):
                self.needless_copies.append(f"{node}: {min(new)}")

    def _ask_all(self) -> list[health.Statement]:
        return list(itertools.chain(*self.database.site.each(health.statements)))

    def _missing_healthy(self) -> str:
        statements = self._ask_all()
        expected = ["healthy"] * 2 * len(self.database.nodes)
        return (
            ""
            if [each.health for each in statements] == expected
            else f"the nodes say {statements}"
        )

    def _collect_statements(self) -> None:
        last = min(successes()[-1] for successes in self._clients.values())
        outage = time.monotonic_ns() - last
        if outage < health.OUTAGE or last in self.false_healthy():
            return
        # The command needs CPU time that the recovery needs too, so the pauses grow.
        previous = self.statements[-1].answered if self.statements else 0
        if time.monotonic_ns() - previous > min(outage // 4, health.OUTAGE):
            self.statements += self._ask_all()

    def _node(self, target: Target) -> Node:
        """Return the node with a role. During an outage, the last known roles apply."""
        statuses = self._statuses().values()
        plans = [status["snapshot"]["plan"] for status in statuses if status and status["snapshot"]]
        plan = max(filter(None, plans), key=lambda plan: plan["revision"], default=None)
        group = plan["groups"].get(GROUP, {}) if plan else {}
        known = [(group.get(role) or {}).get("node") for role in ("holder", "successor")]
        order = dict.fromkeys(filter(None, (*known, *self._roles.values())))
        self._roles = dict(zip(Target, order, strict=True))
        return self.database.site[self._roles[target]]

    def _statuses(self) -> dict[str, dict[str, Any] | None]:
        return {node.name: self.database.agent_status(node) for node in self.database.nodes}

    def _obstacles(self) -> Iterator[str]:
        self._discard_rollbacks()
        database, statuses, states = self.database, self._statuses(), []
        for name, status in statuses.items():
            member = member_of(name, status)
            states.append(member.get("state"))
            if states[-1] not in ("primary", "streaming") or member["problem"]:
                yield f"{name} is {states[-1]}: {member.get('problem', 'no status')}"
            elif database.options.mode is not CommitMode.ASYNCHRONOUS and not member["in_sync_set"]:
                yield f"{name} is not in the sync set"
        if states.count("primary") != 1:
            yield f"the members are {states}"
        if obstacle := readiness.obstacle(statuses, database.groups, database.clone_groups):
            yield obstacle
        for group, successes in self._clients.items():
            if time.monotonic_ns() - max(successes(), default=0) > health.RECONNECTION:
                yield f"the client of {group} is not served"
        for node in database.nodes:
            if not health.api_health(node):
                yield f"the API on {node} does not answer"
            if not database.is_zookeeper_serving(node):
                yield f"ZooKeeper on {node} does not accept clients"

    def _wait_writing(self, deadline: float) -> None:
        since, writer = time.monotonic_ns(), self._writers[0]
        self._wait(lambda: "" if writer.has_written_since(since) else "no writes", deadline)

    def _wait_replicated(self, commit: Commit, deadline: float) -> None:
        for node in self.database.nodes:

            def obstacle(node: Node = node) -> str:
                with suppress(LabError):
                    if not self.database.missing(node, [commit]):
                        return ""
                return f"{node} lacks a new row"

            self._wait(obstacle, deadline)

    def _wait(self, obstacle: Callable[[], str], deadline: float) -> None:
        while reason := obstacle():
            if time.monotonic() > deadline:
                raise Miss(reason)
            time.sleep(_POLL_S)


@contextmanager
def started(kind: type[Database]) -> Iterator[Run]:
    """Yield a run on a new, healthy cluster, with time limits that suit a busy machine."""
    with running(kind) as database:
        run = Run(database, _FIRST_START_S)
        run.start()
        yield run
