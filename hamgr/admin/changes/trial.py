"""Watches a revision on trial, and confirms it or rolls it back (rules 36.3 to 36.5).

`hamgr config apply` calls `conclude`. The leader's agent runs this module as a program, with the
run directory as its argument. Both may do so at once, because each write is a compare-and-set.
"""

import sys
import time
from pathlib import Path

from msgspec.structs import replace

from hamgr.admin.changes.configuration import (
    AppliedConfig,
    ChangeRefused,
    ConfigClient,
    StateUnknown,
)
from hamgr.admin.changes.trial_rules import TrialAssessment
from hamgr.client.agent import AgentRefused, Progress
from hamgr.client.operator_requests import new_request_id
from hamgr.config.diff import rollback_obstacle
from hamgr.config.load import DEFAULT_FILE, digest, parse
from hamgr.config.revisions import next_record, unpack
from hamgr.config.schema import Config
from hamgr.model.records import ConfigRecord, Request
from hamgr.model.types import RequestKind
from hamgr.status.build import build_status
from hamgr.status.codes import Trait
from hamgr.status.model import ClusterStatus, ProblemCode

POLL_S = 0.5
ADOPTION_S = 30.0
"""How long a trial waits for a node that neither adopts nor rejects the revision."""
UNAVAILABLE_S = 60.0
"""How long the agent or ZooKeeper may be unavailable, or a rollback be refused."""
CLEAR_INTERVAL_S = 10.0
FAILURES_SHOWN = 3
FAILURE_CHARS_MAX = 1000
AUTHOR = "hamgr"


def conclude(client: ConfigClient, revision: int, progress: Progress) -> str:
    """Wait for the end of a revision's trial. Return a remark if the revision stays, or "".

    Raises ChangeRefused if it has failed, with the cause and the outcome of its rollback. Raises
    StateUnknown if there is no result.
    """
    record, remark = _watch(client, revision, progress)
    if record.revision == revision:
        if record.failure:
            raise ChangeRefused(f"revision {revision} failed and is still in use: {record.failure}")
        return remark
    failure = next((each.failure for each in record.history if each.revision == revision), "")
    if not failure:
        raise StateUnknown(
            f"{record.applied_by} has replaced revision {revision}", "see `hamgr config history`"
        )
    if record.revision != revision + 1 or record.applied_by != AUTHOR:
        raise ChangeRefused(f"revision {revision} failed, and has been replaced: {failure}")
    progress(f"revision {revision} failed; restoring the previous one: {failure}")
    try:
        record, remark = _watch(client, revision + 1, progress)
    except StateUnknown as error:
        remark = str(error)
    rest = record.failure or remark
    raise ChangeRefused(
        f"revision {revision} was rolled back, because {failure}"
        + (f"; check `hamgr status`, because after the rollback {rest}" if rest else "")
    )


def _watch(client: ConfigClient, revision: int, progress: Progress) -> tuple[ConfigRecord, str]:
    """Return the first record in which the revision is not on trial, and what was not verified."""
    watcher = None
    worked_at = time.monotonic()
    while True:
        try:
            applied = client.read_from_agent()
            if applied.record.revision != revision or applied.record.trial is None:
                return applied.record, watcher.remark if watcher else ""
            if watcher is None:
                old = _previous(applied.record)
                new = applied.parsed.config
                if old is None or new is None:
                    client.amend(applied.record, trial=None, failure="a revision cannot be parsed")
                    continue
                watcher = _Watcher(client, applied.record, old, new, progress)
            is_concluded = watcher.step(applied)
            worked_at = time.monotonic()
            if is_concluded:
                continue
        except (StateUnknown, ChangeRefused, AgentRefused) as error:
            if time.monotonic() - worked_at > UNAVAILABLE_S:
                raise StateUnknown(
                    f"cannot watch revision {revision}: {error}; the leader will confirm it or "
                    "roll it back, as `hamgr config history` will show"
                ) from None
        time.sleep(POLL_S)


def _previous(record: ConfigRecord) -> Config | None:
    return parse(unpack(record.history[0].packed)).config if record.history else None


