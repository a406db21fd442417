"""The [web] table, which configures `hamgr web`, and its validation."""

from ipaddress import ip_address
from pathlib import Path
from typing import Annotated

from msgspec import Meta, Struct

from hamgr.options.constraints import (
    Range,
)
from hamgr.options.issues import Issues
from hamgr.options.secrets import WEB_DIRECTORY
from hamgr.options.values import Address

RETENTION_DAYS_MAX = 3660


class WebSettings(Struct, frozen=True, kw_only=True):
    """The dashboard and the HTTP API, which `hamgr-web.service` provides."""

    listen: str = "127.0.0.1:7411"
    """IP address and port of the dashboard and the whole API. Write IPv6 as `"[::1]:7411"`."""
    probe_listen: Annotated[str, Meta(examples=['"0.0.0.0:7412"'])] = ""
    """IP address and port of a second listener for load balancers. It serves only
    the role endpoints and `/metrics`, without TLS."""
    host_names: tuple[str, ...] = ()
    """DNS names under which the dashboard is opened, besides `localhost` and the node names.
    Other names are refused, which prevents DNS rebinding."""
    cert_file: Annotated[str, Meta(examples=['"/etc/hamgr/web/cert.pem"'])] = ""
    """Certificate chain in PEM format, which turns on TLS for `listen`. Put it and its key in
    `/etc/hamgr/web`, from where systemd passes them to the unprivileged process."""
    key_file: Annotated[str, Meta(examples=['"/etc/hamgr/web/key.pem"'])] = ""
    """Private key of `cert_file`."""
    password_file: Annotated[str, Meta(examples=['"/etc/hamgr/web/password"'])] = ""
    """File in `/etc/hamgr/web` with the password for the dashboard, the queries and the metrics on
    `listen`. It is required unless that is a loopback address or `anonymous` is set."""
    anonymous: bool = False
    """Lets anyone who reaches `listen` over the network read without a password."""
    token_file: Annotated[str, Meta(examples=['"/etc/hamgr/web.token"'])] = ""
    """File or systemd credential with the token that permits actions, such as a switchover. Only
    the agent reads it. Without a token, the API is read-only."""
    allow_operations: bool = False
    """Also lets the token stop, start and restart groups, databases and the whole cluster, and
    force a standby."""
    retention_days: Annotated[int, Range(1, RETENTION_DAYS_MAX)] = 90
    """Number of days for which outages and measurements are kept."""


def parse_listener(value: str) -> tuple[Address, int]:
    """Return the address and port of "ADDRESS:PORT". Raises ValueError with a remedy."""
    host, _, port = value.rpartition(":")
    try:
        address = ip_address(host[1:-1] if host.startswith("[") else host)
        if 0 < int(port) < 65536 and (address.version == 6) == host.endswith("]"):
            return address, int(port)
    except ValueError:
        pass
    raise ValueError(
        f'"{value}" is not an IP address with a port; write "127.0.0.1:7411", "0.0.0.0:7411" '
        'or "[::]:7411"'
    )


def check_web(web: WebSettings, issues: Issues) -> None:
    """Check the [web] table."""
    listeners = {}
    for key in ("listen", "probe_listen") if web.probe_listen else ("listen",):
        try:
            listeners[key] = parse_listener(getattr(web, key))
        except ValueError as error:
            issues.error(("web", key), str(error))
    if len({port for _, port in listeners.values()}) < len(listeners):
        issues.error(("web", "probe_listen"), "has the port of listen; choose another one")
    if bool(web.cert_file) != bool(web.key_file):
        missing = "key_file" if web.cert_file else "cert_file"
        issues.error(("web", missing), "is missing; TLS needs both cert_file and key_file")
    is_exposed = "listen" in listeners and not listeners["listen"][0].is_loopback
    for secret in ("token", "password"):
        if getattr(web, f"{secret}_file") and is_exposed and not web.cert_file:
            issues.error(
                ("web", f"{secret}_file"),
                f"the {secret} would cross the network unencrypted; set cert_file and key_file, or "
                "listen on 127.0.0.1 behind a TLS proxy",
            )
    if Path(web.token_file).is_relative_to(WEB_DIRECTORY):
        issues.refuse(
            ("web", "token_file"),
            f"the unprivileged web process can read the token in {WEB_DIRECTORY}; move the file "
            "to /etc/hamgr/web.token",
        )
    if web.password_file and web.anonymous:
        issues.error(("web", "anonymous"), "contradicts password_file; remove one of them")
    if is_exposed and not (web.password_file or web.anonymous):
        issues.refuse(
            ("web", "listen"),
            f"anyone who reaches {web.listen} can read the dashboard and run its queries; set "
            "password_file, or write anonymous = true",
        )
