"""Restricts which files an application's processes can see and change, with a mount namespace.

Their network access is restricted separately, by `app_filter`.

The namespace is created by the *launcher*, the generated script that starts each of the
application's commands. It is therefore the same for servers, jobs, migrations and `hamgr app run`.

systemd's sandbox settings cannot replace the launcher, because a migration has no unit of its own.
It runs inside the unit of a job that needs root, so that both are killed when the node's lease
ends.

Nothing here sets no_new_privs or protects /var, because sendmail(8) changes its user or group and
writes to its queue. Sources: mount_namespaces(7), systemd.exec(5).
"""

import re
import shlex
from collections.abc import Iterable, Iterator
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
"""The sandbox settings of the systemd units that hamgr generates. The units must start as root.
With User=, some of these settings would imply NoNewPrivileges=, which breaks sendmail."""
ENVIRONMENT = {"PYTHONNOUSERSITE": "1"}
"""Keeps Python from loading packages from the application's home directory. Code that an attacker
put there would survive a restore, which does not replace that directory."""
_SYSTEM = ("/usr", "/etc")
_POSTGRESQL_SOCKETS = "/run/postgresql"
_HIDDEN = (
    # Hide cron's tables and D-Bus. Otherwise the application could have cron or systemd start a
    # program outside the restricted namespace.
    "/var/spool/cron",
    "/run/dbus",
    # Hide PostgreSQL's Unix sockets. They bypass the packet filter, and a PostgreSQL server that
    # was set up before hamgr may let local users in without a password.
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
"""A shell script that makes the code read-only, hides directories, and then runs a command.

Its first argument is one more directory to make read-only, or "". The others are the command.

Each writable directory is first bind-mounted onto itself, so that it stays writable when a parent
is remounted read-only. The script never makes a read-only mount writable, so a test instance
(`AppCopy`) still cannot write to production's files.

/usr/bin is mounted with nosuid to disable sudo and su. That is skipped if sendmail leads to a
program there, such as msmtp, which may need to change its user or group.
"""
_ISOLATION = r"""
my ($create, $add_rule, $restrict, $refer, $beneath) = (444, 445, 446, 1 << 13, 1);
my $handled = pack "Q", $refer;
my $rules = syscall $create, $handled, length $handled, 0;
if ($rules >= 0) {
    open my $root, "<", "/" or die "cannot open /: $!\n";
    my $rule = pack "Ql", $refer, fileno $root;
    syscall($add_rule, $rules, $beneath, $rule, 0) == 0 and syscall($restrict, $rules, 0) == 0
        or die "cannot enter a Landlock domain: $!\n";
}
exec { $ARGV[0] } @ARGV or die "cannot run $ARGV[0]: $!\n";
"""
"""A Perl program that runs its arguments in a new domain of landlock(7), if the kernel has that.

The domain allows all access to files. Its purpose is that a process in it cannot trace one outside,
or follow that one's /proc/PID/root. Otherwise any other process of the user, such as the profile's
`version` command, would lead out of the mount namespace.

Debian 12's setpriv cannot do this. Perl is on every Debian system, and unlike Python it changes
neither the locale nor the handling of SIGPIPE for the command.
"""


def preparing_lines(app: Application, as_user: str) -> Iterator[str]:
    """Yield the shell lines that set `$built`, which must run before `command_prefix`.

    `$built` is the directory of the code that the profile's `before` commands generate.
    `command_prefix` makes that directory read-only. The variable is empty for the `before` commands
    themselves, and if the profile does not use the directory.
    """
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
    """Return a shell prefix with which root runs a command in the restricted mount namespace."""
    script = _SCRIPT.format(
        writable=shlex.join(_writable_paths(app)),
        code=" ".join(map(_shell_pattern, _code_patterns(app))),
        hidden=shlex.join(_HIDDEN),
    )
    # Use slave propagation, so that unmounting the shared files on the node also unmounts them in
    # this namespace.
    unshare = "/usr/bin/unshare --mount --propagation slave"
    isolate = f"/usr/bin/env PERL_BADLANG=0 /usr/bin/perl -e {shlex.quote(_ISOLATION)}"
    return f'{unshare} /bin/sh -ec {shlex.quote(script)} sh "$built" {isolate}'


def existing_unit_settings(app: Application) -> Iterator[str]:
    """Yield the settings that restrict the files of a profile's `unit`, which has no launcher.

    They omit the filters of UNIT_SETTINGS, which would break sendmail in a unit with User=, and the
    paths with wildcards, which systemd does not expand.
    """
    code = [PurePosixPath(each) for each in _code_patterns(app) if not re.search(r"[*?\[]", each)]
    local = {PurePosixPath(each) for each in _writable_paths(app)}
    # A local path can be a file, or not exist yet, so the application must write to its parent.
    # Name none outside the code, because that would only weaken the unit's own sandbox.
    writable = {path.parent for path in local if any(each in path.parents for each in code)}
    # Unlike the launcher, systemd would also make the mounts below the code read-only.
    files = PurePosixPath(app.files)
    if any(each in files.parents for each in code):
        writable.add(files)
    yield from _path_settings("ReadOnlyPaths", {*code} - writable - local)
    yield from _path_settings("ReadWritePaths", writable - {*code})
    yield from _path_settings("InaccessiblePaths", map(PurePosixPath, _HIDDEN))
    yield from ("PrivateTmp=yes", "ProtectProc=invisible")


def _path_settings(key: str, paths: Iterable[PurePosixPath]) -> Iterator[str]:
    for path in sorted(paths):
        escaped = re.sub(r'["\\]', r"\\\g<0>", str(path)).replace("%", "%%")
        yield f'{key}="-{escaped}"'


def _code_patterns(app: Application) -> list[str]:
    roots = (server.document_root for server in app.profile.server.values())
    code = (app.render(each).rstrip("/") for each in (*_SYSTEM, *app.profile.code, *roots))
    return [each for each in dict.fromkeys(code) if each]


def _shell_pattern(pattern: str) -> str:
    return re.sub(r"[^\w/.*?\[\]!-]", r"\\\g<0>", pattern)


def _writable_paths(app: Application) -> list[str]:
    """Return the paths that must stay writable: the `local_paths` of the profile and of `[app]`.

    A pattern is cut off before its first component that contains a wildcard.
    """
    patterns = map(app.render, (*app.profile.local_paths, *app.table.local_paths))
    paths = {PurePosixPath(re.sub(r"[^/]*[*?\[].*", "", each)) for each in patterns}
    paths = {path for path in paths if path.is_absolute() and path.name}
    # Omit paths inside a directory that is writable anyway. The application could replace such a
    # path with a link to its code, and the code would then be mounted writable.
    own = {PurePosixPath(app.home), PurePosixPath(app.files)}
    return sorted(str(path) for path in paths - own if (paths | own).isdisjoint(path.parents))


def postgresql_copy_settings(directory: Path, sockets: str) -> list[str]:
    """Return systemd settings that isolate a test instance's PostgreSQL server from production's.

    The test database in `directory` runs as the same system user as the production database.
    Without these settings, SQL in a rehearsed migration could read the keys of the backups. The
    keys are in the production database's memory, and in pgBackRest's settings in the directory
    `sockets`.
    """
    places = {sockets, _POSTGRESQL_SOCKETS, "/var/lib/postgresql", "/run/hamgr", "/proc"}
    hidden = map(Path, sorted(places))
    return [
        *(f"InaccessiblePaths=-{path}" for path in hidden if not directory.is_relative_to(path)),
        "SystemCallFilter=~@debug process_vm_readv process_vm_writev",
        "SystemCallErrorNumber=EPERM",
    ]
