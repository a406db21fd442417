"""Shell completion of group and node names."""

from collections.abc import Iterable
from pathlib import Path

import click

from hamgr.client import agent
from hamgr.client.agent import RUN_DIR, AgentError
from hamgr.model.spec import ClusterSpec


def groups(ctx: click.Context, _param: click.Parameter, prefix: str) -> list[str]:
    """Return the names of the groups that begin with `prefix`."""
    spec = _cluster(ctx)
    return _matching((group.name for group in spec.groups), prefix) if spec else []


def nodes(ctx: click.Context, _param: click.Parameter, prefix: str) -> list[str]:
    """Return the names of the nodes that begin with `prefix`."""
    spec = _cluster(ctx)
    return _matching((node.name for node in spec.nodes), prefix) if spec else []


def _matching(names: Iterable[str], prefix: str) -> list[str]:
    return sorted(name for name in names if name.startswith(prefix))


def _cluster(ctx: click.Context) -> ClusterSpec | None:
    """Return the cluster according to the agent, or else to the file. None if neither works."""
    try:
        return agent.status(Path(ctx.params.get("run_dir") or RUN_DIR)).spec
    except AgentError:
        from hamgr.config.load import DEFAULT_FILE, cluster_spec, read

        config = read(ctx.params.get("config") or DEFAULT_FILE).config
        return None if config is None else cluster_spec(config)
