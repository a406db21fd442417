"""Finds the options with which a MySQL server could not start.

Source: MySQL 8.4 Reference Manual, "Server Configuration Validation".
"""

import os
import re
import socket
import tempfile
from collections.abc import Iterator

from hamgr.databases.mysql.settings import PLUGINS, STORAGE, MysqlSettings, arguments
from hamgr.databases.self_electing import parameters as shared

_SUFFIXES = ("", "K", "M", "G", "T", "P", "E")


def find_errors(new: MysqlSettings, old: MysqlSettings | None) -> Iterator[shared.Error]:
    """Yield the errors in changed options. Call this as the server's user."""
    keys = ("parameters", "config_file", "program")
    if old is not None and all(getattr(new, key) == getattr(old, key) for key in keys):
        return
    yield from value_errors(new.parameters, old.parameters if old else None)
    first = f"--defaults-file={new.config_file}" if new.config_file else "--no-defaults"
    with tempfile.TemporaryDirectory(prefix="hamgr-test-") as directory:
        last = (f"--datadir={directory}", "--skip-log-error", "--validate-config")
        output = shared.rejection([new.program, first, *PLUGINS, *arguments(new.parameters), *last])
    if output:
        # Without the time, equal errors of several nodes are shown once.
        lines = re.sub(r"(?m)^\S+ \d+ \[ERROR\] \S+ \S+ ", "", output).splitlines()
        cause = " / ".join([line for line in lines if "[Warning]" not in line][:3])
        key = "parameters or config_file" if new.config_file else "parameters"
        yield key, f"the server rejects its options: {cause}", "correct the option"


def value_errors(new: shared.Parameters, old: shared.Parameters | None) -> Iterator[shared.Error]:
    """Yield the errors that MySQL and MariaDB would find only when they start."""
    after = _normalized(new)
    before = None if old is None else _normalized(old)
    yield from shared.storage_errors(after, before, STORAGE)
    for name, value in shared.changed(after, before).items():
        if error := _start_error(name, value):
            yield f"parameters.{name}", *error


def _normalized(parameters: shared.Parameters) -> shared.Parameters:
    return {
        name.replace("-", "_").removeprefix("loose_"): value for name, value in parameters.items()
    }


def _start_error(name: str, value: str) -> tuple[str, str] | None:
    """Return the message and the remedy for a value that the server examines only at its start."""
    if name == "default_time_zone" and not re.fullmatch(r"(?i)SYSTEM|[+-][01]?\d:[0-5]\d", value):
        return (
            f"the server does not start unless its time zone tables contain {value}",
            'write an offset such as "+01:00", or load the tables and use --no-test',
        )
    if name == "bind_address" and not all(map(_can_bind, value.split(","))):
        return f"this node cannot listen on {value}", 'write "*", because all nodes use the value'
    is_file = name in ("init_file", "ssl_ca", "ssl_cert", "ssl_key") and value.startswith("/")
    if is_file and not os.access(value, os.R_OK):
        return f"the server's user cannot read {value}", "install the file for that user"
    if name == "default_storage_engine" and value.lower() != "innodb":
        return "the replication needs InnoDB", "remove the option"
    if name == "innodb_buffer_pool_size":
        size = re.fullmatch(r"(\d+)([KMGTPE]?).*", value.upper())
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        if size is None or int(size[1]) << 10 * _SUFFIXES.index(size[2]) > memory:
            return f"{value} is no size within this node's {memory >> 20} MB", "correct the value"
    return None


def _can_bind(host: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind((host.strip(" *"), 0))
    except OSError:
        return False
    return True
