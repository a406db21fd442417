"""The options of the server, the Galera library and the state transfer.

Sources: "Galera Cluster System Variables", "wsrep_provider_options" and "mariadb-backup SST Method"
in the MariaDB documentation.
"""

import os
import re
from pathlib import Path

from hamgr.databases.mariadb.directory import PREVIOUS, WORK
from hamgr.databases.mariadb.settings import MariadbSettings, arbitrator_node
from hamgr.databases.mysql.settings import arguments
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.self_electing.settings import KEPT_PREFIX
from hamgr.options.values import Scalar

DURABLE: dict[str, Scalar] = {"innodb_flush_log_at_trx_commit": 1, "sync_binlog": 1}
"""With other values, a power failure of all nodes loses acknowledged commits."""
_REQUIRED: dict[str, Scalar] = {
    **DURABLE,
    "read_only": True,
    "event_scheduler": False,  # An event would run on every member.
    "binlog_format": "ROW",
    "innodb_autoinc_lock_mode": 2,
    "master_info_file": "hamgr-master.info",  # See `DataDirectory.has_run_standalone`.
}
_DEFAULTS: dict[str, Scalar] = {
    "bind_address": "*",
    # With a binary log, only a superuser could create triggers and functions. That protects the
    # replicas of a log of statements, but this log has rows, so no applier runs such code.
    "log_bin_trust_function_creators": True,
    "log_slave_updates": True,
    "max_connect_errors": 2**32 - 1,
    # The server's user can read the keys of the backups and of Galera, so no statement may name a
    # file. LOAD DATA LOCAL still works.
    "secure_file_priv": os.devnull,
    "secure_timestamp": "SUPER",  # Backups need it, and must not change what a client may do.
    "wsrep_auto_increment_control": False,
    "wsrep_mode": "REPLICATE_MYISAM,REPLICATE_ARIA",
    "wsrep_slave_threads": 4,
}
BINARY_LOG = "hamgr-bin"
ARCHIVING: dict[str, Scalar] = {
    "log_bin": BINARY_LOG,
    "log_bin_index": f"{BINARY_LOG}.index",
    "log_bin_compress": False,
    "log_slave_updates": True,
    "max_binlog_size": "8M",  # Each round of archiving reads the current file.
    "expire_logs_days": 0,
    "binlog_expire_logs_seconds": 0,
    "loose_slave_connections_needed_for_purge": 0,  # Version 11 would wait for a replica.
    "secure_timestamp": "SUPER",  # A client's false time would end a recovery early.
}
"""The options of a service with a `backup` table."""
OTHER_DIRECTORIES = (
    "aria_log_dir_path",
    "innodb_data_home_dir",
    "innodb_log_group_home_dir",
    "innodb_undo_directory",
)
"""hamgr flushes, measures and sets aside only the data directory."""
MANAGED = frozenset(
    {
        *_REQUIRED,
        *OTHER_DIRECTORIES,
        "transaction_read_only",
        *("datadir", "innodb_read_only", "port", "skip_networking", "socket", "user"),
        *("wsrep_cluster_address", "wsrep_cluster_name", "wsrep_new_cluster", "wsrep_on"),
        *("wsrep_node_address", "wsrep_node_name", "wsrep_provider", "wsrep_provider_options"),
        *("wsrep_recover", "wsrep_sst_auth", "wsrep_sst_donor", "wsrep_sst_method"),
        *("wsrep_notify_cmd", "wsrep_sst_receive_address", "wsrep_start_position"),
    }
)
"""The server options that `parameters` may not override."""
PROVIDER_OPTIONS = ("gcache.size", "gcache.page_size", "gcache.keep_pages_size", "gcs.fc_limit")
"""The options of Galera that an operator may set. Galera checks them only when a member starts."""
CACHE_MIN_MB = 128
"""Galera's own default of `gcache.size`."""
_CACHE_SIZES_MB = (256, 512, 1024, 2048)
"""A larger cache would delay each start, because Galera reads it then."""
READ_ONLY_DATA = "--transaction_read_only=ON"
"""The argument by which a server outside the cluster is recognized. It also applies to root. With
`innodb_read_only`, version 10.11 crashes when it reads a recently changed row."""
RECOVER = "--wsrep_recover"

