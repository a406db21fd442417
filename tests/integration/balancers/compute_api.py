"""A stand-in for the parts of the Compute Engine API that hamgr uses, and for Google's OAuth.

Each call must match Google's API description. It has not been compared with the real service.
"""

import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from tests.integration.balancers.compute_description import deviations

TOKEN = "stand-in-token"
Resource = dict[str, Any]


class ComputeApi(HTTPServer):
    """The project `shop` with the endpoint group `app` in two zones. Changes take one poll."""

    def __init__(self, scope: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.endpoints: dict[str, list[Resource]] = {"zone-a": [], "zone-b": []}
        link = f"{self.url}/compute/v1/projects/shop/{scope}/healthChecks/app"
        self.service: Resource = {"name": "app", "fingerprint": "AA==", "healthChecks": [link]}
        self.check: Resource = {"name": "app", "type": "HTTP", "httpHealthCheck": {"port": 80}}
        self.resources = {
            f"{scope}/backendServices/app": self.service,
            f"{scope}/healthChecks/app": self.check,
        }
        self.throttled = 0
        """The number of calls that are still to be rejected for exceeding the rate limit."""
        self.rejects_changes = False
        self.calls: list[tuple[str, str, Resource, int, Resource]] = []
        """The method, URL and body of each request, and the status and body of its answer."""
        self._operations: list[tuple[str, str, list[Resource]]] = []

    def answer(self, method: str, url: str, body: Resource) -> tuple[int, Resource]:
        parts = urlsplit(url)
        path = parts.path.removeprefix("/compute/v1/projects/shop/")
        if self.throttled:
            self.throttled -= 1
            return 403, {"error": {"message": "slow", "errors": [{"reason": "rateLimitExceeded"}]}}
        if path in self.resources:
            if method == "GET":
                return 200, self.resources[path]
            self.resources[path].update(body)
            return 200, self._begin("", "patch", [])
        if match := re.fullmatch(r".*/operations/(\d+)", path):
            return 200, self._finish(int(match[1]))
        match = re.fullmatch(r"zones/(.*)/networkEndpointGroups/app/(\w+)NetworkEndpoints", path)
        if match is None or match[1] not in self.endpoints:
            return 404, {"error": {"message": f"The resource '{path}' was not found"}}
        if match[2] == "list":
            return 200, self._page(match[1], int(parse_qs(parts.query).get("pageToken", "0")[0]))
        return 200, self._begin(match[1], match[2], body["networkEndpoints"])

    def _page(self, zone: str, index: int) -> Resource:
        """Return one endpoint per page, so that a client has to follow the tokens."""
        health = {"backendService": {"backendService": ".../app"}, "healthState": "HEALTHY"}
        rest = self.endpoints[zone][index:]
        page: Resource = {"items": [{"networkEndpoint": e, "healths": [health]} for e in rest[:1]]}
        return page | ({"nextPageToken": str(index + 1)} if rest[1:] else {})

    def _begin(self, zone: str, kind: str, endpoints: list[Resource]) -> Resource:
        self._operations.append((zone, kind, endpoints))
        return {"name": str(len(self._operations)), "status": "RUNNING"}

    def _finish(self, number: int) -> Resource:
        zone, kind, endpoints = self._operations[number - 1]  # The API has no operation 0.
        done: Resource = {"name": str(number), "status": "DONE"}
        if self.rejects_changes:
            return done | {"error": {"errors": [{"code": "QUOTA", "message": "over quota"}]}}
        if kind == "attach":
            self.endpoints[zone] += endpoints
        elif kind == "detach":
            self.endpoints[zone] = [each for each in self.endpoints[zone] if each not in endpoints]
        return done

    def write_credentials(self, file: Path) -> None:
        """Write the key file of a service account whose tokens this server issues."""
        key = rsa.generate_private_key(65537, 2048).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        account = {"type": "service_account", "client_email": "hamgr@shop.example"}
        account |= {"private_key": key.decode(), "token_uri": f"{self.url}/token"}
        file.write_text(json.dumps(account | {"project_id": "shop"}))


class _Handler(BaseHTTPRequestHandler):
    server: ComputeApi

    def _respond(self) -> None:
        data = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        answer: Resource
        if self.path == "/token":
            status, answer = 200, {"access_token": TOKEN, "expires_in": 3600}
        elif self.headers.get("Authorization") != f"Bearer {TOKEN}":
            status, answer = 401, {"error": {"message": "invalid credentials"}}
        else:
            request = (self.command, self.path, json.loads(data or "{}"))
            status, answer = self.server.answer(*request)
            self.server.calls.append(deepcopy((*request, status, answer)))
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    do_GET = do_POST = do_PATCH = _respond

    def log_message(self, *arguments: Any) -> None:
        pass


@contextmanager
def running_api(scope: str) -> Iterator[ComputeApi]:
    """Serve the API, and then judge its calls. `scope` is "global" or "regions/NAME"."""
    with ComputeApi(scope) as api:
        threading.Thread(target=api.serve_forever).start()
        try:
            yield api
        finally:
            api.shutdown()
    found = {text for call in api.calls for text in deviations(*call)}
    assert not found, found
