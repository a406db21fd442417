"""Google Cloud Load Balancing: zonal network endpoint groups, through Google's API client.

Source: Compute Engine API v1: networkEndpointGroups, backendServices and healthChecks.
"""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import google.auth
import httplib2
from google.auth.exceptions import GoogleAuthError
from google_auth_httplib2 import AuthorizedHttp
from googleapiclient import discovery
from googleapiclient.errors import Error, HttpError

from hamgr.drivers.balancer.cloud import API_TIMEOUT_S, ATTEMPTS, Cloud
from hamgr.drivers.balancer.messages import Setup
from hamgr.drivers.balancer.pool import Backend, Pool
from hamgr.drivers.balancer.provider import Health, ProviderError, Traffic
from hamgr.drivers.balancer.settings import Algorithm, GcpSettings
from hamgr.model.types import SECOND

SCOPE = "https://www.googleapis.com/auth/compute"
OPERATION_TIMEOUT_S = 60.0
_POLICIES: dict[str, dict[str, str]] = {
    Algorithm.ROUND_ROBIN: {"localityLbPolicy": "ROUND_ROBIN", "sessionAffinity": "NONE"},
    Algorithm.LEAST_CONNECTIONS: {"localityLbPolicy": "LEAST_REQUEST", "sessionAffinity": "NONE"},
    Algorithm.IP_HASH: {"localityLbPolicy": "MAGLEV", "sessionAffinity": "CLIENT_IP"},
}
_HEALTH = {"HEALTHY": Health.UP, "UNHEALTHY": Health.DOWN}

Resource = dict[str, Any]
Endpoint = tuple[str, int]


