"""Finds the programs and directories of a PostgreSQL service on this machine."""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec import DecodeError, json
from msgspec.structs import replace

from hamgr.databases.postgresql.settings import PostgresqlSettings
from hamgr.databases.runtime.system import ServerError
from hamgr.files import make_directory, sync_directory, write_file
from hamgr.model.errors import HamgrError

DEBIAN_PROGRAMS = Path("/usr/lib/postgresql")
DEBIAN_CONFIG = Path("/etc/postgresql")
DEBIAN_DATA = Path("/var/lib/postgresql")
DISCOVERED_KEYS = ("version", "bin_directory", "data_directory", "config_directory")
ANALYZE_FILE = "hamgr.analyze"
"""Exists in a data directory that lacks statistics."""
PREDECESSOR_FILE = "hamgr.predecessor"
"""A file in the data directory. It names the entry of the stanza that the data may follow."""
HBA_BLOCK = re.compile("(?ms)^# BEGIN hamgr.*?^# END hamgr\n")
"""Matches the rules that hamgr adds to pg_hba.conf."""
MANUAL_START = "# hamgr starts this cluster. See pg_createcluster(1).\nmanual\n"
"""The text with which hamgr replaces a start.conf that says `auto`."""
_INCLUDE_DEPTH_MAX = 10
MINIMAL_WAL = (
    "the server last ran with wal_level = minimal, so it cannot start as a replica",
    "set wal_level = replica in postgresql.conf, and restart the server by hand",
)
"""A message and its remedy."""


class LayoutError(HamgrError):
    """The layout cannot be determined because of the setting `key`."""

    def __init__(self, key: str, cause: str, remedy: str) -> None:
        super().__init__(cause, remedy)
        self.key = key


@dataclass
class Layout:
    """The locations of one server's files. They change with the major version of its data."""

    bin: Path
    data: Path
    config: Path
    sockets: Path
    log: Path | None
    """None stands for the journal."""
    name: str = field(default="", compare=False)
    configured: tuple[str, ...] = field(default=(), compare=False)
    """Those of DISCOVERED_KEYS that the configuration sets."""

    @property
    def version(self) -> int:
        """The major version of Debian's programs, or 0 for others."""
        return debian_version_of(self.bin)

    @property
    def wal(self) -> Path:
        """The directory of the WAL, which may be a link."""
        return self.data / "pg_wal"

    @property
    def staging(self) -> Path:
        """The directory in which new data is prepared, on the same file system as `data`."""
        return self.sibling("hamgr-new")

    @property
    def rewind_marker(self) -> Path:
        """The file that exists from the first change of a rewind until the server's next start."""
        return self.sibling("hamgr-rewind")

    @property
    def opening_marker(self) -> Path:
        """The file that exists while hamgr itself has removed standby.signal."""
        return self.data / "hamgr.opening"

    def sibling(self, suffix: str) -> Path:
        """Return a path next to the data directory, which a rewind or copy leaves alone."""
        return self.data.with_name(f"{self.data.name}.{suffix}")

    def for_version(self, version: int) -> "Layout":
        """Return the layout for data of a major version. Raises ServerError or OSError."""
        if self.version in (0, version):
            return self
        programs, data, config = (
            Path(*(str(version) if part == str(self.version) else part for part in path.parts))
            for path in (self.bin, self.data, self.config)
        )
        if not (programs / "postgres").exists():
            raise ServerError(
                f"{programs} is missing", f"run `apt-get install postgresql-{version}`"
            )
        parent = next(filter(Path.exists, data.parents))
        is_near = parent.stat().st_dev == self.data.parent.stat().st_dev
        if "data_directory" in self.configured or not (is_near and os.access(parent, os.W_OK)):
            data = self.data
        config = data if self.config.resolve() == self.data else config
        for key, changes in (("bin_directory", True), ("config_directory", config != self.config)):
            if changes and key in self.configured:
                raise ServerError(f"{key} names version {self.version}", "remove that key")
        other = read_parameter(config / "postgresql.conf", "data_directory") or data
        for path in {data, Path(other).resolve()} - {self.data}:
            if any(path.glob("*")):
                raise ServerError(
                    f"{path} belongs to another cluster",
                    f"unless you need its data, run "
                    f"`pg_dropcluster --stop {version} {config.name}`",
                )
        return Layout(programs, data, config, self.sockets, self.log, self.name, self.configured)

    def copy_configuration(self, target: "Layout") -> None:
        """Create the Debian cluster for a result of `for_version`. Blocks, and raises OSError."""
        if target.config in (self.config, target.data):
            return
        for file in self.config.rglob("*"):
            copy = target.config / file.relative_to(self.config)
            make_directory(copy if file.is_dir() else copy.parent, 0o755)
            if file.is_file() and os.access(file, os.R_OK):
                text = file.read_bytes().replace(bytes(self.data), bytes(target.data))
                for form in ("{}/{}/pg_", "'{}/{}'", "/{}-{}.pid"):
                    old, new = (form.format(e.version, self.config.name) for e in (self, target))
                    text = text.replace(old.encode(), new.encode())
                write_file(copy, text, file.stat().st_mode & 0o777)

    def move(self, target: "Layout") -> None:
        """Change to `target` durably, while there is no data. Blocks, and raises OSError."""
        if target == self:
            return
        make_directory(target.data.parent, 0o755)
        for suffix in ("hamgr-tls", "hamgr-archive", "unarchived"):
            with suppress(OSError):
                self.sibling(suffix).rename(target.sibling(suffix))
        values = (target.version, *map(str, (target.bin, target.data, target.config)))
        _write_record(self.name, dict(zip(DISCOVERED_KEYS, values, strict=True)))
        former = self.config / "postgresql.conf"
        self.bin = target.bin
        self.data = target.data
        self.config = target.config
        # Debian would run the former version's clients, and purge the data with its package.
        if former.parent != self.config and former.exists():
            former.rename(former.with_suffix(".conf.replaced"))
            sync_directory(former.parent)


