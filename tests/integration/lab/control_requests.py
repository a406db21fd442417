"""What operators ask for, over the control socket: it takes a millisecond, where a command of
theirs first has to start a Python. The words are the same."""

from threading import Thread
from typing import Any

from hamgr.client.operations import new_request_id
from hamgr.lab import control
from hamgr.lab.lab import Lab
from tests.integration.lab.services import wait


def send_request(lab: Lab, node: str, request: dict[str, Any]) -> dict[str, Any]:
    """Return what a node's agent answers; nothing when it does not."""
    return control.ask(lab.nodes[node].run_dir, request)


def explanation(lab: Lab, node: str, group: str, about: str = "") -> str:
    """Return what `hamgr explain` prints on a node, or `hamgr why-not` about another one."""
    answer = send_request(lab, node, {"do": "explain", "group": group, "node": about})
    return "\n".join(answer["explanation"]["lines"]) if answer else ""


def wait_for_explanation(lab: Lab, node: str, group: str, text: str) -> None:
    """Wait until these words are in what a node explains of a group."""
    wait(lambda: text in explanation(lab, node, group), lambda: explanation(lab, node, group))


def wait_until_excluded(lab: Lab, node: str, group: str, silent: str) -> None:
    """Wait until a node explains why another one cannot have a group: nobody hears it."""

    def reached() -> bool:
        said = explanation(lab, node, group, silent).partition("\n")[0]
        return f" on {silent}: " in said and ("not heard" in said or "fell silent" in said)

    wait(reached, lambda: explanation(lab, node, group, silent))


def request_switchover(lab: Lab, group: str, target: str) -> None:
    """Ask for a switchover, and do not wait for its end."""
    request = {"id": new_request_id(), "kind": "switchover", "group": group, "node": target}
    Thread(
        target=send_request,
        args=(lab, target, {"do": "request", "request": request, "within_s": 1.0}),
    ).start()


def set_attribute(lab: Lab, node: str, name: str, value: str | None) -> None:
    """Set an attribute of a node, as `hamgr attribute` does; None: delete it."""
    answer = send_request(
        lab, node, {"do": "attributes", "node": node, "name": name, "value": value}
    )
    assert "attributes" in answer, answer
