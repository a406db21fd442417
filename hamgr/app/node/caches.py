"""Manages the cache directories of an application that runs on only one node at a time.

Each cache is a link to a directory on the node's own disk. A cache goes stale while the application
runs on another node, and a crash can leave a file half-written. The caches are therefore emptied
before each start of the application, and before commands such as a migration.
"""

import shlex
from collections.abc import Iterator
from pathlib import Path

from hamgr import programs
from hamgr.config.apps.application import Application
from hamgr.drivers.replicated_directory.volume import CACHE_S
from hamgr.programs import Unlimited


def local_directory(app: Application) -> Path:
    """Return the directory on this node's own disk that contains the application's caches."""
    return Path(app.home, ".hamgr-caches")


def outer_links(app: Application) -> dict[str, str]:
    """Return {link: target} for the caches whose links lie outside the shared directories."""
    return {
        str(path): str(local_directory(app) / name)
        for name, path in app.cache_paths.items()
        if not path.is_relative_to(app.files)
    }


def script_file(app: Application) -> str:
    """Return the path of the script that runs `emptying_command` as the application's user."""
    return f"{app.launcher()}.caches"


def unit_name(app: Application) -> str:
    """Return the name of the systemd unit that empties the caches before each start of a server."""
    return f"hamgr-caches.{app.name}.service"


def emptying_command(app: Application) -> str:
    """Return a shell command that empties each cache, to be run as the application's user.

    Never run it as root: the application could plant a link, and have root delete other files.
    """
    return shlex.join(("/bin/sh", "-ec", "\n".join(_emptying_lines(app))))


def _emptying_lines(app: Application) -> Iterator[str]:
    local = local_directory(app)
    yield from ("umask 022", "cd /", f"mkdir -p {local}")
    # Rename the caches' directory before deleting it. Deleting it in place would fail if a
    # scheduler added a file meanwhile.
    yield f"mv -T {local} $(mktemp -d {local}.XXXXXX)"
    yield from (f"mkdir -p {local / name}" for name in app.profile.cache)
    if app.has_replicated_files:
        # Wait until the kernel's cached metadata of the shared files has expired. The application
        # may have changed the files on another node just before it moved here.
        yield f"sleep {CACHE_S} &"
    yield from (f"rm -rf {local}.* || true", "wait")
    for name, path in app.cache_paths.items():
        if app.is_tried_in_place and not path.is_relative_to(app.files):
            # Do not replace this directory with a link: the installation that is being adopted
            # still runs on this node, and uses it as its cache.
            continue
        # Create the link to the cache again if necessary: a restore removes it, and the application
        # can replace it with a directory.
        create = f"rm -rf {path}; mkdir -p {path.parent}; ln -sT {local / name} {path}"
        # If the link cannot be created, as on a full disk, let the application start anyway. Fail
        # only if stale files remain at the cache's path.
        is_empty = f'[ -z "$(ls -A {path}/)" ]'
        yield f'[ "$(readlink {path})" = {local / name} ] || {{ {create}; }} || {is_empty}'


def empty_caches(app: Application) -> None:
    """Empty this node's caches, so that a command such as a migration reads no stale data.

    The application's servers must be stopped. Raises ProgramError.
    """
    if app.profile.single_server:
        programs.run(("/bin/sh", script_file(app)), limit_s=Unlimited.GROWS_WITH_DATA).check()
