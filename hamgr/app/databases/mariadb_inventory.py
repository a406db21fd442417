"""Examines a MariaDB server for the plan of an adoption. The functions raise HamgrError."""

import re
from collections.abc import Callable, Mapping
from pathlib import Path

from msgspec.structs import replace

from hamgr import programs
from hamgr.app.inventory import InventoryItem, ItemOutcome, ItemTopic, other_clients
from hamgr.config.apps.table import StoredAdoption
from hamgr.databases.mariadb import options
from hamgr.databases.mariadb.backup.recovery import require_space
from hamgr.databases.mariadb.directory import DataDirectory
from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.mysql.variables import parse_help
from hamgr.databases.runtime.system import ServerError
from hamgr.options.secrets import is_secret
from hamgr.options.values import Scalar

Sql = Callable[[str], str]
_PROGRAM_S = 60
_REPLACED = re.compile(
    r"bind_address|pid_file|basedir|max_connections|log_error|server_id|wsrep_.*|provider_.*"
)
_LOCAL = re.compile(r"ssl.*|plugin_load.*|secure_file_priv|.*encrypt.*|ignore_db_dirs")
_PRIVILEGES = """
SELECT DISTINCT privilege_type FROM information_schema.user_privileges
WHERE SUBSTRING_INDEX(grantee, '@', 1) = QUOTE('{login}') AND privilege_type <> 'USAGE' ORDER BY 1;
"""
_OTHER_GRANTS = """
SELECT CONCAT('database ', db) FROM mysql.db WHERE user = '{login}' AND 'mysql' LIKE db
UNION SELECT CONCAT('table ', db, '.', table_name) FROM mysql.tables_priv WHERE user = '{login}'
    AND (column_priv <> '' OR db = 'mysql' AND table_name NOT LIKE 'time_zone%')
UNION SELECT CONCAT('routine ', db, '.', routine_name) FROM mysql.procs_priv WHERE user = '{login}'
UNION SELECT CONCAT('role ', role) FROM mysql.roles_mapping WHERE user = '{login}';
"""
_OTHER_ACCOUNTS = """
SELECT CONCAT(user, '@', host) FROM mysql.user WHERE is_role = 'N' AND user <> '{user}'
AND user NOT RLIKE '^hamgr_' AND (host NOT IN ('localhost', '127.0.0.1', '::1')
    OR user NOT IN ('root', 'mysql', 'mariadb.sys', 'debian-sys-maint', '{login}')) ORDER BY 1;
"""


def inventory(
    sql: Sql, settings: MariadbSettings, adoption: StoredAdoption
) -> tuple[StoredAdoption, list[InventoryItem]]:
    """Examine the settings, accounts and grants of the MariaDB server that is to be adopted.

    Return `adoption` with the settings and privileges found, and the entries for the plan that the
    operator reviews. `sql` runs a script as the superuser.
    """

    def column(query: str) -> tuple[str, ...]:
        return tuple(sql(query.format(login=adoption.login, user=adoption.user)).splitlines())

    parameters, items = _parameters(settings)
    if accounts := column(_OTHER_ACCOUNTS):
        text = f"the accounts {', '.join(accounts)}, with their passwords and privileges"
        items.append(InventoryItem(ItemTopic.DATABASE, ItemOutcome.CARRIED, text))
        items.append(other_clients(accounts))
    if grants := column(_OTHER_GRANTS):
        text = f"these grants of {adoption.login}: {', '.join(grants)}"
        remedy = f"afterwards, grant what is needed to {adoption.user}"
        items.append(InventoryItem(ItemTopic.PRIVILEGES, ItemOutcome.NOT_CARRIED, text, remedy))
    return replace(adoption, parameters=parameters, privileges=column(_PRIVILEGES)), items


def backup_items(data: Path, place: Path) -> list[InventoryItem]:
    """Return an entry for the plan if the local copy of a backup would not fit into `place`.

    `data` is the server's data directory. `place` need not exist yet. Raises OSError.
    """
    existing = next(filter(Path.exists, (place, *place.parents)))
    try:
        require_space(existing, DataDirectory(data).usage().table_bytes)
    except ServerError as error:
        text = f"its backups and restore drills, because {error.cause}"
        remedy = "free some space, or set backup.drill_directory to a directory on another disk"
        return [InventoryItem(ItemTopic.DATABASE, ItemOutcome.NOT_CARRIED, text, remedy)]
    return []


def _parameters(settings: MariadbSettings) -> tuple[dict[str, Scalar], list[InventoryItem]]:
    # Ask MariaDB which options it accepts when no plugins are loaded. Copy only those to the
    # cluster's configuration, because an unknown option would keep MariaDB from starting on the
    # other nodes.
    shown = (settings.program, "--no-defaults", "--datadir=/nonexistent", "--verbose", "--help")
    known = parse_help(_output(settings, *shown))
    parameters: dict[str, Scalar] = {}
    replaced = []
    items = []
    for name, value in _configured(settings, known).items():
        is_portable = value is not None and not value.startswith("/") and not is_secret(name, value)
        if name in (*options.MANAGED, *options.ARCHIVING) or _REPLACED.fullmatch(name):
            replaced.append(name)
        elif is_portable and name in known and not _LOCAL.fullmatch(name):
            parameters[name] = str(value)
        else:
            text = f"the setting {name} is only in this node's files"
            remedy = f"if you need it, prepare each node, and set database_parameters.{name}"
            items.append(InventoryItem(ItemTopic.DATABASE, ItemOutcome.NOT_CARRIED, text, remedy))
    text = ", ".join((*replaced, "secure_file_priv (statements cannot use the server's files)"))
    return parameters, [*items, InventoryItem(ItemTopic.DATABASE, ItemOutcome.REPLACED, text)]


def _configured(settings: MariadbSettings, known: Mapping[str, str]) -> dict[str, str | None]:
    """Return {name: value} for the options in the server's configuration files.

    The value is None for an option that is given without a value and is not an ON/OFF switch.
    """
    file = f"--defaults-file={settings.config_file}"
    switches = {name for name, default in known.items() if default in ("ON", "OFF")}
    values: dict[str, str | None] = {}
    for line in _output(settings, "my_print_defaults", file, "--mysqld").splitlines():
        name, separator, value = line.removeprefix("--").partition("=")
        name = name.replace("-", "_").removeprefix("loose_")
        if name == "plugin_load_add" and value.startswith("provider_"):
            continue  # Debian's packages already load these compression plugins on each node.
        if separator:
            values[name] = value
        elif name in switches:
            values[name] = "ON"
        elif name.removeprefix("skip_") in switches:
            values[name.removeprefix("skip_")] = "OFF"
        else:
            values[name] = None
    return values


def _output(settings: MariadbSettings, *argv: str) -> str:
    environment = programs.CLEAN_ENVIRONMENT
    result = programs.run(
        argv, limit_s=_PROGRAM_S, user=settings.user, environment=environment, cwd="/"
    )
    return result.check().stdout
