"""Examines a PostgreSQL server for the plan of an adoption. The functions raise AppError."""

import json
import re
from collections.abc import Callable, Iterator
from typing import Any

from msgspec.structs import replace

from hamgr.app.inventory import InventoryItem, ItemOutcome, ItemTopic, other_clients
from hamgr.app.secrets import AppError
from hamgr.config.apps.table import StoredAdoption
from hamgr.databases.postgresql.settings import MANAGED_PARAMETERS
from hamgr.options.secrets import is_secret
from hamgr.options.values import Scalar

Sql = Callable[[str], str]
_REPLACED = re.compile(
    r"listen_addresses|cluster_name|external_pid_file|max_connections|synchronous_commit|ssl"
    r"|update_process_title|wal_recycle|dynamic_shared_memory_type"
)
_LOCAL = re.compile(r"ssl_.*|archive_.*|.*_command|huge_pages|fsync|full_page_writes")
"""Matches the settings that are not copied to the other nodes. They either depend on this machine,
or could endanger the replicas' data, as `fsync = off` does."""
_DEBIAN_CERTIFICATE = "/ssl-cert-snakeoil."
_SETTINGS = """
SELECT DISTINCT ON (1) lower(name) AS name, setting FROM pg_file_settings
WHERE sourcefile NOT LIKE '/run/%' AND (error IS NULL
    OR name IN (SELECT name FROM pg_settings WHERE pending_restart)) ORDER BY 1, seqno DESC
"""
_PRIVILEGES = """
SELECT name FROM pg_roles, LATERAL (VALUES ('SUPERUSER', rolsuper), ('CREATEROLE', rolcreaterole),
    ('REPLICATION', rolreplication)) AS held (name, is_held) WHERE is_held AND rolname = '{login}'
"""
_PRIVILEGED_ROLES = """
SELECT pg_get_userbyid(roleid) FROM pg_auth_members WHERE pg_get_userbyid(member) = '{login}'
AND EXISTS (SELECT FROM pg_roles WHERE pg_has_role(roleid, oid, 'MEMBER')
    AND (rolsuper OR rolcreaterole OR rolname ~ '^pg_.*_server_(files|program)$'))
"""
_SESSION_USE = r"""
SELECT pid FROM pg_stat_activity WHERE usename = '{login}' AND datname = '{database}'
AND state = 'idle' AND (query ~* '^\s*listen\s'
    OR pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory'))
"""
_OTHER_LOGINS = """
SELECT rolname FROM pg_roles WHERE rolcanlogin AND oid >= 16384 AND rolname !~ '^hamgr_'
AND rolname NOT IN ('{login}', '{user}') ORDER BY 1
"""
_REMOTE_RULES = """
SELECT concat_ws(' ', 'line', line_number || ':', type, array_to_string(database, ','),
    array_to_string(user_name, ','), address, netmask, auth_method)
FROM pg_hba_file_rules WHERE type <> 'local' AND auth_method <> 'reject'
AND address NOT IN ('127.0.0.1', '::1', 'localhost')
AND NOT user_name && ARRAY['hamgr_replication', '{user}']
"""
_TRUST_RULES = """
SELECT coalesce(to_jsonb(rule) ->> 'file_name', current_setting('hba_file')) || ':' || line_number
FROM pg_hba_file_rules AS rule WHERE auth_method = 'trust'
"""
"""The column file_name exists from PostgreSQL 16 on, where a rule can be in an included file."""
_OTHER_SESSIONS = """
SELECT DISTINCT usename || ' from ' || coalesce(host(client_addr), 'this node')
FROM pg_stat_activity WHERE client_port IS NOT NULL AND usename !~ '^hamgr_' AND usename <> '{user}'
AND (usename NOT IN ('{login}', current_user) OR client_addr <> ALL ('{{127.0.0.1,::1}}'))
"""
_SLOTS = "SELECT slot_name FROM pg_replication_slots WHERE slot_name !~ '^hamgr_'"
_FOREIGN_TABLES = """
SELECT schemaname || '.' || tablename FROM pg_tables
WHERE tableowner <> '{login}' AND schemaname !~ '^(pg_|information_schema$)' LIMIT 20
"""