class Gcp(Cloud[GcpSettings]):
    """Attaches the active backends and detaches the other candidates."""

    settings_type = GcpSettings

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self._client: Any = None
        self._endpoint = ""
        self._collections: dict[str, Any] = {}
        self._zones: set[str] = set()
        """All zones seen so far. The last node of a zone may have left the configuration."""
        self._operations: dict[Endpoint, tuple[str, Resource]] = {}
        """The zone and the operation of each endpoint that is being attached or detached."""

    def apply(self, pool: Pool) -> dict[str, Traffic]:
        """Begin the changes that the pool needs. Other endpoints are left alone.

        A detachment lasts until the endpoint is drained, so operations are not awaited.
        """
        with self._errors():
            self._collect_operations()
            self._zones |= {place.partition("/")[0] for place in self.settings.instances.values()}
            attached = {
                (endpoint.get("ipAddress"), endpoint.get("port")): (zone, entry)
                for zone in sorted(self._zones)
                for entry in self._list(zone)
                for endpoint in [entry["networkEndpoint"]]
            }
            traffic = {}
            for backend in sorted(pool, key=lambda each: not each.is_active):
                key = (backend.host, backend.port)
                zone, entry = attached.get(key, ("", {}))
                if key not in self._operations and backend.is_active != bool(entry):
                    self._operations[key] = self._begin_change(backend, zone, entry)
                is_gone = not entry and key not in self._operations
                traffic[backend.name] = Traffic(
                    health=self._health(entry), connections=0 if is_gone else None
                )
            return traffic

    def _begin_change(self, backend: Backend, zone: str, entry: Resource) -> tuple[str, Resource]:
        groups = self._collection("networkEndpointGroups")
        if entry:
            method, endpoint = groups.detachNetworkEndpoints, entry["networkEndpoint"]
        else:
            zone, _, instance = self.settings.instances[backend.name].partition("/")
            method = groups.attachNetworkEndpoints
            endpoint = {"instance": instance, "ipAddress": backend.host, "port": backend.port}
        body = {"networkEndpoints": [endpoint]}
        name = self.settings.endpoint_group
        return zone, self._call(method, zone=zone, networkEndpointGroup=name, body=body)

    def _collect_operations(self) -> None:
        for key, (zone, operation) in list(self._operations.items()):
            del self._operations[key]  # An operation that cannot be read is forgotten.
            get = self._collection("zoneOperations").get
            if not _is_done(current := self._call(get, zone=zone, operation=operation["name"])):
                self._operations[key] = (zone, current)

    def _list(self, zone: str) -> Iterator[Resource]:
        token = None
        while True:
            page = self._call(
                self._collection("networkEndpointGroups").listNetworkEndpoints,
                zone=zone,
                networkEndpointGroup=self.settings.endpoint_group,
                body={"healthStatus": "SHOW"},
                pageToken=token,
            )
            yield from page.get("items", ())
            if not (token := page.get("nextPageToken")):
                return

    def _health(self, entry: Resource) -> Health:
        for health in entry.get("healths", ()):
            link = health.get("backendService", {}).get("backendService", "")
            if link.rpartition("/")[2] == self.settings.backend_service:
                return _HEALTH.get(health.get("healthState"), Health.STARTING)
        return Health.STARTING

    def update_settings(self) -> None:
        """Change the backend service and its health check where they differ."""
        settings = self.settings
        wanted = {
            "connectionDraining": {"drainingTimeoutSec": math.ceil(settings.drain_time / SECOND)},
            **_POLICIES.get(settings.algorithm, {}),
        }
        with self._errors():
            service = self._get("backendService", settings.backend_service, settings.region)
            if check := self.role_check():
                self._update_health_check(service, *check)
            if any(service.get(key) != value for key, value in wanted.items()):
                body = {**wanted, "fingerprint": service["fingerprint"]}
                self._patch("backendService", settings.backend_service, settings.region, body)

    def _update_health_check(self, service: Resource, port: int, path: str) -> None:
        if not service.get("healthChecks"):
            raise ProviderError(f"backend service {service['name']} has no health check; add one")
        *_, scope, location, _, name = service["healthChecks"][0].split("/")
        region = location if scope == "regions" else ""
        current = self._get("healthCheck", name, region)
        if current.get("type") != "HTTP":
            raise ProviderError(f"health check {name} cannot ask for a role; make it an HTTP check")
        wanted = {"port": port, "portSpecification": "USE_FIXED_PORT", "requestPath": path}
        if not wanted.items() <= current.get("httpHealthCheck", {}).items():
            self._patch("healthCheck", name, region, {"httpHealthCheck": wanted})

    def _scoped(self, kind: str, region: str) -> tuple[Any, dict[str, str]]:
        """Return the regional or global collection of a kind of resource, and its arguments."""
        if region:
            return self._collection(f"region{kind[0].upper()}{kind[1:]}s"), {"region": region}
        return self._collection("globalOperations" if kind == "operation" else f"{kind}s"), {}

    def _get(self, kind: str, name: str, region: str) -> Resource:
        collection, scope = self._scoped(kind, region)
        return self._call(collection.get, **scope, **{kind: name})

    def _patch(self, kind: str, name: str, region: str, body: Resource) -> None:
        collection, scope = self._scoped(kind, region)
        operation = self._call(collection.patch, **scope, **{kind: name}, body=body)
        deadline = time.monotonic() + OPERATION_TIMEOUT_S
        while not _is_done(operation):
            if time.monotonic() > deadline:
                raise ProviderError(f"the change of {name} is still in progress")
            time.sleep(1)
            operation = self._get("operation", operation["name"], region)

    def _call(self, method: Any, **arguments: Any) -> Resource:
        request = method(project=self.settings.project, **arguments)
        return dict(request.execute(num_retries=ATTEMPTS - 1))

    def _collection(self, name: str) -> Any:
        if self._client is None or self._endpoint != self.settings.endpoint:
            self._endpoint, self._collections = self.settings.endpoint, {}
            credentials, _ = google.auth.default(scopes=[SCOPE])
            self._client = discovery.build(
                "compute",
                "v1",
                http=AuthorizedHttp(credentials, httplib2.Http(timeout=API_TIMEOUT_S)),
                client_options={"api_endpoint": self._endpoint} if self._endpoint else None,
                cache_discovery=False,
            )
        if name not in self._collections:
            self._collections[name] = getattr(self._client, name)()
        return self._collections[name]

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except HttpError as error:
            raise ProviderError(f"HTTP status {error.status_code}: {error.reason}") from None
        except (Error, GoogleAuthError, httplib2.HttpLib2Error, OSError) as error:
            self._client = None  # A new client looks for credentials again.
            raise ProviderError(str(error)) from None


def _is_done(operation: Resource) -> bool:
    """Return whether an operation has succeeded. Raises ProviderError if it has failed."""
    if errors := operation.get("error", {}).get("errors"):
        raise ProviderError("; ".join(error.get("message", error["code"]) for error in errors))
    return operation.get("status") == "DONE"