def debian_version_of(programs: Path) -> int:
    """Return the major version that a directory of programs has in Debian's layout, or 0."""
    name = programs.parent.name
    return int(name) if name.isdigit() and programs.parent.parent == DEBIAN_PROGRAMS else 0


def find_layout(settings: PostgresqlSettings, name: str = "") -> Layout:
    """Return the layout of the service "GROUP.SERVICE". Raises LayoutError.

    What is not configured is as in `record_layout`, or else as in Debian.
    """
    configured = tuple(key for key in DISCOVERED_KEYS if getattr(settings, key))
    settings = _in_effect(settings, name)
    programs = Path(settings.bin_directory)
    if not (programs / "postgres").exists():
        raise LayoutError(
            "bin_directory", f"{programs}/postgres does not exist", "install the PostgreSQL server"
        )
    return Layout(
        bin=programs,
        data=Path(settings.data_directory).resolve(),
        config=Path(settings.config_directory),
        sockets=Path(settings.socket_directory),
        log=Path(settings.log_file) if settings.log_file else None,
        name=name,
        configured=configured,
    )


def record_layout(settings: PostgresqlSettings, name: str) -> None:
    """Keep what was discovered, so that another installation cannot change it.

    The record is in the home of Debian's user postgres, because the worker, the jobs and the tests
    cannot read the state directory. Raises LayoutError or OSError.
    """
    found = _in_effect(settings, name)
    values = {key: getattr(found, key) for key in DISCOVERED_KEYS}
    if found.version and values != _recorded(name):
        _write_record(name, values)


def _write_record(name: str, values: dict[str, Any]) -> None:
    write_file(_record_file(name), json.encode(values) + b"\n", 0o644)


def _record_file(name: str) -> Path:
    return DEBIAN_DATA / f".hamgr-{name}.json"


def _recorded(name: str) -> dict[str, Any]:
    """Return the recorded keys, unless their cluster has been removed, as by pg_dropcluster."""
    with suppress(OSError, DecodeError, KeyError):
        values = json.decode(_record_file(name).read_bytes(), type=dict[str, int | str])
        programs, data, config = (Path(str(values[key])) for key in DISCOVERED_KEYS[1:])
        # Without a Debian cluster, an empty directory may only be waiting for its disk or a copy.
        own = programs / "postgres" if config == data else config / "postgresql.conf"
        if os.path.exists(own) or os.path.exists(data):
            return {key: values[key] for key in DISCOVERED_KEYS}
    return {}


def _in_effect(settings: PostgresqlSettings, name: str) -> PostgresqlSettings:
    """Return the settings with a value for each directory."""
    recorded = _recorded(name)
    for key, kept in recorded.items():
        # The members and the configuration change their versions at different times.
        own = key != "version" and getattr(settings, key)
        if own and os.path.realpath(own) != os.path.realpath(kept):
            remedy = f"write that value, or remove {_record_file(name)} if the server has moved"
            raise LayoutError(key, f"the service has run with {key} = {kept}", remedy)
    if recorded:
        return replace(settings, **recorded)
    is_explicit = settings.bin_directory and settings.data_directory and not settings.version
    number = None if is_explicit else settings.version or _debian_version(settings.cluster)
    version = str(number or "")
    config = DEBIAN_CONFIG / version / settings.cluster
    debian_data = read_parameter(config / "postgresql.conf", "data_directory") if version else ""
    data = Path(settings.data_directory or debian_data or DEBIAN_DATA / version / settings.cluster)
    return replace(
        settings,
        version=number,
        bin_directory=settings.bin_directory or str(DEBIAN_PROGRAMS / version / "bin"),
        data_directory=str(data),
        config_directory=str(
            settings.config_directory or (config if Path(debian_data) == data else data)
        ),
    )


