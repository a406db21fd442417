"""The configuration of health checks, and the messages of their worker process.

`hamgr.config` imports this module, so it must stay cheap to import (no asyncio).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct

from hamgr.model.probes import Expectations, ProbeReply, Target
from hamgr.model.spec import MANDATORY
from hamgr.model.types import MILLISECOND, SECOND, Duration, Epoch, GroupName, NodeName
from hamgr.options.constraints import (
    ABSOLUTE_PATH,
    POSITIVE,
    Range,
)
from hamgr.options.values import Command, LinkName, LongTimeSpan, TimeSpan

KINDS = ("tcp", "http", "command", "ping", "arp", "query")
"""The keys that select the kind of a check. A check has exactly one of them."""
QUERY_DRIVERS = ("postgresql", "mariadb", "mysql")
SECRET_PLACE = "{secret}"
BODY_BYTES_MAX = 64 * 1024
BATCH_TIMEOUT_S = 1.6
SERVER_TIMEOUT_S = 4.0

CheckedService = tuple[GroupName, str]
"""The names of a service's group and of the service."""
TlsFiles = tuple[str | None, str | None, str | None]
"""`ca_file`, `cert_file` and `key_file` of [zookeeper]."""


class Check(Struct, frozen=True, kw_only=True):
    """One health check. Set exactly one of `tcp`, `http`, `command`, `ping`, `arp` and `query`. A
    check runs only where a group or service names it. See
    [Add health checks](../how-to/health-checks.md).
    """

    tcp: Annotated[str, Meta(examples=['"127.0.0.1:5432"'])] = ""
    """Host and port that must accept a TCP connection: `"127.0.0.1:5432"` or `"[::1]:5432"`."""
    http: str = ""
    """URL to request with GET, beginning with `http://` or `https://`. Redirects are not followed,
    and no proxy is used."""
    command: Command | None = None
    """Command that must exit with status 0."""
    ping: str = ""
    """IP address that must answer an ICMP echo request."""
    arp: str = ""
    """IP address that must answer an ARP request or, for IPv6, a neighbor solicitation. Requires
    `interface`. The node needs no IPv4 address in that subnet."""
    query: Annotated[str, Meta(examples=['"SELECT max(finished) FROM task"'])] = ""
    """Query whose result shows when a scheduler last ran: a timestamp, which is UTC if it has no
    time zone, or seconds since 1970. It needs the next five keys."""
    max_age: LongTimeSpan = LongTimeSpan(0)
    """Age at which the result of `query` fails. A scheduler also gets this time after its start,
    and after the database has returned."""
    database_group: str = ""
    """The group on whose PostgreSQL, MariaDB or MySQL primary `query` runs, read-only."""
    database: str = ""
    """The database for `query`."""
    user: str = ""
    """The role or account for `query`."""
    password_file: Annotated[str, ABSOLUTE_PATH] = ""
    """File with the password of `user`, which only root can read."""
    interface: LinkName = LinkName()
    """Interface on which `ping` and `arp` send their requests: a name, or a table with the name on
    each node."""
    status: tuple[int, ...] = ()
    """Accepted HTTP status codes. The default is 200 to 299."""
    body: str = ""
    """Regular expression (Python syntax) that must occur in the first 64 KiB of the HTTP body."""
    host: str = ""
    """Name for the HTTP `Host` header and for TLS, if it differs from the host in the URL."""
    headers: dict[str, str] = {}
    """Further headers of the HTTP request, such as `{ X-Forwarded-Proto = "https" }`."""
    secret_file: Annotated[str, ABSOLUTE_PATH] = ""
    """File with a credential for `http`, which only root can read. Its line replaces `{secret}` in
    the URL, or else is the `Authorization` header, as in `Bearer TOKEN`."""
    ca_file: Annotated[str, ABSOLUTE_PATH] = ""
    """Path of the CA certificates (PEM) for HTTPS. The default is the system's certificates. A
    `query` verifies its server only with this key."""
    verify: bool = True
    """Verify the HTTPS server's certificate and name."""
    interval: Annotated[TimeSpan, Range(TimeSpan(100 * MILLISECOND))] = TimeSpan(2 * SECOND)
    """Time between the beginnings of two samples. Samples never overlap."""
    timeout: Annotated[TimeSpan, POSITIVE] = TimeSpan(2 * SECOND)
    """Maximum duration of a sample. A sample that takes longer has failed."""
    busy_timeout: TimeSpan = TimeSpan(0)
    """For a service's `http` check that waits for the same workers as the users: the duration of
    their longest request. A sample may take this long in addition to `timeout`. After that, the
    server counts as hung without further samples."""
    rise: Annotated[int, Range(1, 1000)] = 2
    """Number of consecutive successful samples after which a failed check passes again."""
    fall: Annotated[int, Range(1, 1000)] = 3
    """Number of consecutive failed samples after which the check has failed."""
    weight: Annotated[int, Range(1 - MANDATORY, MANDATORY - 1)] = 0
    """For `track_checks`: change the node's score instead of excluding the node. A positive weight
    is added while the check passes, and a negative weight while it does not."""

    @property
    def kind(self) -> str:
        """The first of KINDS that is set, or "" if none is."""
        return next((kind for kind in KINDS if getattr(self, kind)), "")

    @property
    def limit_s(self) -> float:
        """The longest duration of a sample, in seconds."""
        return (self.timeout + self.busy_timeout) / SECOND

    def shows_hang(self, sample: "CheckSample") -> bool:
        """Return whether a sample has waited for longer than busy workers can explain."""
        return bool(self.busy_timeout and sample.error) and (sample.latency_s or 0) >= self.limit_s

    @property
    def period(self) -> Duration:
        """The longest time between the beginnings of two samples."""
        return int(max(self.interval, self.timeout + self.busy_timeout))


