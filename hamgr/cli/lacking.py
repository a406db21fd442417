"""What new services need, and the node that is asked does not have: by a slip in a path, say."""

from collections.abc import Iterator

from hamgr.config.schema import Config
from hamgr.drivers import registry
from hamgr.model.types import NodeName
from hamgr.options.issues import ConfigIssue


def lacking(old: Config, new: Config, node: NodeName) -> Iterator[ConfigIssue]:
    """Yield what keeps services that are new, or changed, from starting on this node: ours."""
    from hamgr.doctor.collect.agents import resource_agents
    from hamgr.doctor.collect.commands import hook_commands

    before = registry.services(old)
    changed = {
        key: service
        for key, service in registry.services(new).items()
        if node in new.group[key[0]].nodes and before.get(key) != service
    }
    for own in hook_commands(changed).services:
        for key, reason in own.faults.items():
            does = "counts as failed" if key == "monitor.command" else "cannot be started"
            yield _fault(own.group, own.service, f"{does} on {node}: {key}: {reason}")
    agents = {key: agent for key, agent in registry.agents(new).items() if key in changed}
    for one in resource_agents(changed, agents).services:
        for misfit in one.misfits:
            if misfit.severe:
                yield _fault(
                    one.group,
                    one.service,
                    f"cannot be started on {node}: {misfit.key}: {misfit.text}",
                )


def _fault(group: str, service: str, what: str) -> ConfigIssue:
    return ConfigIssue(
        line=None,
        key=f"group.{group}",
        text=f"{service} {what}; `hamgr doctor` says so of each node once it is applied",
    )
