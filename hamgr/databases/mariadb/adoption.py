"""Inspects a running server for the adoption check. Functions raise ServerError or OSError."""

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from hamgr.databases.mariadb import checks, options
from hamgr.databases.mariadb.checks import Query
from hamgr.databases.mariadb.directory import DataDirectory
from hamgr.databases.mariadb.session import create_user_remedy
from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.mysql import variables
from hamgr.databases.mysql.settings import arguments
from hamgr.databases.runtime.adoption import output
from hamgr.databases.runtime.inspection import Essential, Inspection, Obstacle

QUERY_S = 20.0
_STORAGE = ("innodb_data_file_path", "innodb_page_size", "lower_case_table_names")
_NOT_COMPARED = re.compile(
    r"datadir|basedir|log_bin|read_only|open_files_limit|ignore_db_dirs|version|"
    r"aria_log_dir_path|wsrep_data_home_dir|server_uid|table_open_cache"
)
_VARIABLES = """
SELECT LOWER(variable_name), IFNULL(global_value, ''), global_value_origin
FROM information_schema.system_variables
"""
_SHOW = ("--skip_networking=OFF", "--wsrep_on=OFF", "--verbose", "--help")
_PRIVILEGES = ("CREATE", "INSERT", "PROCESS", "READ_ONLY ADMIN", "RELOAD", "SUPER", "UPDATE")
_FILTER = re.compile(r"(replicate|binlog)_(wild_)?(do|ignore)_\w+")
_NOTES = (
    "hamgr restarts the running server as a member of a Galera cluster",
    "only the primary accepts writes, so clients must connect to its VIP or a local proxy",
    "the option files are not copied to the other nodes",
    "hamgr creates the schema hamgr, and updates it every second",
)


def unsupported(settings: MariadbSettings) -> list[Obstacle]:
    """Return the reasons why no member may start with this machine's programs and option file."""
    text = output(settings.program, f"--defaults-file={settings.config_file}", "--print-defaults")
    chosen = variables.parse_defaults(" ".join((text, *arguments(settings.parameters))))
    obstacles = [*checks.missing_programs(), *_other_directories(settings, chosen)]
    for name in chosen:
        if _FILTER.fullmatch(name) or name in ("wsrep_new_cluster", "skip_grant_tables"):
            message = f"the option {name} is not safe in a Galera cluster"
            obstacles.append(Obstacle("config_file", message, "remove it"))
    return obstacles


def is_beside_default_server(settings: MariadbSettings) -> bool:
    """Return whether a server without arguments would have other data, port and socket."""
    chosen = variables.parse_defaults(output(settings.program, "--print-defaults"))
    default = MariadbSettings()
    paths = (chosen.get("datadir", default.data_directory), chosen.get("socket", default.socket))
    own = map(os.path.realpath, (settings.data_directory, settings.socket))
    has_own_port = chosen.get("port", str(default.port)) != str(settings.port)
    return has_own_port and {*own}.isdisjoint(map(os.path.realpath, paths))


def intended_options(settings: MariadbSettings) -> str:
    """Return the server's description of hamgr's options, which fails for an invalid one."""
    file = f"--defaults-file={settings.config_file}"
    return variables.run_without_data(settings.program, file, *options.common(settings), *_SHOW)


def inspect(settings: MariadbSettings, query: Query) -> Inspection:
    """Compare the server's variables with hamgr's options."""
    rows = query(_VARIABLES)
    text = intended_options(settings)
    running = {name: value for name, value, _ in rows}
    old, new = variables.differences(
        running,
        variables.parse_help(text) | {"wsrep_on": "ON"},
        variables.parse_help(variables.run_without_data(settings.program, "--no-defaults", *_SHOW)),
        (name for name, _, origin in rows if origin not in ("COMPILE-TIME", "AUTO")),
        _NOT_COMPARED,
    )
    obstacles = [*dict.fromkeys((*unsupported(settings), *_obstacles(settings, running, query)))]
    obstacles += variables.version_obstacles(running["version"], settings.program, text)
    obstacles += checks.findings(settings, query, checks.OTHER_ENGINES)
    found = checks.findings(settings, query, checks.LOCAL_ACCOUNTS, *checks.HAZARDS)
    hazards = (str(each.finding) for each in found)
    return Inspection(old, new, _essential(query), obstacles, [*_NOTES, *hazards])


def _essential(query: Query) -> dict[str, Essential]:
    consequences = dict.fromkeys(_STORAGE, "the server could not open its data")
    consequences["ssl_cert"] = "clients that verify the server would refuse it"
    consequences["require_secure_transport"] = "the rule for clients without TLS would change"
    rules = variables.essential(consequences, query("SELECT user, host FROM mysql.global_priv"))
    if query(checks.EVENTS):
        remedy = "replace them with jobs of the group, and disable them"
        rules["event_scheduler"] = Essential("driver", "the scheduled events would not run", remedy)
    return rules


def _other_directories(settings: MariadbSettings, values: Mapping[str, str]) -> Iterator[Obstacle]:
    data = settings.data_directory
    for name in options.OTHER_DIRECTORIES:
        if os.path.realpath(os.path.join(data, values.get(name, ""))) != os.path.realpath(data):
            message = f"{name} is not the data directory, and hamgr manages no other directory"
            remedy = f"stop the server, move those files to {data}, and remove the option"
            yield Obstacle("config_file", message, remedy)


def _obstacles(
    settings: MariadbSettings, running: Mapping[str, str], query: Query
) -> Iterator[Obstacle]:
    yield from _other_directories(settings, running)
    data = Path(settings.data_directory)
    directory = DataDirectory(data)
    if not directory.supports_synchronous_files():
        yield checks.unsynchronized(data)
    yield from map(checks.external_table, directory.external_tables())
    if running["wsrep_on"] == "ON":
        message = "the server is in a Galera cluster, which cannot change to hamgr's certificates"
        remedy = "stop all its servers, and empty all data directories but that of the last to stop"
        yield Obstacle("driver", message, remedy)
    granted = query(
        "SELECT privilege_type FROM information_schema.user_privileges "
        f"WHERE grantee = '''{settings.user}''@''localhost'''"
    )
    if missing := set(_PRIVILEGES).difference(row[0] for row in granted):
        message = f"the account {settings.user}@localhost lacks the privilege {min(missing)}"
        yield Obstacle("user", message, create_user_remedy(settings.user))
    elif query("SHOW ALL SLAVES STATUS"):
        message = "the server replicates from another one, which would end"
        yield Obstacle("driver", message, "run STOP REPLICA and RESET REPLICA ALL")
