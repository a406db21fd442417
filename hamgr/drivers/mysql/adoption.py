"""Surveys a running MySQL server for the adoption check."""

import os
import re
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from hamgr.drivers.adoption.survey import Essential, Obstacle, Survey
from hamgr.drivers.mysql import options
from hamgr.drivers.mysql.settings import MysqlSettings
from hamgr.drivers.mysql.tls import GroupTls, Query
from hamgr.drivers.replicated.adoption import output
from hamgr.drivers.replicated.messages import Configure
from hamgr.drivers.self_electing.settings import DATABASE_USER, RESTART_NOTE

_KEEP = "set config_file to the server's option file, or keep the value in parameters"
_STORAGE = (
    "innodb_data_file_path",
    "innodb_data_home_dir",
    "innodb_directories",
    "innodb_log_group_home_dir",
    "innodb_page_size",
    "innodb_undo_directory",
    "lower_case_table_names",
)
_NOT_COMPARED = re.compile(
    r"datadir|basedir|(log_bin|relay_log)(_index)?|(super_)?read_only|open_files_limit|"
    r"group_replication_(group_name|group_seeds|local_address|ip_allowlist|communication_stack)"
)
"""These keep their effect, or hamgr sets them when the member joins."""
_CONFIGURED = """
SELECT variable_name FROM performance_schema.variables_info WHERE variable_source <> 'COMPILED'
"""
_UNREPLICATED = """
SELECT CONCAT(table_schema, '.', table_name) FROM information_schema.tables
WHERE table_type = 'BASE TABLE' AND table_schema NOT IN ('mysql', 'sys', 'performance_schema')
  AND (engine <> 'InnoDB' OR (table_schema, table_name) NOT IN
    (SELECT table_schema, table_name FROM information_schema.columns WHERE column_key = 'PRI'))
LIMIT 5
"""
_CHANNELS = """
SELECT host FROM performance_schema.replication_connection_configuration
WHERE channel_name NOT LIKE 'group_replication%'
"""
_MAY_REPLICATE = f"""
SELECT 1 FROM mysql.user JOIN mysql.global_grants USING (user, host)
WHERE user = '{DATABASE_USER}' AND host = '%' AND repl_slave_priv = 'Y' AND priv = 'BACKUP_ADMIN'
"""
_IN_GROUP = """
SELECT 1 FROM performance_schema.replication_group_members WHERE member_state = 'ONLINE'
"""


def survey(settings: MysqlSettings, config: Configure, query: Query) -> Survey:
    """Compare the server's variables with hamgr's options. Raises ServerError or OSError."""
    running: dict[str, str] = dict(query("SHOW GLOBAL VARIABLES"))
    persisted: dict[str, str] = dict(query("SELECT * FROM performance_schema.persisted_variables"))
    for plugin, status, *_ in query("SHOW PLUGINS"):
        running.setdefault(plugin.lower(), "ON" if status == "ACTIVE" else "OFF")
    arguments = options.arguments(settings, config)
    with tempfile.TemporaryDirectory() as empty:  # The program must not open the data.
        output(settings.program, *arguments, f"--datadir={empty}", "--validate-config")
        show = (f"--datadir={empty}", "--verbose", "--help")
        text = output(settings.program, *arguments, *show)
        plain = options.parse_help(
            output(settings.program, "--no-defaults", *options.PLUGINS, *show)
        )
    intended = options.parse_help(text) | persisted
    is_member = bool(query(_IN_GROUP))
    essential = _essential(query, is_member=is_member)
    # The server computes many defaults at its start, so only chosen values can be compared.
    names = {name for (name,) in query(_CONFIGURED)} | {"mysqlx", "mysql_native_password"}
    names |= {name for name, value in intended.items() if value != plain.get(name)}
    names = {n for n in names & running.keys() & intended.keys() if not _NOT_COMPARED.fullmatch(n)}
    names = {name for name in names if _plain(running[name]) != _plain(intended[name])}
    obstacles = [*_obstacles(query, persisted), *_port_obstacles(settings, running, is_member)]
    series = running["version"].rsplit(".", running["version"].count(".") - 1)[0]
    if f" Ver {series}." not in text:
        message = f"the server has version {running['version']}, but {settings.program} has another"
        obstacles.append(Obstacle("program", message, "finish the upgrade, or correct program"))
    notes = [RESTART_NOTE, "hamgr creates the table hamgr.heartbeat, and updates it every second"]
    if GroupTls(Path(settings.data_directory), config, query).has_own_certificate():
        consequence = "clients that verify the server would refuse it"
        essential["ssl_cert"] = Essential("tls", consequence, "name the files in the table tls")
    elif settings.tls is None:
        notes.append("the next bootstrap replaces the certificate that MySQL has generated")
    old, new = ({name: values[name] for name in names} for values in (running, intended))
    return Survey(old, new, essential, obstacles, notes)


