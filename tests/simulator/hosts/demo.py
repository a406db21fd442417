"""The three failovers of `python -m tests.lab demo`, run in the simulator without privileges."""

from collections.abc import Callable

from msgspec import Struct

from hamgr.model.records import Grant, GroupPlan, MemberRecord, Plan, Voters
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec
from hamgr.model.timing import Timing
from hamgr.model.types import MILLISECOND, MemberState, NodeName
from tests.simulator.hosts.initial_state import InitialState
from tests.simulator.hosts.prediction import InjectedEvent, Prediction, predict

NODES = ("n1", "n2", "n3")
GROUP = "app"
INTRODUCTION = """\
SIMULATED DEMO: hamgr's real decision logic runs on a simulated network, clock and ZooKeeper.
The times are computed, not measured. Nothing on this machine is changed.

Three nodes share a virtual IP address (VIP) in the group "app". The holder has the VIP, like
Keepalived's MASTER. The successor is the BACKUP that was chosen in advance to take over.
Each scenario starts from a healthy cluster."""


class SimulatedResult(Struct, frozen=True, kw_only=True):
    """The predicted outages in milliseconds."""

    simulated: bool = True
    ok: bool
    """Whether the successor took over each time and no safety check failed."""
    crash_ms: float
    switchover_ms: float
    without_zookeeper_ms: float

    @property
    def summary(self) -> str:
        """The summary of the predicted outages that the demo prints as its last line."""
        return (
            f"demo (simulated): {'ok' if self.ok else 'FAILED'}  crash {self.crash_ms:.0f} ms"
            f"  switchover {self.switchover_ms:.0f} ms"
            f"  without ZooKeeper {self.without_zookeeper_ms:.0f} ms"
        )


def run(echo: Callable[[str], None]) -> SimulatedResult:
    """Simulate each failover, starting from a healthy cluster, and print it through `echo`."""
    echo(INTRODUCTION)
    holder, successor = NODES[:2]
    scenarios = (
        ("Crash", [[InjectedEvent(kind="crash", node=holder)]]),
        ("Switchover", [[InjectedEvent(kind="switchover", group=GROUP, node=successor)]]),
        (
            "Crash without ZooKeeper",
            [[InjectedEvent(kind="zookeeper-down")], [InjectedEvent(kind="crash", node=holder)]],
        ),
    )
    outages, ok = [], True
    for title, stages in scenarios:
        prediction = predict(_healthy_cluster(holder, successor), stages)
        outage_ms = sum(group.downtime for group in prediction.groups) / MILLISECOND
        echo(f"\n{title} (holder {holder}, successor {successor}): outage of {outage_ms:.1f} ms")
        _print_steps(prediction, echo)
        outages.append(outage_ms)
        ok = ok and prediction.outcome == "moves" and prediction.groups[0].after == successor
    echo("")
    crash, switchover, without_zookeeper = outages
    return SimulatedResult(
        ok=ok, crash_ms=crash, switchover_ms=switchover, without_zookeeper_ms=without_zookeeper
    )


def _print_steps(prediction: Prediction, echo: Callable[[str], None]) -> None:
    """Print the timeline of the last simulated failure, up to the moment the group is up again.

    Earlier failures are only named. Errors of the simulation are printed at the end.
    """
    for stage in prediction.stages[:-1]:
        for event in stage.events:
            echo(f"{'earlier':>12}  {'':<9}{event.text}")
    for step in prediction.stages[-1].steps if prediction.stages else ():
        echo(f"{step.at / MILLISECOND:9.1f} ms  {','.join(step.nodes):<9}{step.text}")
        if step.kind == "served":
            break
    for problem in filter(None, (*prediction.differences, prediction.error)):
        echo(f"error: {problem}")


def _healthy_cluster(holder: NodeName, successor: NodeName) -> InitialState:
    """Return a healthy cluster like that of the lab, with ZooKeeper on each node."""
    group = GroupPlan(
        holder=Grant(node=holder, incarnation=1, generation=1, epoch=1),
        successor=Grant(node=successor, incarnation=1, generation=1, epoch=2),
        max_epoch=2,
    )
    return InitialState(
        spec=ClusterSpec(
            name="demo",
            nodes=tuple(NodeSpec(name=name) for name in NODES),
            groups=(GroupSpec(name=GROUP, nodes=NODES),),
        ),
        plan=Plan(
            revision=1,
            by=successor,
            voters=Voters(number=1, names=NODES),
            times=Timing(),
            groups={GROUP: group},
        ),
        leader=successor,
        up=NODES,
        members={
            name: MemberRecord(incarnation=1, generation=1, by=name, state=MemberState.ONLINE)
            for name in NODES
        },
        active={GROUP: (holder,)},
        zookeeper=True,
        servers=NODES,
    )
