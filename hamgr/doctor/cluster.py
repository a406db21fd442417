"""Checks of the configuration, the cluster key and the voters."""

from collections.abc import Iterator

from hamgr.control import AgentStatus
from hamgr.doctor.facts import ConfigFile, KeyFile, LocalNode
from hamgr.doctor.finding import Finding, fault, note, ok, warning
from hamgr.doctor.heartbeats import reachable_peers

DROPPED = "dropped_last_minute"
"""Name of the agent's counters of dropped heartbeats, which are keyed by reason and node."""


def configuration(config: ConfigFile) -> Iterator[Finding]:
    """Check that the configuration file is valid."""
    for text in config.faults:
        yield fault(
            config.path,
            text,
            "correct the file and verify it with `hamgr config check`; if there is none, run "
            "`hamgr init` or `hamgr join`, or start from the sample etc/hamgr.toml",
        )
    for text in config.warnings:
        yield warning(
            config.path,
            text,
            "if the remedy is to edit the file, run `hamgr config apply` afterwards",
        )
    if not config.faults:
        yield ok(config.path, "is valid")


def configuration_in_use(here: LocalNode, agent: AgentStatus) -> Iterator[Finding]:
    """Check that the agent uses the configuration in the file, on which other checks rely."""
    if refused := agent.process.config_refused:
        yield fault(
            agent.node,
            "the agent rejected the applied configuration and still uses the previous one: "
            f"{refused}",
            "correct the problem on this node or in the file, then run `hamgr config apply`",
        )
    if here.digest == agent.process.config_digest:
        yield ok(agent.node, "the agent uses the configuration in the file")
    else:
        yield warning(
            agent.node,
            "the agent's configuration differs from the file, which the other checks used",
            "run `hamgr config diff`; then apply the file with `hamgr config apply`, "
            "or restore the file that is in use",
        )


def agent_running(agent: AgentStatus) -> Iterator[Finding]:
    """Check that the agent has finished starting and that its peers use the same configuration."""
    if agent.snapshot is None:
        reason = agent.process.reason or f"it is {agent.process.phase}"
        yield fault(
            agent.node,
            f"the agent has not finished starting: {reason}",
            "remove that cause; the agent retries every second",
        )
        return
    yield ok(agent.node, f"the agent is running (process {agent.process.pid})")
    for peer in agent.snapshot.peers:
        if peer.node in reachable_peers(agent) and peer.config not in (
            "",
            agent.process.config_digest,
        ):
            yield fault(
                peer.node,
                "uses a different configuration from this node",
                "put the same file on every node",
            )


def key_file(key: KeyFile) -> Iterator[Finding]:
    """Check that the key file is readable and private. The agent cannot start otherwise."""
    if key.fault:
        yield fault(
            key.path,
            f"cannot be used: {key.fault}",
            "correct it, then run `systemctl reload hamgr`",
        )
    elif len(key.keys) > 1:
        yield note(
            key.path,
            f"has two keys: {key.keys[0]} signs, and {key.keys[1]} is also accepted",
            "finish the key rotation with `hamgr key use` and `hamgr key drop`",
        )
    else:
        yield ok(key.path, f"has key {key.keys[0]}, and only its owner can access it")


def key_in_use(key: KeyFile, agent: AgentStatus) -> Iterator[Finding]:
    """Check that the agent uses the keys on disk, which it would load at its next start."""
    used = agent.keys.get(agent.node, ())
    if key.fault or key.keys == used:
        return
    yield warning(
        key.path,
        f"has {_listed(key.keys)}, but the agent uses {_listed(used)}",
        "run `systemctl reload hamgr`, or restore the key file that is in use",
    )


def key_on_all_nodes(agent: AgentStatus) -> Iterator[Finding]:
    """Check that every node has the keys with which the other nodes sign their heartbeats."""
    drops = agent.counters.get(DROPPED, {})
    for node in (spec.name for spec in agent.spec.nodes):
        if count := drops.get(f"key.{node}"):
            yield fault(
                node,
                f"{count} of its heartbeats in the last minute were signed with a "
                "key that this node does not have",
                "compare `hamgr key show` on both nodes, copy the correct key file, and run "
                "`systemctl reload hamgr`",
            )
    keys = {
        node: agent.keys[node]
        for node in (agent.node, *reachable_peers(agent))
        if agent.keys.get(node)
    }
    for node, node_keys in keys.items():
        missing = sorted({others[0] for others in keys.values()} - {*node_keys})
        for key in missing:
            signers = ", ".join(other for other, used in keys.items() if used[0] == key)
            yield fault(
                node,
                f"lacks key {key}, the signing key of {signers}",
                f"run `hamgr key add` on {node}",
            )
    if len({*keys.values()}) == 1:
        yield ok(", ".join(keys), f"use {_listed(keys[agent.node])}")
    elif keys:
        yield note(
            "every node",
            "; ".join(f"{node} uses {_listed(node_keys)}" for node, node_keys in keys.items()),
            "finish the key rotation with `hamgr key use` and `hamgr key drop`",
        )


def voters(agent: AgentStatus) -> Iterator[Finding]:
    """Check that a majority remains after one voter fails (rule 20)."""
    plan = agent.snapshot.plan if agent.snapshot else None
    names = plan.voters.names if plan else agent.spec.voters
    summary = f"{len(names)} voters: {', '.join(names)}"
    if len(names) == 2:
        yield warning(
            "cluster",
            f"{summary}; after a failure, the survivor has no majority and must fail over "
            "through ZooKeeper, which is slower, and a crash of the idle node can restart the "
            "services on the other",
            "add a third voter as a witness, such as the host of the third ZooKeeper server",
        )
    elif len(names) % 2 == 0:
        yield note(
            "cluster",
            f"{summary}; they tolerate no more failures than {len(names) - 1} voters",
            "use an odd number",
        )
    else:
        yield ok("cluster", summary)


def _listed(keys: tuple[str, ...]) -> str:
    return f"key {' and '.join(keys)}" if len(keys) < 2 else f"keys {' and '.join(keys)}"