def _plain(value: str) -> object:
    """Return a value without the differences between the spellings of options and variables."""
    if value.startswith("/"):
        return os.path.realpath(value)
    return float(value) if re.fullmatch(r"\d+(\.\d+)?", value) else value.upper()


def _essential(query: Query, *, is_member: bool) -> dict[str, Essential]:
    consequences = dict.fromkeys(_STORAGE, "the server could not open its data")
    for user, host, plugin in query("SELECT user, host, plugin FROM mysql.user"):
        locked_out = f"the account {user}@{host} could not log in"
        consequences[plugin] = locked_out
        if host != "localhost" and ":" not in host and re.search("[A-Za-z]", host):
            consequences["skip_name_resolve"] = locked_out
    if any(int(count) for _, count in query("SHOW GLOBAL STATUS LIKE 'Mysqlx_sessions_accepted'")):
        consequences["mysqlx"] = "the clients of the X Protocol could not connect"
    rules = {name: Essential("config_file", text, _KEEP) for name, text in consequences.items()}
    rules["port"] = Essential("port", "clients could not connect", "set port to the present value")
    if is_member:
        for name, key in (
            ("single_primary_mode", "multi_primary"),
            ("enforce_update_everywhere_checks", "multi_primary"),
            ("ssl_mode", "tls"),
            ("gtid_assignment_block_size", "config_file"),
            ("paxos_single_leader", "config_file"),
        ):
            rule = Essential(key, "the member could not rejoin", f"make {key} match the group")
            rules[f"group_replication_{name}"] = rule
    return rules


def _obstacles(query: Query, persisted: Mapping[str, str]) -> Iterator[Obstacle]:
    if tables := ", ".join(name for (name,) in query(_UNREPLICATED)):
        message = f"Group Replication would refuse writes to {tables}"
        yield Obstacle("driver", message, "give every table a primary key and the engine InnoDB")
    for (source,) in query(_CHANNELS):
        message = f"the server replicates from {source}, which a group's replica cannot do"
        yield Obstacle("driver", message, "run STOP REPLICA and RESET REPLICA ALL")
    if not query(_MAY_REPLICATE):
        message = f"the account {DATABASE_USER}@'%' is missing or lacks privileges"
        yield Obstacle("secrets", message, "create it as docs/reference/drivers/mysql.md describes")
    for name, needed in (("group_replication_start_on_boot", "OFF"), ("gtid_mode", "ON")):
        if persisted.get(name, needed) != needed:
            message = f"the persisted value of {name} would override hamgr's"
            yield Obstacle("driver", message, f"run RESET PERSIST {name}")


def _port_obstacles(
    settings: MysqlSettings, running: Mapping[str, str], is_member: bool
) -> Iterator[Obstacle]:
    if is_member and running["group_replication_communication_stack"] == "XCOM":
        port = running["group_replication_local_address"].rpartition(":")[2]
        if port != str(settings.group_port):
            message = f"the group communicates on port {port}, so the member could not rejoin"
            yield Obstacle("group_port", message, f"set group_port = {port}")
