"""Compare a configuration file with the applied configuration, and apply it to the cluster."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from msgspec import Struct

from hamgr.client.agent import AgentRefused, Progress
from hamgr.client.configuration import AppliedConfig, ChangeRefused, ConfigClient, StateUnknown
from hamgr.client.operations import OperationResult, current_operator, new_request_id
from hamgr.config.diff import (
    Difference,
    added_services,
    changes_during_maintenance,
    conflicts_with_plan,
    differences,
    in_maintenance,
    moved_services,
    unsupported_changes,
    voters,
)
from hamgr.config.forecast import Consequence, forecast
from hamgr.config.load import ParseResult, digest
from hamgr.config.schema import Config
from hamgr.model.records import ConfigRecord, Request
from hamgr.model.types import NodeName, RequestKind
from hamgr.options.issues import ConfigIssue

POLL_S = 0.1
STALE_REJECTION_S = 2.0
"""For this long after a write, the agent may still report its rejection of the old revision."""
LEADER_DELAY_S = 2.0
"""Time allowed for the leader to adopt a new revision when there is no agent to confirm it."""


class ConfigDiff(Struct, frozen=True, kw_only=True):
    """The result of comparing a file with the applied configuration."""

    file: Path
    proposed: ParseResult
    applied: AppliedConfig
    result: str
    """same, differs or unusable. An unfinished rollout of the same content counts as differs."""
    differences: tuple[Difference, ...] = ()
    consequences: tuple[Consequence, ...] = ()
    errors: tuple[str, ...] = ()
    """The reasons why the file cannot be applied."""
    warnings: tuple[ConfigIssue, ...] = ()


def compare(client: ConfigClient, file: Path, proposed: ParseResult) -> ConfigDiff:
    """Return what applying the parsed `file` would change. Raises StateUnknown or AgentRefused."""
    applied = client.read()
    proposed = proposed.as_proposal(applied.parsed)
    new, old = proposed.config, applied.parsed.config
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
        errors += _forbidden_changes(old, new, applied)
        if not errors:
            errors += _ensemble_errors(old, new, applied.record.revision)
        pending = bool(changes or consequences) or not _is_rolled_out(new, applied)
    return ConfigDiff(
        file=file,
        proposed=proposed,
        applied=applied,
        result="unusable" if errors else "differs" if pending else "same",
        differences=changes,
        consequences=consequences,
        errors=tuple(errors),
        warnings=proposed.warnings,
    )


def apply_diff(
    client: ConfigClient, diff: ConfigDiff, timeout_s: float, progress: Progress
) -> OperationResult:
    """Apply a usable file and wait until the live nodes have adopted it.

    `timeout_s` limits each step. Completed steps are skipped, so an interrupted change can be
    resumed by comparing and applying again.
    """
    source = diff.applied.source
    try:
        remarks = _Rollout(client, diff, timeout_s, progress).run()
    except (ChangeRefused, AgentRefused) as error:
        return OperationResult(state="refused", reason=str(error), source=source)
    except StateUnknown as error:
        return OperationResult(state="unknown", reason=str(error), source=source)
    return OperationResult(state="done", reason="; ".join(remarks), source=source)


def _forbidden_changes(old: Config, new: Config, applied: AppliedConfig) -> Iterator[str]:
    in_use = applied.in_use or old
    yield from map(str, unsupported_changes(in_use, new))
    yield from map(str, moved_services(in_use, new))
    yield from map(str, changes_during_maintenance(in_use, new, in_maintenance(applied.plan)))
    yield from conflicts_with_plan(applied.plan, new)
    # An added service may be a removed one under a new name, and would then run twice.
    if applied.stopping_orphans and (added := added_services(old, new)):
        yield (
            f"cannot add {', '.join(added)} while removed services are still stopping on "
            f"{', '.join(applied.stopping_orphans)}; wait until `hamgr status` no longer lists them"
        )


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
        self, client: ConfigClient, diff: ConfigDiff, timeout_s: float, progress: Progress
    ) -> None:
        assert diff.proposed.config is not None, "an invalid file cannot be applied"
        self._new = diff.proposed.config
        self._client = client
        self._diff = diff
        self._timeout_s = timeout_s
        self._progress = progress

    def run(self) -> list[str]:
        """Execute the outstanding steps and return remarks for the operator.

        Raises ChangeRefused, AgentRefused or StateUnknown.
        """
        new, applied = self._new, self._diff.applied
        # A node must stop voting before it is removed, and must be configured before it votes.
        remaining = tuple(name for name in applied.plan.voters.names if name in new.node)
        if remaining != applied.plan.voters.names:
            self._request(RequestKind.VOTERS, "voters", voters=remaining)
        if applied.rejection or not _is_stored(new, applied):
            self._write_record()
        applied = self._wait_for_agents()
        if {*voters(new)} != {*applied.plan.voters.names}:
            self._request(RequestKind.VOTERS, "voters", voters=voters(new))
        if applied.plan.times != new.timing:
            self._request(RequestKind.TIMING, "timing settings", times=new.timing)
        return list(self._remarks(applied))

    def _write_record(self) -> None:
        applied = self._diff.applied
        record = ConfigRecord(
            revision=applied.record.revision + 1,
            document=self._diff.proposed.text,
            digest=digest(self._new),
            applied_by=current_operator(),
        )
        self._client.write(record, self._progress)
        if applied.source == "zookeeper":
            time.sleep(LEADER_DELAY_S)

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
            lagging = _lagging_nodes(self._new, applied)
            stopping = applied.stopping_orphans if removes_services else ()
            rejected = applied.rejection and elapsed_s > STALE_REJECTION_S
            if rejected and _is_stored(self._new, applied):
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
                    f"within {self._timeout_s:g} s; run `hamgr status` there to see the reason"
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
        if result.state != "done":
            raise ChangeRefused(
                f"cannot change the {subject}: {result.reason}; correct this and apply again"
            )

    def _remarks(self, applied: AppliedConfig) -> Iterator[str]:
        if applied.source == "zookeeper":
            yield (
                "written directly to ZooKeeper; to verify that the agents adopted it, run "
                "`hamgr status` on a node with a running agent"
            )
            return
        if offline := [name for name in self._new.node if name not in applied.digests]:
            yield f"{', '.join(offline)} will adopt the configuration when back online"
        if applied.stopping_orphans:
            yield (
                f"removed services are still stopping on {', '.join(applied.stopping_orphans)} "
                "(see `hamgr status`)"
            )
