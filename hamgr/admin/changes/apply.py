"""Compare a configuration file with the applied configuration, and apply it to the cluster."""

import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from hamgr.admin.changes.configuration import (
    AppliedConfig,
    ChangeRefused,
    ConfigClient,
    StateUnknown,
)
from hamgr.admin.changes.forecast import Consequence, forecast
from hamgr.admin.changes.moved_copies import needed_copies
from hamgr.admin.changes.proposal import absence, propose
from hamgr.admin.changes.trial import conclude
from hamgr.admin.changes.trial_rules import new_trial
from hamgr.client.agent import AgentRefused, Progress
from hamgr.client.operator_requests import OperationResult, current_operator, new_request_id
from hamgr.config.apps.stored import with_state_of
from hamgr.config.diff import (
    Difference,
    adds_database_members,
    differences,
    guarded_removals,
    rollback_obstacle,
    voters,
)
from hamgr.config.load import ParseResult, digest, parse
from hamgr.config.revisions import next_record, split_header
from hamgr.config.schema import Config
from hamgr.control import ChangeStatus, text_hash
from hamgr.model.records import ConfigRecord, Request, Trial
from hamgr.model.types import NodeName, RequestKind, RequestState
from hamgr.options.issues import ConfigIssue
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.waiting import poll

POLL_S = 0.1
FILE_TIMEOUT_S = 15.0
STALE_REJECTION_S = 2.0
"""For this long after a write, the agent may still report its rejection of the old revision."""
LEADER_DELAY_S = 2.0
"""Time allowed for the leader to adopt a new revision when there is no agent to confirm it."""


class ConfigDiff(Struct, frozen=True, kw_only=True):
    """The result of comparing a file with the applied configuration."""

    file: Path
    proposed: ParseResult
    applied: AppliedConfig
    result: Literal["same", "differs", "unusable"]
    """An unfinished rollout of the same content counts as differs."""
    differences: tuple[Difference, ...] = ()
    consequences: tuple[Consequence, ...] = ()
    errors: tuple[str, ...] = ()
    """The reasons why the file cannot be applied."""
    warnings: tuple[ConfigIssue, ...] = ()
    removals: tuple[str, ...] = ()
    """The databases and VIPs that the file removes."""
    rollback_obstacle: str = ""
    """Why hamgr would not roll this change back by itself."""
    may_adopt: bool = False
    """A node becomes a member of a database, and may already run its server."""
    adoption: tuple[str, ...] = ()
    """What would change in such servers. Only `rehearse` finds that out."""

    @property
    def document(self) -> str:
        """The text to store."""
        return split_header(self.proposed.text).document

    @property
    def is_stored(self) -> bool:
        """Whether the applied revision has this text."""
        return self.document == split_header(self.applied.record.document).document


class ApplyOptions(Struct, frozen=True, kw_only=True):
    """How a change is made."""

    test: bool = True
    """Have the nodes test the revision."""
    rollback: bool = True
    """Watch the result, and restore the previous revision after a failure."""
    is_external: bool = False
    """See `ConfigRecord.is_external`."""
    note: str = ""


DEFAULT_OPTIONS = ApplyOptions()


