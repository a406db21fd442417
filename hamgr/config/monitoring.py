"""The tables that connect hamgr to monitoring systems, and their validation."""

from typing import Annotated
from urllib.parse import urlsplit

from msgspec import Meta, Struct, field

from hamgr.config.web import parse_listener
from hamgr.model.types import SECOND, GroupName
from hamgr.options.constraints import (
    AT_AGENT_START,
)
from hamgr.options.issues import Issues
from hamgr.options.values import Command, TimeSpan


class ProbeSettings(Struct, frozen=True, kw_only=True):
    """The [probes](status.md#probes) by which the nodes verify VIPs, ports and ZooKeeper."""

    disable: tuple[str, ...] = ()
    """Probes that a firewall forbids: a kind (`"arp"`, `"ping"`, `"port"` or `"zookeeper"`), or one
    probe, such as `"port 10.0.0.100:5432"`. `hamgr status` lists them as not verified."""
    move_after: TimeSpan = TimeSpan(10 * SECOND)
    """A group moves if, for this long, two nodes reach each other but not its VIP. At least 5 s.
    With `"0s"`, the failure is only reported."""


class AlertSettings(Struct, frozen=True, kw_only=True):
    """The [alerts](../how-to/alerts.md) that `hamgr web` sends about failovers and problems."""

    urls_file: Annotated[str, Meta(examples=['"/etc/hamgr/web/alerts"'])] = ""
    """File with one Apprise URL per line, for webhooks, mail and chat services. Put it in
    `/etc/hamgr/web`, from where systemd passes it to the unprivileged process."""
    command: Command | None = None
    """Run for each notice, with the notice as JSON on standard input. It is repeated until it
    exits with status 0."""
    delay: TimeSpan = TimeSpan(10 * SECOND)
    """How long a problem must last before its alert, and be absent before its recovery notice.
    Failovers are reported without this delay."""


class ConsulSettings(Struct, frozen=True, kw_only=True):
    """The registration of groups as [Consul services](../how-to/monitoring.md#consul)."""

    url: Annotated[str, Meta(examples=['"http://127.0.0.1:8500"'])] = ""
    """HTTP API of the Consul agent on each node. Setting it turns the registration on."""
    token_file: Annotated[str, Meta(examples=['"/etc/hamgr/web/consul.token"'])] = ""
    """File in `/etc/hamgr/web` with an ACL token that has `service:write` for the groups."""
    ca_file: Annotated[str, Meta(examples=['"/etc/hamgr/web/consul-ca.pem"'])] = ""
    """CA certificate for an `https` URL. By default, the system's CAs are trusted."""
    ports: dict[GroupName, int] = field(default_factory=dict)
    """The port to publish for each group, such as `{ crm = 5432 }`."""
    ttl: TimeSpan = TimeSpan(5 * SECOND)
    """Consul marks a service as critical if hamgr does not confirm it for this long."""


class DatadogSettings(Struct, frozen=True, kw_only=True):
    """The metrics, events and service checks for [Datadog](../how-to/monitoring.md#datadog)."""

    address: Annotated[str, Meta(examples=['"127.0.0.1:8125"'])] = ""
    """IP address and UDP port of DogStatsD, or the path of its Unix socket. Setting it turns the
    integration on."""
    tags: tuple[str, ...] = ()
    """Tags to add to everything, such as `"env:production"`."""


class LogSettings(Struct, frozen=True, kw_only=True):
    """A copy of the log for [Elasticsearch or OpenSearch](../how-to/monitoring.md#logs)."""

    ecs_address: Annotated[str, Meta(examples=['"127.0.0.1:7413"']), AT_AGENT_START] = ""
    """IP address and UDP port of a log shipper. Each log message is also sent there, as JSON in
    the Elastic Common Schema. A change takes effect when the agent restarts."""


def check_consul(consul: ConsulSettings, groups: set[GroupName], issues: Issues) -> None:
    """Check the [consul] table."""
    if consul.url and not _is_http_url(consul.url):
        issues.error(
            ("consul", "url"),
            'write a URL without a user or password, such as "http://127.0.0.1:8500"',
        )
    for group, port in consul.ports.items():
        if group not in groups:
            issues.error(("consul", "ports", group), "no group has this name; remove the entry")
        elif not 0 < port < 65536:
            issues.error(("consul", "ports", group), "write a port from 1 to 65535")
    if consul.ttl < 3 * SECOND:
        issues.error(("consul", "ttl"), "write at least 3s; hamgr confirms once a second")


def check_addresses(datadog: DatadogSettings, log: LogSettings, issues: Issues) -> None:
    """Check the addresses in the [datadog] and [log] tables."""
    addresses = {
        ("datadog", "address"): "" if datadog.address.startswith("/") else datadog.address,
        ("log", "ecs_address"): log.ecs_address,
    }
    for key, address in addresses.items():
        try:
            if address:
                parse_listener(address)
        except ValueError:
            issues.error(
                key,
                f'"{address}" is not an IP address with a port; write "127.0.0.1:PORT" or '
                '"[::1]:PORT"',
            )


def _is_http_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        has_host = bool(url.hostname) and url.port != 0
    except ValueError:
        return False
    return url.scheme in ("http", "https") and has_host and url.username is None
