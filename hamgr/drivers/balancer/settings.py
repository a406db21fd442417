"""The configuration keys of the load balancer drivers."""

from enum import StrEnum
from ipaddress import ip_address
from typing import Annotated

from msgspec import Meta, Struct, field

from hamgr.model.types import MILLISECOND, SECOND, Duration, NodeName
from hamgr.options.constraints import (
    ABSOLUTE_PATH,
    PORT,
    OneOf,
    Range,
)
from hamgr.options.values import TimeSpan


class Algorithm(StrEnum):
    """How a balancer chooses the backend for a request or connection."""

    ROUND_ROBIN = "round-robin"
    LEAST_CONNECTIONS = "least-connections"
    IP_HASH = "ip-hash"
    LEAST_RESPONSE_TIME = "least-response-time"


class BackendRole(StrEnum):
    """The nodes of a group that receive traffic."""

    INSTANCES = "instances"
    PRIMARY = "primary"
    REPLICAS = "replicas"


class Backends(Struct, frozen=True, kw_only=True):
    """The servers that receive traffic: the nodes of a `group`, or fixed `addresses`."""

    group: str = ""
    """Name of the group whose nodes are the backends."""
    role: str = ""
    """`"instances"` (the default for a clone group) selects the nodes on which the group is up.
    `"primary"` (the default otherwise) selects its holder, and `"replicas"` its working
    replicas."""
    port: int = 0
    """TCP port of the service on each node of `group`."""
    ring: int = 1
    """Number of the ring whose node addresses receive the traffic."""
    max_lag_bytes: int | None = None
    """For `"replicas"`: a replica leaves the pool when it lags by more than this, and returns at
    half of it."""
    addresses: tuple[str, ...] = ()
    """Fixed backends as `"ADDRESS:PORT"`, instead of `group`."""


class HealthCheck(Struct, frozen=True, kw_only=True):
    """The check by which a proxy notices a backend that fails while its node is alive."""

    path: str = ""
    """Path that must answer `GET` with a status from 200 to 399. If unset, the backend only has to
    accept a connection. `least-response-time` measures the time of this request."""
    host: str = ""
    """The header `Host` of that request, for an application that answers only to its own name."""
    interval: Annotated[TimeSpan, Range(TimeSpan(100 * MILLISECOND))] = TimeSpan(SECOND)
    """Time between two checks."""
    timeout: Annotated[TimeSpan, Range(TimeSpan(100 * MILLISECOND))] = TimeSpan(2 * SECOND)
    """Maximum duration of a check."""
    rise: Annotated[int, Range(1, 1000)] = 2
    """Number of consecutive successful checks after which a failed backend is used again."""
    fall: Annotated[int, Range(1, 1000)] = 3
    """Number of consecutive failed checks after which a backend is not used."""


class PathRoute(Struct, frozen=True, kw_only=True):
    """An entry of HAProxy's `routes`."""

    path: Annotated[str, Meta(examples=['"/websocket"'])]
    """The route applies to this path and to those below it. The longest path wins."""
    port: Annotated[int, Meta(examples=["8072"]), PORT]
    """The port of the backends that gets these requests. It has no health check of its own."""


class BalancerSettings(Struct, frozen=True, kw_only=True):
    """The keys that all load balancer drivers have."""

    backends: Backends
    """The servers that receive traffic. See [Backends](#backends)."""
    protocol: Annotated[str, OneOf("http", "tcp")] = "http"
    """`"http"` balances each request, and `"tcp"` each connection. Cannot be changed for an
    existing service."""
    algorithm: str = ""
    """`"round-robin"`, `"least-connections"`, `"ip-hash"` or `"least-response-time"`. If unset, a
    generated configuration uses round robin, and any other balancer keeps its own setting."""
    drain_timeout: TimeSpan | None = None
    """Time that the open connections of a leaving backend get to finish. The default is 10 s for
    HTTP, and 1 s for TCP, whose pooled connections never finish. A [local
    proxy](drivers/balancers.md#a-local-proxy-to-the-primary) waits 5 s before a planned move."""

    @property
    def drain_time(self) -> Duration:
        """`drain_timeout` or its default, in nanoseconds."""
        if self.drain_timeout is not None:
            return int(self.drain_timeout)
        return 10 * SECOND if self.is_http else SECOND

    @property
    def is_http(self) -> bool:
        """Whether the balancer interprets HTTP."""
        return self.protocol == "http"

    @property
    def has_weights(self) -> bool:
        """Whether hamgr derives weights from the response times."""
        return self.algorithm == Algorithm.LEAST_RESPONSE_TIME


