"""Decides from the agents' status whether a cluster is ready for the next fault."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

Status = dict[str, Any]


def obstacle(
    statuses: Mapping[str, Status | None], groups: Collection[str], clones: Collection[str] = ()
) -> str:
    """Return the first reason why the cluster has not settled, or "" if it has."""
    return next(_obstacles(statuses, groups, clones), "")


def _obstacles(
    statuses: Mapping[str, Status | None], groups: Collection[str], clones: Collection[str]
) -> Iterator[str]:
    snapshots: dict[str, dict[str, Any]] = {}
    for name, status in statuses.items():
        if status is None:
            yield f"{name}: the agent does not respond"
        elif status["snapshot"] is None:
            yield f"{name}: still starting: {status['process']['reason']}"
        else:
            snapshots[name] = status["snapshot"]
            if not status["process"]["deadman_alive"]:
                yield f"{name}: the deadman is not running"
            yield from _node_obstacles(name, status["snapshot"])
            yield from _clone_obstacles(name, status["snapshot"], clones)
    yield from _plan_obstacles(snapshots, groups)


def _node_obstacles(name: str, snapshot: dict[str, Any]) -> Iterator[str]:
    if not snapshot["zookeeper"]:
        yield f"{name}: not connected to ZooKeeper: {snapshot['zookeeper_reason']}"
    if snapshot["lease"] != "online":
        yield f"{name}: the lease is {snapshot['lease']}, not online"
    for peer in snapshot["peers"]:
        if name in snapshot["voters"] and not peer["acked"]:
            yield f"{name}: does not acknowledge {peer['node']}"
        if peer["suspected_by"]:
            yield f"{name}: {peer['node']} is suspected by {', '.join(peer['suspected_by'])}"


def _clone_obstacles(name: str, snapshot: dict[str, Any], groups: Collection[str]) -> Iterator[str]:
    for group in snapshot["groups"]:
        for service in group["services"] if group["name"] in groups else ():
            if service["state"] not in ("started", "promoted"):
                yield f"{name}: {service['name']} of {group['name']} is {service['state']}"


def _plan_obstacles(snapshots: dict[str, dict[str, Any]], groups: Collection[str]) -> Iterator[str]:
    plans = {node: snapshot["plan"] for node, snapshot in snapshots.items()}
    if len({plan["revision"] if plan else 0 for plan in plans.values()}) > 1:
        yield "the nodes have read different plans"
    for node, plan in plans.items():
        for name in groups:
            group = (plan or {}).get("groups", {}).get(name)
            if not group:
                yield f"{node}: there is no plan for {name}"
            elif group["holder"] is None or group["successor"] is None:
                yield f"{node}: {name} has no {'successor' if group['holder'] else 'holder'}"
            elif group["revoked"] or group["handover"]:
                yield f"{node}: {name} is moving"
            elif not _active(snapshots[group["holder"]["node"]], name):
                yield f"{group['holder']['node']}: holds {name} but is not active"


def _active(snapshot: dict[str, Any], name: str) -> bool:
    return any(group["name"] == name and group["phase"] == "active" for group in snapshot["groups"])
