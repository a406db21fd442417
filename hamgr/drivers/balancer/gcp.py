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
from hamgr.drivers.balancer.messages import BalancerSetup
from hamgr.drivers.balancer.pool import Backend, Pool
from hamgr.drivers.balancer.provider import BackendHealth, BackendTraffic, ProviderError
from hamgr.drivers.balancer.settings import Algorithm, GcpSettings
from hamgr.model.types import SECOND

SCOPE = "https://www.googleapis.com/auth/compute"
OPERATION_TIMEOUT_S = 60.0
_POLICIES: dict[str, dict[str, str]] = {
    Algorithm.ROUND_ROBIN: {"localityLbPolicy": "ROUND_ROBIN", "sessionAffinity": "NONE"},
    Algorithm.LEAST_CONNECTIONS: {"localityLbPolicy": "LEAST_REQUEST", "sessionAffinity": "NONE"},
    Algorithm.IP_HASH: {"localityLbPolicy": "MAGLEV", "sessionAffinity": "CLIENT_IP"},
}
_HEALTH = {"HEALTHY": BackendHealth.UP, "UNHEALTHY": BackendHealth.DOWN}

Resource = dict[str, Any]
Endpoint = tuple[str, int]


class Gcp(Cloud[GcpSettings]):
    """Attaches the active backends and detaches the other candidates."""

    settings_type = GcpSettings

    def __init__(self, setup: BalancerSetup) -> None:
        super().__init__(setup)
        self._client: Any = None
        self._endpoint = ""
        self._collections: dict[str, Any] = {}
        self._zones: set[str] = set()
        """All zones seen so far. The last node of a zone may have left the configuration."""
        self._operations: dict[Endpoint, tuple[str, Resource]] = {}
        """The zone and the operation of each endpoint that is being attached or detached."""

    def apply(self, pool: Pool) -> dict[str, BackendTraffic]:
        """Begin the changes that the pool needs. Other endpoints are left alone.

        A detachment lasts until the endpoint is drained, so operations are not awaited. The first
        error is raised at the end, because the failure of one zone must not block the others.
        """
        zones = {name: place.partition("/")[0] for name, place in self.settings.instances.items()}
        self._zones |= {*zones.values()}
        needed = {zones[each.name] for each in pool if each.is_active}
        errors: list[ProviderError] = []
        attached: dict[Endpoint, Resource] = {}
        for zone in sorted(self._zones, key=lambda each: (each not in needed, each)):
            with self._collecting(errors):
                self._collect_operations(zone)
                entries = self._list(zone)
                attached |= entries
                for backend in sorted(pool, key=lambda each: not each.is_active):
                    key = (backend.host, backend.port)
                    is_missing = key not in attached and zones.get(backend.name) == zone
                    differs = is_missing if backend.is_active else key in entries
                    if differs and key not in self._operations:
                        with self._collecting(errors):
                            operation = self._begin_change(backend, zone, entries.get(key, {}))
                            self._operations[key] = (zone, operation)
        if errors:
            raise errors[0]
        return {
            each.name: BackendTraffic(
                health=self._health(attached.get(key, {})),
                connections=None if key in attached or key in self._operations else 0,
            )
            for each in pool
            for key in [(each.host, each.port)]
        }

    def _begin_change(self, backend: Backend, zone: str, entry: Resource) -> Resource:
        groups = self._collection("networkEndpointGroups")
        if entry:
            method = groups.detachNetworkEndpoints
            endpoint = entry["networkEndpoint"]
        else:
            instance = self.settings.instances[backend.name].partition("/")[2]
            method = groups.attachNetworkEndpoints
            endpoint = {"instance": instance, "ipAddress": backend.host, "port": backend.port}
        body = {"networkEndpoints": [endpoint]}
        name = self.settings.endpoint_group
        return self._call(method, zone=zone, networkEndpointGroup=name, body=body)

    def _collect_operations(self, zone: str) -> None:
        pending = {key: each for key, (place, each) in self._operations.items() if place == zone}
        for key, operation in pending.items():
            del self._operations[key]  # An operation that cannot be read is forgotten.
            get = self._collection("zoneOperations").get
            current = self._call(get, zone=zone, operation=operation["name"])
            if not _is_done(current):
                self._operations[key] = (zone, current)

    def _list(self, zone: str) -> dict[Endpoint, Resource]:
        entries = {}
        token = None
        while True:
            page = self._call(
                self._collection("networkEndpointGroups").listNetworkEndpoints,
                zone=zone,
                networkEndpointGroup=self.settings.endpoint_group,
                body={"healthStatus": "SHOW"},
                pageToken=token,
            )
            for entry in page.get("items", ()):
                endpoint = entry["networkEndpoint"]
                entries[endpoint.get("ipAddress"), endpoint.get("port")] = entry
            if not (token := page.get("nextPageToken")):
                return entries

    def _health(self, entry: Resource) -> BackendHealth:
        for health in entry.get("healths", ()):
            link = health.get("backendService", {}).get("backendService", "")
            if link.rpartition("/")[2] == self.settings.backend_service:
                return _HEALTH.get(health.get("healthState"), BackendHealth.STARTING)
        return BackendHealth.STARTING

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
            self._endpoint = self.settings.endpoint
            self._collections = {}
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
    def _collecting(self, errors: list[ProviderError]) -> Iterator[None]:
        """Append an error of the block to `errors` instead of raising it."""
        try:
            with self._errors():
                yield
        except ProviderError as error:
            errors.append(error)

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