def compare(
    client: ConfigClient, file: Path, proposed: ParseResult, *, has_state: bool = False
) -> ConfigDiff:
    """Return what applying the parsed `file` would change. Raises StateUnknown or AgentRefused.

    Unless `has_state` is set, the applications keep their applied stages and secrets.
    """
    applied = client.read()
    if applied.parsed.config is not None and not has_state:
        text = with_state_of(proposed.text, applied.parsed.config.stored)
        proposed = proposed if text == proposed.text else parse(text)
    proposed = proposed.as_proposal(applied.parsed)
    new = proposed.config
    old = applied.parsed.config
    errors = [issue.located(str(file)) for issue in proposed.errors]
    errors += [issue.located("applied configuration") for issue in applied.parsed.errors]
    changes: tuple[Difference, ...] = ()
    consequences: tuple[Consequence, ...] = ()
    pending = False
    if new is not None and old is not None:
        live_nodes = [*applied.digests]
        uses_attributes = any(group.node_attributes for group in new.group.values())
        attributes = client.attributes(live_nodes) if uses_attributes else {}
        changes = differences(old, new)
        consequences = forecast(old, new, applied.plan, live_nodes, attributes)
        errors += applied.forbidden_changes(new)
        errors += needed_copies(old, new, live_nodes, client.attributes)
        if not errors:
            errors += _ensemble_errors(old, new, applied.record.revision)
        pending = bool(changes or consequences) or not _is_rolled_out(new, applied)
        texts = {split_header(each).document for each in (proposed.text, applied.record.document)}
        pending = pending or len(texts) > 1 or applied.record.trial is not None
    return ConfigDiff(
        file=file,
        proposed=proposed,
        applied=applied,
        result="unusable" if errors else "differs" if pending else "same",
        differences=changes,
        consequences=consequences,
        errors=tuple(errors),
        warnings=proposed.warnings,
        removals=guarded_removals(old, new) if old and new else (),
        may_adopt=bool(old and new and adds_database_members(old, new)),
        rollback_obstacle=rollback_obstacle(old, new) if old and new else "",
    )


def apply_diff(
    client: ConfigClient,
    diff: ConfigDiff,
    timeout_s: float,
    progress: Progress,
    options: ApplyOptions = DEFAULT_OPTIONS,
) -> OperationResult:
    """Test and apply a usable file, and wait for the result. A failed revision counts as refused.

    `timeout_s` limits each step but the test and the trial, which have limits of their own.
    Completed steps are skipped, so an interrupted change can be resumed by applying it again.
    """
    source = diff.applied.source
    try:
        remarks = _Rollout(client, diff, timeout_s, progress, options).run()
    except (ChangeRefused, AgentRefused) as error:
        return OperationResult(state="refused", reason=str(error), source=source)
    except StateUnknown as error:
        return OperationResult(state="unknown", reason=str(error), source=source)
    return OperationResult(state="done", reason="; ".join(remarks), source=source)


def rehearse(client: ConfigClient, diff: ConfigDiff) -> ConfigDiff:
    """Have the nodes test a usable file. Raises ChangeRefused, AgentRefused or StateUnknown."""
    assert diff.proposed.config is not None, "an invalid file cannot be tested"
    stored = diff.applied.record
    if not diff.applied.can_verify:
        raise ChangeRefused("a test needs a local agent of this version", "use another node")
    if stored.trial is not None:
        raise ChangeRefused(f"revision {stored.revision} is still on trial", "try again later")
    record, notes = propose(client, stored, diff.document, diff.proposed.config.node)
    applied = replace(diff.applied, record=client.amend(record, proposal=None))
    return replace(diff, applied=applied, adoption=notes)


def _ensemble_errors(old: Config, new: Config, revision: int) -> Iterator[str]:
    """Check that an agent that restarts with new ZooKeeper settings finds the cluster's data."""
    if (old.cluster.zookeeper, old.zookeeper) == (new.cluster.zookeeper, new.zookeeper):
        return
    from hamgr.client import zookeeper

    try:
        record, _, _ = zookeeper.read_applied(new)
    except zookeeper.ZooKeeperUnavailable as error:
        yield f"cluster.zookeeper: agents could not use these settings after a restart: {error}"
        return
    if record is None or record.revision < revision:
        yield (
            "cluster.zookeeper: these servers do not hold this cluster's data; add them to the "
            "existing ensemble first"
        )


def _is_rolled_out(new: Config, applied: AppliedConfig) -> bool:
    """Return whether the record, all live agents and the plan agree with `new`."""
    return (
        not applied.rejection
        and _is_stored(new, applied)
        and not _lagging_nodes(new, applied)
        and {*voters(new)} == {*applied.plan.voters.names}
        and new.timing == applied.plan.times
    )


def _is_stored(new: Config, applied: AppliedConfig) -> bool:
    # Recompute the digest: the one in the record need not match the record's content.
    stored = applied.parsed.config
    return stored is not None and digest(stored) == digest(new)