def _debian_version(cluster: str) -> int:
    installed = sorted(
        int(path.parts[-3])
        for path in DEBIAN_PROGRAMS.glob("*/bin/postgres")
        if path.parts[-3].isdigit()
    )
    if not installed:
        raise LayoutError(
            "bin_directory",
            f"no PostgreSQL server is installed in {DEBIAN_PROGRAMS}",
            "run `apt-get install postgresql`, or set bin_directory and data_directory",
        )
    existing = [v for v in installed if (DEBIAN_CONFIG / f"{v}/{cluster}/postgresql.conf").exists()]
    if len(existing) > 1:
        versions = " and ".join(map(str, existing))
        raise LayoutError("version", f"versions {versions} have a cluster {cluster}", "set version")
    return (existing or installed)[-1]


def parameter_name(line: str) -> str:
    """Return the name of the parameter that a line of a configuration file sets, or ""."""
    match = re.match(r"\s*([\w.]+)", line)
    return match[1].lower() if match else ""


def parameter_value(line: str) -> str:
    """Return the value in a line of a configuration file, or ""."""
    match = re.match(r"\s*[\w.]+\s*=?\s*(?:'([^']*)'|([^\s#]+))", line)
    return (match[1] or match[2] or "") if match else ""


def file_parameters(file: Path, depth: int = 0) -> Iterator[tuple[str, str]]:
    """Yield name and value of each parameter in a file and its includes, in order.

    `postgres -C` would be too slow.
    """
    if depth > _INCLUDE_DEPTH_MAX:
        return
    with suppress(OSError):  # The server reports a file that it needs and cannot read.
        # Most of the 800 lines are comments, and the worker reads the file every second.
        for line in re.findall(
            r"\n([ \t]*[^#\s].*)", "\n" + file.read_text(errors="surrogateescape")
        ):
            name = parameter_name(line)
            if name.startswith("include"):
                path = file.parent / parameter_value(line)
                for each in sorted(path.glob("[!.]*.conf")) if name == "include_dir" else [path]:
                    yield from file_parameters(each, depth + 1)
            elif name:
                yield name, parameter_value(line)


def read_parameter(file: Path, name: str) -> str:
    """Return the last value of a parameter in one file, or "". Included files are not read."""
    value = ""
    with suppress(FileNotFoundError, NotADirectoryError):
        for line in file.read_text(errors="replace").splitlines():
            if parameter_name(line) == name:
                value = parameter_value(line)
    return value


def starts_at_boot(layout: Layout) -> bool:
    """Return whether Debian starts the cluster at boot (pg_createcluster(1), start.conf)."""
    if not layout.config.is_relative_to(DEBIAN_CONFIG):
        return False
    try:
        lines = (layout.config / "start.conf").read_text().splitlines()
    except FileNotFoundError:
        return True
    return next(filter(None, map(parameter_name, lines)), "auto") == "auto"


def is_adopted(layout: Layout) -> bool:
    """Return whether the data is marked as a replica's, as all data that hamgr has run is."""
    return (layout.data / "standby.signal").exists()


def undo_adoption(layout: Layout) -> None:
    """Let Debian start the data as a writable server again, also at boot. Raises OSError.

    Run it as the server's user, and only if hamgr's server has stopped and never had a replica.
    """
    rules = (layout.config / "pg_hba.conf").resolve()
    text, count = HBA_BLOCK.subn("", rules.read_text(errors="surrogateescape"))
    if count:
        write_file(rules, text.encode(errors="surrogateescape"), rules.stat().st_mode & 0o777)
    layout.opening_marker.unlink(missing_ok=True)
    (layout.data / "standby.signal").unlink(missing_ok=True)
    sync_directory(layout.data)
    # Change start.conf last, or a reboot in between would start a read-only server.
    start = (layout.config / "start.conf").resolve()
    if start.exists() and start.read_bytes() == MANUAL_START.encode():
        write_file(start, b"auto\n", 0o644)


def is_changed_by_rewind(layout: Layout) -> bool | None:
    """Return whether the rewind marker exists; None if its disk may be missing. Raises OSError."""
    has_data = (layout.data / "global/pg_control").exists()
    try:
        layout.rewind_marker.stat()
    except FileNotFoundError:
        return False if has_data else None
    return True


def is_opened_by_hamgr(layout: Layout) -> bool:
    """Return whether hamgr has removed the mark, and nobody has started the server since."""
    with suppress(FileNotFoundError):
        started = (layout.data / "postmaster.opts").stat().st_mtime_ns
        return layout.opening_marker.stat().st_mtime_ns >= started
    return False


def unlogged_problem(layout: Layout) -> tuple[str, str] | None:
    """Return a message and a remedy if a recovery would empty an unlogged table. Raises OSError.

    The init fork of a table is empty, unlike that of an index or sequence (PostgreSQL manual, "The
    Initialization Fork").
    """
    for pattern in ("base/*/*_init", "pg_tblspc/*/*/*/*_init"):
        for fork in layout.data.glob(pattern):
            main = fork.with_name(fork.name.removesuffix("_init"))
            with suppress(FileNotFoundError):
                if not fork.stat().st_size and main.stat().st_size:
                    return (
                        f"an unlogged table ({main}) has rows, which adoption would delete",
                        "run ALTER TABLE ... SET LOGGED or TRUNCATE on every unlogged table",
                    )
    return None
