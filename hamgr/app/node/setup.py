"""Makes this node's users, files and units match the configuration, and reports the result.

hamgr-apps.service runs this module: before the agent uses a new revision of the configuration, at
boot, after dpkg, and every few minutes. Each run does only what is missing, so an interrupted one
needs no repair. A file that somebody else has changed is reported, and never overwritten or
deleted.
"""

import errno
import hashlib
import os
import pwd
import shlex
import sys
from collections.abc import Container, Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

from msgspec import DecodeError, Struct, json

from hamgr import programs, systemctl
from hamgr.adapters.machine import read_machine
from hamgr.adapters.store import load_configuration, refuse_old_state
from hamgr.admin.provision import host
from hamgr.app import databases
from hamgr.app.node import caches, confinement, generated, old_installation, shipped, tls_server
from hamgr.app.node.adoption_files import beside_old_installation
from hamgr.app.node.applied import current_configuration
from hamgr.app.node.code_inspection import last_inspection, start_inspection
from hamgr.app.node.comparison import absent_modules
from hamgr.app.node.generated import GeneratedFile
from hamgr.app.node.local_code import changed_entries
from hamgr.app.node.peer_certificate import peer_files
from hamgr.app.node.restart_marker import update_marker
from hamgr.app.secrets import AppError, AppSecrets, cluster_keys, explained, secrets_key, unseal
from hamgr.config import sizing
from hamgr.config.apps import prerequisites
from hamgr.config.apps.application import (
    ADOPTED_SUFFIX,
    COPIES,
    DATABASE_PASSWORD,
    KEY_FILE,
    REPORT,
    ROOT,
    SHIPPED_SUFFIX,
    Application,
    tls_unit,
)
from hamgr.config.apps.software import NodeSoftware, software_file
from hamgr.config.apps.table import INITIALIZING, MARIADB, RETURNING, TESTING
from hamgr.config.schema import Config
from hamgr.files import directory_of, make_directory, sync_directory, sync_tree, write_file
from hamgr.model.errors import Finding, HamgrError
from hamgr.model.types import NodeName
from hamgr.options.secrets import WEB_DIRECTORY
from hamgr.ports import AppReport

_COMMAND_S = 30.0
_MANIFEST = "manifest.json"
_VERSION_CHARS_MAX = 200
_FREQUENT_RUNS = GeneratedFile(
    "[Timer]\nOnUnitInactiveSec=30s\nAccuracySec=1s\n", 0o644, needs_restart=False
)
"""A timer drop-in that runs this module every 30 seconds. On the machine that is being adopted,
each run restarts the failed units of the original installation, which still serves the users. After
a rotation of the secrets, each run tries to end the former database sessions. With the default
accuracy, systemd could delay each run by another minute."""


class Manifest(Struct, kw_only=True):
    """What hamgr has done for an application on this node."""

    hashes: dict[str, str] = {}
    """The SHA-256 of each file as hamgr has written it."""
    intended: dict[str, list[str]] = {}
    """The further hashes that each file can have because a run has not finished."""
    copies: list[str] = []
    """The paths in `hashes` that are copies of the operator's own files. hamgr never deletes
    them."""
    links: dict[str, str] = {}
    disabled: list[str] = []
    """The units that hamgr has disabled. A listed unit is not disabled a second time, so it stays
    enabled if the operator enables it again."""
    restores: list[str] = []
    """The keys of `StoredApp.restores` that this node has followed."""
    passwords_changed_by: str = ""
    """The value in `StoredApp` for which this node has ended the database's sessions."""


