"""The configuration keys of the `mysql` driver, and the server options that follow from them."""

import zlib
from typing import Annotated

from msgspec import Meta, Struct

from hamgr.model.types import SECOND
from hamgr.options.constraints import (
    ABSOLUTE_PATH,
    UNPRIVILEGED_PORT,
    UNPRIVILEGED_USER,
    Range,
)
from hamgr.options.values import Scalar, TimeSpan

PLUGINS = ("--plugin_load_add=group_replication.so", "--plugin_load_add=mysql_clone.so")
"""In a single list, a plugin that is already loaded would keep the next from being loaded."""
STORAGE = (
    "innodb_data_file_path",
    "innodb_data_home_dir",
    "innodb_directories",
    "innodb_log_group_home_dir",
    "innodb_page_size",
    "innodb_undo_directory",
    "lower_case_table_names",
)
"""The options that must stay as they were when the data was created."""
MANAGED_OPTIONS = frozenset(
    {
        "datadir",
        "enforce_gtid_consistency",
        "group_replication_bootstrap_group",
        "group_replication_enforce_update_everywhere_checks",
        "group_replication_group_name",
        "group_replication_group_seeds",
        "group_replication_ip_allowlist",
        "group_replication_local_address",
        "group_replication_single_primary_mode",
        "group_replication_start_on_boot",
        "gtid_mode",
        "port",
        "read_only",
        "socket",
        "super_read_only",
        "user",
    }
)
"""The server options that hamgr sets, and that `parameters` may not override."""

DEFAULT_OPTIONS: dict[str, Scalar] = {
    "bind_address": "*",
    "max_connect_errors": 2**32 - 1,
    "group_replication_recovery_get_public_key": True,
    "group_replication_recovery_reconnect_interval": 2,
    "group_replication_member_expel_timeout": 0,
    "group_replication_unreachable_majority_timeout": 10,
    "group_replication_autorejoin_tries": 0,
    "group_replication_exit_state_action": "READ_ONLY",
}
"""Server options that `parameters` may override. The manual explains each."""


class MysqlTls(Struct, frozen=True, kw_only=True):
    """A service's `tls` table. The server's user must be able to read its files."""

    ca_file: Annotated[str, Meta(examples=['"/etc/mysql/ca.pem"']), ABSOLUTE_PATH]
    """Certificate of the authority that issued the certificates of all nodes."""
    cert_file: Annotated[str, Meta(examples=['"/etc/mysql/server.pem"']), ABSOLUTE_PATH]
    """This node's certificate, for use as both server and client."""
    key_file: Annotated[str, Meta(examples=['"/etc/mysql/server.key"']), ABSOLUTE_PATH]
    """The private key of `cert_file`."""


class MysqlSettings(Struct, frozen=True, kw_only=True):
    """The keys of a service with `driver = "mysql"`."""

    multi_primary: bool = False
    """Let every member accept writes. The group must have `mode = "clone"`."""
    flush_timeout: Annotated[TimeSpan, Range(TimeSpan(6 * SECOND))] = TimeSpan(8 * SECOND)
    """Time after which a server that [cannot write](drivers/self-electing.md#hung-servers) to its
    disk is killed. Raise it if your storage pauses for longer, as in a path failover."""
    commit_timeout: Annotated[TimeSpan, Range(TimeSpan(10 * SECOND))] = TimeSpan(60 * SECOND)
    """Time after which a primary whose commits are [blocked](drivers/self-electing.md#hung-servers)
    is killed. Raise it if a backup holds a global lock on the primary for longer."""
    parameters: dict[str, Scalar] = {}
    """Server options. They override `config_file`, and apply when a server starts."""
    limits: dict[str, int] = {}
    """[Limits of the server's unit](systemd-units.md#limits), such as `open_files`. They apply when
    the server starts."""
    tls: MysqlTls | None = None
    """Your own certificates, for clients and members. By default, hamgr issues certificates."""
    port: Annotated[int, UNPRIVILEGED_PORT] = 3306
    """TCP port of the server. hamgr uses the UDP port with the same number."""
    group_port: Annotated[int, UNPRIVILEGED_PORT] = 33061
    """TCP port of an adopted or upgraded group that still uses the XCom communication stack."""
    user: Annotated[str, UNPRIVILEGED_USER] = "mysql"
    """System user that runs the server."""
    program: Annotated[str, ABSOLUTE_PATH] = "/usr/sbin/mysqld"
    """The server's program."""
    data_directory: Annotated[str, ABSOLUTE_PATH] = "/var/lib/mysql"
    """Data directory. It must exist and belong to `user`."""
    socket: str = ""
    """The server's Unix socket. The default is `mysql.sock` in the data directory."""
    config_file: Annotated[str, ABSOLUTE_PATH] = ""
    """An option file for the server, such as `"/etc/mysql/my.cnf"`. By default it reads none."""

    @property
    def socket_path(self) -> str:
        """The effective path of the socket."""
        return self.socket or f"{self.data_directory}/mysql.sock"

    @property
    def files(self) -> dict[str, str]:
        """The files that the server must be able to read, by key."""
        names = MysqlTls.__struct_fields__ if self.tls else ()
        files = {f"tls.{name}": getattr(self.tls, name) for name in names}
        return files | ({"config_file": self.config_file} if self.config_file else {})


def server_id(node: str) -> int:
    """Return the `server_id` of a node. It does not depend on the order of the nodes."""
    return zlib.crc32(node.encode()) or 1


def tls_options(tls: MysqlTls | None) -> dict[str, Scalar]:
    """Return the options that encrypt and verify all connections between members."""
    if tls is None:
        return {}
    files = {"ca": tls.ca_file, "cert": tls.cert_file, "key": tls.key_file}
    prefixes = ("ssl", "group_replication_recovery_ssl", "loose_clone_ssl")
    return {
        **{f"{prefix}_{name}": file for prefix in prefixes for name, file in files.items()},
        "group_replication_ssl_mode": "VERIFY_CA",
        "group_replication_recovery_use_ssl": True,
    }


def arguments(options: dict[str, Scalar]) -> list[str]:
    """Return the command-line arguments for server options."""
    return [
        f"--{name}={('OFF', 'ON')[value] if isinstance(value, bool) else value}"
        for name, value in options.items()
    ]
