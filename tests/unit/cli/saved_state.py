"""The saved state of a healthy cluster, as `hamgr simulate` reads it."""

from typing import Any

from msgspec.structs import replace

from hamgr.admin import initial_state as initial_state
from hamgr.model.records import Grant, GroupPlan, MemberRecord, Plan, Voters
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec, ServiceSpec
from hamgr.model.timing import Timing
from hamgr.model.types import MemberState
from hamgr.status.initial_state import ActionDuration, InitialState


def grant(node: str, epoch: int) -> Grant:
    return Grant(node=node, incarnation=6, generation=2, epoch=epoch)


def members(names: tuple[str, ...], **states: MemberState) -> dict[str, MemberRecord]:
    return {
        name: MemberRecord(
            incarnation=6, generation=2, by=name, state=states.get(name, MemberState.ONLINE)
        )
        for name in names
    }


def healthy_state(nodes: int = 3, **changes: Any) -> InitialState:
    """Return a healthy cluster with a database on n1, a VIP on n2, and ZooKeeper on the nodes."""
    names = tuple(f"n{number}" for number in range(1, nodes + 1))
    spec = ClusterSpec(
        name="crm",
        nodes=tuple(NodeSpec(name=name) for name in names),
        groups=(
            GroupSpec(name="crm", nodes=names, services=(ServiceSpec(name="db"),)),
            GroupSpec(name="web", nodes=names[::-1]),
        ),
    )
    plan = Plan(
        revision=31,
        by="n1",
        voters=Voters(number=1, names=names),
        times=Timing(),
        groups={
            "crm": GroupPlan(holder=grant("n1", 7), successor=grant("n2", 8), max_epoch=8),
            "web": GroupPlan(
                holder=grant("n2", 3),
                successor=grant(names[-1] if nodes > 2 else "n1", 4),
                max_epoch=4,
            ),
        },
    )
    return replace(
        InitialState(
            schema=2,
            cluster="crm",
            source="the agent on n2",
            at="2026-11-24T03:12:00+0100",
            spec=spec,
            plan=plan,
            leader="n2",
            up=names,
            members=members(names),
            zookeeper=True,
            active={"crm": ("n1",), "web": ("n2",)},
            servers=(names if nodes > 2 else ("", "", "")),
            durations=(ActionDuration(group="crm", service="db", action="promote", ms=2400),),
        ),
        **changes,
    )