def inventory(sql: Sql, adoption: StoredAdoption) -> tuple[StoredAdoption, list[InventoryItem]]:
    """Examine the settings, roles and clients of the PostgreSQL server that is to be adopted.

    Return `adoption` with the settings and privileges found, and the entries for the plan that the
    operator reviews. `sql` runs a script in the application's database.
    """
    # Under hamgr, the server's superuser can read the keys of the backups and log in to the other
    # members. Hiding such a rule instead would lock out an old installation that depends on it.
    if rules := _column(sql, _TRUST_RULES, adoption):
        raise AppError(
            f"PostgreSQL admits clients without authentication ({', '.join(rules)}), which would "
            "expose the other nodes and the backups",
            "replace `trust` with `peer` in `local` lines, or with `scram-sha-256` and a password; "
            "reload PostgreSQL, and check that the application still works",
        )
    parameters: dict[str, Scalar] = {}
    items = []
    replaced = []
    for name, value in _rows(sql, _SETTINGS):
        if name in MANAGED_PARAMETERS or _REPLACED.fullmatch(name) or _DEBIAN_CERTIFICATE in value:
            replaced.append(name)
        elif _LOCAL.fullmatch(name) or value.startswith("/") or is_secret(name, value):
            text = f"the setting {name} is only in this node's files"
            remedy = "if you need it, set it on each node"
            items.append(InventoryItem(ItemTopic.DATABASE, ItemOutcome.NOT_CARRIED, text, remedy))
        else:
            parameters[name] = value
    items.append(InventoryItem(ItemTopic.DATABASE, ItemOutcome.REPLACED, ", ".join(replaced)))
    text = "the TCP rules of pg_hba.conf; this node's own clients will need a password"
    items.append(InventoryItem(ItemTopic.CLIENTS, ItemOutcome.REPLACED, text))
    adoption = replace(
        adoption,
        parameters=parameters,
        privileges=_column(sql, _PRIVILEGES, adoption),
        privileged_roles=_column(sql, _PRIVILEGED_ROLES, adoption),
        uses_sessions=adoption.uses_sessions or bool(_column(sql, _SESSION_USE, adoption)),
    )
    is_demoted = "SUPERUSER" in adoption.privileges and not adoption.keeps_privileges
    if is_demoted and (tables := _column(sql, _FOREIGN_TABLES, adoption)):
        text = "the right to alter the tables of other owners, which an upgrade may need"
        remedy = f'run ALTER TABLE ... OWNER TO "{adoption.login}"'
        items.append(
            InventoryItem(ItemTopic.PRIVILEGES, ItemOutcome.NOT_CARRIED, text, remedy, tables)
        )
    return adoption, [*items, *_clients(sql, adoption)]


def _clients(sql: Sql, adoption: StoredAdoption) -> Iterator[InventoryItem]:
    logins = _column(sql, _OTHER_LOGINS, adoption)
    if logins:
        text = f"the roles {', '.join(logins)}, with their passwords and privileges"
        yield InventoryItem(ItemTopic.DATABASE, ItemOutcome.CARRIED, text)
    found = (
        *(f"role {each}" for each in logins),
        *(f"pg_hba.conf, {each}" for each in _column(sql, _REMOTE_RULES, adoption)),
        *(f"connected: {each}" for each in _column(sql, _OTHER_SESSIONS, adoption)),
        *(f"replication slot {each}" for each in _column(sql, _SLOTS, adoption)),
    )
    if found:
        yield other_clients(found)


def _column(sql: Sql, query: str, adoption: StoredAdoption) -> tuple[str, ...]:
    query = query.format(login=adoption.login, user=adoption.user, database=adoption.database)
    return tuple(str(value) for (value,) in _rows(sql, query))


def _rows(sql: Sql, query: str) -> list[tuple[Any, ...]]:
    text = sql(f"SELECT coalesce(json_agg(found), '[]') FROM ({query}) AS found;")
    return [tuple(row.values()) for row in json.loads(text)]
