"""The tables `[app.NAME]` and `[stored]`. The manual's reference is generated from the first."""

from typing import Annotated, ClassVar

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from hamgr.model.types import SECOND, NodeName
from hamgr.options.backup import DAY, BackupSettings
from hamgr.options.constraints import (
    ABSOLUTE_PATH,
    PORT,
    UNPRIVILEGED_PORT,
    OneOf,
    Pattern,
    Range,
)
from hamgr.options.values import LongTimeSpan, Scalar, TimeSpan

ACME = "acme"
"""The value of `App.certificate` that selects an ACME server."""
POSTGRESQL = "postgresql"
MARIADB = "mariadb"

SESSION_POOLING = "session"
POOLING = OneOf(SESSION_POOLING, "transaction")

# The stages of an installation. In the first, the data is set up and users cannot connect.
INITIALIZING = "initializing"
RUNNING = "running"
REMOVED = "removed"


# The stages in which the installation that is being adopted still serves the users. In the first,
# its database has no replicas yet.
RESTARTING = "restarting"
COPYING = "copying"
TESTING = "testing"
TESTED = "tested"
"""Follows TESTING for a single server, which stops again before the cutover."""
CUTOVER_STAGES = (TESTING, TESTED)
"""The stages at which the old installation may be stopped."""
RETURNING = "returning"
"""Undoes RESTARTING: no group exists, and the old server starts its database with Debian's unit."""

ADOPTING = (RESTARTING, COPYING, *CUTOVER_STAGES, RETURNING)
PORTS = 20
"""The number of ports that belong to one application."""
SQL_NAME = Pattern(r"[a-z_][a-z0-9_]{0,31}", "a name of lowercase letters, digits and _")
PLAIN_PATH = Pattern(r"(/\w[\w.@+-]*)+", "a plain absolute path, without spaces or a final /")


class AppDatabase(Struct, frozen=True, kw_only=True):
    """An application's database. The string `"mariadb"` is short for a table with only
    `product`.
    """

    SHORTHAND: ClassVar[str] = "product"

    product: Annotated[str, OneOf(POSTGRESQL, MARIADB)] = ""
    """The default is the first that the profile supports."""
    name: Annotated[str, SQL_NAME] = ""
    """Name of the database. The default is that of the application."""
    user: Annotated[str, SQL_NAME] = ""
    """The role or account that owns the database. The default is the application's name."""
    port: Annotated[int | None, Meta(examples=["5432"]), UNPRIVILEGED_PORT] = None
    """TCP port of the server. The default is `first_port`."""
    pooling: Annotated[str, POOLING] = ""
    """For PostgreSQL, `"session"` or `"transaction"`. The default is the
    [profile's](profiles.md#database)."""
    reporting_from: Annotated[tuple[str, ...], Meta(examples=['["10.0.5.0/24"]'])] = ()
    """The networks of reporting tools. `hamgr app reporting` sets this key."""


class AppFiles(Struct, frozen=True, kw_only=True):
    """The place of an application's directories."""

    mount: Annotated[str, PLAIN_PATH] = ""
    """Mount point of your own NFS or CephFS, which each node has in `/etc/fstab`. By default, hamgr
    creates a replicated directory at `/srv/hamgr/NAME`."""


class AppAcme(Struct, frozen=True, kw_only=True):
    """How hamgr obtains the certificate of an application with `certificate = "acme"`."""

    email: Annotated[str, Pattern(r"[^\s/@]+@[^\s/@]+", "an email address")] = ""
    """The contact for the account. Required. hamgr accepts the server's terms in its name."""
    server: Annotated[str, Pattern(r"https://[^\s/@]+/\S*", "an https URL")] = (
        "https://acme-v02.api.letsencrypt.org/directory"
    )
    """The server's directory."""
    ca_file: Annotated[str, ABSOLUTE_PATH] = ""
    """The CA certificate by which a private server is verified."""
    dns: str = ""
    """A provider from `lego dnshelp`, which selects the DNS challenge instead of HTTP."""
    environment_file: Annotated[str, ABSOLUTE_PATH] = ""
    """A file with lines `NAME=VALUE` for lego, such as the provider's credentials. `hamgr app
    configure` copies it and `ca_file` to all nodes."""
    resolver: str = ""
    """A DNS server (`HOST:PORT`) that sees the public zone, if the nodes' own does not."""
    check_propagation: bool = True
    """Whether lego waits until the zone's name servers have the record. Turn it off if the nodes
    cannot reach them."""


SECOND_PREFIX = "second_"
"""Begins the keys that locate the second repository."""