def _lagging_nodes(new: Config, applied: AppliedConfig) -> list[NodeName]:
    """Return the live nodes that are known to use a configuration other than `new`."""
    expected = digest(new)
    return [
        node
        for node, in_use in applied.digests.items()
        if node in new.node and in_use not in ("", expected)
    ]


class _Rollout:
    """The steps of a configuration change."""

    def __init__(
        self,
        client: ConfigClient,
        diff: ConfigDiff,
        timeout_s: float,
        progress: Progress,
        options: ApplyOptions,
    ) -> None:
        assert diff.proposed.config is not None, "an invalid file cannot be applied"
        self._new = diff.proposed.config
        self._client = client
        self._diff = diff
        self._timeout_s = timeout_s
        self._progress = progress
        self._options = options
        self._absent: dict[NodeName, str] = {}
        """Why each node that takes no part in the change cannot do so."""

    def run(self) -> list[str]:
        """Execute the outstanding steps and return remarks for the operator.

        Raises ChangeRefused, AgentRefused or StateUnknown.
        """
        new = self._new
        applied = self._diff.applied
        record = applied.record
        remarks = []
        if applied.rejection or not self._diff.is_stored:
            record = self._commit()
        else:
            self._remove_voters()
        if record.trial is not None and applied.can_verify:
            self._progress(f"watching the result of revision {record.revision}")
            remarks.append(conclude(self._client, record.revision, self._progress))
        applied = self._wait_for_agents()
        # In a pinned cluster, the operation chooses the moment for the votes (rule 23.7).
        if {*voters(new)} != {*applied.plan.voters.names} and not new.stored.pinned_to:
            self._request(RequestKind.VOTERS, "voters", voters=voters(new))
        if applied.plan.times != new.timing:
            self._request(RequestKind.TIMING, "timing settings", times=new.timing)
        return list(filter(None, (*remarks, *self._remarks(applied, record))))

    def _remove_voters(self) -> None:
        # A node must stop voting before it is removed, and must be configured before it votes.
        current = self._diff.applied.plan.voters.names
        if (remaining := tuple(name for name in current if name in self._new.node)) != current:
            self._request(RequestKind.VOTERS, "voters", voters=remaining)

    def _commit(self) -> ConfigRecord:
        """Test and store the next revision, and return its record."""
        options = self._options
        document = self._diff.document
        applied = self._client.read()
        stored = applied.record
        trial = None
        self._require_unchanged(applied)
        if stored.trial is not None and options.rollback:
            if stored.trial.is_rollback or stored.history[0].text_hash != text_hash(document):
                raise ChangeRefused(
                    f"revision {stored.revision} is still on trial",
                    "wait until `hamgr config history` shows its result, or use --no-rollback",
                )
            trial = replace(stored.trial, is_rollback=True)
        elif applied.can_verify and options.test:
            self._progress("testing the change on all running nodes")
            stored, _ = propose(self._client, stored, document, self._new.node)
        self._remove_voters()
        if applied.can_verify and trial is None:
            trial = self._begin_trial()
        record = replace(
            next_record(stored, document, digest(self._new), current_operator()),
            note=options.note,
            is_external=options.is_external,
            is_untested=not options.test,
            trial=trial if options.rollback else None,
        )
        self._client.write(record, self._progress)
        if applied.source == "zookeeper":
            time.sleep(LEADER_DELAY_S)
        return record

    def _require_unchanged(self, applied: AppliedConfig) -> None:
        stored = applied.record
        if stored.revision != self._diff.applied.record.revision:
            raise ChangeRefused(
                f"{stored.applied_by or 'another user'} applied revision {stored.revision} in the "
                "meantime",
                "review it with `hamgr config diff`, then apply again",
            )
        if self._options.rollback and not applied.can_verify:
            raise ChangeRefused(
                "the result cannot be watched, because the local agent is down or has an older "
                "version",
                "run the command on another node, or use --no-rollback",
            )

    def _begin_trial(self) -> Trial:
        """Note the nodes that take no part, and return the state before the change."""
        inputs = self._client.inputs()
        status = build_status(inputs)
        nodes = [node for node in status.nodes if node.name in self._new.node]
        reasons = {node.name: absence(inputs.agents.get(node.name)) for node in nodes}
        self._absent = {name: reason for name, reason in reasons.items() if reason}
        return new_trial(
            status, {node.name: node.incarnation or 0 for node in nodes if not reasons[node.name]}
        )

    def _wait_for_agents(self) -> AppliedConfig:
        """Wait until all live agents use the new configuration and have stopped removed services.

        A timeout while services are still stopping is not an error.
        """
        removes_services = any(
            consequence.what in ("stops", "services") for consequence in self._diff.consequences
        )
        started = time.monotonic()
        announced = False
        while True:
            applied = self._client.read()
            elapsed_s = time.monotonic() - started
            timed_out = elapsed_s > self._timeout_s
            if not _is_stored(self._new, applied):
                raise StateUnknown(
                    "a later revision has been applied", "see `hamgr config history`"
                )
            lagging = [n for n in _lagging_nodes(self._new, applied) if n not in self._absent]
            stopping = applied.stopping_orphans if removes_services else ()
            rejected = applied.rejection and elapsed_s > STALE_REJECTION_S
            if rejected:
                raise ChangeRefused(
                    f"the configuration was stored, but this node rejected it: {applied.rejection}"
                )
            if not lagging and (not stopping or timed_out):
                return applied
            if stopping and not announced:
                self._progress(f"stopping removed services on {', '.join(stopping)}")
                announced = True
            if timed_out:
                raise StateUnknown(
                    f"the configuration was stored, but {', '.join(lagging)} did not adopt it "
                    f"within {self._timeout_s:g} s",
                    "run `hamgr status` there to see the reason",
                )
            time.sleep(POLL_S)

    def _request(self, kind: RequestKind, subject: str, **fields: Any) -> None:
        request = Request(id=new_request_id(), kind=kind, by=current_operator(), **fields)
        self._progress(f"changing the {subject}")
        result = self._client.submit(request, self._progress, self._timeout_s)
        if result is None:
            raise StateUnknown(
                f"the {subject} did not change within {self._timeout_s:g} s; the change may still "
                "complete, so check `hamgr config diff`"
            )
        if result.state != RequestState.DONE:
            raise ChangeRefused(
                f"cannot change the {subject}: {result.reason}", "correct this and apply again"
            )

    def _remarks(self, applied: AppliedConfig, record: ConfigRecord) -> Iterator[str]:
        if applied.source == "zookeeper":
            yield (
                "written directly to ZooKeeper; to verify that the agents adopted it, run "
                "`hamgr status` on a node with a running agent"
            )
            return
        if offline := [name for name in self._new.node if name not in applied.digests]:
            yield f"{', '.join(offline)} will test and adopt the configuration when back online"
        for name, reason in self._absent.items():
            if name not in offline:
                yield f"{name} has not tested the change, because it {reason}"
        if applied.can_verify:
            with suppress(StateUnknown, AgentRefused):
                yield from self._final_remarks(record)
        if applied.stopping_orphans:
            yield (
                f"removed services are still stopping on {', '.join(applied.stopping_orphans)} "
                "(see `hamgr status`)"
            )

    def _final_remarks(self, record: ConfigRecord) -> Iterator[str]:
        """Wait until the nodes have updated their files, and yield what needs attention."""

        def changes(inputs: StatusInputs) -> dict[NodeName, ChangeStatus]:
            return {
                name: agent.process.config_change
                for name, agent in inputs.agents.items()
                if agent.process.config_change is not None and not absence(agent)
            }

        def are_updated(inputs: StatusInputs) -> bool:
            return all(each.file_revision >= record.revision for each in changes(inputs).values())

        within_s = min(self._timeout_s, FILE_TIMEOUT_S)
        inputs = poll(self._client.inputs, are_updated, within_s, POLL_S)
        for name, change in sorted(changes(inputs).items()):
            if change.file_revision < record.revision:
                yield f"{name} has not updated its file yet"
            elif change.file_error:
                yield f"{name} keeps its file: {change.file_error}"
        for problem in build_status(inputs).problems:
            if problem.is_outage and record.trial is not None:
                yield f"check `hamgr status`, because {problem.text}"
                break
