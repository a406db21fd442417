"""The start and stop order of the lab's five services, and waits for their group."""

from tests.integration.lab.harness import Harness
from tests.integration.lab.services import (
    APP_SERVICES,
    REPLICAS,
    cli_output,
    group_status,
    has_state_file,
    service_states,
    wait,
)

UP = ["start disk", "promote data", "promote queue", "start cache", "start work"]
DOWN = ["stop work", "stop cache", "demote queue", "demote data", "stop disk"]


def wait_for_successor(harness: Harness) -> str:
    """Wait until the best candidate is the successor, and return it.

    A node that has just become eligible replaces a worse successor only after some seconds, which
    could be in the middle of a test.
    """
    holder = harness.client.served_by
    best = next(node for node in harness.lab.nodes if node != holder)
    wait(
        lambda: (harness.plan["successor"] or {}).get("node") == best,
        lambda: cli_output(harness.lab, holder, "explain", "app"),
    )
    return best


def running(harness: Harness, node: str) -> set[str]:
    return {service for service in APP_SERVICES if has_state_file(harness.lab, node, service)}


def wait_active_on(harness: Harness, node: str) -> None:
    """Wait until the group is active on `node` and the other nodes run only the replicas.

    They learn of it only with the next heartbeat, so wait for any output that they give about it.
    """
    wait(
        lambda: (
            all(
                running(harness, name) == set(APP_SERVICES if name == node else REPLICAS)
                for name in harness.lab.nodes
            )
            and group_status(harness.lab, node, "app")["phase"] == "active"
        ),
        lambda: {
            name: (running(harness, name), service_states(harness.lab, name))
            for name in harness.lab.nodes
        },
    )
