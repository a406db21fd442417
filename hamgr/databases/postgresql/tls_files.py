"""Tracks the operator's TLS files, and preserves those in the data directory.

PostgreSQL looks for them in the data directory by default, where pg_rewind and pg_basebackup
replace them with another node's.
"""

import os
import shutil
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from hamgr.databases.postgresql.layout import Layout, file_parameters
from hamgr.files import make_directory, sync_directory, write_file

_DEFAULTS = {"ssl_cert_file": "server.crt", "ssl_key_file": "server.key"}


def find(layout: Layout, parameters: Mapping[str, object]) -> list[Path]:
    """Return the server's TLS files, which need not exist.

    `parameters` override postgresql.conf, but not postgresql.auto.conf.
    """
    values = {
        **_DEFAULTS,
        **dict(file_parameters(layout.config / "postgresql.conf")),
        **parameters,
        **dict(file_parameters(layout.data / "postgresql.auto.conf")),
    }
    return [
        layout.data / str(value)
        for name, value in values.items()
        if name.startswith("ssl_") and name.endswith("_file") and value
    ]


def version(files: Iterable[Path]) -> int:
    """Return a number that changes when a file is written, replaced or given other permissions."""
    changes = []
    for file in files:
        with suppress(OSError):  # The server reports a file that it needs and cannot read.
            status = file.stat()
            changes.append((status.st_ino, status.st_size, status.st_ctime_ns))
    return zlib.crc32(repr(changes).encode())


def save(layout: Layout, files: Iterable[Path]) -> None:
    """Keep those files that are in the data directory until `restore`. Raises OSError."""
    data = layout.data.resolve()
    for file in files:
        path = file.parent.resolve() / file.name
        if path.is_relative_to(data) and os.access(path, os.R_OK):
            copy = _saved(layout) / path.relative_to(data)
            # After an interrupted rewind, the data directory may have the source's file already.
            if not os.path.lexists(copy):
                _copy(path, copy)


def restore(layout: Layout) -> None:
    """Move the saved files, if there are any, back to the data directory. Raises OSError."""
    saved = _saved(layout)
    if not saved.exists():
        return
    for copy in saved.rglob("*"):
        if not copy.is_dir():
            _copy(copy, layout.data / copy.relative_to(saved))
    shutil.rmtree(saved)
    sync_directory(saved.parent)


def _saved(layout: Layout) -> Path:
    return layout.data.with_name(f"{layout.data.name}.hamgr-tls")


def _copy(file: Path, target: Path) -> None:
    make_directory(target.parent)
    if file.is_symlink():
        target.unlink(missing_ok=True)
        target.symlink_to(file.readlink())
        sync_directory(target.parent)
    else:
        write_file(target, file.read_bytes(), 0o600)