class ProxySettings(BalancerSettings, frozen=True, kw_only=True):
    """The keys that HAProxy and NGINX share."""

    listen: Annotated[str, Meta(examples=['"0.0.0.0:80"'])] = ""
    """Address and port for clients, such as `"0.0.0.0:80"` or `"[::]:80"`. hamgr then generates the
    whole configuration and runs the proxy."""
    cert_file: Annotated[str, ABSOLUTE_PATH] = ""
    """Certificate chain (PEM) that turns on TLS for `listen`. A renewed file is loaded
    automatically."""
    key_file: Annotated[str, ABSOLUTE_PATH] = ""
    """Private key of `cert_file`, unless that file contains it."""
    redirect_port: int = 0
    """A further port, usually 80, on which plain HTTP is redirected to HTTPS. Needs `cert_file`."""
    sticky_sessions: bool = False
    """Whether a cookie keeps each browser on one backend for as long as that backend is up."""
    retry_requests: bool = True
    """Whether a [safe request](drivers/balancers.md#web-applications) goes to another backend if
    the first one closes the connection without a response. NGINX cannot turn this off."""
    access_log: bool = False
    """Whether each request or TCP connection is logged to the journal. HAProxy logs HTTP
    requests to `/var/log/hamgr` instead."""
    vip_drain_timeout: TimeSpan | None = None
    """Time that running requests get before a [planned move of the proxy's
    VIP](drivers/balancers.md#moving-the-vip), while new connections wait. The default is 2 s for
    HTTP. For TCP it is `"0s"`, which moves the VIP at once."""
    health_check: HealthCheck = HealthCheck()
    """See [Backend health check](#backend-health-check)."""
    idle_timeout: TimeSpan | None = None
    """Time after which a silent connection is closed. The default is 1 minute for HTTP, and 1 hour
    for TCP. Between two HTTP requests, HAProxy waits 10 s."""
    max_connections: Annotated[int, Range(100)] = 4000
    """Maximum number of client connections. For NGINX, it applies to each worker process."""
    directives: tuple[str, ...] = ()
    """Further lines for the generated `listen` section of HAProxy or `server` block of NGINX."""
    limits: dict[str, int] = {}
    """[Limits of the server's unit](systemd-units.md#limits), such as `open_files`. They apply when
    the server starts."""
    user: str = ""
    """The user of the proxy's worker processes. The default is `haproxy` or `www-data`."""

    @property
    def is_https(self) -> bool:
        """Whether `listen` serves HTTP over TLS."""
        return self.is_http and bool(self.cert_file)

    @property
    def vip_drain_time(self) -> Duration:
        """`vip_drain_timeout` or its default, in nanoseconds."""
        if self.vip_drain_timeout is not None:
            return int(self.vip_drain_timeout)
        return 2 * SECOND if self.is_http else 0

    @property
    def ports(self) -> tuple[int, ...]:
        """The ports of a generated configuration. Raises ValueError if `listen` is not valid."""
        return tuple(filter(None, (parse_endpoint(self.listen)[1], self.redirect_port)))

    @property
    def redirect_listen(self) -> str:
        """The address of `listen` with `redirect_port`, or "" if that is not set."""
        return (
            f"{self.listen.rpartition(':')[0]}:{self.redirect_port}" if self.redirect_port else ""
        )

    @property
    def idle_time(self) -> Duration:
        """`idle_timeout` or its default, in nanoseconds."""
        return int(self.idle_timeout or (60 if self.is_http else 3600) * SECOND)


