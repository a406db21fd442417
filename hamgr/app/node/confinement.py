"""The view of the node that an application's processes have. `app_filter` limits their network.

The launcher creates the view, so that it is the same for servers, jobs, migrations and `hamgr app
run`. A unit's settings could not do that: a migration is the child of a job that needs root, and
must stay in that job's control group to be killed when the node's lease ends.

Nothing here sets no_new_privs or protects /var, because sendmail(8) changes its user or group and
writes to its queue. Sources: mount_namespaces(7), systemd.exec(5).
"""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from hamgr.config.apps.application import Application

UNIT_SETTINGS = (
    "ProtectSystem=full",
    "PrivateTmp=yes",
    "ProtectProc=invisible",
    "RestrictRealtime=yes",
    "SystemCallFilter=~@clock @module @raw-io @reboot @swap bpf syslog userfaultfd",
    "SystemCallErrorNumber=EPERM",
)
"""For the generated units. They start as root, so these do not imply NoNewPrivileges=."""
ENVIRONMENT = {"PYTHONNOUSERSITE": "1"}
"""Python would otherwise run code from the home directory, which no restore replaces."""
_SYSTEM = ("/usr", "/etc")
_POSTGRESQL_SOCKETS = "/run/postgresql"
_HIDDEN = (
    # Through cron or a user's service manager, a program could start outside this view.
    "/var/spool/cron",
    "/run/dbus",
    # The packet filter does not cover these sockets, and an adopted server may trust local users.
    _POSTGRESQL_SOCKETS,
)
_SCRIPT = """
bind() {{ mount -n --rbind "$1" "$1"; }}
limit() {{ bind "$1"; mount -n -o "remount,bind,$2" "$1"; }}
kept=:
for path in {writable}; do
    [ -d "$path" ] || path=${{path%/*}}
    [ -d "$path" ] || continue
    bind "$path"
    kept=$kept$path:
done
for path in {code} "$1"; do
    case $kept in *:"$path":*) continue; esac
    [ ! -d "$path" ] || limit "$path" ro
done
case $(readlink -f /usr/sbin/sendmail) in /usr/bin/*) ;; *) limit /usr/bin ro,nosuid; esac
for path in {hidden}; do
    [ ! -d "$path" ] || mount -n -t tmpfs -o ro,mode=755 hidden "$path"
done
shift
exec "$@"
"""
"""A writable directory becomes a mount first, because a remount does not affect the mounts below.
The script never adds a permission, so a restored copy still cannot write to production's files.
/usr/bin has sudo and su, but among the mail programs only msmtp."""


def preparing_lines(app: Application, as_user: str) -> Iterator[str]:
    """Yield the launcher's lines that precede `command_prefix`. `as_user` drops root."""
    if not any("{{built}}" in text for text in app.texts.values()):
        yield "built="
        return
    yield f"built={app.built}"
    yield f"{as_user} mkdir -p $built"
    for name, process in app.processes.items():
        if process.before:
            words = shlex.split(app.render(process.before, name))
            yield f'[ "$*" != {shlex.quote(" ".join(words))} ] || built='


def command_prefix(app: Application) -> str:
    """Return the shell words by which root runs the following ones in the application's view."""
    roots = (server.document_root for server in app.profile.server.values())
    code = (app.render(each).rstrip("/") for each in (*_SYSTEM, *app.profile.code, *roots))
    script = _SCRIPT.format(
        writable=shlex.join(_writable_paths(app)),
        code=" ".join(_shell_pattern(each) for each in dict.fromkeys(code) if each),
        hidden=shlex.join(_HIDDEN),
    )
    # As a slave, the namespace releases the shared files when the node unmounts them.
    unshare = "/usr/bin/unshare --mount --propagation slave"
    return f'{unshare} /bin/sh -ec {shlex.quote(script)} sh "$built"'


def _shell_pattern(pattern: str) -> str:
    return re.sub(r"[^\w/.*?\[\]!-]", r"\\\g<0>", pattern)


def _writable_paths(app: Application) -> list[str]:
    """Return the `local_paths`, each up to its first component with a wildcard."""
    patterns = map(app.render, (*app.profile.local_paths, *app.table.local_paths))
    paths = {PurePosixPath(re.sub(r"[^/]*[*?\[].*", "", each)) for each in patterns}
    paths = {path for path in paths if path.is_absolute() and path.name}
    # Omit what is within a writable directory, where the application could put a link to its code.
    own = {PurePosixPath(app.home), PurePosixPath(app.files)}
    return sorted(str(path) for path in paths - own if (paths | own).isdisjoint(path.parents))


def postgresql_copy_settings(directory: Path, sockets: str) -> list[str]:
    """Return the unit's settings for a PostgreSQL server on the restored data in `directory`.

    That server executes a migration's statements as the system user of production's server. It
    could otherwise get the repository's keys from that server's memory, or from its directory
    `sockets`, which also has pgBackRest's settings.
    """
    places = {sockets, _POSTGRESQL_SOCKETS, "/var/lib/postgresql", "/run/hamgr", "/proc"}
    hidden = map(Path, sorted(places))
    return [
        *(f"InaccessiblePaths=-{path}" for path in hidden if not directory.is_relative_to(path)),
        "SystemCallFilter=~@debug process_vm_readv process_vm_writev",
        "SystemCallErrorNumber=EPERM",
    ]