class NodeFiles:
    """The generated files of one application. Methods raise OSError and AppError."""

    def __init__(self, name: str, root: Path = Path("/")) -> None:
        self.name = name
        self._root = root
        self._file = root / f"{ROOT[1:]}/{name}/{_MANIFEST}"
        try:
            self._saved = self._file.read_bytes()
            self.manifest = json.decode(self._saved, type=Manifest)
        except (FileNotFoundError, DecodeError):
            self._saved = b""
            self.manifest = Manifest()
        self.changed: list[str] = []
        """The files that `write` has created or replaced."""
        self._unrecorded = {
            name: found
            for name, hashes in self.manifest.intended.items()
            if os.path.isfile(root / name[1:]) and (found := _file_hash(root / name[1:])) in hashes
        }
        """The hash of each file that an interrupted run has written."""

    @property
    def written(self) -> set[str]:
        """The paths of the files that hamgr has written, even in an interrupted run."""
        return {*self.manifest.hashes, *self._unrecorded}

    def _record_interrupted_run(self) -> None:
        if self.manifest.intended:
            self.manifest.hashes |= self._unrecorded
            self.manifest.intended = {}

    def _save_intention(self, wanted: dict[str, GeneratedFile]) -> None:
        """Save the new hashes, so that the run after a power cut does not take them for edits.

        The other saved fields stay, because they tell that run which steps it must repeat.
        """
        saved = json.decode(self._saved or b"{}", type=Manifest)
        saved.intended = {name: [found] for name, found in self._unrecorded.items()}
        for name, file in wanted.items():
            saved.intended.setdefault(name, []).append(_hash(file.text.encode()))
            if file.is_copy and name not in saved.copies:
                saved.copies.append(name)
        self._store(saved)

    def _store(self, manifest: Manifest) -> None:
        make_directory(self._file.parent, 0o755)
        write_file(self._file, json.encode(manifest))

    def write(self, wanted: dict[str, GeneratedFile], group: int) -> Iterator[Finding]:
        """Create or update the files, all in one call. Yield a problem for each edited one."""
        self._record_interrupted_run()
        for name, file in wanted.items():
            path = self._root / name[1:]
            content = file.text.encode()
            found = _file_hash(path)
            if found not in ("", _hash(content), self.manifest.hashes.get(name)):
                # Never overwrite an edited file. Report the edit as a problem, except in
                # WEB_DIRECTORY: the operator may edit the list of alert receivers there.
                if Path(name).parent != WEB_DIRECTORY:
                    yield _edited(name, file)
                continue
            if found != _hash(content):
                if not self.changed:
                    self._save_intention(wanted)
                make_directory(path.parent, 0o755)
                write_file(path, content, file.mode)
                self.changed.append(name)
            if not file.is_copy:
                _set_access(path, group if file.mode in (0o640, 0o750) else os.getegid(), file.mode)
            elif name not in self.manifest.copies:
                self.manifest.copies.append(name)
            self.manifest.hashes[name] = _hash(content)

    def link(self, wanted: dict[str, str]) -> Iterator[Finding]:
        """Create the symbolic links in `wanted`, which maps each link's path to its target.

        An empty directory or an outdated link of hamgr's is replaced. If anything else is at the
        path, it stays, and a problem is yielded.
        """
        for name, target in wanted.items():
            path = self._root / name[1:]
            if path.is_symlink() and os.readlink(path) == self.manifest.links.get(name) != target:
                _delete(path)
            make_directory(path.parent, 0o755)
            with directory_of(path) as parent:
                with suppress(OSError):
                    _remove_if_empty(parent, path.name)
                if not os.path.lexists(path):
                    os.symlink(target, path.name, dir_fd=parent)
                    sync_directory(path.parent)
            if path.is_symlink() and os.readlink(path) == target:
                self.manifest.links[name] = target
            else:
                yield Finding(
                    f"{name} must be a link to {target}", "move its files there, and remove it"
                )

    def keep_old(self, names: Iterable[str]) -> None:
        """Move a former installation's files out of the way of hamgr's files and links.

        Each path in `names` is renamed by appending ADOPTED_SUFFIX. Paths that hamgr has created
        are skipped.
        """
        for name in {*names} - {*self.written, *self.manifest.links}:
            _set_aside(self._root / name[1:], ADOPTED_SUFFIX)

    def keep_shipped(self, names: Iterable[str]) -> None:
        """Make room for links: add SHIPPED_SUFFIX to each non-empty directory among `names`."""
        for name in names:
            path = self._root / name[1:]
            if path.is_dir() and not path.is_symlink() and any(path.iterdir()):
                _set_aside(path, SHIPPED_SUFFIX)

    def follow_restores(self, app: Application, user_id: int) -> None:
        """Set aside what the application has added to `writable_code` since a restore's time.

        The entries go below DIRECTORY.replaced, readable only by root. A node that was down during
        the restore does this when it returns. A new node has nothing to set aside.
        """
        restores = app.state.restores
        times = [time for key, time in restores.items() if key not in self.manifest.restores]
        skipped = {link + ADOPTED_SUFFIX for link in generated.links(app)}
        for name in app.profile.writable_code if times and self.manifest.hashes else ():
            directory = self._root / name[1:]
            if directory.is_dir():
                packages = map(app.render, app.profile.packages)
                entries = changed_entries(directory, user_id, min(times), packages, skipped)
                _move_entries(directory, [*entries], Path(f"{directory}.replaced"))
        self.manifest.restores = [*restores]

    def retain(self, paths: Container[str]) -> None:
        """Delete the files and links that hamgr has generated and that are not listed in `paths`.

        Files that somebody has edited, and copies of the operator's own files, are kept.
        """
        self._record_interrupted_run()
        manifest = self.manifest
        for name in [each for each in manifest.hashes if each not in paths]:
            path = self._root / name[1:]
            if manifest.hashes.pop(name) == _file_hash(path) and name not in manifest.copies:
                _delete(path)
        for name in [each for each in manifest.links if each not in paths]:
            path = self._root / name[1:]
            target = manifest.links.pop(name)
            if path.is_symlink() and os.readlink(path) == target:
                _delete(path)

    @property
    def is_saved(self) -> bool:
        """Whether no file was written, and the manifest is the same as when it was loaded."""
        return not self.changed and json.encode(self.manifest) == self._saved

    def save(self) -> None:
        """Write the manifest to disk. If it lists no files, delete it and its empty directory."""
        if self.manifest.hashes or self.manifest.intended:
            self._store(self.manifest)
            return
        with suppress(OSError):
            self._file.unlink()
            self._file.parent.rmdir()


