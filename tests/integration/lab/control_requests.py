"""Send operator requests directly to an agent's control socket.

A request takes about a millisecond, whereas a CLI command must first start a Python interpreter.
"""

from threading import Thread
from typing import Any

from hamgr.client.operator_requests import new_request_id
from tests.integration.lab.services import DOWN_REASONS, wait
from tests.lab import control
from tests.lab.lab import Lab


def send_request(lab: Lab, node: str, request: dict[str, Any]) -> dict[str, Any]:
    """Return the reply of a node's agent, or an empty dict if it does not respond."""
    return control.send_request(lab.nodes[node].run_dir, request)


def explanation(lab: Lab, node: str, group: str, about: str = "") -> str:
    """Return the text of `hamgr explain` on a node, with `about` as its argument NODE."""
    reply = send_request(lab, node, {"do": "explain", "group": group, "node": about})
    return "\n".join(reply["explanation"]["lines"]) if reply else ""


def wait_for_explanation(lab: Lab, node: str, group: str, text: str, about: str = "") -> None:
    """Wait until a node's explanation of a group contains the text."""
    wait(
        lambda: text in explanation(lab, node, group, about),
        lambda: explanation(lab, node, group, about),
    )


def wait_until_excluded(lab: Lab, node: str, group: str, down_node: str) -> None:
    """Wait until a node excludes `down_node` from a group because it is unreachable or dead."""

    def is_excluded() -> bool:
        headline = explanation(lab, node, group, down_node).partition("\n")[0]
        return f" on {down_node}: " in headline and any(
            reason in headline for reason in DOWN_REASONS
        )

    wait(is_excluded, lambda: explanation(lab, node, group, down_node))


def request_switchover(lab: Lab, group: str, target: str) -> None:
    """Request a switchover without waiting for it to finish."""
    request = {"id": new_request_id(), "kind": "switchover", "group": group, "node": target}
    Thread(
        target=send_request,
        args=(lab, target, {"do": "request", "request": request, "within_s": 1.0}),
    ).start()


def set_attribute(lab: Lab, node: str, name: str, value: str | None) -> None:
    """Set a node attribute as `hamgr attribute` does. A value of None deletes it."""
    reply = send_request(
        lab, node, {"do": "attributes", "node": node, "name": name, "value": value}
    )
    assert "attributes" in reply, reply