class AppBackup(BackupSettings, frozen=True, kw_only=True):
    """The value of `App.backup`."""

    files_interval: Annotated[TimeSpan, Range(TimeSpan(10 * SECOND))] = TimeSpan(300 * SECOND)
    point_retention: LongTimeSpan = LongTimeSpan(90 * DAY)
    second_repository: str = ""
    second_s3_endpoint: str = ""
    second_s3_region: str = "us-east-1"
    second_s3_key_file: Annotated[str, ABSOLUTE_PATH] = ""
    second_s3_secret_file: Annotated[str, ABSOLUTE_PATH] = ""
    second_ca_file: Annotated[str, ABSOLUTE_PATH] = ""

    @property
    def second(self) -> "AppBackup | None":
        """The settings by which the second repository is read, if there is one."""
        keys = (key for key in self.__struct_fields__ if key.startswith(SECOND_PREFIX))
        access = {key.removeprefix(SECOND_PREFIX): getattr(self, key) for key in keys}
        return replace(self, **access, second_repository="") if self.second_repository else None


class App(Struct, frozen=True, kw_only=True):
    """An application, from which hamgr generates groups. `hamgr app install` writes the table. See
    [Protect your application](../how-to/application.md).
    """

    profile: Annotated[str, Meta(examples=['"tryton"'])]
    """Name of a shipped [profile](profiles.md), or the absolute path of your own."""
    nodes: tuple[NodeName, ...] = ()
    """The nodes that run the application. The default is all but the witnesses."""
    address: Annotated[str, Meta(examples=['"10.0.0.100/24"'])] = ""
    """The VIP for users, with its prefix length. Without it, every node serves users at its own
    addresses, as needed for DNS or a cloud's load balancer."""
    all_addresses: bool = False
    """Also serve users at the nodes' own addresses. `hamgr app adopt` sets this key, so that the
    old server's address keeps working."""
    hostname: Annotated[str, Pattern(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?", "a host name")] = ""
    """The name in the users' URL. The default is the IP address in `address`."""
    https_port: Annotated[int, PORT] = 443
    """The port for users."""
    http_port: Annotated[int, Range(0, 65535)] = 80
    """A port that redirects to HTTPS, or 0 for none."""
    certificate: Annotated[str, Pattern(r"acme|/[^\0]*", 'an absolute path or "acme"')] = ""
    """Certificate chain (PEM), which `hamgr app install` and `hamgr app configure` copy to all
    nodes. With `"acme"`, hamgr obtains one. Without the key, it issues one itself."""
    acme: AppAcme = AppAcme()
    """See [Application ACME](#application-acme)."""
    certificate_key: Annotated[str, ABSOLUTE_PATH] = ""
    """Private key of `certificate`, unless that file contains it."""
    trusted_proxies: Annotated[tuple[str, ...], Meta(examples=['["10.0.1.0/24"]'])] = ()
    """Addresses or subnets of load balancers in front, whose `X-Forwarded-For` names the client."""
    response_timeout: Annotated[
        TimeSpan | None, Meta(examples=['"15m"']), Range(TimeSpan(SECOND))
    ] = None
    """Duration of the [longest request](../how-to/overload.md). The default is the profile's."""
    database: AppDatabase = AppDatabase()
    """See [Application database](#application-database)."""
    database_parameters: dict[str, Scalar] = field(default_factory=dict)
    """Parameters of the database server on all nodes. They override those that hamgr has derived
    or adopted."""
    files: AppFiles = AppFiles()
    """See [Application files](#application-files)."""
    backup: dict[str, Scalar] = field(default_factory=dict)
    """[Backs up](../how-to/backups.md) the database, the directories and the configuration. It has
    the keys of a [database's table](#driver-postgresql), and `files_interval` (default `"5m"`).
    The directories are saved twice in that time, so a file that exists for as long is in a backup.
    `second_repository` gets [copies](../how-to/backups.md#keep-a-second-repository); its S3 keys
    and `ca_file` also have the prefix `second_`.
    Change the table with `hamgr app configure`, which copies the named files to all nodes."""
    settings: dict[str, Scalar] = field(default_factory=dict)
    """Values for the `[settings]` of the profile."""
    options: dict[str, Scalar] = field(default_factory=dict)
    """The application's [own options](../how-to/customize.md), such as its mail server."""
    secret_options: tuple[str, ...] = ()
    """Names of the options whose values `hamgr app configure --secret-option` has stored."""
    restrict: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """For the beginning of a path, the only networks that may request it. Others get status 403."""
    apache_directives: tuple[str, ...] = ()
    """Further lines for Apache, if the profile uses it, such as `"php_value memory_limit 512M"`."""
    local_paths: tuple[str, ...] = ()
    """Further paths, with `*`, whose files may differ between nodes and need no backup. Their
    directories stay writable among the application's code."""
    cloud_metadata: bool = False
    """Let the application reach a cloud's metadata service. It then has all rights of the machine's
    role, including those to the backups."""
    allow_unconfined: bool = False
    """Accept a profile that has a `unit` or runs as root. An intruder in the application may then
    control the nodes."""
    allow_shared_system_user: bool = False
    """Accept another application on the same nodes if both use MariaDB, or if both use PostgreSQL
    and one has `--keep-superuser`. An intruder in one may then reach both databases and backups."""
    first_port: Annotated[int, Range(1024, 65536 - PORTS)] = 7500
    """The first of 20 ports for the database, the files and the servers. Only the nodes can reach
    them."""


class StoredAdoption(Struct, frozen=True, kw_only=True):
    """What `hamgr app adopt` has found. It is empty for an application with new data."""

    node: NodeName = ""
    """The node on which the command runs."""
    product: str = ""
    port: int = 0
    cluster: str = ""
    """The name of the PostgreSQL cluster in Debian's layout."""
    database: str = ""
    login: str = ""
    user: str = ""
    """The old installation's role or account, and the one that replaces it."""
    units: tuple[str, ...] = ()
    directories: dict[str, str] = field(default_factory=dict)
    """The old path of each of the profile's directories."""
    max_connections: int = 0
    cache_mib: int = 0
    """The tuning of the old database server, which hamgr does not reduce."""
    parameters: dict[str, Scalar] = field(default_factory=dict)
    """The other settings of that server that all nodes get."""
    uses_sessions: bool = False
    """Whether the old installation was seen to need session pooling."""
    privileges: tuple[str, ...] = ()
    privileged_roles: tuple[str, ...] = ()
    """What gives `login` power over the whole server: privileges such as SUPERUSER, and roles."""
    keeps_privileges: bool = False
    """Whether the operator has chosen that the application keeps both."""
    modules: tuple[str, ...] = ()
    """The modules that the database needs, except those that hamgr distributes."""
    origin: str = ""
    """Where `node` reaches the old web server, as "SCHEME://ADDRESS:PORT"."""


class StoredSize(Struct, frozen=True, kw_only=True):
    """The smallest node, and what `config.sizing` has derived from it. 0 means no value."""

    cores: int = 0
    memory_mib: int = 0
    workers: int = 0
    cache_mib: int = 0
    """The database's `shared_buffers` or `innodb_buffer_pool_size`."""


class StoredChange(Struct, frozen=True, kw_only=True):
    """A run of `hamgr app configure` that has restarted the application. 0 means none."""

    revision: int = 0
    time: int = 0
    """The Unix time on the node that ran the command."""


class StoredRelease(Struct, frozen=True, kw_only=True):
    """The software that one `hamgr app upgrade` has given to the nodes."""

    settings: dict[str, Scalar] = field(default_factory=dict)
    former_settings: dict[str, Scalar] = field(default_factory=dict)
    install: str = ""
    revert: str = ""
    """Shell commands for root."""
    restore_point: int = 0
    """A Unix time between the last work of users and the migration, or 0 without a migration."""


def release_order(number: str) -> str:
    """Return the key by which the numbers of releases are sorted."""
    return number.zfill(20)


class StoredApp(Struct, frozen=True, kw_only=True):
    """What `hamgr app install` has decided. It outlives the table, as the data does."""

    stage: Annotated[str, OneOf(INITIALIZING, *ADOPTING, RUNNING, REMOVED)] = REMOVED
    profile: str = ""
    """The profile that has initialized the data, or "" until one has."""
    user_id: int = 0
    """The ID of the user that hamgr creates unless the profile names one."""
    database_version: int = 0
    """PostgreSQL's major version, so that installing another one does not hide the data."""
    secrets: str = ""
    """See `app.secrets`."""
    site: int = 0
    """The Unix time of the last recovery of the site or a survivor. The latest owns the backups."""
    next_repository: str = ""
    """During a recovery with new keys: where the backups go from the stage RUNNING on."""
    size: StoredSize = StoredSize()
    last_change: StoredChange = StoredChange()
    adoption: StoredAdoption = field(default_factory=StoredAdoption)
    releases: dict[str, StoredRelease] = field(default_factory=dict)
    """By the number of the revision that has added them."""
    restores: dict[str, int] = field(default_factory=dict)
    """With `writable_code`: the Unix time to which each restore has returned, by operation."""
    passwords_changed_by: str = ""
    """The last operation that has set rotated passwords in the database."""


class StoredTables(Struct, frozen=True, kw_only=True):
    """The part of a revision that hamgr maintains."""

    key: str = ""
    """The key of all `secrets`, encrypted with the cluster key."""
    pinned_to: NodeName = ""
    """While the cluster grows from one node or returns to it: that node. It runs all servers and
    primaries, and its databases commit without the other nodes (protocol rule 23.8)."""
    copy_only: tuple[NodeName, ...] = ()
    """The new nodes, until the files are shared with them. They only receive copies meanwhile."""
    app: dict[str, StoredApp] = field(default_factory=dict)
    profile: dict[str, dict[str, str]] = field(default_factory=dict)
    """The text of each file of a profile, by the value of `App.profile` and the file's name."""
