"""The HTTP health check by which the procedures decide whether an application's server works."""

import http.client

from hamgr.config.apps.application import Application, bracketed
from hamgr.config.apps.profile import MAIN_SERVER
from hamgr.drivers.checks.probes import ProbeError, probe_http
from hamgr.drivers.checks.settings import Probe
from hamgr.model.types import NodeName


def check_health(app: Application, origin: str) -> str:
    """Send the profile's health request to "SCHEME://ADDRESS:PORT". Return its error, or ""."""
    health = app.profile.health
    request = Probe(
        kind="http",
        target=origin + app.render(health.path),
        timeout_s=30,
        status=health.status,
        body=health.body,
        host=app.url.removeprefix("https://"),
        verify=False,
        headers={"X-Forwarded-Proto": "https"},  # Prevents a redirect to HTTPS.
    )
    try:
        probe_http(request)
    except (ProbeError, OSError, http.client.HTTPException) as error:
        return str(error) or repr(error)
    return ""


def check_server(app: Application, node: NodeName) -> str:
    """Send the health request to a node's main server, not its proxy. Return the error, or ""."""
    address = bracketed(str(app.nodes[node][0]))
    error = check_health(app, f"http://{address}:{app.ports[MAIN_SERVER]}")
    return f"{node} fails the health check: {error}" if error else ""
