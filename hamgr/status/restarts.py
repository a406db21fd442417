"""The pending restarts, and which of them hamgr may perform (protocol rule 35.9)."""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.model import restarts
from hamgr.model.database.departure import members_needed, slot_risk
from hamgr.model.database.summary import Summary
from hamgr.model.operation import OperationState
from hamgr.model.probes import ProbeKind
from hamgr.model.restarts import AGENT, ZOOKEEPER, Change, Outdated
from hamgr.model.types import GroupName, NodeName
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import Problem, ProblemCode, degraded, unverified

_BY_HAND = "(docs/how-to/upgrade.md)"


class Pending(NamedTuple):
    """A service, or one of hamgr's own units, that needs a restart on one node."""

    node: NodeName
    name: str
    found: Outdated

    @property
    def group(self) -> GroupName:
        """The service's group, or "" for a unit."""
        return self.name.rpartition("/")[0]

    def __str__(self) -> str:
        return f"{self.name} on {self.node}"


class RestartChoice(NamedTuple):
    """The next target of a rolling restart, as the operation's checkpoint stores it."""

    target: Pending
    groups: list[GroupName]
    """The groups that the restart interrupts on the target's node."""


def pending_restarts(inputs: StatusInputs) -> list[Pending]:
    """Return what the agents that answer have found."""
    return [
        Pending(node, name, found)
        for node, agent in sorted(inputs.agents.items())
        for name, found in (agent.restarts.outdated.items() if agent.restarts else ())
        if "/" not in name or (inputs.spec and inputs.spec.group(name.partition("/")[0]))
    ]


def restart_problems(inputs: StatusInputs) -> Iterator[Problem]:
    """Yield what the nodes have found among their processes, and the failure of a restart."""
    code = ProblemCode.PENDING_RESTART
    failure = last_failure(inputs)
    if failure:
        text = f"automatic restarts are suspended, because the last one has ended early: {failure}"
        yield degraded(ProblemCode.RESTART_FAILED, "", text)
    for node, agent in inputs.agents.items():
        if agent.restarts and (error := agent.restarts.error):
            text = f"{node} has not searched its processes for replaced files: {error}"
            yield unverified(code, node, text, "read `journalctl -u hamgr-outdated` on that node")
        for name, process in agent.restarts.escaped.items() if agent.restarts else ():
            text = (
                f"{process.program} (process {process.pid}) on {node} may belong to {name}, but is "
                "outside its control group, so hamgr cannot kill it, and it could run on two nodes"
            )
            remedy = 'start it without su, sudo, systemd-run or Docker, or set fencing = "required"'
            yield degraded(ProblemCode.KILL_UNAVAILABLE, f"{name}/{node}", text, remedy)
    alike: dict[tuple[str, str], list[Pending]] = {}
    for each in pending_restarts(inputs):
        if each.found.cause is not Change.SETTINGS:
            facts = inputs.agents[each.node].restarts
            remedy = exclusion(inputs, each)
            if not remedy and (failure or not (facts and facts.is_allowed)):
                remedy = "run `hamgr cluster restart`"
            alike.setdefault((each.name, remedy), []).append(each)
    for (name, remedy), several in alike.items():
        nodes = ", ".join(each.node for each in several)
        file = several[0].found.file
        text = f"{name} on {nodes} was started before {file} was replaced"
        yield replace(degraded(code, name, text, remedy), is_planned=not remedy)


def restart_notes(inputs: StatusInputs) -> Iterator[str]:
    """Yield the changed settings. They harm no running process, so an operator chooses the time."""
    for each in pending_restarts(inputs):
        if each.found.cause is Change.SETTINGS:
            remedy = exclusion(inputs, each) or "run `hamgr cluster restart`"
            yield f"{each} has a pending restart, because {each.found.file} has changed; {remedy}"
    old = {
        f"{group}/{name}": group
        for agent in inputs.agents.values()
        for group, services in agent.service_details.items()
        for name, details in services.items()
        if details.has_old_settings
    }
    for name, group in sorted(old.items()):
        is_database = summary_of(inputs, name) is not None
        command = f"group restart {name} --pending" if is_database else f"group restart {group}"
        yield f"{name} has a pending restart for its changed settings; run `hamgr {command}`"