def _remove_if_empty(parent: int, name: str) -> None:
    """Remove a directory that contains only directories. Raises OSError for anything else.

    Such a tree appears when a package is upgraded while the shared files are not mounted: dpkg then
    replaces hamgr's dangling link with the package's directories.
    """
    directory = os.open(name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
    try:
        for entry in os.listdir(directory):
            _remove_if_empty(directory, entry)
    finally:
        os.close(directory)
    os.rmdir(name, dir_fd=parent)


def _set_aside(path: Path, suffix: str) -> None:
    kept = path.with_name(path.name + suffix)
    if os.path.lexists(path) and not os.path.lexists(kept):
        with directory_of(path) as parent:
            _rename(parent, path.name, parent, kept.name)
        sync_directory(path.parent)


def _move_entries(directory: Path, names: list[str], parent: Path) -> None:
    """Move entries of `directory` into a new subdirectory of `parent`."""
    if not names:
        return
    kept = parent / os.urandom(4).hex()
    make_directory(kept)
    for name in names:
        with directory_of(directory / name) as source, directory_of(kept / name) as target:
            _rename(source, name, target, name)
    sync_directory(kept)
    sync_directory(directory)


def _rename(parent: int, name: str, new_parent: int, new_name: str) -> None:
    """Rename an entry without following links. The parents are descriptors of directories."""
    try:
        os.rename(name, new_name, src_dir_fd=parent, dst_dir_fd=new_parent)
        return
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
    # The rename failed with EXDEV, so move the directory's entries one by one. An overlay file
    # system cannot rename a directory of its lower layer, but can rename the files in it.
    with ExitStack() as stack:
        source = os.open(name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
        stack.callback(os.close, source)
        os.mkdir(new_name, os.fstat(source).st_mode & 0o755, dir_fd=new_parent)
        target = os.open(new_name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=new_parent)
        stack.callback(os.close, target)
        for entry in os.listdir(source):
            _rename(source, entry, target, entry)
        os.fsync(target)
    os.rmdir(name, dir_fd=parent)


def _edited(name: str, file: GeneratedFile) -> Finding:
    if file.is_copy:
        remedy = "delete it to get that again, or run `hamgr app configure` here to store this one"
        return Finding(f"{name} differs from the copy in the revision", remedy)
    return Finding(
        f"{name} has been edited",
        "put the change into the profile or the [app] table, delete the file, and run `systemctl "
        "start hamgr-apps`",
    )


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def _file_hash(path: Path) -> str:
    try:
        return _hash(path.read_bytes())
    except FileNotFoundError:
        return ""


def _delete(path: Path) -> None:
    with directory_of(path) as parent:
        os.unlink(path.name, dir_fd=parent)


def _set_access(path: Path, group: int, mode: int) -> None:
    # Open the file without following links. The application could replace it with a link, and root
    # would then change the group and mode of the link's target.
    with directory_of(path) as parent:
        descriptor = os.open(path.name, os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
    try:
        status = os.fstat(descriptor)
        if (status.st_gid, status.st_mode & 0o777) != (group, mode) and status.st_nlink == 1:
            os.fchown(descriptor, -1, group)
            os.fchmod(descriptor, mode)
            os.fsync(descriptor)
    finally:
        os.close(descriptor)


def set_up(config: Config, node: NodeName, *, may_delete: bool) -> dict[str, AppReport]:
    """Set up all applications. With `may_delete`, also remove what is no longer configured."""
    reports = {}
    for name, app in config.applications.items():
        try:
            if app.state.stage == RETURNING:
                # The adoption is being undone. Hand the database back to Debian's unit only when
                # `may_delete` is set: the agent has then stopped its own database service, and will
                # not start it again.
                is_due = may_delete and node == app.old_server
                reports[name] = _return_database(app) if is_due else AppReport()
                continue
            key = secrets_key(config)
            secrets = unseal(app.state.secrets, key, name)
            text = f"{key.hex()}\n".encode()
            if _file_hash(Path(KEY_FILE)) != _hash(text):
                make_directory(Path(ROOT), 0o755)
                write_file(Path(KEY_FILE), text)
            if node in app.nodes:
                reports[name] = _set_up_member(config, app, node, secrets, may_delete)
            else:
                _set_up_witness(name, secrets, peer_files(app, node, cluster_keys(config)))
                if node == app.witness and app.product == MARIADB:
                    _create_arbitrator_user()
        except (HamgrError, OSError) as error:
            reports[name] = AppReport(problems=(explained("cannot be set up", error),))
    for manifest in Path(ROOT).glob(f"*/{_MANIFEST}") if may_delete else ():
        if manifest.parent.name not in config.applications:
            _finish(NodeFiles(manifest.parent.name), (), may_delete)
    for copy in COPIES.glob("*"):
        # Delete the directories of test instances (`AppCopy`) and restores that a reboot has
        # interrupted. Directories in use are skipped. A running restore holds a lock, so flock
        # gives up. A running test instance has the same unit name as this command, so systemd
        # refuses to start the command.
        removal = ("flock", "--nonblock", "-E0", str(copy), "rm", "-rf", str(copy))
        _attempt(*systemctl.in_unit(removal, f"--unit={copy.name}.service"))
    return reports


def _return_database(app: Application) -> AppReport:
    # Debian's database unit is about to be unmasked. First clear the list of disabled units,
    # because a later adoption would not mask a unit that is still on that list.
    own = NodeFiles(app.name)
    own.manifest.disabled.clear()
    own.save()
    try:
        return AppReport(is_returned=old_installation.return_database(app))
    except (HamgrError, OSError) as error:
        cause = "users have no service, because Debian's database server does not start"
        return AppReport(problems=(explained(cause, error),))


def _set_up_witness(name: str, secrets: AppSecrets, identity: dict[str, GeneratedFile]) -> None:
    """Set up a node that does not run the application.

    The node gets the files that list the receivers of alerts, because any node can send an alert.
    It also gets the TLS certificate files in `identity`, which it needs as the GlusterFS arbiter of
    the shared files.
    """
    copies = generated.copied_files(secrets).items()
    wanted = identity | {path: file for path, file in copies if Path(path).parent == WEB_DIRECTORY}
    own = NodeFiles(name)
    list(own.write(wanted, 0))
    _finish(own, wanted, may_delete=False)


def _set_up_member(
    config: Config, app: Application, node: NodeName, secrets: AppSecrets, may_delete: bool
) -> AppReport:
    problems = list(prerequisites.missing_software(app))
    is_complete = not problems
    problems += sizing.missing_memory(config, node, read_machine())
    _create_user(app)
    if (user := _user(app.user)) is None:
        return AppReport(problems=tuple(problems))
    _create_directory(app.home, user)
    # On a new node, record all of the application's releases as installed. The operator has already
    # installed the current software, so hamgr must not run the install commands of past upgrades.
    if not software_file(app).exists():
        NodeSoftware(releases=app.stored_releases).save(app)
    _create_database_directories(config, app)
    own = NodeFiles(app.name)
    problems += _follow_restores(own, app, user.pw_uid)
    session_problems = [*_follow_passwords(own.manifest, config, app, secrets)]
    problems += session_problems
    must_end_sessions = _must_end_sessions(own.manifest, app)
    units = {*prerequisites.unprivileged_units(app)}
    wanted = image_files(app) | generated.generated_files(app, secrets, units)
    links = {} if app.image() else generated.links(app)
    is_free = not (app.is_adopting and node == app.old_server)
    if not is_free:
        # The installation that is being adopted still serves users on this node, so leave its
        # directories, files and units in place.
        links = {}
        wanted = beside_old_installation(app, wanted, own.written)
        old_installation.keep_serving(app)
    elif node == app.old_server:
        own.keep_old([*links, *wanted.keys() & app.profile.templates])
    elif not (app.is_installed and prerequisites.is_set_up(app)):
        # This node has never served users, so rename any directory that is where a link belongs. On
        # a node that has served users, such a directory could contain uploads, and `link` reports
        # it as a problem instead.
        own.keep_shipped(links)
        own.keep_old(wanted.keys() & prerequisites.replaceable_files(app))
    if must_end_sessions or not is_free:
        wanted[f"{generated.UNITS}/hamgr-apps.timer.d/{app.name}.conf"] = _FREQUENT_RUNS
    identity = peer_files(app, node, cluster_keys(config))
    tls_files = tls_server.server_files(app, node)
    wanted = identity | tls_files | wanted
    former = dict(own.manifest.hashes)
    cache_links = links.keys() & caches.outer_links(app)
    own.keep_shipped(cache_links - own.manifest.links.keys())
    # Do not recreate a cache link that the application may have deleted to clear its cache, because
    # the stale files would reappear. The script that empties the caches recreates the link.
    cleared = {name for name in cache_links & own.manifest.links.keys() if _may_delete(user, name)}
    due = {name: target for name, target in links.items() if name not in cleared}
    problems += (*own.link(due), *own.write(wanted, user.pw_gid))
    if any(wanted[path].needs_restart for path in own.changed):
        reloaded = {path for path, file in wanted.items() if not file.needs_restart}
        before = {path: former[path] for path in former.keys() - reloaded}
        after = {path: own.manifest.hashes.get(path, "") for path in wanted.keys() - reloaded}
        for marker in app.restart_markers:
            update_marker(marker, before, after)
    _replace_units(app, own.manifest.disabled, is_free)
    _finish(own, {*wanted, *links}, may_delete)
    if tls_server.unit_file(app.name) in wanted:
        has_changed = any(former.get(path) != own.manifest.hashes.get(path) for path in tls_files)
        # The proxy may have started with the files of an interrupted run, which are now undone.
        has_changed |= any(path in tls_files for path in own.changed)
        certificates = " ".join(_file_hash(Path(path)) for path in identity)
        problems += tls_server.keep_current(app.name, certificates, has_changed=has_changed)
    try:
        version = _version(app) if is_complete else ""
    except AppError as error:
        version = ""
        problems.append(explained("its version is unknown", error))
    user_id = user.pw_uid if app.profile.directory else None
    content = shipped.fingerprint(app) if app.state.stage == INITIALIZING else ""
    inspection = last_inspection(app, version)
    if app.is_installed:
        start_inspection(app, version)
    return AppReport(
        version=version,
        code_checksum=inspection.checksum,
        stray_data=inspection.strays,
        inspection_failure=inspection.failure,
        user_id=user_id,
        shipped=content,
        missing_modules=_missing_modules(app),
        sessions_ended_for="" if session_problems else app.state.passwords_changed_by,
        must_end_sessions=must_end_sessions,
        problems=tuple(problems),
    )


def _follow_restores(own: NodeFiles, app: Application, user_id: int) -> Iterator[Finding]:
    try:
        own.follow_restores(app, user_id)
    except (HamgrError, OSError) as error:
        yield explained("code that is newer than its restored data cannot be set aside", error)


def _must_end_sessions(manifest: Manifest, app: Application) -> bool:
    return app.state.passwords_changed_by not in ("", manifest.passwords_changed_by)


def _follow_passwords(
    manifest: Manifest, config: Config, app: Application, secrets: AppSecrets
) -> Iterator[Finding]:
    """End this member's database sessions once after each rotation. A new node has none."""
    if not _must_end_sessions(manifest, app):
        return
    server = databases.managed_server(config, app)
    try:
        if not manifest.hashes or server.end_former_sessions(secrets.value(DATABASE_PASSWORD)):
            manifest.passwords_changed_by = app.state.passwords_changed_by
    except (HamgrError, OSError) as error:
        yield explained("database sessions with a former password cannot be ended", error)


def _missing_modules(app: Application) -> tuple[str, ...]:
    if app.state.stage != TESTING:
        return ()
    directories = map(app.render, app.profile.adopt.module_directories)
    return absent_modules(app.adoption.modules, directories)


def _may_delete(user: pwd.struct_passwd, name: str) -> bool:
    return _attempt("test", "-w", os.path.dirname(name), user=user.pw_name).ok


def _create_database_directories(config: Config, app: Application) -> None:
    server = databases.managed_server(config, app)
    if owner := _user(server.settings.user):
        for directory in server.required_directories():
            _create_directory(directory, owner)


def _replace_units(app: Application, disabled: list[str], is_free: bool) -> None:
    """Disable the units that hamgr replaces, and add them to `disabled`.

    `is_free` is false while an installation that is being adopted still serves users on this node.
    The units of that installation then stay enabled.
    """
    database = databases.product(app).conflicting_unit
    if app.old_server and database and database not in disabled:
        # Ignore the result: `disable` fails if an earlier run has masked the unit.
        systemctl.attempt("disable", database)
        # Mask Debian's database unit, so that it cannot start a second database server on the same
        # data. Leave it running: the application needs it until hamgr restarts the database under
        # its own unit.
        systemctl.run("mask", database)
        disabled.append(database)
    for unit in prerequisites.unused_units(app):
        systemctl.run("disable", "--now", unit)
    for unit in app.replaced_units if is_free else ():
        if unit not in disabled and systemctl.attempt("cat", unit).ok:
            systemctl.run("disable", "--now", unit)
            disabled.append(unit)
        # The adoption has blocked this unit with a drop-in. Remove the drop-in if hamgr itself uses
        # the unit. Starting it is safe now, because hamgr's settings have been written.
        if unit in app.units.values():
            generated.replaced_unit_file(unit).unlink(missing_ok=True)


def _finish(own: NodeFiles, wanted: Container[str], may_delete: bool) -> None:
    if may_delete:
        unit_file = tls_server.unit_file(own.name)
        if unit_file in own.written and unit_file not in wanted:
            systemctl.attempt("stop", tls_unit(own.name))
        own.retain(wanted)
    if not own.is_saved:
        # The manifest is saved last, so that an interrupted run repeats these steps.
        systemctl.run("daemon-reload")
        if any(Path(path).parent == WEB_DIRECTORY for path in own.changed):
            systemctl.run("try-restart", "--no-block", "hamgr-web.service")
        sync_tree(Path(generated.UNITS))
        own.save()


def _user(name: str) -> pwd.struct_passwd | None:
    try:
        return pwd.getpwnam(name)
    except KeyError:
        return None


def _create_user(app: Application) -> None:
    if not app.profile.user and _user(app.user) is None:
        # Do not register the writable home directory: the mail server would run the commands of a
        # .forward file there outside the sandbox, and sshd would accept its keys.
        line = f'u {app.user} {app.state.user_id} "Application {app.name}" /nonexistent'
        _run("systemd-sysusers", "--inline", line)


def _create_arbitrator_user() -> None:
    """Create the user `mysql`, as which Galera's arbitrator (garbd) runs.

    MariaDB's server package normally creates that user, but a witness may lack the package.
    """
    if _user("mysql") is None:
        _run("systemd-sysusers", "--inline", 'u mysql - "MariaDB" /nonexistent')


def _create_directory(name: str, owner: pwd.struct_passwd) -> None:
    path = Path(name)
    make_directory(path, 0o750)
    if path.stat().st_uid == 0 and not any(path.iterdir()):
        os.chown(path, owner.pw_uid, owner.pw_gid)
        sync_directory(path)


def image_files(app: Application) -> dict[str, GeneratedFile]:
    """Return the files that record the ID of each container image, by path.

    Unlike the tag, the ID changes whenever the image is replaced.
    """
    found = {}
    for name in ("", *(name for name, each in app.processes.items() if each.image)):
        if image := app.image(name):
            path = Path(app.image_file(name))
            text = _attempt("podman", "image", "inspect", "--format={{.Id}}", image).stdout
            # Keep the last image ID if Podman fails, or the failure would look like a new version.
            if not text and path.exists():
                text = path.read_text()
            found[str(path)] = GeneratedFile(text, 0o644, needs_restart=False)
    return found


def _version(app: Application) -> str:
    parts = [_run("podman", "inspect", "--format={{.Id}}", image)[:12] for image in app.images]
    if (command := app.profile.commands.version) and not app.image():
        parts.append(_run(*shlex.split(app.render(command)), user=app.user))
    else:
        parts += (prerequisites.package_version(app.render(p)) for p in app.profile.packages)
    version = " ".join(" ".join(parts).split())[:_VERSION_CHARS_MAX]
    return f"{version} with modules {app.modules_id}" if app.modules_id else version


def _attempt(*argv: str, user: str | None = None) -> programs.ProgramResult:
    environment = {**programs.CLEAN_ENVIRONMENT, **confinement.ENVIRONMENT}
    return programs.attempt(argv, limit_s=_COMMAND_S, user=user, environment=environment, cwd="/")


def _run(*argv: str, user: str | None = None) -> str:
    result = _attempt(*argv, user=user)
    if not result.ok:
        cause = result.stderr.strip().rpartition("\n")[2]
        raise AppError(f"`{shlex.join(argv)}` failed: {cause}", "correct that")
    return result.stdout


def main(state_dir: Path) -> None:
    """Set up this node, and write the report. Exit with status 1 if that is impossible."""
    try:
        refuse_old_state(state_dir)
        followed = None
        # Repeat until the configuration stays the same: hamgr-apps.path does not start this unit
        # again for a change that happens while it runs.
        while (saved := load_configuration(state_dir)) != followed:
            followed = saved
            config, is_only = current_configuration(state_dir)
            reports = set_up(config, host.local_node(config, None), may_delete=is_only)
            write_file(REPORT, json.encode(reports), durable=False)
    except (HamgrError, OSError) as error:
        sys.exit(f"cannot set up the applications: {error}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
