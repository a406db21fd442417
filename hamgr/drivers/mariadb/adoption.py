"""Surveys a running server for the adoption check. Functions raise ServerError or OSError."""

import os
import re
import tempfile
from collections.abc import Iterator, Mapping

from hamgr.drivers.adoption.survey import Essential, Obstacle, Survey
from hamgr.drivers.mariadb import checks, options
from hamgr.drivers.mariadb.checks import Query
from hamgr.drivers.mariadb.session import account_remedy
from hamgr.drivers.mariadb.settings import MariadbSettings
from hamgr.drivers.mysql.options import parse_help
from hamgr.drivers.replicated.adoption import output

QUERY_S = 20.0
_KEEP = "set config_file to the server's option file, or keep the value in parameters"
_STORAGE = ("innodb_data_file_path", "innodb_page_size", "lower_case_table_names")
_NOT_COMPARED = re.compile(r"datadir|basedir|log_bin|read_only|open_files_limit|ignore_db_dirs")
_VARIABLES = """
SELECT LOWER(variable_name), IFNULL(global_value, ''), global_value_origin
FROM information_schema.system_variables
"""
_PRIVILEGES = ("CREATE", "INSERT", "PROCESS", "READ_ONLY ADMIN", "RELOAD", "SUPER", "UPDATE")
_FILTER = re.compile(r"(replicate|binlog)_(wild_)?(do|ignore)_\w+")
_NOTES = (
    "hamgr restarts the running server as a member of a Galera cluster",
    "only the node with the VIP accepts writes, so clients must connect to the VIP",
    "hamgr creates the schema hamgr, and updates it every second",
)


def unsupported(settings: MariadbSettings) -> list[Obstacle]:
    """Return the reasons why no member may start with this machine's programs and option file."""
    text = output(settings.program, f"--defaults-file={settings.config_file}", "--print-defaults")
    found = re.findall(r"(?:^|\s)--(?:loose[-_])?([\w-]+)=?(\S*)", text)
    chosen = {n.replace("-", "_"): str(v) for n, v in (*found, *settings.parameters.items())}
    obstacles = [*checks.missing_programs(), *_other_directories(settings, chosen)]
    for name in chosen:
        if _FILTER.fullmatch(name) or name in ("wsrep_new_cluster", "skip_grant_tables"):
            message = f"the option {name} is not safe in a Galera cluster"
            obstacles.append(Obstacle("config_file", message, "remove it"))
    return obstacles


def survey(settings: MariadbSettings, query: Query) -> Survey:
    """Compare the server's variables with hamgr's options."""
    variables = query(_VARIABLES)
    running = {name: value for name, value, _ in variables}
    arguments = f"--defaults-file={settings.config_file}", *options.common(settings)
    with tempfile.TemporaryDirectory() as empty:  # The program must not open the data.
        show = (
            "--skip_networking=OFF",
            "--wsrep_on=OFF",
            f"--datadir={empty}",
            "--verbose",
            "--help",
        )
        text = output(settings.program, *arguments, *show)
        plain = parse_help(output(settings.program, "--no-defaults", *show))
    intended = parse_help(text) | {"wsrep_on": "ON"}
    # The server computes many defaults at its start, so only chosen values can be compared.
    names = {name for name, _, origin in variables if origin not in ("COMPILE-TIME", "AUTO")}
    names |= {name for name, value in intended.items() if value != plain.get(name)}
    names = {n for n in names & running.keys() & intended.keys() if not _NOT_COMPARED.fullmatch(n)}
    names = {name for name in names if _plain(running[name]) != _plain(intended[name])}
    obstacles = [*unsupported(settings), *_obstacles(settings, running, query)]
    if f" Ver {'.'.join(running['version'].split('.')[:2])}." not in text:
        message = f"the server has version {running['version']}, but {settings.program} has another"
        obstacles.append(Obstacle("program", message, "finish the upgrade, or correct program"))
    hazards = (f"{each.message}; {each.remedy}" for each in checks.hazards(settings, query))
    old, new = ({name: values[name] for name in names} for values in (running, intended))
    return Survey(old, new, _essential(query), [*dict.fromkeys(obstacles)], [*_NOTES, *hazards])


def _plain(value: str) -> object:
    """Return a value without the differences between the spellings of options and variables."""
    if value.startswith("/"):
        return os.path.realpath(value)
    return float(value) if re.fullmatch(r"\d+(\.\d+)?", value) else value.upper()


def _essential(query: Query) -> dict[str, Essential]:
    consequences = dict.fromkeys(_STORAGE, "the server could not open its data")
    consequences["ssl_cert"] = "clients that verify the server would refuse it"
    consequences["require_secure_transport"] = "the rule for clients without TLS would change"
    for user, host in query("SELECT user, host FROM mysql.global_priv"):
        if host != "localhost" and ":" not in host and re.search("[A-Za-z]", host):
            consequences["skip_name_resolve"] = f"the account {user}@{host} could not log in"
    rules = {name: Essential("config_file", text, _KEEP) for name, text in consequences.items()}
    rules["port"] = Essential("port", "clients could not connect", "set port to the present value")
    return rules


def _other_directories(settings: MariadbSettings, values: Mapping[str, str]) -> Iterator[Obstacle]:
    data = settings.data_directory
    for name in options.OTHER_DIRECTORIES:
        if _plain(os.path.join(data, values.get(name, ""))) != _plain(data):
            message = f"{name} is not the data directory, and hamgr manages no other directory"
            remedy = f"stop the server, move those files to {data}, and remove the option"
            yield Obstacle("config_file", message, remedy)


def _obstacles(
    settings: MariadbSettings, running: Mapping[str, str], query: Query
) -> Iterator[Obstacle]:
    yield from _other_directories(settings, running)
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
        yield Obstacle("user", message, account_remedy(settings.user))
    elif query("SHOW ALL SLAVES STATUS"):
        message = "the server replicates from another one, which would end"
        yield Obstacle("driver", message, "run STOP REPLICA and RESET REPLICA ALL")
