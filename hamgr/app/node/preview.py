"""`hamgr app adopt --try`: lets the operator test the application under hamgr before users move.

During the test, hamgr's instance uses the old installation's database, but a copy of its files.
Files created in the test are copied back to the old installation, because the database refers to
them. Otherwise the adoption would delete them when it next updates the copy. The functions raise
HamgrError or OSError.
"""

import os
import pwd
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hamgr import programs
from hamgr.config.apps.application import REPORTING_OFFSET, Application, bracketed
from hamgr.config.apps.profile import MAIN_SERVER
from hamgr.drivers.balancer.peer_tls import tls_options, tls_port
from hamgr.files import sync_directory, write_file
from hamgr.model.types import MILLISECOND, NodeName
from hamgr.programs import Unlimited

_CLOCK_DIFFERENCE_S = 60
_CHECK_S = 30
_COPY_NEW_FILES = """
as() { setpriv --reuid "$1" --regid "$(id -g "$1")" --init-groups -- env -C "$2" "${@:3}"; }
as "$3" / test -w "$4" || exit 0
as "$3" "$4" rm -rf .hamgr-trial
as "$3" "$4" mkdir .hamgr-trial
as "$1" "$2" find . -type f -newermt "@$5" ! -name '.hamgr*' -print0 |
    as "$1" "$2" tar --create --null --files-from=- |
    as "$3" "$4/.hamgr-trial" tar --extract
sync --file-system "$4"
as "$3" "$4/.hamgr-trial" find . -type f -exec sh -ec '
    for file; do
        [ -e "../$file" ] || { mkdir -p "../${file%/*}"; ln -T "$file" "../$file"; }
    done' link {} +
as "$3" "$4" rm -rf .hamgr-trial
sync --file-system "$4"
"""
"""A shell script that copies files from the directory $2 to $4, without replacing any.

It copies only files modified after the Unix time $5. It reads as the user $1 and writes as the user
$3, so that root never follows a planted link. Files go to a temporary directory first. Otherwise an
interruption could leave a truncated file, which the next run would not replace. A directory that
the user $3 cannot write, such as one with root's plugins, holds no uploads and is left alone.
"""


@contextmanager
def opened(app: Application, node: NodeName) -> Iterator[int]:
    """Run a proxy from a loopback port to hamgr's web servers on `node`, and yield the port.

    Afterwards, files created during the test are copied to the installation that is being adopted.
    """
    # Borrow the port for reporting clients. It is unused during an adoption.
    port = app.port(REPORTING_OFFSET)
    if not _marker(app).exists():
        write_file(_marker(app), str(int(time.time()) - _CLOCK_DIFFERENCE_S).encode())
    with tempfile.NamedTemporaryFile("w") as file:
        file.writelines(f"{line}\n" for line in _proxy_lines(app, node, port))
        file.flush()
        programs.run(("haproxy", "-c", "-f", file.name), limit_s=_CHECK_S).check()
        try:
            # Have the kernel kill the proxy if this command dies (--pdeathsig). Changing the
            # proxy's user would cancel that setting, so it runs as root, but without capabilities.
            confined = ("setpriv", "--pdeathsig=KILL", "--bounding-set=-all")
            with programs.started((*confined, "haproxy", "-db", "-f", file.name), stop_s=0):
                yield port
        finally:
            _copy_new_files(app)


def keep_files(app: Application) -> None:
    """Copy any files created during `adopt --try` to the installation that is being adopted."""
    if _marker(app).exists():
        _copy_new_files(app)
        _marker(app).unlink()
        sync_directory(_marker(app).parent)


def _copy_new_files(app: Application) -> None:
    since = _marker(app).read_text()
    for name, path in app.adoption.directories.items():
        if app.profile.directory[name].backup:
            owner = os.stat(path).st_uid
            user = pwd.getpwuid(owner).pw_name if owner else app.user
            arguments = (app.user, f"{app.files}/{name}", user, path, since)
            argv = ("bash", "-eo", "pipefail", "-c", _COPY_NEW_FILES, "copy", *arguments)
            programs.run(argv, limit_s=Unlimited.GROWS_WITH_DATA).check()


def _marker(app: Application) -> Path:
    return Path(f"{app.home}.tried")


def _proxy_lines(app: Application, node: NodeName, port: int) -> Iterator[str]:
    yield from ("global", "maxconn 100", "noreuseport", "defaults", "mode http")
    for side in ("connect", "client", "server"):
        yield f"timeout {side} {app.response_timeout // MILLISECOND}ms"
    yield from ("frontend operator:https", f"bind 127.0.0.1:{port} ssl crt {app.certificate_file}")
    yield from ("option forwardfor", "http-request set-header X-Forwarded-Proto https")
    yield "http-request set-header X-Forwarded-Host %[req.fhdr(host)]"
    for name, server in app.profile.server.items():
        yield from (f"use_backend {name} if {{ path_beg {path} }}" for path in server.routes)
    yield f"default_backend {MAIN_SERVER}"
    address = bracketed(str(app.nodes[node][0]))
    for name in app.profile.server:
        yield f"backend {name}"
        if len(app.nodes) == 1:
            yield f"server new {address}:{app.ports[name]}"
        else:
            options = tls_options(app.peer_cert_file, app.peer_ca_file)
            yield f"server new {address}:{tls_port(app.ports[name])} {options}"
