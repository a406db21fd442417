"""Formats the timeline of a run, with one column per node followed by the event.

        ms  n1           n2               event
    7012.3  C##### -3 .  M###.. 13 a  n1   WROTE members/n1=1.2 zk-lease

A node's column shows its remaining lease, its reachable peers and its active groups. See
`InvariantChecker.lane`.
"""

from hamgr.engine.inspect import snapshot
from hamgr.model.types import MILLISECOND, SECOND, Instant, NodeName
from tests.simulator.scenario import Scenario, cluster_spec
from tests.simulator.world import TimelineEntry, World

DEFAULT_LINES = 60


def command(scenario: Scenario) -> str:
    """Return the command that reproduces a generated scenario and prints its timeline."""
    return f"python -m tests.simulator --seed {scenario.seed} --trace"


def format_timeline(world: World, lines: int = DEFAULT_LINES, full: bool = False) -> list[str]:
    """Return the last entries of a recorded run as text. `full` includes routine messages."""
    assert world.timeline is not None, "the run was not recorded"
    chosen = [line for line in world.timeline if full or not line.routine]
    return [*_heading(world), *(_render(line) for line in chosen[-lines:]), *_ending(world)]


def _heading(world: World) -> list[str]:
    scenario = world.scenario
    where = "on the nodes" if scenario.ensemble_inside else "on dedicated machines"
    names = ", ".join(
        f"{group.name} ({kind})"
        for group, kind in zip(cluster_spec(scenario).groups, scenario.groups, strict=True)
    )
    numbers = ", ".join(f"{number} {name}" for number, name in enumerate(world.hosts, 1))
    letters = ", ".join(
        f"{chr(ord('a') + number)} {group}" for number, group in enumerate(world.group_names())
    )
    width = 7 + len(world.hosts) - 1 + 1 + len(world.group_names())
    lanes = "  ".join(f"{name:{width}}" for name in world.hosts)
    return [
        f"{scenario.name}: {scenario.nodes} nodes ({scenario.witnesses} witnesses), "
        f"{scenario.rings} rings, ZooKeeper {where}, clocks within {scenario.drift_ppm} ppm; "
        f"{names}",
        f"reproduce with: {command(scenario)}",
        f"columns: lease (M acks, C ZooKeeper, - expired), reachable ({numbers}), "
        f"active ({letters})",
        "",
        f"{'ms':>10}  {lanes}      event",
    ]


def _render(line: TimelineEntry) -> str:
    return f"{line.at / MILLISECOND:10.1f}  {line.lanes}  {line.node or '---':4} {line.text}"


def _ending(world: World) -> list[str]:
    cuts = [
        f"{sender}→{receiver}" + (f" ring {ring}" if world.scenario.rings > 1 else "")
        for ring, sender, receiver in world.network.cuts()
    ]
    lines = ["", f"links cut at the end: {', '.join(cuts) or 'none'}"]
    for host in world.hosts.values():
        lines.append(f"{host.name}: {_state(world, host.name)}")
    lines += [
        f"VIOLATION at {_seconds(violation.at)}: {violation.kind}: {violation.text}"
        for violation in world.checker.violations
    ]
    return lines


def _state(world: World, name: NodeName) -> str:
    host = world.hosts[name]
    if not host.powered:
        return "off"
    parts = ["paused"] if host.paused else []
    active = [group for group in world.group_names() if host.active(group)]
    parts.append(f"active for {', '.join(active)}" if active else "inactive")
    if host.agent is None:
        parts.append("no agent")
    elif host.agent.engine is not None:
        state = snapshot(host.agent.engine, host.clock.now())
        parts.append(
            f"{state.incarnation}.{state.generation} {state.lease}, "
            f"{state.lease_left / MILLISECOND:.0f} ms left"
        )
        if host.agent.frozen:
            parts.append("frozen")
    if host.deadman is None or not host.deadman.is_running:
        parts.append("no deadman")
    return ", ".join(parts)


def _seconds(at: Instant) -> str:
    return f"{at / SECOND:.4f} s"