class _Watcher:
    """Feeds statuses to an `TrialAssessment`, and stores its result."""

    def __init__(
        self,
        client: ConfigClient,
        record: ConfigRecord,
        old: Config,
        new: Config,
        progress: Progress,
    ) -> None:
        assert record.trial is not None
        self._client = client
        self._old = old
        self._new = new
        self._progress = progress
        self._trial = record.trial
        self._assessment = TrialAssessment(old, new, record.trial)
        self._began = time.monotonic()
        change = record.history[0] if record.trial.is_rollback else record
        self._changed_at = self._began - max(0.0, time.time() - change.applied_at)
        self._adopted_at = self._failed_at = self._clear_at = 0.0
        self._failure = ""
        self._shown = {""}

    @property
    def remark(self) -> str:
        waits_for = self._assessment.waits_for
        return waits_for and f"the result is not verified: {waits_for}"

    def step(self, applied: AppliedConfig) -> bool:
        """Examine the cluster once. Return whether the trial has ended."""
        if self._failure:
            return self._fail(applied)
        status = build_status(self._client.inputs())
        now = time.monotonic()
        if not status.zookeeper_connected or any(
            each.code.has(Trait.NO_CONTACT) for each in status.problems
        ):
            raise StateUnknown("this node has lost contact with the cluster or with ZooKeeper")
        if not self._adopted_at:
            if not self._is_adopted(applied, status) and now - self._began < ADOPTION_S:
                return False
            self._adopted_at = now
        assessment = self._assessment
        assessment.observe(status, now - self._adopted_at, now - self._changed_at)
        if assessment.waits_for not in self._shown:
            self._shown.add(assessment.waits_for)
            self._progress(f"waiting: {assessment.waits_for}")
        if self._trial.is_rollback and now >= self._clear_at:
            self._clear(status, now)
        if assessment.has_failed:
            self._failure = "; ".join(assessment.failures[:FAILURES_SHOWN])[:FAILURE_CHARS_MAX]
            self._failed_at = now
            return self._fail(applied)
        if is_kept := assessment.has_passed or assessment.is_overdue:
            self._client.amend(applied.record, trial=None)
        return is_kept

    def _is_adopted(self, applied: AppliedConfig, status: ClusterStatus) -> bool:
        rejecting = {p.subject for p in status.problems if p.code is ProblemCode.CONFIG_REJECTED}
        return all(
            in_use == applied.record.digest or node in rejecting or node not in self._trial.nodes
            for node, in_use in applied.digests.items()
        )

    def _clear(self, status: ClusterStatus, now: float) -> None:
        """End the backoffs and blocks that the failed revision has caused."""
        errors = self._assessment.new_errors(status, now - self._changed_at)
        for group, node in {(group, row.node) for group, row in errors}:
            request = Request(
                id=new_request_id(), kind=RequestKind.CLEAR, group=group, node=node, by=AUTHOR
            )
            self._client.submit(request, lambda step: None, CLEAR_INTERVAL_S)
            self._clear_at = time.monotonic() + CLEAR_INTERVAL_S

    def _fail(self, applied: AppliedConfig) -> bool:
        failure = self._failure
        if not self._trial.is_rollback:
            obstacle = rollback_obstacle(self._old, self._new)
            try:
                if not obstacle:
                    self._roll_back(applied)
                    return True
            except ChangeRefused as error:
                if time.monotonic() - self._failed_at < UNAVAILABLE_S:
                    return False
                obstacle = str(error)
            failure += f"; hamgr did not roll back, because {obstacle}"
        self._client.amend(applied.record, trial=None, failure=failure)
        return True

    def _roll_back(self, applied: AppliedConfig) -> None:
        for error in applied.forbidden_changes(self._old):
            raise ChangeRefused(error)
        failed = replace(applied.record, failure=self._failure)
        previous = applied.record.history[0]
        record = replace(
            next_record(failed, unpack(previous.packed), digest(self._old), AUTHOR),
            note=f"automatic rollback to revision {previous.revision}",
            is_external=previous.is_external,
            trial=replace(self._trial, is_rollback=True),
        )
        self._client.write(record, lambda step: None)


def _main(run_dir: Path) -> str:
    client = ConfigClient(run_dir, Path(DEFAULT_FILE))
    try:
        revision = client.read_from_agent().record.revision
        return conclude(client, revision, lambda step: None) or "confirmed"
    except (ChangeRefused, StateUnknown, AgentRefused) as error:
        return str(error)


if __name__ == "__main__":
    sys.stdout.write(_main(Path(sys.argv[1])))
