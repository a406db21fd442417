"""Injects faults into one cluster, and checks its recovery and its data."""

import itertools
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from hamgr.lab import settled, zookeeper
from hamgr.lab.node import AGENT
from hamgr.lab.spec import LabError
from hamgr.model.types import SECOND, Instant
from hamgr.replication.model import Mode
from tests.integration.postgresql.writer import Commit, by_former_primaries
from tests.soak.database import Database
from tests.soak.faults import KINDS, Fault, Step, Target

WRITES_PER_SECOND = 10
_POLL_S = 0.25


class Miss(Exception):
    """The cluster did not recover in time."""


class Run:
    """A cluster with one writer on the VIP and one on each member's address."""

    def __init__(self, database: Database, mode: Mode, within_s: float) -> None:
        self.database, self.lab = database, database.lab
        self.lost: set[Commit] = set()
        self.by_former_primaries: set[Commit] = set()
        self.events: list[str] = []
        """What has been done for the current fault."""
        self._mode, self._within_s = mode, within_s
        self._writers = [
            database.write(node, per_second=WRITES_PER_SECOND) for node in ("", *database.nodes)
        ]
        self._roles = dict(zip(Target, itertools.cycle(database.nodes)))

    def commits(self, since: Instant = 0) -> list[Commit]:
        """Return the commits that were acknowledged after `since`."""
        commits = (commit for writer in self._writers for commit in writer.commits())
        return [commit for commit in commits if commit.acknowledged > since]

    def outage_s(self, since: Instant) -> float:
        """Return the longest time without an acknowledged write through the VIP."""
        return self._writers[0].longest_gap_s(since)

    def target(self, step: Step) -> str:
        """Return the node that a step hits."""
        return self._node(step.target)

    def disturb(self, fault: Fault) -> None:
        """Inject a fault and undo it. Raises Miss if the cluster does not tolerate it."""
        self.events, undos = [], []
        for step in fault.steps:
            kind, node = KINDS[step.kind], self.target(step)
            undos.append(kind.inject(self.database, node))
            self.events.append(f"{step} {node}" if kind.has_target else str(step))
            if fault.awaits_writes:
                self._wait_writing(time.monotonic() + self._within_s)
            time.sleep(step.pause_s)
        for number, undo in enumerate(undos if fault.undo_in_order else reversed(undos)):
            time.sleep(fault.undo_pause_s * number)
            undo()

    def recover(self) -> None:
        """Wait until writes have resumed and all members replicate. Raises Miss."""
        deadline = time.monotonic() + self._within_s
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
        commits = self.commits(since)
        self.by_former_primaries.update(by_former_primaries(commits))

        def compare() -> str:
            try:
                self.lost.update(self.database.missing(self._node(Target.PRIMARY), commits))
            except LabError as error:
                return str(error)
            return ""

        self._wait(compare, time.monotonic() + self._within_s)

    def check_all_members(self) -> None:
        """Look for every acknowledged commit on every member. Raises Miss or LabError."""
        commits = self.commits()
        self.by_former_primaries.update(by_former_primaries(commits))
        self.recover()
        for node in self.database.nodes:
            self.lost.update(self.database.missing(node, commits))

    def save_logs(self, directory: Path) -> None:
        """Copy the logs and the status of all nodes."""
        directory.mkdir(parents=True, exist_ok=True)
        for name, node in self.lab.nodes.items():
            (directory / f"{name}-status.txt").write_text(f"{node.status()}\n")
            for file in filter(Path.exists, (node.log(AGENT), *self.database.server_logs(name))):
                shutil.copy(file, directory / f"{name}-{file.name}")
        for label, commits in (("lost", self.lost), ("former", self.by_former_primaries)):
            lines = (f"{commit}\n" for commit in sorted(commits))
            (directory / f"commits-{label}.txt").write_text("".join(lines))

    def _node(self, target: Target) -> str:
        """Return the node with a role. During an outage, the last known roles apply."""
        statuses = self._statuses().values()
        plans = [status["snapshot"]["plan"] for status in statuses if status and status["snapshot"]]
        plan = max(filter(None, plans), key=lambda plan: plan["revision"], default=None)
        group = plan["groups"].get(self.lab.spec.group_names[0], {}) if plan else {}
        known = [(group.get(role) or {}).get("node") for role in ("holder", "successor")]
        order = dict.fromkeys(filter(None, (*known, *self._roles.values())))
        self._roles = dict(zip(Target, itertools.cycle(order)))
        return self._roles[target]

    def _statuses(self) -> dict[str, dict[str, Any] | None]:
        """Return the status of each agent. A frozen agent is not asked, since that would block."""
        return {
            name: node.status() if node.agent_state == "running" else None
            for name, node in self.lab.nodes.items()
        }

    def _obstacles(self) -> Iterator[str]:
        states = []
        for node in self.database.nodes:
            member = self.database.member(node)
            states.append(member.get("state"))
            if states[-1] not in ("primary", "streaming") or member["problem"]:
                yield f"{node} is {states[-1]}: {member.get('problem', 'no status')}"
            elif self._mode is not Mode.ASYNCHRONOUS and not member["in_sync_set"]:
                yield f"{node} is not in the sync set"
        if states.count("primary") != 1:
            yield f"the members are {states}"
        spec = self.lab.spec
        if obstacle := settled.obstacle(self._statuses(), spec.group_names, spec.clones):
            yield obstacle
        for node in spec.servers:
            if not zookeeper.mode(spec, node):
                yield f"ZooKeeper on {node} does not accept clients"

    def _wait_writing(self, deadline: float) -> None:
        since, writer = time.monotonic_ns(), self._writers[0]
        self._wait(lambda: "" if writer.has_written_since(since) else "no writes", deadline)

    def _wait_replicated(self, commit: Commit, deadline: float) -> None:
        for node in self.database.nodes:

            def obstacle(node: str = node) -> str:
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


def seconds_since(since: Instant) -> float:
    """Return the seconds that have passed on the monotonic clock."""
    return (time.monotonic_ns() - since) / SECOND
