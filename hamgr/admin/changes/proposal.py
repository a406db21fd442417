"""Has every running node test a configuration before it is committed (rule 36.1)."""

import time
from collections.abc import Collection, Mapping
from contextlib import suppress

from hamgr.admin.changes.configuration import ChangeRefused, ConfigClient, StateUnknown
from hamgr.client.agent import AgentRefused
from hamgr.client.operator_requests import current_operator, new_request_id
from hamgr.config.revisions import pack
from hamgr.control import AgentStatus, ChangeStatus
from hamgr.model.records import ConfigRecord, Proposal
from hamgr.model.types import NodeName

POLL_S = 0.2
SILENCE_S = 15.0
"""How long the command waits for a node that was running, but is now absent or unreachable."""


def absence(agent: AgentStatus | None) -> str:
    """Return why a node cannot take part in a change now, or "" if it can."""
    if agent is None or agent.snapshot is None:
        return "is down or does not answer"
    if agent.process.config_change is None:
        return "runs an older version of hamgr"
    if agent.process.config_refused:
        return "has rejected the applied revision"
    if agent.disk_error:
        return "cannot write to its state directory"
    return "" if agent.snapshot.zookeeper else "cannot use ZooKeeper"


def propose(
    client: ConfigClient, applied: ConfigRecord, document: str, nodes: Collection[NodeName]
) -> tuple[ConfigRecord, tuple[str, ...]]:
    """Store a proposal, and return the stored record once all of `nodes` that can have passed it.

    Also returns the nodes' notes on adoptions.
    Raises ChangeRefused with each node's errors, AgentRefused or StateUnknown.
    """
    proposal = Proposal(id=new_request_id(), by=current_operator(), packed=pack(document))
    record = client.amend(applied, proposal=proposal)
    notes: dict[str, list[NodeName]] = {}
    try:
        results = _results(client, proposal, nodes, record.revision)
        require_passed(results)
        for node, result in sorted(results.items()):
            for note in result.test_notes:
                notes.setdefault(note, []).append(node)
    except (ChangeRefused, KeyboardInterrupt):
        with suppress(ChangeRefused, StateUnknown, AgentRefused):
            client.amend(record, proposal=None)
        raise
    return record, tuple(f"on {', '.join(names)}: {note}" for note, names in notes.items())


def require_passed(results: Mapping[NodeName, ChangeStatus]) -> None:
    """Raise ChangeRefused if a test has failed. Nodes with the same errors share a heading."""
    failed: dict[tuple[str, ...], list[NodeName]] = {}
    for node, result in sorted(results.items()):
        if result.test_error:
            failed.setdefault(result.test_failures or (result.test_error,), []).append(node)
    if not failed:
        return
    lines = ["nothing was changed, because the test failed"]
    for errors, names in failed.items():
        lines.append(f"on {', '.join(names)}:")
        lines += (f"  {error}" for error in errors)
    raise ChangeRefused("\n".join(lines))


def _results(
    client: ConfigClient, proposal: Proposal, nodes: Collection[NodeName], revision: int
) -> dict[NodeName, ChangeStatus]:
    began = time.monotonic()
    seen_at = dict[NodeName, float]()
    results: dict[NodeName, ChangeStatus] = {}
    while True:
        applied = client.read_from_agent()
        agents = client.inputs().agents
        if (stored := applied.record.proposal) != proposal:
            if stored is None and applied.record.revision == revision:
                raise ChangeRefused("the test was withdrawn before it had a result", "apply again")
            raise ChangeRefused(
                f"{stored.by if stored else applied.record.applied_by} is applying another change",
                "review it with `hamgr config diff`, then apply again",
            )
        waited_s = time.monotonic() - began
        for node in (applied.digests.keys() & nodes) - results.keys():
            if (agent := agents.get(node)) is None:
                seen_at.setdefault(node, waited_s)
            elif not absence(agent) and (change := agent.process.config_change):
                seen_at[node] = waited_s
                if change.proposal == proposal.id:
                    results[node] = change
        pending = [n for n, at in seen_at.items() if n not in results and waited_s - at < SILENCE_S]
        if not pending:  # Each node ends a test that makes no progress.
            return results
        time.sleep(POLL_S)
