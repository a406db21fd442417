"""Copies the files that come with an application's software into its shared directories.

The software can install files, such as a .htaccess file, in a directory that hamgr shares between
the nodes. These are the *shipped* files.

Each node renames the installed directory, and puts a link to the shared directory in its place.
When the shared directory is new, one node copies the shipped files into it. A node that joins later
copies nothing, because that would bring back files that the application has deleted, such as an
installer.
"""

import hashlib
import os
import pwd
import shutil
import stat
from pathlib import Path

from hamgr.app.node.mirror import Mirror, as_user, scan
from hamgr.config.apps.application import Application
from hamgr.files import sync_directory, sync_tree


def fingerprint(app: Application) -> str:
    """Return a hash of the names and sizes of the files in `app.shipped_paths`. Raises OSError."""
    found = sorted(
        (name, file, status.st_size)
        for name, source in _sources(app).items()
        for file, status in scan(source)
        if not stat.S_ISDIR(status.st_mode)
    )
    return hashlib.sha256(ascii(found).encode()).hexdigest()[:16]


def fill(app: Application, parent: Path, name: str) -> None:
    """Copy the files that the software ships for the shared directory `name` to `parent / name`.

    Existing files are kept. An interrupted call can be repeated. Raises AppError or OSError.
    """
    source = _sources(app).get(name)
    if source is None:
        return
    owner = pwd.getpwnam(app.user)
    # Copy to a temporary directory first, and then rename the files into place. Otherwise an
    # interruption could leave a partial file, which a repeated call would not replace.
    scratch = parent / ".hamgr-shipped"
    with as_user(owner):
        shutil.rmtree(scratch, ignore_errors=True)
        scratch.mkdir(0o700)
    Mirror(source, scratch / name, owner, "shipped").update(is_final=True)
    with as_user(owner):
        sync_tree(scratch)
        _move_missing(scratch / name, parent / name)
        shutil.rmtree(scratch)


def _sources(app: Application) -> dict[str, Path]:
    return {name: Path(path) for name, path in app.shipped_paths.items() if os.path.isdir(path)}


def _move_missing(source: Path, target: Path) -> None:
    if not os.path.lexists(target):
        source.rename(target)
        sync_directory(target.parent)
    elif all(each.is_dir() and not each.is_symlink() for each in (source, target)):
        for name in os.listdir(source):
            _move_missing(source / name, target / name)
