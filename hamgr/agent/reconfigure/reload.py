"""Checks whether this node can switch to another configuration while the agent runs."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from hamgr.adapters.net.interfaces import missing_interface_reasons
from hamgr.config.diff import (
    changed_groups,
    changes_during_maintenance,
    immutable_key_changes,
    in_maintenance,
    merge_configs,
    removed_grantees,
    removed_voters,
    unsupported_changes,
)
from hamgr.config.jobs import job_configs
from hamgr.config.keys import read_keys
from hamgr.config.load import cluster_spec, parse
from hamgr.config.local_files import check_commands
from hamgr.config.network import group_networks
from hamgr.config.probes import probe_plan
from hamgr.config.schema import Config
from hamgr.config.specs import service_configs
from hamgr.config.validate import check_files, check_secrets
from hamgr.drivers.checks.settings import ProbePlan
from hamgr.drivers.settings import JobConfig
from hamgr.drivers.supervisor.manager import missing_capabilities
from hamgr.model.records import ConfigRecord, Plan
from hamgr.model.types import GroupName, NodeName
from hamgr.options.issues import ConfigIssue, Issues
from hamgr.options.secrets import SecretFileError
from hamgr.ports import ConfigRefusedError, NodeConfig, RefusalCode

_NODE_DEFECTS = (
    RefusalCode.UNUSABLE_FILE,
    RefusalCode.MISSING_CAPABILITY,
    RefusalCode.NO_INTERFACE,
)


@dataclass(frozen=True, kw_only=True)
class LoadedConfig(NodeConfig):
    """A NodeConfig together with the complete settings, which the adapters need."""

    probes: ProbePlan
    jobs: tuple[JobConfig, ...]
    config: Config
    merged: Config
    """`config` plus the groups and services of former configurations."""


def loaded_config(
    record: ConfigRecord, config: Config, merged: Config, *, has_former: bool
) -> LoadedConfig:
    """Bundle a stored configuration record, its parsed form and the settings derived from it."""
    return LoadedConfig(
        record=record,
        spec=cluster_spec(config),
        merged_spec=cluster_spec(merged),
        has_former=has_former,
        rings=rings(config),
        fence_test_interval=int(config.fencing.test_interval),
        web_token_file=config.web.token_file,
        web_allows_operations=config.web.allow_operations,
        independent_node=config.independent_node,
        probes=probe_plan(config),
        jobs=job_configs(config),
        config=config,
        merged=merged,
    )


@dataclass(frozen=True, kw_only=True)
class ReloadState:
    """The state of a node against which a proposed configuration is checked."""

    node: NodeName
    config: Config
    merged: Config
    plan: Plan | None
    maintenance: tuple[GroupName, ...]
    """The groups that are in maintenance according to this node's state directory."""
    missing_in_maintenance: Callable[[Config], Sequence[ConfigIssue]]
    """Returns the groups and VIPs in maintenance on this node that a configuration lacks."""


def check_config(record: ConfigRecord, state: ReloadState) -> LoadedConfig:
    """Parse and check a proposed configuration, and return it.

    Raises ConfigRefusedError for the first problem found, and OSError if the network interfaces
    cannot be read.
    """
    parsed = parse(record.document)
    config = parsed.config
    if config is None:
        raise ConfigRefusedError(RefusalCode.INVALID, "; ".join(map(str, parsed.errors)))
    for code, problems in _checks(config, state):
        for problem in problems:
            groups = changed_groups(state.config, config) if code in _NODE_DEFECTS else set()
            raise ConfigRefusedError(code, str(problem), groups)
    return loaded_config(record, config, merge_configs(config, state.merged), has_former=True)


def _checks(new: Config, state: ReloadState) -> Iterator[tuple[RefusalCode, Iterable[object]]]:
    """Run each check of a proposed configuration, and yield its refusal code and the problems
    found.
    """
    old = state.config
    node = state.node
    if node not in new.node:
        message = (
            f"node {node} is missing from it; to remove this node from the cluster, run "
            "`systemctl disable --now hamgr` on it"
        )
        yield RefusalCode.NODE_REMOVED, (message,)
    # A peer may have got new addresses, and rejoined, while this node was down.
    yield RefusalCode.UNSUPPORTED_CHANGE, unsupported_changes(old, new, [node])
    yield RefusalCode.UNSUPPORTED_CHANGE, immutable_key_changes(state.merged, new)
    yield RefusalCode.MAINTENANCE, state.missing_in_maintenance(new)
    maintenance = (*state.maintenance, *in_maintenance(state.plan))
    yield RefusalCode.MAINTENANCE, changes_during_maintenance(old, new, maintenance)
    # The agent needs these files for its next start, for later changes, and for fencing.
    if new.cluster.key_file != old.cluster.key_file:
        yield RefusalCode.UNUSABLE_FILE, _key_file_errors(new)
    if new.zookeeper != old.zookeeper:
        yield RefusalCode.UNUSABLE_FILE, _file_errors(new, check_files)
    if new.fence != old.fence:
        yield RefusalCode.UNUSABLE_FILE, _file_errors(new, check_secrets)
    # A refused command cannot stop its service either, which could get this node fenced.
    known = {*map(str, _file_errors(old, check_commands))}
    unsafe = [issue for issue in _file_errors(new, check_commands) if str(issue) not in known]
    yield RefusalCode.UNUSABLE_FILE, unsafe
    yield RefusalCode.PLAN_CONFLICT, removed_voters(state.plan, new)
    yield RefusalCode.PLAN_CONFLICT, removed_grantees(state.plan, new)
    yield RefusalCode.MISSING_CAPABILITY, missing_capabilities(service_configs(new), node)
    yield RefusalCode.NO_INTERFACE, _interface_errors(node, old, new)


def _key_file_errors(config: Config) -> Iterator[str]:
    try:
        read_keys(config.cluster.key_file)
    except SecretFileError as error:
        yield f"cluster.key_file: {error}"


def _file_errors(config: Config, check: Callable[[Config, Issues], None]) -> Iterable[ConfigIssue]:
    issues = Issues({})
    check(config, issues)
    return issues.errors


def _interface_errors(node: NodeName, old: Config, new: Config) -> Iterator[str]:
    """Yield an error for each VIP that is new in a group of `node` and has no interface here."""
    before = group_networks(old, node)
    after = group_networks(new, node)
    all_vips = [vip for network in (*before.values(), *after.values()) for vip in network.vips]
    existing = {vip for network in before.values() for vip in network.vips}
    added = [
        (name, vip)
        for name, network in after.items()
        for vip in network.vips
        if network.is_member and vip not in existing
    ]
    reasons = missing_interface_reasons([vip for _, vip in added], all_vips)
    for (name, _), reason in zip(added, reasons, strict=True):
        if reason:
            yield f"{name}: {reason}"


def rings(config: Config) -> dict[NodeName, tuple[str, ...]]:
    """Return the heartbeat addresses of each node."""
    return {
        name: tuple(str(address) for address in node.addresses)
        for name, node in config.node.items()
    }
