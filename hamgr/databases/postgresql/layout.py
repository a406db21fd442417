"""Finds the programs and directories of a PostgreSQL service on this machine."""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamgr.databases.postgresql.settings import PostgresqlSettings

DEBIAN_PROGRAMS = Path("/usr/lib/postgresql")
DEBIAN_CONFIG = Path("/etc/postgresql")
DEBIAN_DATA = Path("/var/lib/postgresql")
_INCLUDE_DEPTH_MAX = 10
MINIMAL_WAL = (
    "the server last ran with wal_level = minimal, so it cannot start as a replica",
    "set wal_level = replica in postgresql.conf, and restart the server by hand",
)
"""A message and its remedy."""


class LayoutError(Exception):
    """The layout cannot be determined because of the setting `key`."""

    def __init__(self, key: str, message: str, remedy: str) -> None:
        super().__init__(f"{message}; {remedy}")
        self.key, self.message, self.remedy = key, message, remedy


class Layout(NamedTuple):
    """The locations of one server's files."""

    bin: Path
    data: Path
    config: Path
    sockets: Path
    log: Path | None
    """None stands for the journal."""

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


def find_layout(settings: PostgresqlSettings) -> Layout:
    """Return the layout, with Debian's for all that is not configured. Raises LayoutError."""
    is_explicit = settings.bin_directory and settings.data_directory and not settings.version
    version = "" if is_explicit else str(settings.version or _debian_version(settings.cluster))
    programs = Path(settings.bin_directory or DEBIAN_PROGRAMS / version / "bin")
    if not (programs / "postgres").exists():
        raise LayoutError(
            "bin_directory", f"{programs}/postgres does not exist", "install the PostgreSQL server"
        )
    config = DEBIAN_CONFIG / version / settings.cluster
    debian_data = read_parameter(config / "postgresql.conf", "data_directory") if version else ""
    data = Path(settings.data_directory or debian_data or DEBIAN_DATA / version / settings.cluster)
    is_debian = Path(debian_data) == data
    return Layout(
        bin=programs,
        data=data.resolve(),
        config=Path(settings.config_directory or (config if is_debian else data)),
        sockets=Path(settings.socket_directory),
        log=Path(settings.log_file) if settings.log_file else None,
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
    existing = [each for each in installed if (DEBIAN_CONFIG / str(each) / cluster).is_dir()]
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
        for line in file.read_text(errors="surrogateescape").splitlines():
            name = "" if line.startswith("#") else parameter_name(line)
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