# Multiples of `suspect_timeout`. A member whose worker has left it with the extended timeout must
# notice a failure before the others stop waiting for its agreement.
_EXTENDED_FACTOR = 3.5
_INSTALL_FACTOR = 4


def common(settings: MariadbSettings) -> list[str]:
    """Return the arguments of every start, which follow the option file. Raises OSError."""
    data = Path(settings.data_directory)
    paths: dict[str, Scalar] = {"datadir": str(data), "socket": settings.socket}
    ignored = ("lost+found", PREVIOUS, WORK, *(path.name for path in data.glob(f"{KEPT_PREFIX}*")))
    # The recovery after a crash needs the log, even if the table has just been removed.
    has_log = settings.backup or os.path.exists(data / f"{BINARY_LOG}.index")
    return [
        "--skip-log-error",
        *arguments(_DEFAULTS),
        *arguments(settings.parameters),
        *arguments(ARCHIVING if has_log else {}),
        *arguments(_REQUIRED | paths | {"port": settings.port}),
        *(f"--ignore_db_dirs={name}" for name in ignored),
    ]


def common_for_member(settings: MariadbSettings) -> list[str]:
    """Return `common` without the parameters that a member reads from its `option_file`."""
    in_file = _file_arguments(settings)
    return [each for each in common(settings) if each not in in_file]


def _file_arguments(settings: MariadbSettings) -> list[str]:
    """Return the parameters that must not be on a member's command line.

    Galera's script passes InnoDB's options from there to mariadb-backup, which rejects some, such
    as the size of the buffer pool. No member could then get a full copy.
    """
    pattern = re.compile(r"--(loose.)?innodb[\w-]+=[\w.]+")
    return [each for each in arguments(settings.parameters) if pattern.fullmatch(each)]


def offline(settings: MariadbSettings) -> list[str]:
    """Return the arguments of a server that has no network and runs nothing by itself."""
    return [
        f"--defaults-file={settings.config_file}",
        *common(settings),
        *("--skip_networking", "--skip_slave_start", "--event_scheduler=DISABLED"),
        "--init_file=/dev/null",
        "--default_time_zone=SYSTEM",  # A named zone needs tables that an empty member lacks.
        "--innodb_buffer_pool_load_at_startup=OFF",
        "--innodb_buffer_pool_dump_at_shutdown=OFF",
    ]


def recovery(settings: MariadbSettings, config: Configure) -> list[str]:
    """Return the arguments with which a server logs its position and exits, without joining."""
    return [
        *offline(settings),
        *(RECOVER, "--wsrep_on=ON", f"--wsrep_provider={settings.provider}"),
        f"--wsrep_cluster_address={cluster_address(settings, config)}",
    ]