class HaproxySettings(ProxySettings, frozen=True, kw_only=True):
    """Keys of a service with `driver = "haproxy"`."""

    routes: tuple[PathRoute, ...] = ()
    """Paths that go to another port of the same backends, such as
    `[{ path = "/websocket", port = 8072 }]`."""
    response_timeout: TimeSpan | None = None
    """Time for which a backend may be silent during a request, which then fails with status 504.
    The default is `idle_timeout`."""
    max_requests: Annotated[int, Range(0)] = 0
    """How many requests each backend works on at once. Further ones wait in a
    [queue](../how-to/overload.md), except those of `routes`. 0 means no limit. With a limit,
    `directives` apply to the clients' side, and not to the backends, and the nodes need `nginx`,
    which buffers slow transfers."""
    queue_timeout: TimeSpan | None = None
    """Time for which a request waits at a limit before it gets status 503. The default is four
    fifths of `response_timeout`, and at most 4 minutes."""
    queue_port: Annotated[int, Range(0, 65535)] = 0
    """A private port through which the proxies of a clone share one queue. Without it, each proxy
    applies `max_requests` by itself."""
    peer_cert_file: Annotated[str, ABSOLUTE_PATH] = ""
    """This node's key and certificate (PEM). With it, `queue_port` uses TLS, and the backends on
    other nodes must accept TLS at their port plus 10000. A renewed file is loaded automatically."""
    peer_ca_file: Annotated[str, ABSOLUTE_PATH] = ""
    """The CA that has issued `peer_cert_file` on each node, and no other certificate."""
    trusted_proxies: tuple[str, ...] = ()
    """Addresses or subnets of load balancers in front. For their requests, the client is the last
    address in `X-Forwarded-For`."""
    http2: bool = False
    """Whether a listener with `cert_file` offers HTTP/2. A planned move can then fail a `POST`."""
    acme_thumbprint_file: Annotated[str, ABSOLUTE_PATH] = ""
    """A file with the thumbprint of an ACME account. While it exists, `redirect_port` answers that
    account's HTTP challenges."""
    measure_requests: bool = False
    """Whether hamgr measures HTTP requests even without `access_log`."""
    socket: Annotated[str, Meta(examples=['"/run/haproxy/admin.sock"']), ABSOLUTE_PATH] = ""
    """Instead of `listen`: the runtime API socket of your own HAProxy, with `level admin`."""
    backend: str = ""
    """Name of the `backend` or `listen` section in your own HAProxy configuration (see `socket`).
    hamgr enables and disables the servers of that section. The default is the service's name."""

    @property
    def response_time(self) -> Duration:
        """`response_timeout` or its default, in nanoseconds."""
        return int(self.response_timeout or self.idle_time)

    @property
    def queue_time(self) -> Duration:
        """`queue_timeout` or its default, in nanoseconds."""
        # Browsers give up after 5 minutes. With a longer queue, each request of a lasting overload
        # would reach a server just as its user leaves, and none would succeed.
        return int(self.queue_timeout or min(self.response_time, 300 * SECOND) * 4 // 5)

    @property
    def trusted_condition(self) -> str:
        """HAProxy's condition for a connection from one of `trusted_proxies`."""
        return f"{{ src {' '.join(self.trusted_proxies)} }}"

    @property
    def records_requests(self) -> bool:
        """Whether the proxy sends a record of each request to its worker."""
        return bool(self.listen) and self.is_http and (self.access_log or self.measure_requests)

    @property
    def logs_connections(self) -> bool:
        """Whether the journal gets a line for each TCP connection."""
        return self.access_log and not self.is_http

    @property
    def is_local_proxy(self) -> bool:
        """Whether it passes the TCP connections of its own node to a group's primary."""
        is_loopback = self.listen.startswith(("127.", "[::1]:"))
        has_primary = bool(self.backends.group) and self.backends.role in ("", BackendRole.PRIMARY)
        return is_loopback and has_primary and not self.is_http


class NginxSettings(ProxySettings, frozen=True, kw_only=True):
    """Keys of a service with `driver = "nginx"`."""

    upstream_file: Annotated[
        str, Meta(examples=['"/etc/nginx/conf.d/app.conf"']), ABSOLUTE_PATH
    ] = ""
    """Instead of `listen`: a file that your own NGINX includes. hamgr writes an `upstream` block
    with the service's name to it."""
    config_file: Annotated[str, ABSOLUTE_PATH] = "/etc/nginx/nginx.conf"
    """Main configuration file of your own NGINX (see `upstream_file`). hamgr tests it with
    `nginx -t` before each reload."""
    pid_file: Annotated[str, ABSOLUTE_PATH] = "/run/nginx.pid"
    """PID file of your own NGINX (see `upstream_file`). hamgr signals that process to reload."""


class AwsSettings(BalancerSettings, frozen=True, kw_only=True):
    """Keys of a service with `driver = "aws-elb"`."""

    target_group: Annotated[str, Meta(examples=['"arn:aws:elasticloadbalancing:..."'])]
    """ARN of the target group. Cannot be changed for an existing service."""
    instances: dict[NodeName, str] = field(default_factory=dict)
    """The EC2 instance ID of each node, if the target type is `instance` instead of `ip`."""
    endpoint: str = ""
    """URL of the API, if it is not the region's public one."""


class GcpSettings(BalancerSettings, frozen=True, kw_only=True):
    """Keys of a service with `driver = "gcp-lb"`."""

    project: Annotated[str, Meta(examples=['"my-project"'])]
    """ID of the project."""
    backend_service: Annotated[str, Meta(examples=['"app"'])]
    """Name of the backend service."""
    region: str = ""
    """Region of the backend service. Leave it unset for a global one."""
    endpoint_group: Annotated[str, Meta(examples=['"app"'])]
    """Name of the network endpoint groups (type `GCE_VM_IP_PORT`), one in each zone of `instances`.
    Cannot be changed for an existing service."""
    instances: dict[str, str] = field(default_factory=dict)
    """`"ZONE/INSTANCE"` for each node of the backend group, or for each fixed address."""
    endpoint: str = ""
    """URL of the Compute Engine API, if it is not the public one."""


def parse_endpoint(text: str) -> tuple[str, int]:
    """Return the IP address and port of "ADDRESS:PORT". Raises ValueError with a remedy."""
    host, _, port = text.rpartition(":")
    try:
        address = ip_address(host.removeprefix("[").removesuffix("]"))
        if 0 < int(port) < 65536 and format_endpoint(str(address), int(port)) == text:
            return str(address), int(port)
    except ValueError:
        pass
    raise ValueError(
        f'"{text}" is not an IP address with a port; write "10.0.0.1:80" or "[2001:db8::1]:80"'
    )


def format_endpoint(host: str, port: int) -> str:
    """Return "ADDRESS:PORT", with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
