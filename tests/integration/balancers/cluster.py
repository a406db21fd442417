"""A lab with an application on every node, and load balancers behind a VIP."""

import json
from contextlib import AbstractContextManager
from functools import partial

from tests.integration.balancers import backend, client
from tests.integration.field.support import wait_until
from tests.lab.lab import Lab
from tests.lab.spec import CLIENT, VIP

NODES = ("n1", "n2", "n3")
APPLICATION = f"""
[group.app]
nodes = ["n1", "n2", "n3"]
mode = "clone"

[[group.app.service]]
name = "server"
start = {json.dumps(backend.command("start", "{here}"))}
stop = {json.dumps(backend.command("stop", "{here}"))}
ready_checks = ["app"]

[check.app]
tcp = "127.0.0.1:{backend.PORT}"
"""
FRONT = f"""
[group.front]
nodes = ["n1", "n2", "n3"]
vips = ["{VIP}/24"]
colocate_with = ["lb"]

[group.lb]
nodes = ["n1", "n2", "n3"]
mode = "clone"
"""


def balancer(name: str, driver: str, port: int, backends: str, keys: str = "") -> str:
    """Return a service table for the group `lb`."""
    return (
        f'\n[[group.lb.service]]\nname = "{name}"\ndriver = "{driver}"\n'
        f'listen = "0.0.0.0:{port}"\nbackends = {{ {backends} }}\n{keys}\n'
    )


def states(lab: Lab, node: str, service: str) -> dict[str, str]:
    """Return the state of each backend of a balancer on a node."""
    details = (lab.nodes[node].status() or {}).get("service_details", {})
    rows = details.get("lb", {}).get(service, {}).get("backends", ())
    return {row["name"]: row["state"] for row in rows}


def wait_pool(lab: Lab, node: str, service: str, *up: str) -> None:
    """Wait until exactly these backends are up, and the others are out."""
    wanted = {name: "up" if name in up else "out" for name in NODES}
    wait_until(lambda: states(lab, node, service) == wanted, f"{service} on {node} has {wanted}")


def load(
    lab: Lab, path: str, *ports: int, per_second: int = 10
) -> AbstractContextManager[list[client.Result]]:
    """Send requests to each of these ports of the VIP."""
    return client.load(
        partial(lab.command_on, CLIENT), per_second, path, *(f"{VIP}:{p}" for p in ports)
    )