def passing_attribute(service: CheckedService) -> str:
    """Return the name of the attribute that a node has while a service's `pool_checks` pass."""
    return f"passing-{'@'.join(service)}"


def broken_attribute(service: CheckedService) -> str:
    """Return the name of the attribute that is "1" while they fail, but pass on another node."""
    return f"broken-{'@'.join(service)}"


def gateway_check(address: str) -> tuple[str, Check]:
    """Return the name and settings of the check that `track_gateway` stands for."""
    second = TimeSpan(SECOND)
    return f"gateway {address}", Check(ping=address, interval=second, timeout=second)


class QueriedDatabase(NamedTuple):
    """Where a `query` runs."""

    driver: str
    port: int
    hosts: Mapping[NodeName, str]
    """The address of the primary while it is on each node."""
    binds_channel: bool = False
    """PostgreSQL must prove that it knows the password before it gets anything (RFC 5802)."""


class PrimaryRun(NamedTuple):
    """One run of a group's primary. A later one compares greater."""

    epoch: Epoch
    restart_ordered: int
    node: NodeName


@dataclass(frozen=True, kw_only=True)
class ChecksConfig:
    """The checks of a configuration."""

    checks: Mapping[str, Check] = field(default_factory=dict)
    """All checks by name, including those of gateways."""
    tracked: Mapping[NodeName, tuple[str, ...]] = field(default_factory=dict)
    """The checks that each node runs for its groups."""
    reported: Mapping[GroupName, tuple[str, ...]] = field(default_factory=dict)
    """The `status_checks` of each group."""
    databases: Mapping[GroupName, QueriedDatabase] = field(default_factory=dict)


class Probe(Struct, frozen=True, kw_only=True, tag=True):
    """The request for one sample of a network check. The fields are those of `Check`."""

    kind: str
    target: str
    timeout_s: float
    interface: str = ""
    status: tuple[int, ...] = ()
    body: str = ""
    host: str = ""
    secret_file: str = ""
    ca_file: str = ""
    verify: bool = True
    headers: dict[str, str] = {}


class QueryProbe(Struct, frozen=True, kw_only=True, tag=True):
    """The request for one sample of a `query`. The other fields are those of `Check`."""

    driver: str
    host: str
    port: int
    query: str
    database: str
    user: str
    password_file: str
    ca_file: str
    max_age_s: float
    timeout_s: float
    binds_channel: bool = False


class CheckSample(Struct, frozen=True):
    """The result of running a check once."""

    error: str
    """Empty if the sample succeeded."""
    latency_s: float | None = None
    """None if hamgr could not take the sample, so that it says nothing about the target."""
    is_overdue: bool = False
    """A `query` has run, and its result is too old."""
    is_busy: bool = False
    """The sample timed out, or a proxy refused it from its queue."""


class ProbePlan(Struct, frozen=True, kw_only=True):
    """The probes of a configuration, and what is needed to send them."""

    expected: Expectations
    nodes: dict[GroupName, tuple[NodeName, ...]]
    voters: tuple[NodeName, ...]
    rings: dict[NodeName, tuple[str, ...]]
    checks: dict[str, Check]
    zookeeper_tls: TlsFiles
    move_after_s: float
    checks_membership: bool = False
    """`hamgr node` has changed the ensemble, so a server may follow it without a vote."""


class Question(Struct, frozen=True):
    """One probe of a batch."""

    target: Target
    interface: str
    """The local interface on the VIP's network, or ""."""
    expects_answer: bool = True
    """Whether the batch waits for the answer."""


class ProbeBatch(Struct, frozen=True, tag="Sweep"):
    """The request to probe VIPs and ports. The result has an `ProbeAnswer` for each question."""

    questions: tuple[Question, ...]
    node: NodeName
    rings: dict[NodeName, tuple[str, ...]]
    """The nodes' addresses, by which the hosts that reply are identified."""


class ServerQuery(Struct, frozen=True, tag=True):
    """The request to ask a ZooKeeper server for its mode. The result has one `ProbeAnswer`."""

    target: Target
    tls: TlsFiles
    has_peers: bool
    checks_membership: bool = False


class ProbeAnswer(Struct, kw_only=True):
    """One sample of a probe. The fields are those of `ProbeStatus`."""

    error: str = ""
    is_skipped: bool = False
    is_busy: bool = False
    replies: tuple[ProbeReply, ...] = ()
    source: str = ""
    """This node's address in the target's subnet, or ""."""
    pending_after: str = ""
    """The last transaction of a ZooKeeper server that has outstanding requests, or ""."""

    @property
    def has_failed(self) -> bool:
        """Whether the probe was sent, and did not get the required answer."""
        return bool(self.error) and not self.is_skipped