def last_failure(inputs: StatusInputs) -> str:
    """Return why the last restart has failed or was cancelled, while its work remains undone."""
    attempts = [
        each
        for each in (inputs.records.requests if inputs.records else ())
        if each.operation and each.operation.name == restarts.OPERATION
        if each.operation_state is not OperationState.REFUSED
    ]
    last = max(attempts, key=lambda each: each.submitted_at, default=None)
    if last is None or last.operation_state not in (
        OperationState.FAILED,
        OperationState.CANCELLED,
    ):
        return ""
    assert last.operation is not None
    # A file that changes during the attempt, as by the restart itself, must not cause another.
    ended_at = max(last.submitted_at, last.operation.checkpoint.ended_at)
    remaining = (each.found for each in pending_restarts(inputs))
    is_undone = any(f.cause is Change.REPLACED and f.since <= ended_at for f in remaining)
    return last.reason if is_undone else ""


def exclusion(inputs: StatusInputs, target: Pending, *, is_ordered: bool = False) -> str:
    """Return why only an operator may do a restart, with the remedy, or "".

    `is_ordered` means that an operator has run `hamgr cluster restart`, and so accepts the downtime
    of a single node.
    """
    assert inputs.spec is not None
    command = f"hamgr group restart {target.group}"
    if summary_of(inputs, target.name):
        command += " --database"
    remedy = f"run `{command}`" if target.group else f"restart it by hand {_BY_HAND}"
    if target.found.cause is Change.VERSION:
        return f"that may be a new version, so follow its upgrade instructions, and {remedy}"
    # The lease of a single node needs no ZooKeeper, so that server can restart at any time.
    has_one_node = inputs.spec.has_one_node
    is_unprobed = any(name.startswith(ProbeKind.ZOOKEEPER) for name in inputs.expected.disabled)
    if (
        target.name == ZOOKEEPER
        and not has_one_node
        and (len(inputs.spec.servers) < 3 or is_unprobed)
    ):
        return f"ZooKeeper could lose its quorum, so {remedy}"
    versions = {e.group for e in pending_restarts(inputs) if e.found.cause is Change.VERSION}
    for group in interrupted_groups(inputs, target):
        spec = inputs.spec.group(group)
        if group in versions:
            return f"a restart would start the new version of {group}, so upgrade that first"
        if has_one_node and is_ordered:
            continue
        if has_one_node:
            return "there is only one node, so choose a time, and run `hamgr cluster restart`"
        if spec and len(spec.nodes) == 1:
            return f"no other node can run {group}, so choose a time for the outage, and {remedy}"
        for name, summary in databases_of(inputs, group).items():
            if len(summary.members) + bool(summary.arbitrator) <= members_needed(summary):
                return f"{name} cannot commit without a member, so choose a time, and {remedy}"
            # The database alone can be restarted in place, which keeps the slots.
            if name != target.name and (risk := slot_risk(name, summary, target.node)):
                return f"{risk}, so {remedy}"
    return ""


def needs_agent_restart(inputs: StatusInputs, target: Pending) -> bool:
    """Return whether the restart is that of all services on the node.

    Nothing else restarts a resource agent's replica, or stops the clones that need another clone.
    A single node restarts everything together, so that its users have only one outage.
    """
    assert inputs.spec is not None
    spec = inputs.spec.group(target.group)
    if spec and inputs.spec.has_one_node:
        return True
    if spec is None or summary_of(inputs, target.name):
        return target.name == AGENT
    others = map(inputs.spec.group, inputs.spec.dependents.get(spec.name, ()))
    return (spec.clone and any(each and each.clone for each in others)) or any(
        each.promotable and f"{spec.name}/{each.name}" == target.name for each in spec.services
    )


def interrupted_groups(inputs: StatusInputs, target: Pending) -> list[GroupName]:
    """Return the groups that stop on the node, or leave it, for a restart."""
    assert inputs.spec is not None
    names = inputs.spec.moving_with(target.group) if target.group else []
    if needs_agent_restart(inputs, target):
        names = [each.name for each in inputs.spec.groups]
    return [name for name in names if target.node in inputs.nodes_running(name)]


def databases_of(inputs: StatusInputs, group: GroupName) -> dict[str, Summary]:
    """Return the state of a group's databases by "GROUP/SERVICE". A peer may be the source."""
    return {
        f"{group}/{service}": summary
        for agent in reversed(inputs.agents.values())
        for service, summary in agent.databases.get(group, {}).items()
    }


def summary_of(inputs: StatusInputs, name: str) -> Summary | None:
    """Return the state of the database "GROUP/SERVICE", or None if the name is not that of one."""
    return databases_of(inputs, name.partition("/")[0]).get(name)
