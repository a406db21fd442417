"""End-of-run checks for unbounded growth and unfinished operations.

ZooKeeper records and the collections inside each engine must stay bounded. No operation may be left
half done, and every engine must agree with ZooKeeper about the plan and the requests.
"""

from collections.abc import Iterator
from typing import Any

from msgspec import Struct

from hamgr.engine.leader import leader
from hamgr.model.codec import encode
from hamgr.model.records import HISTORY, PLAN, REQUESTS, Plan, Request
from hamgr.model.types import LeaseState, Maintenance, NodeName
from tests.simulator.cluster import ScenarioCluster

PLAN_BYTES_MAX = 4_000
UNCLEAN_MAX = 8
"""The maximum number of unclean grants per group."""
SLACK = 4
"""Extra records that are tolerated because the leader deletes old ones with a later write."""
COLLECTION_MAX = 64
"""The maximum size of any collection in an engine."""
ENGINE_PACKAGES = ("hamgr.engine.", "hamgr.placement.", "hamgr.model.")
"""`collection_sizes` follows the attributes of objects whose classes are defined here."""


def oversized_records(world: ScenarioCluster) -> Iterator[str]:
    """Yield a message for each size limit that the ZooKeeper records exceed."""
    tree = world.ensemble.tree
    requests = [stored.record for path, stored in tree.items() if path.startswith(f"{REQUESTS}/")]
    answered = sum(isinstance(request, Request) and request.state != "open" for request in requests)
    history = sum(path.startswith(f"{HISTORY}/") for path in tree)
    if answered > leader.REQUESTS_KEPT + SLACK:
        yield f"{answered} answered requests"
    stored = tree.get(PLAN)
    plan = stored.record if stored is not None else None
    if not isinstance(plan, Plan):
        return
    if history > max(leader.HISTORY_KEPT, plan.revision // 3) + SLACK:
        yield f"{history} history records after {plan.revision} plans"
    size = len(encode(plan))
    if size > PLAN_BYTES_MAX:
        yield f"a plan of {size} bytes"
    for name, group in plan.groups.items():
        unclean = group.unclean
        if len(unclean) > UNCLEAN_MAX or len(set(unclean)) < len(unclean):
            yield f"{name} has {len(unclean)} unclean grants, which is too many or has duplicates"


def leftovers(world: ScenarioCluster, dead: list[NodeName]) -> Iterator[str]:
    """Yield a message for each unfinished operation or unconfigured service left at the end of a
    run.
    """
    plan = world.plan()
    has_open_request = any(
        isinstance(stored.record, Request) and stored.record.state == "open"
        for stored in world.ensemble.tree.values()
    )
    if plan is not None and not has_open_request:  # the leader retries a request for 30 s
        yield from _in_plan(plan)
    for host in world.hosts.values():
        if host.agent is not None and host.agent.engine is not None and host.name not in dead:
            yield from _in_engine(world, host.name, host.agent.engine, plan)
        for group in world.group_names():
            if world.spec.group(group) is None and host.active(group):
                yield f"{host.name} still runs {group}, which is no longer configured"
        # A removed node keeps its last configuration until an operator stops its agent.
        follows = host.name not in dead and world.spec.node(host.name) is not None
        for name, service in host.services.running_services() if follows else ():
            spec = world.spec.group(name)
            if spec is None or service not in [configured.name for configured in spec.services]:
                yield f"{host.name} still runs {service} of {name}, which is no longer configured"


def _in_plan(plan: Plan) -> Iterator[str]:
    if plan.generation_bump:
        yield f"the generation bump of {plan.generation_bump} is still pending"
    if plan.voters.pending or plan.voters.outgoing:
        yield "voters are still changing"
    for name, group in plan.groups.items():
        if group.revoked:
            yield f"{name} still has a revoked grant for {group.revoked[0].node}"
        if group.preparation:
            yield f"the preparation of {name} is still pending"
        if group.handover:
            yield f"the handover of {name} is still pending"
        if group.maintenance in (Maintenance.ENTERING, Maintenance.ENDING):
            yield f"{name} is still entering or leaving maintenance"


def _in_engine(
    world: ScenarioCluster, name: NodeName, engine: Any, plan: Plan | None
) -> Iterator[str]:
    view = engine.view
    paths = world.ensemble.tree
    deleted = [request for request in view.requests if f"{REQUESTS}/{request}" not in paths]
    if deleted:
        yield f"{name} still remembers deleted requests: {', '.join(deleted)}"
    if plan is not None and view.plan != plan:
        yield f"{name} uses plan {view.records.revision} instead of {plan.revision}"
    if engine.lease_manager.state not in (LeaseState.ONLINE, LeaseState.ZK_LEASE):
        yield f"{name} is {engine.lease_manager.state.value}"
    for managed in engine.controller.groups.values():
        if managed.maintenance.is_changing:
            yield f"{name} is still storing the maintenance state of {managed.name}"
    sizes = list(collection_sizes(engine, name, {}))
    if not sizes:
        raise LookupError(f"found no collections in {type(engine)}; update ENGINE_PACKAGES")
    for path, size in sizes:
        if size > COLLECTION_MAX:
            yield f"{path} has {size} entries"


def collection_sizes(value: Any, path: str, seen: dict[int, Any]) -> Iterator[tuple[str, int]]:
    """Yield (attribute path, length) for every collection reachable from an engine object."""
    if id(value) in seen:
        return
    seen[id(value)] = value  # the reference prevents reuse of the id
    if isinstance(value, dict | list | tuple | set):
        yield path, len(value)
        for inner in value.values() if isinstance(value, dict) else value:
            yield from collection_sizes(inner, f"{path}[]", seen)
    elif any(base.__module__.startswith(ENGINE_PACKAGES) for base in type(value).__mro__):
        for name in _fields(value):
            yield from collection_sizes(getattr(value, name, None), f"{path}.{name}", seen)


def _fields(value: Any) -> tuple[str, ...]:
    if isinstance(value, Struct):
        return value.__struct_fields__
    kind = type(value)  # a class compiled by mypyc has neither __dict__ nor __slots__
    return (
        *getattr(value, "__dict__", ()),
        *getattr(kind, "__slots__", ()),
        *getattr(kind, "__mypyc_attrs__", ()),
    )
