"""Reads and compares the options of MySQL and MariaDB. Functions raise ServerError or OSError."""

import os
import re
import tempfile
from collections.abc import Iterable, Mapping

from hamgr.databases.runtime.adoption import output
from hamgr.databases.runtime.inspection import Essential, Obstacle

_KEEP = "set config_file to the server's option file, or keep the value in parameters"


def run_without_data(program: str, *arguments: str) -> str:
    """Return the output of a server that only checks or prints its options."""
    with tempfile.TemporaryDirectory() as empty:
        # MariaDB reports an invalid option of InnoDB, but exits with status 0.
        return output(program, *arguments, f"--datadir={empty}", error="Error while setting")


def parse_help(text: str) -> dict[str, str]:
    """Return the options in the output of `--verbose --help`, spelled as variables."""
    table = re.split(r"(?m)^-{10,} -+\n", text)[-1].partition("\n\n")[0]
    spellings = {"TRUE": "ON", "FALSE": "OFF", "(No default value)": ""}
    rows = (line.partition(" ") for line in table.splitlines())
    return {name.replace("-", "_"): spellings.get(v.strip(), v.strip()) for name, _, v in rows}


def parse_defaults(text: str) -> dict[str, str]:
    """Return the options in the output of `--print-defaults`, spelled as variables."""
    found = re.findall(r"(?:^|\s)--(?:loose[-_])?([\w-]+)=?(\S*)", text)
    return {name.replace("-", "_"): value for name, value in found}


def differences(
    running: Mapping[str, str],
    intended: Mapping[str, str],
    defaults: Mapping[str, str],
    configured: Iterable[str],
    ignored: re.Pattern[str],
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the running and the intended values of the variables that differ.

    The server computes many defaults at its start. A variable therefore counts only if it is
    `configured` in the running server, or if its intended value is not the default.
    """
    chosen = {*configured, *(name for name in intended if intended[name] != defaults.get(name))}
    names = [
        name
        for name in chosen & running.keys() & intended.keys()
        if not ignored.fullmatch(name) and _plain(running[name]) != _plain(intended[name])
    ]
    return {name: running[name] for name in names}, {name: intended[name] for name in names}


def _plain(value: str) -> object:
    """Return a value without the differences between the spellings of options and variables."""
    if value.startswith("/"):
        return os.path.realpath(value)
    return float(value) if re.fullmatch(r"\d+(\.\d+)?", value) else value.upper()


def essential(
    consequences: Mapping[str, str], users: Iterable[Iterable[str]]
) -> dict[str, Essential]:
    """Return the rules for these options, the port, and the (user, host) of each account."""
    texts = dict(consequences)
    for user, host in users:
        if host != "localhost" and ":" not in host and re.search("[A-Za-z]", host):
            texts["skip_name_resolve"] = f"the account {user}@{host} could not log in"
    rules = {name: Essential("config_file", text, _KEEP) for name, text in texts.items()}
    rules["port"] = Essential("port", "clients could not connect", "set port to the present value")
    return rules


def version_obstacles(version: str, program: str, help_text: str) -> list[Obstacle]:
    """Return an obstacle if the program belongs to another series than the running `version`."""
    if f" Ver {'.'.join(version.split('.')[:2])}." in help_text:
        return []
    message = f"the server has version {version}, but {program} has another"
    return [Obstacle("program", message, "finish the upgrade, or correct program")]
