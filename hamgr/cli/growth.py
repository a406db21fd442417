"""`hamgr node add` on a cluster of one node, and `hamgr node remove` that leaves one.

These functions do the work that needs the operator's ssh. An operation does the rest.
"""

from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from hamgr.admin.changes.configuration import ChangeRefused
from hamgr.admin.nodes.changes import NodeChanges
from hamgr.admin.operations import tracking
from hamgr.admin.operations.execution import OperationError
from hamgr.admin.operations.procedure import Procedure
from hamgr.admin.operations.revision import valid_config
from hamgr.admin.provision import bundle as bundles
from hamgr.admin.provision.files import Changes, ProvisionError
from hamgr.app import node_edits
from hamgr.app.growth import GrowCluster, ReturnToOne
from hamgr.cli import screen
from hamgr.cli.operation import await_earlier, complete_operation
from hamgr.cli.ssh import checked_machines, join_machine
from hamgr.client import agent
from hamgr.config.diff import voters
from hamgr.config.schema import Config
from hamgr.model.types import NodeName
from hamgr.status.inputs import StatusInputs

Addresses = Mapping[NodeName, Sequence[str]]


def grow(changes: NodeChanges, nodes: Addresses, growth: GrowCluster, user: str | None) -> None:
    """Join two machines as the ssh `user`, and run the growth. Raises HamgrError, or exits."""
    changes.read()
    await_earlier(growth, changes.run_dir)
    applied, config = changes.read()
    _check_new_nodes(config, nodes, growth)
    if not (config.has_one_node or config.stored.pinned_to):
        _print_result(config)
        return
    _check_state(changes, growth)
    revision = applied.record.revision
    text = node_edits.with_idle_nodes(applied.parsed.text, nodes, revision)
    valid_config(node_edits.without_pin(node_edits.with_members(text, growth.witness), growth.vip))

    def bundle(name: NodeName) -> str:
        number = revision + (text != applied.parsed.text)
        admission = bundles.PendingJoin(name, number, votes=False, is_witness=False)
        collected = bundles.collect(Changes(Path("/")), text, valid_config(text), admission)
        return bundles.encode(collected)

    # Once the nodes vote, the growth can finish without one of them.
    joined = {*applied.digests, *applied.plan.voters.names}
    absent = {name: addresses[0] for name, addresses in nodes.items() if name not in joined}
    with checked_machines(absent, user, lambda m: m.join(bundle(m.name), "--check")) as machines:
        changes.confirm(
            f"{' and '.join(nodes)} will be added. Users work while the data is copied, and then "
            "wait for one restart of the application."
        )
        changes.store(applied, text)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda machine: join_machine(machine, bundle(machine.name)), machines))
    _complete(changes, growth)
    _print_result(changes.read()[1])


def return_to_one(changes: NodeChanges, names: Collection[NodeName], user: str | None) -> None:
    """Remove all nodes but the local one, and disable their units. Raises HamgrError, or exits."""
    applied, config = changes.read()
    local = applied.node
    procedure = ReturnToOne(remaining=local)
    if config.has_one_node and local not in names:
        screen.echo(f"{local} is the only node")
        return
    _check_removal(config, names, local)
    valid_config(node_edits.without_members(node_edits.with_pin(applied.parsed.text, local)))
    changes.confirm(
        f"{' and '.join(names)} will be removed, and {local} will have the only copy of the data. "
        "If files are shared, users wait for one restart of the application."
    )
    for report in tracking.reports(agent.status(changes.run_dir)):
        if report.state.is_open and report.title == GrowCluster.name:
            tracking.cancel(changes.run_dir, report.id, force=True)
    await_earlier(GrowCluster(), changes.run_dir)
    await_earlier(procedure, changes.run_dir)
    _complete(changes, procedure)
    for name in names:
        try:
            with checked_machines({name: str(config.node[name].addresses[0])}, user) as (machine,):
                machine.run("hamgr", "node", "leave", "--yes")
        except ProvisionError:
            remedy = "keep it switched off, or run `hamgr node leave` there"
            screen.echo(f"warning: cannot stop hamgr on {name} with ssh; {remedy}", err=True)
    applied, _ = changes.read()
    changes.store(applied, node_edits.without_idle_nodes(applied.parsed.text))
    screen.echo(f"{local} is the only node. Erase the others' disks, which have data and secrets.")


