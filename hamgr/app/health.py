"""The HTTP health check by which the procedures decide whether an application's server works."""

import http.client
import ssl

from hamgr.config.apps.application import Application, bracketed
from hamgr.config.apps.profile import MAIN_SERVER
from hamgr.drivers.checks.probes import ProbeError, probe_http
from hamgr.drivers.checks.settings import Probe
from hamgr.model.types import NodeName


def server_origin(app: Application, node: NodeName) -> str:
    """Return "SCHEME://ADDRESS:PORT" of the application's main web server on `node`.

    With several nodes, the scheme is HTTPS, and a client needs the TLS settings of `peer_context`.
    """
    address = bracketed(str(app.nodes[node][0]))
    scheme = "https" if len(app.nodes) > 1 else "http"
    return f"{scheme}://{address}:{app.port_for_peers(app.ports[MAIN_SERVER])}"


def peer_context(app: Application) -> ssl.SSLContext:
    """Return the TLS settings for a connection to the application's nodes. Raises OSError."""
    context = ssl.create_default_context(cafile=app.peer_ca_file)
    # The host name need not be checked, because only the nodes have certificates from this CA.
    context.check_hostname = False
    context.load_cert_chain(app.peer_cert_file)
    return context


def check_health(app: Application, origin: str, *, is_peer: bool = False) -> str:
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
        probe_http(request, context=peer_context(app) if is_peer else None)
    except (ProbeError, OSError, http.client.HTTPException) as error:
        return str(error) or repr(error)
    return ""


def check_server(app: Application, node: NodeName) -> str:
    """Check the web server on `node` directly, bypassing the proxy. Return the error, or ""."""
    error = check_health(app, server_origin(app, node), is_peer=len(app.nodes) > 1)
    return f"{node} fails the health check: {error}" if error else ""