def default_cache_mb(data_mb: int, free_mb: int) -> int:
    """Return the size of Galera's cache for a database. `free_mb` includes the present cache.

    A member needs a full copy if it has missed more than the cache holds, so the cache grows with
    the cost of that copy. It takes at most a tenth of the space that a second copy would leave.
    Sizes double, so that they rarely change.
    """
    limit = min(data_mb // 16, (free_mb - data_mb) // 10)
    return max((each for each in _CACHE_SIZES_MB if each <= limit), default=CACHE_MIN_MB)


def member(
    settings: MariadbSettings, config: Configure, ca: Path, pem: Path, *, votes: bool, cache_mb: int
) -> list[str]:
    """Return a member's arguments, except the Galera library and the cluster's name and address."""
    node = config.node
    port = settings.group_port
    provider = communication(settings, config, ca, pem) | {
        "ist.recv_addr": config.endpoint(node, port + 1),
        "gcache.size": f"{cache_mb}M",
        "gcs.fc_limit": 128,
        "pc.weight": int(votes),
        **settings.provider_options,
    }
    return arguments(
        {
            "skip_networking": False,
            "wsrep_on": True,
            # With this plugin of version 11, the server refuses `socket.ssl_reload`.
            "loose_plugin_wsrep_provider": False,
            "plugin_load_add": "wsrep_info",
            "wsrep_provider_options": joined(provider),
            "wsrep_node_name": node,
            "wsrep_node_address": config.endpoint(node, port),
            "wsrep_sst_method": "mariabackup",
            "wsrep_sst_auth": f"{settings.user}:",
            "wsrep_sst_receive_address": config.endpoint(node, port + 2),
        }
    )


def communication(
    settings: MariadbSettings, config: Configure, ca: Path, pem: Path
) -> dict[str, Scalar]:
    """Return the options of Galera that the members and the arbitrator have in common."""
    arbitrator = arbitrator_node(config.policy.members, config.policy.voters)
    timeout_s = settings.suspect_timeout_s(config.timing, has_arbitrator=bool(arbitrator))

    def period(factor: float) -> str:
        return f"PT{factor * timeout_s:.3f}S"

    return {
        "gmcast.listen_addr": f"ssl://{config.endpoint(config.node, settings.group_port)}",
        "socket.ssl": True,
        "socket.ssl_ca": str(ca),
        "socket.ssl_cert": str(pem),
        "socket.ssl_key": str(pem),
        # Galera would form the last primary component again without comparing the data (M10).
        "pc.recovery": False,
        "evs.inactive_timeout": period(5),
        "evs.suspect_timeout": period(1),
        "evs.install_timeout": period(_INSTALL_FACTOR),
        "evs.keepalive_period": period(0.2),
        "evs.join_retrans_period": period(0.2),
        "evs.inactive_check_period": "PT0.1S",
    }


def suspect_timeout(running: str, *, is_extended: bool) -> str:
    """Return the option of rule M23 for a server with these provider options, or "".

    The configuration may have changed since the start, which has set the related timeouts.
    """
    if not (match := re.search(r"evs\.install_timeout = PT([\d.]+)S", running)):
        return ""
    seconds = float(match[1]) / _INSTALL_FACTOR * (_EXTENDED_FACTOR if is_extended else 1)
    return f"evs.suspect_timeout=PT{seconds:.3f}S"


def joined(provider_options: dict[str, Scalar]) -> str:
    """Return options in the notation of `wsrep_provider_options`."""
    return ";".join(argument.removeprefix("--") for argument in arguments(provider_options))


def cluster_address(settings: MariadbSettings, config: Configure) -> str:
    """Return the address at which a node joins. A bare "gcomm://" would bootstrap a cluster."""
    peers = (config.endpoint(node, settings.group_port) for node in config.policy.members)
    return f"gcomm://{','.join(peers)}"


def option_file(settings: MariadbSettings, ca: Path, pem: Path) -> str:
    """Return the text of a MariaDB option file that adds hamgr's settings to the operator's.

    These settings must be in a file, because Galera's script that copies the data does not see the
    server's command line.
    """
    kept = (
        *(r"\.hamgr-.*", "hamgr-joining", "lost.found", r"galera\.cache", r"gcache\.page\..*"),
        *(r"grastate\.dat", "sst_in_progress", r"\.sst", r".*\.pem", r".*\.log", r".*\.pid"),
        *(r"debian-.*\.flag", ".*_upgrade_info"),
    )
    pattern = r"\|".join(f".*/{name}$".replace(r"\.", "[.]") for name in kept)
    parameters = "".join(f"{each.removeprefix('--')}\n" for each in _file_arguments(settings))
    return (
        # Offer TLS to clients. The operator's own certificate follows, and so takes precedence.
        f"[mysqld]\nssl_cert={pem}\n"
        f"!include {settings.config_file}\n"
        f"[mysqld]\n{parameters}"
        "[sst]\n"
        f"transferfmt=socat\nencrypt=4\ntca={ca}\ntcert={pem}\ntkey={pem}\n"
        f"sst-log-archive=0\nsst-syslog=-1\ncpat='{pattern}'\n"
    )
