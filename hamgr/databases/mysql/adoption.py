"""Inspects a running MySQL server for the adoption check."""

import re
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from hamgr.databases.mysql import options, variables
from hamgr.databases.mysql.settings import PLUGINS, STORAGE, MysqlSettings
from hamgr.databases.mysql.tls import GroupTls, Query
from hamgr.databases.runtime.inspection import Essential, Inspection, Obstacle
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.self_electing.settings import DATABASE_USER, RESTART_NOTE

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
_LOCAL_ACCOUNTS = """
SELECT user FROM mysql.user WHERE account_locked = 'N' AND user NOT IN ('root', 'debian-sys-maint')
GROUP BY user HAVING MIN(host IN ('localhost', '127.0.0.1', '::1')) LIMIT 5
"""
_IN_GROUP = """
SELECT 1 FROM performance_schema.replication_group_members WHERE member_state = 'ONLINE'
"""


def inspect(settings: MysqlSettings, config: Configure, query: Query) -> Inspection:
    """Compare the server's variables with hamgr's options. Raises ServerError or OSError."""
    running: dict[str, str] = dict(query("SHOW GLOBAL VARIABLES"))
    persisted: dict[str, str] = dict(query("SELECT * FROM performance_schema.persisted_variables"))
    for plugin, status, *_ in query("SHOW PLUGINS"):
        running.setdefault(plugin.lower(), "ON" if status == "ACTIVE" else "OFF")
    arguments = options.arguments(settings, config)
    run = partial(variables.run_without_data, settings.program)
    run(*arguments, "--validate-config")
    text = run(*arguments, "--verbose", "--help")
    is_member = bool(query(_IN_GROUP))
    essential = _essential(query, is_member=is_member)
    old, new = variables.differences(
        running,
        variables.parse_help(text) | persisted,
        variables.parse_help(run("--no-defaults", *PLUGINS, "--verbose", "--help")),
        ("mysqlx", "mysql_native_password", *(name for (name,) in query(_CONFIGURED))),
        _NOT_COMPARED,
    )
    obstacles = [*_obstacles(query, persisted), *_port_obstacles(settings, running, is_member)]
    obstacles += variables.version_obstacles(running["version"], settings.program, text)
    notes = [RESTART_NOTE, "hamgr creates the table hamgr.heartbeat, and updates it every second"]
    if users := ", ".join(user for (user,) in query(_LOCAL_ACCOUNTS)):
        notes.append(
            f"some accounts exist only for localhost, and cannot use a VIP or proxy: {users}; "
            "if an application uses one, create it for the application's addresses too"
        )
    if GroupTls(Path(settings.data_directory), config, query).has_own_certificate():
        consequence = "clients that verify the server would refuse it"
        essential["ssl_cert"] = Essential("tls", consequence, "name the files in the table tls")
    elif settings.tls is None:
        notes.append("the next bootstrap replaces the certificate that MySQL has generated")
    return Inspection(old, new, essential, obstacles, notes)


def _essential(query: Query, *, is_member: bool) -> dict[str, Essential]:
    consequences = dict.fromkeys(STORAGE, "the server could not open its data")
    for user, host, plugin in query("SELECT user, host, plugin FROM mysql.user"):
        consequences[plugin] = f"the account {user}@{host} could not log in"
    if any(int(count) for _, count in query("SHOW GLOBAL STATUS LIKE 'Mysqlx_sessions_accepted'")):
        consequences["mysqlx"] = "the clients of the X Protocol could not connect"
    rules = variables.essential(consequences, query("SELECT user, host FROM mysql.user"))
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
