"""Checks of the configuration and the cluster key."""

from collections.abc import Iterator

from hamgr.admin.doctor.facts import ConfigFile, KeyFile, LocalNode
from hamgr.admin.doctor.finding import DoctorFinding, fault, note, ok, unknown, warning
from hamgr.admin.doctor.heartbeats import reachable_peers
from hamgr.control import AgentStatus
from hamgr.status.codes import ProblemCode, Trait
from hamgr.status.model import ClusterStatus, RequirementState


def configuration(config: ConfigFile) -> Iterator[DoctorFinding]:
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


def configuration_in_use(here: LocalNode, agent: AgentStatus) -> Iterator[DoctorFinding]:
    """Check that the agent uses the configuration in the file, on which other checks rely."""
    if here.digest == agent.process.config_digest:
        yield ok(agent.node, "the agent uses the configuration in the file")
    else:
        yield warning(
            agent.node,
            "the agent's configuration differs from the file, which the other checks used",
            "run `hamgr config diff`, which tells an edit from an outdated file; "
            "`hamgr config show --applied` prints the text that is in use",
        )


def requirements(status: ClusterStatus) -> Iterator[DoctorFinding]:
    """Report the problems of `hamgr status`. No other check repeats its rules."""
    for problem in status.problems:
        is_expected = problem.code.has(Trait.REMINDER) or problem.code is ProblemCode.MAINTENANCE
        is_unknown = problem.state is RequirementState.UNKNOWN
        finding = unknown if is_unknown else warning if is_expected else fault
        yield finding(problem.key, problem.text, problem.remedy)
    if not status.problems:
        yield ok("cluster", "is healthy")


def key_file(key: KeyFile) -> Iterator[DoctorFinding]:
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


def key_in_use(key: KeyFile, agent: AgentStatus) -> Iterator[DoctorFinding]:
    """Check that the agent uses the keys on disk, which it would load at its next start."""
    used = agent.keys.get(agent.node, ())
    if key.fault or key.keys == used:
        return
    yield warning(
        key.path,
        f"has {_listed(key.keys)}, but the agent uses {_listed(used)}",
        "run `systemctl reload hamgr`, or restore the key file that is in use",
    )


def key_on_all_nodes(agent: AgentStatus) -> Iterator[DoctorFinding]:
    """Check that no key rotation is unfinished."""
    keys = {
        node: agent.keys[node]
        for node in (agent.node, *reachable_peers(agent))
        if agent.keys.get(node)
    }
    if len({*keys.values()}) == 1:
        yield ok(", ".join(keys), f"use {_listed(keys[agent.node])}")
    elif keys:
        yield note(
            "every node",
            "; ".join(f"{node} uses {_listed(node_keys)}" for node, node_keys in keys.items()),
            "finish the key rotation with `hamgr key use` and `hamgr key drop`",
        )


def _listed(keys: tuple[str, ...]) -> str:
    return f"key {' and '.join(keys)}" if len(keys) < 2 else f"keys {' and '.join(keys)}"