def _complete(changes: NodeChanges, procedure: Procedure) -> None:
    report = complete_operation(procedure, timeout=changes.timeout_s, run_dir=changes.run_dir)
    screen.echo(report.reason)


def _check_state(changes: NodeChanges, procedure: Procedure) -> None:
    procedure.check(StatusInputs.from_agent(agent.status(changes.run_dir, peers=True)))


def _check_new_nodes(config: Config, nodes: Addresses, growth: GrowCluster) -> None:
    if len(nodes) != 2:
        raise ChangeRefused(
            "one node grows to exactly three, because two have no majority when either fails",
            "name two machines, as in `hamgr node add n2=ADDRESS n3=ADDRESS`; with --witness, the "
            "second can be a small one",
        )
    present = {name: [*map(str, node.addresses)] for name, node in config.node.items()}
    is_repeated = all(present.get(name) == [*nodes[name]] for name in nodes)
    if config.has_one_node and not present.keys().isdisjoint(nodes):
        raise ChangeRefused("a new node has the name of this one", "choose another name")
    if config.stored.pinned_to and not (is_repeated and {*nodes} == {*node_edits.others(config)}):
        raise ChangeRefused(
            "a change with other nodes or addresses is unfinished",
            f"repeat its command, or run `hamgr node remove {' '.join(node_edits.others(config))}`",
        )
    if not (config.has_one_node or is_repeated):
        raise ChangeRefused("the cluster has several nodes already", "add one node at a time")
    has_other_role = (config.node[name].witness != (name == growth.witness) for name in nodes)
    if len(voters(config)) > 1 and any(has_other_role):
        raise ChangeRefused("the nodes have other roles", "give --witness as in the first command")
    apps = [*config.applications.values()]
    if growth.vip and (len(apps) != 1 or apps[0].table.address not in ("", growth.vip)):
        raise ChangeRefused(
            "--vip needs exactly one application, which has no VIP yet",
            "omit it, and run `hamgr app configure --address` afterwards",
        )
    _require_installed(config)


def _check_removal(config: Config, names: Collection[NodeName], local: NodeName) -> None:
    is_complete = len(config.node) == 3 and {*names} == config.node.keys() - {local}
    if not is_complete or config.stored.pinned_to not in ("", local):
        raise ChangeRefused(
            "nodes are removed one at a time down to three, and the last two together",
            f"name those two on {config.stored.pinned_to or 'the node that is to remain'}",
        )
    for name, group in config.group.items():
        if local not in group.nodes:
            raise ChangeRefused(f"{local} cannot run {name}", "keep another node")
    for name in node_edits.groups_with_data(config):
        if len(config.group[name].nodes) > 1:
            raise ChangeRefused(
                f"{name} replicates data and belongs to no application",
                f"first reduce its nodes to {local} with `hamgr config apply`",
            )
    _require_installed(config)


def _require_installed(config: Config) -> None:
    for name, app in config.applications.items():
        if not app.is_installed:
            raise OperationError(f"the installation of {name} is not finished", "finish it first")


def _print_result(config: Config) -> None:
    first = next(iter(config.node))
    screen.echo(f"cluster {config.cluster.name} runs on {', '.join(config.node)}")
    for name in node_edits.groups_with_data(config):
        screen.echo(f"{name} keeps its nodes; add the new ones with `hamgr config apply`")
    for app in config.applications.values():
        if app.hostname.strip("[]") in map(str, config.node[first].addresses):
            screen.echo(
                f"warning: {app.url} fails with {first}; give the users another name with "
                "`hamgr app configure --hostname`",
                err=True,
            )
        elif app.table.hostname:
            target = app.vip or "all servers, or to a load balancer"
            screen.echo(f"Users can fail over only if {app.hostname} points to {target}.")
