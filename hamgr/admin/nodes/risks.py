"""Collects what the rules in `status.what_if` need to judge a change of the nodes.

A node in standby counts as about to stop. `hamgr node leave` repeats its checks after its own
standby, so the later of two simultaneous commands sees the earlier one (rule 11.9).

Each message ends with a remedy. The generators raise AgentDown, AgentRefused and ChangeRefused.
"""

from collections.abc import Collection, Iterator
from pathlib import Path

from msgspec.structs import replace

from hamgr.admin.changes.apply import ConfigDiff
from hamgr.admin.changes.configuration import AppliedConfig, ChangeRefused
from hamgr.admin.nodes import ensemble
from hamgr.admin.provision import zookeeper
from hamgr.client import agent
from hamgr.client.agent import AgentError
from hamgr.config.diff import voters
from hamgr.config.schema import Config
from hamgr.control import database_summaries
from hamgr.model.types import NodeName, majority
from hamgr.status.what_if import database_risks, loses_majority

PINNED = (
    "the change between one node and three is unfinished; first repeat `hamgr node add`, or name "
    "both other nodes to `hamgr node remove`"
)


def of_stopping_server(
    config: Config, node: NodeName, standby: Collection[NodeName]
) -> Iterator[str]:
    """Yield the risk of stopping a node's ZooKeeper server."""
    if zookeeper.server_id(config, node):
        found = ensemble.read(config)
        names = {zookeeper.server_id(config, name): name for name in config.node}
        serving = {names.get(number, f"server {number}") for number in found.serving}
        if absent := loses_majority(node, serving, len(found.newest.hosts), standby):
            yield f"ZooKeeper would have no quorum without {absent}"


def of_discarding_data(run_dir: Path, node: NodeName) -> Iterator[str]:
    """Yield the risks of replacing a node with an empty machine."""
    status = agent.status(run_dir, peers=True)
    for key, summary in database_summaries(status, node).items():
        yield from database_risks("/".join(key), summary, [node], status)


def of_change(run_dir: Path, applied: AppliedConfig, old: Config, new: Config) -> Iterator[str]:
    """Yield the risks of the voters and database members that a new configuration has."""
    wanted = voters(new)
    running = [name for name in wanted if name in applied.digests]
    if {*wanted} != {*applied.plan.voters.names} and len(running) < majority(wanted):
        yield (
            f"only {len(running)} of the voters {', '.join(wanted)} would be running, which is no "
            "majority; start the others first, and add new nodes with `hamgr node add`"
        )
    for name in sorted(old.group.keys() & new.group.keys()):
        before = old.group[name]
        after = new.group[name]
        leaving = [node for node in before.nodes if node not in after.nodes]
        kept = {each.name for each in after.service}
        databases = [
            each.name
            for each in before.service
            if leaving and each.name in kept and each.driver_class.offer(each.settings).is_database
        ]
        status = agent.status(run_dir, peers=True) if databases and applied.node else None
        summaries = database_summaries(status, leaving[0]) if status else {}
        for service in databases:
            summary = summaries.get((name, service))
            yield from database_risks(f"{name}/{service}", summary, leaving, status)


def checked(run_dir: Path, diff: ConfigDiff, *, force: bool) -> ConfigDiff:
    """Return the comparison of an edited file, as unusable if it changes the nodes unsafely."""
    old = diff.applied.parsed.config
    new = diff.proposed.config
    if old is None or new is None or diff.errors:
        return diff
    if old.stored.pinned_to and old.node != new.node:
        return replace(diff, result="unusable", errors=(PINNED,))
    try:
        found = () if force else of_change(run_dir, diff.applied, old, new)
        errors = (*_server_errors(old, new), *(f"{risk}, or use --force" for risk in found))
    except (AgentError, ChangeRefused) as error:
        errors = (f"cannot check the change of the nodes: {error}",)
    return replace(diff, result="unusable", errors=errors) if errors else diff


def _server_errors(old: Config, new: Config) -> Iterator[str]:
    """Yield why an edited file would not describe the ZooKeeper servers that run on the nodes."""
    if not (zookeeper.is_managed(old) and zookeeper.is_managed(new)):
        return
    for name in sorted(old.node.keys() & new.node.keys()):
        if zookeeper.server_id(old, name) and not zookeeper.server_id(new, name):
            yield f"node.{name}: would lose its ZooKeeper server; use `hamgr node readdress`"
    hosts = {number: server.host for number, server in new.cluster.servers.items()}
    if old.cluster.servers != new.cluster.servers and hosts != ensemble.read(new).newest.hosts:
        yield (
            "cluster.zookeeper: these are not the members of the ensemble; keep `zookeeper` and "
            "`zookeeper_ids` as they are, and change the servers with `hamgr node`"
        )
