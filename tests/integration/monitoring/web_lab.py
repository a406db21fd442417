"""A lab in which every node runs `hamgr web` on its own loopback interface."""

import http.client
import json
import secrets
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from tests.integration.field.support import active_nodes, field_lab, wait_until
from tests.lab import netns
from tests.lab.lab import Lab
from tests.lab.spec import GROUP, VIP

PORT, PROBE_PORT = 7411, 7412
URL = f"http://127.0.0.1:{PORT}"
NODES = ("n1", "n2", "n3")
GROUPS = f"""
[check.app]
command = "/bin/true"

[group.{GROUP}]
nodes = ["n1", "n2", "n3"]
vips = ["{VIP}/24"]
stop_within = "0s"
track_checks = ["app"]

[[group.{GROUP}.service]]
name = "db"
promotable = true
start = "/bin/true"
stop = "/bin/true"
promote = "/bin/true"
demote = "/bin/true"
monitor = {{ command = "/bin/true" }}
"""


class Reply(NamedTuple):
    """An HTTP response. The status is 0 if the server cannot be reached."""

    status: int
    text: str

    @property
    def json(self) -> Any:
        return json.loads(self.text)


@dataclass
class WebLab:
    lab: Lab
    token: str

    def request(
        self,
        node: str,
        path: str,
        body: object = None,
        *,
        method: str = "",
        port: int = PORT,
        headers: dict[str, str] | None = None,
    ) -> Reply:
        """Send GET, or POST if there is a body, from the node to its own server."""
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=120)
        with netns.entered(self.lab.nodes[node].namespace), closing(connection):
            try:
                connection.request(
                    method or ("GET" if body is None else "POST"),
                    path,
                    None if body is None else json.dumps(body),
                    {"Content-Type": "application/json", **(headers or {})},
                )
                response = connection.getresponse()
                return Reply(response.status, response.read().decode())
            except ConnectionError as error:
                return Reply(0, str(error))

    def act(self, node: str, action: str, /, **body: object) -> Reply:
        headers = {"Authorization": f"Bearer {self.token}"}
        return self.request(node, f"/api/v1/actions/{action}", body, headers=headers)

    def holder(self) -> str:
        (node,) = wait_until(lambda: active_nodes(self.lab, GROUP), "the group is active")
        return node

    def other(self, *excluded: str) -> str:
        return next(node for node in NODES if node not in excluded)

    def health(self, node: str) -> str:
        reply = self.request(node, "/api/v1/status")
        return str(reply.json["status"]["health"]) if reply.status == 200 else ""

    def alert_sender(self) -> str:
        """Return the node that all nodes name as the sender of alerts, or ""."""
        receivers = (self._web_state(node).get("receivers", [{}])[0] for node in NODES)
        senders = {each.get("record", {}).get("sender", "") for each in receivers}
        return str(senders.pop()) if len(senders) == 1 else ""

    def anomalies(self, node: str) -> list[str]:
        """Return the signals about which a node warns."""
        return [anomaly["signal"] for anomaly in self._web_state(node).get("anomalies", ())]

    def _web_state(self, node: str) -> dict[str, Any]:
        return dict((self.lab.nodes[node].status() or {}).get("web", {}))

    def heal(self) -> None:
        """Undo all faults, and wait until every server reports a healthy cluster."""
        self.lab.heal()
        self.lab.wait_settled()
        for node in NODES:
            self.lab.nodes[node].start_web()
        wait_until(lambda: all(self.health(node) == "healthy" for node in NODES), "healthy", 120)


@contextmanager
def web_lab(directory: Path, tables: str = GROUPS, **options: Any) -> Iterator[WebLab]:
    """Run a lab with these TOML tables. Call `heal` to start the servers."""
    token, token_file = secrets.token_hex(16), directory / "token"
    token_file.touch(mode=0o600)
    token_file.write_text(token)
    web = f'[web]\nprobe_listen = "0.0.0.0:{PROBE_PORT}"\ntoken_file = "{token_file}"\n'
    web += "allow_operations = true\n"
    with field_lab("web", custom_groups=f"{tables}\n{web}", **options) as lab:
        yield WebLab(lab, token)
