"""Queries and preconditions on an application's status. A refusal raises OperationError."""

from hamgr.admin.operations.execution import OperationError
from hamgr.admin.operations.groups import check_stop
from hamgr.admin.operations.procedure import (
    cluster_of,
    has_ended,
    is_down,
    require_no_trial,
    standby_nodes,
    started_group,
)
from hamgr.model.probes import ExpectedApplication
from hamgr.model.types import GroupName, NodeName
from hamgr.ports import AppReport
from hamgr.status.inputs import StatusInputs


def find_application(inputs: StatusInputs, name: str) -> ExpectedApplication:
    """Return an application, and refuse an unknown name."""
    for each in inputs.expected.applications:
        if each.name == name:
            return each
    raise OperationError(f"no application is named {name}", "see `hamgr status`")


def find_database(inputs: StatusInputs, app: str) -> tuple[GroupName, str]:
    """Return the names of the database's group and service. Refuse if it has no backups."""
    name = find_application(inputs, app).parts["database"][0]
    for group, service in inputs.expected.backups:
        if group == name:
            return group, service
    raise OperationError(f"{app} has no backups", "see `hamgr app configure --backup`")


def reports(inputs: StatusInputs, app: str) -> dict[NodeName, AppReport]:
    """Return what each reachable node reports about the application."""
    return {node: each.apps[app] for node, each in inputs.agents.items() if app in each.apps}


def running_on(inputs: StatusInputs, group: GroupName) -> list[NodeName]:
    """Return the nodes that answer, and on which a group is up."""
    return [n for n in sorted(inputs.agents) if (view := inputs.group_view(group, n)) and view.up]


def usable_nodes(inputs: StatusInputs, group: GroupName) -> list[NodeName]:
    """Return the nodes that can run a group: first the failover targets, then the active nodes."""
    running = running_on(inputs, group)
    spec = cluster_of(inputs).group(group)
    if spec is None or spec.clone or not running:
        return running
    others = (node for node in spec.nodes if node not in (*running, *standby_nodes(inputs)))
    spare = [node for node in others if (view := inputs.group_view(group, node)) and view.eligible]
    return [*spare, *running]


def require_active_node(inputs: StatusInputs, app: str, node: NodeName) -> bool:
    """Refuse a command on `node` if the only application server runs on another node.

    The command would change data that the application server has cached. Return True if that server
    runs on `node`, and False if the application is stopped or runs on several nodes.
    """
    holder = inputs.group_plan(f"{app}-app").holder
    if holder and holder.node != node:
        raise OperationError(
            f"{app} runs only on {holder.node}, whose caches would miss this command's changes",
            f"run the command on {holder.node}",
        )
    return holder is not None


def versions(inputs: StatusInputs, app: str) -> list[str]:
    """Return the application's versions on the nodes, without duplicates.

    A node that has yet to install or revert an upgrade is left out.
    """
    return sorted({each.version for each in reports(inputs, app).values() if not each.is_outdated})


def require_changeable(inputs: StatusInputs, app: str) -> None:
    """Raise OperationError unless the application can safely be stopped now.

    That is unsafe if a node would miss the order to stop, or if a recent change of the
    configuration may still be rolled back automatically.
    """
    groups = find_application(inputs, app).groups
    check_stop(inputs, [name for name in groups if cluster_of(inputs).group(name)])
    require_no_trial(inputs)


def require_restorable(inputs: StatusInputs, app: str) -> None:
    """Refuse a restore without backups, or while the database or the shared files are stopped."""
    group, _ = find_database(inputs, app)
    require_changeable(inputs, app)
    started_group(inputs, group)
    started_group(inputs, f"{app}-data")


def require_one_version(inputs: StatusInputs, app: str) -> None:
    """Refuse unless each reachable node has set up the application, all with the same version."""
    for node, report in reports(inputs, app).items():
        if report.problems or report.is_outdated:
            raise OperationError(f"{app} is not set up on {node}", "see `hamgr status`")
    if len(versions(inputs, app)) > 1:
        raise OperationError("the nodes have different versions", "see `hamgr status`")


def require_no_stray(inputs: StatusInputs, app: str) -> None:
    """Refuse if there is a stray: an unreachable node that may still run the application.

    When a stray's network returns, it can reach the database before it learns that it must stop.
    Its users would then run the wrong software version on the data.

    Two setups are safe. With a VIP, users do not connect to the stray. With `single_server`, the
    stray stops the application when its lease expires.
    """
    servers = cluster_of(inputs).group(f"{app}-app")
    if not servers or not servers.clone or cluster_of(inputs).group(f"{app}-address"):
        return
    for node in servers.nodes:
        if is_down(inputs, node) and not has_ended(inputs, node):
            raise OperationError(
                f"{node} is unreachable, and its users would get another version than the data has",
                f"repair it, or switch it off and run `hamgr fence --confirm {node}`",
            )
