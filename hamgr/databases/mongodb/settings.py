"""The configuration keys of the `mongodb` driver."""

from typing import Annotated

from msgspec import Meta, Struct

from hamgr.model.types import SECOND
from hamgr.options.constraints import (
    ABSOLUTE_PATH,
    UNPRIVILEGED_PORT,
    UNPRIVILEGED_USER,
    Pattern,
    Range,
)
from hamgr.options.values import Scalar, TimeSpan

MANAGED_OPTIONS = frozenset(
    {
        "bind_ip",
        "bind_ip_all",
        "config",
        "dbpath",
        "fork",
        "keyFile",
        "noauth",
        "port",
        "replSet",
        "tlsMode",
        "transitionToAuth",
    }
)
"""The server options that `parameters` may not set."""


class MongodbTls(Struct, frozen=True, kw_only=True):
    """A service's `tls` table. The server's user must be able to read its files."""

    ca_file: Annotated[str, Meta(examples=['"/etc/mongodb/ca.pem"']), ABSOLUTE_PATH]
    """Certificate of the authority that issued the certificates of all nodes."""
    pem_file: Annotated[str, Meta(examples=['"/etc/mongodb/server.pem"']), ABSOLUTE_PATH]
    """This node's certificate and private key. The certificate must name the node's first address,
    and be valid for both servers and clients."""


class MongodbSettings(Struct, frozen=True, kw_only=True):
    """The keys of a service with `driver = "mongodb"`."""

    replica_set: Annotated[str, Pattern(r"\w[\w.-]*", 'a name such as "rs0"')] = "rs0"
    """Name of the replica set."""
    election_timeout: Annotated[TimeSpan, Range(TimeSpan(SECOND))] = TimeSpan(2 * SECOND)
    """Time without the primary after which the members elect another. It applies when hamgr
    initiates the replica set. MongoDB's own default is 10 seconds."""
    flush_timeout: Annotated[TimeSpan, Range(TimeSpan(6 * SECOND))] = TimeSpan(8 * SECOND)
    """Time after which a server that [cannot write](drivers/self-electing.md#hung-servers) to its
    disk is killed. Raise it if your storage pauses for longer, as in a path failover."""
    commit_timeout: Annotated[TimeSpan, Range(TimeSpan(10 * SECOND))] = TimeSpan(60 * SECOND)
    """Time after which a primary whose commits are [blocked](drivers/self-electing.md#hung-servers)
    is killed. Raise it if a backup holds a global lock on the primary for longer."""
    parameters: dict[str, Scalar] = {}
    """Command-line options of the server, such as `wiredTigerCacheSizeGB`. Write `true` for an
    option without a value. They apply when a server starts."""
    limits: dict[str, int] = {}
    """[Limits of the server's unit](systemd-units.md#limits), such as `open_files`. They apply when
    the server starts."""
    tls: MongodbTls | None = None
    """Your own certificates, with which clients must use TLS too. By default, hamgr issues
    certificates for the members."""
    port: Annotated[int, UNPRIVILEGED_PORT] = 27017
    """TCP port of the server. hamgr uses the UDP port with the same number."""
    user: Annotated[str, UNPRIVILEGED_USER] = "mongodb"
    """System user that runs the server."""
    program: Annotated[str, ABSOLUTE_PATH] = "/usr/bin/mongod"
    """The server's program."""
    data_directory: Annotated[str, ABSOLUTE_PATH] = "/var/lib/mongodb"
    """Data directory. It must exist and belong to `user`."""
    config_file: Annotated[str, ABSOLUTE_PATH] = ""
    """A configuration file for the server, such as `"/etc/mongod.conf"`. By default it has none."""

    @property
    def files(self) -> dict[str, str]:
        """The files that the server must be able to read, by key."""
        names = MongodbTls.__struct_fields__ if self.tls else ()
        files = {f"tls.{name}": getattr(self.tls, name) for name in names}
        return files | ({"config_file": self.config_file} if self.config_file else {})
