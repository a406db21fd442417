"""The command line of a MySQL server. Functions block, and raise ServerError or OSError."""

import socket
from collections.abc import Mapping
from pathlib import Path

from hamgr.databases.mysql import settings as keys
from hamgr.databases.mysql import variables
from hamgr.databases.mysql.settings import PLUGINS, STORAGE, MysqlSettings
from hamgr.databases.runtime.adoption import output
from hamgr.databases.runtime.messages import Configure
from hamgr.options.values import Scalar

MARKER = "--group_replication_start_on_boot=OFF"
"""The argument by which a server that hamgr has started is recognized."""
WITHOUT_TIME_ZONE = "--loose-default-time-zone=SYSTEM"
"""Lets an empty member start, although a named zone needs rows that only its copy brings."""
_LOG_NAMES = {"log_bin": "binlog", "relay_log": "relay-bin"}


def first_arguments(settings: MysqlSettings) -> list[str]:
    """Return the choice of the option file, which must not divert the log from the journal."""
    file = settings.config_file
    return [f"--defaults-file={file}", "--skip-log-error"] if file else ["--no-defaults"]


def _print_defaults(settings: MysqlSettings) -> str:
    if not settings.config_file:
        return ""
    return output(settings.program, first_arguments(settings)[0], "--print-defaults")


def initialization(settings: MysqlSettings) -> list[str]:
    """Return the options for creating data. Plugins are not loaded, so theirs would be errors."""
    in_file = variables.parse_defaults(_print_defaults(settings))
    chosen = {name: in_file[name] for name in STORAGE if name in in_file} | settings.parameters
    loose = {f"loose_{name.removeprefix('loose_')}": value for name, value in chosen.items()}
    return ["--no-defaults", *keys.arguments(loose), WITHOUT_TIME_ZONE]


def has_named_time_zone(settings: MysqlSettings) -> bool:
    """Return whether the server needs its time zone tables to start."""
    text = " ".join((_print_defaults(settings), *keys.arguments(settings.parameters)))
    zone = variables.parse_defaults(text).get("default_time_zone", "SYSTEM")
    return zone[:1].isalpha() and zone.upper() != "SYSTEM"


def arguments(settings: MysqlSettings, config: Configure) -> list[str]:
    """Return all arguments of a member's server."""
    data = Path(settings.data_directory)
    defaults: dict[str, Scalar] = {
        "server_id": keys.server_id(config.node),
        "report_host": config.addresses[config.node][0],
        "pid_file": f"{data}/mysqld.pid",
        **keys.DEFAULT_OPTIONS,
    }
    text = _print_defaults(settings)
    in_file = variables.parse_defaults(text)
    if not settings.config_file:
        defaults |= {"skip_name_resolve": True, "loose_mysqlx": False}
    for name in in_file.keys() & {"report_host", "group_replication_member_expel_timeout"}:
        del defaults[name]
    defaults |= {option: _log_name(data, option, in_file) for option in _LOG_NAMES}
    managed: dict[str, Scalar] = {
        "datadir": str(data),
        "port": settings.port,
        "socket": settings.socket_path,
        "gtid_mode": True,
        "enforce_gtid_consistency": True,
        "super_read_only": True,
        "group_replication_bootstrap_group": False,
        "group_replication_single_primary_mode": not settings.multi_primary,
        "group_replication_enforce_update_everywhere_checks": settings.multi_primary,
        **keys.tls_options(settings.tls),
    }
    options = (*keys.arguments(defaults), *keys.arguments(settings.parameters))
    plugins = [each for each in PLUGINS if each.partition("=")[2] not in text]
    return [*first_arguments(settings), *plugins, *options, *keys.arguments(managed), MARKER]


def _log_name(data: Path, option: str, in_file: Mapping[str, str]) -> str:
    """Return the name that a log had last, because crash recovery needs its files."""

    def last_use(name: str) -> float:
        indexes = (data / name).parent.glob(f"{Path(name).stem}*.index")
        return max((index.stat().st_mtime for index in indexes), default=0)

    host = socket.gethostname().partition(".")[0]
    by_host = f"{host}-bin" if option == "log_bin" else f"{host}-relay-bin"
    return max(filter(None, (in_file.get(option), _LOG_NAMES[option], by_host)), key=last_use)
