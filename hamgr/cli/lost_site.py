"""The dialogue of `hamgr init --from-backup`."""

import math
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click
from msgspec import structs

from hamgr.adapters.rclone import ObjectStore
from hamgr.admin.provision import host
from hamgr.admin.provision.files import APPLIED
from hamgr.app.databases import managed_server
from hamgr.app.drafts.changes import BACKUP_FILE_KEYS, AppDraft, hosts_of, validated
from hamgr.app.drafts.lost_site import OLD_CONFIGURATION, AppRecovery, LostSite
from hamgr.app.drafts.old_repository import (
    WorkingCopy,
    access_to,
    backup_settings,
    require_unused,
    silence_s,
)
from hamgr.app.drafts.root_access import carried_items
from hamgr.app.node import copy as copies
from hamgr.app.node import modules
from hamgr.app.node.applied import STATE_DIR, current_configuration, read_application
from hamgr.app.node.copy import AppCopy
from hamgr.app.node.data_review import review, review_lines
from hamgr.app.node.repository import AppRepository
from hamgr.app.recover import RecoverApp
from hamgr.app.rotate import RotateSecrets
from hamgr.app.secrets import AppError, lasting_secrets
from hamgr.cli import screen
from hamgr.cli.app import ask_s3_keys, complete_installation, obtain_certificate, summary
from hamgr.cli.app_access import app_changes
from hamgr.cli.operation import await_earlier, complete_operation
from hamgr.client.agent import RUN_DIR
from hamgr.config.apps.application import ADMIN_PASSWORD, DATABASE_PASSWORD, Application
from hamgr.config.apps.table import RUNNING, AppFiles
from hamgr.files import write_file
from hamgr.options.times import format_time

_PREFIX = "backup."
_ARRIVAL_S = 900
"""By default, the log and the files of a time have reached the repository this much later."""
_COPY_PORT = 8443
_REVIEW_FILE = Path("/etc/hamgr/restored-data.txt")
_SHOWN_ENTRIES = 10


@dataclass(frozen=True, kw_only=True)
class RecoveryOptions:
    """The options of `hamgr init` that need --from-backup. Times are Unix times."""

    old_site_down: bool = False
    accept_version: bool = False
    accept_former_files: bool = False
    keep_passwords: bool = False
    rehearse: bool = False
    backup: str | None = None
    to: float | None = None
    as_of: float | None = None
    """Infinity selects the present state."""

    def __post_init__(self) -> None:
        if (self.to is not None or self.rehearse) and not self.backup:
            raise click.UsageError("--to and --rehearse need an empty place; give it as --backup")
        if self.as_of is not None and not self.backup:
            raise click.UsageError("--as-of needs --backup")
        if self.to and self.as_of and self.as_of <= self.to:
            raise click.UsageError("--as-of must be after --to, because backups arrive later")

    def version_time(self, store: ObjectStore) -> float | None:
        """Return the time as of which a repository is read, or None for its present state."""
        if self.as_of is not None:
            return self.as_of if math.isfinite(self.as_of) else None
        if self.to is None or not store.is_bucket:
            return None
        if self.to + _ARRIVAL_S > time.time():
            raise click.UsageError("--to is very recent; give --as-of a time before the damage")
        return self.to + _ARRIVAL_S


def recover_site(
    keys: dict[str, Any], create_cluster: Callable[[str], bool], options: RecoveryOptions
) -> None:
    """Install the application of a repository. `keys` are those of its table.

    `create_cluster` gets the old cluster's name, and returns whether all nodes have joined.
    """
    with app_changes(RUN_DIR) as changes:
        lost = examine_site(keys, options)
        if not create_cluster(lost.config.cluster.name):
            screen.echo("Then repeat this command without --node and --witness.")
            return
        cluster = AppRecovery(changes.run_dir, changes.timeout_s, changes.progress)
        cluster.await_leader()
        await_earlier(RecoverApp(lost.saved.app), cluster.run_dir)
        own = {key: value for key, value in keys.items() if not key.startswith(_PREFIX)}
        draft = cluster.recovery_draft(lost, own)
        if draft.app.is_installed:
            problems = cluster.configure(draft)
        else:
            draft = cluster.fit(draft)
            cluster.check(draft)
            lost.keep_configuration()
            cluster.store(draft)
            if lost.next_repository:
                draft = with_new_repository(draft)
            procedure = RecoverApp(
                draft.name,
                enables_alerts=draft.enables_alerts,
                accepts_version=options.accept_version,
                target=options.to,
                follows_break_in=bool(lost.next_repository),
                revokes_passwords=lost.revokes_passwords,
                is_rehearsal=options.rehearse,
            )
            problems = complete_installation(cluster, draft, procedure)
        if options.rehearse:
            _start_copy(draft, options)
            return
        if lost.next_repository and not draft.secrets.rotated_by:
            # The database has logged its present passwords to the working copy, which has the
            # exposed passphrase. Only now does its log go to the new repository.
            rotation = RotateSecrets(draft.name)
            complete_operation(rotation, timeout=cluster.timeout_s, run_dir=cluster.run_dir)
        problems = [*problems, *obtain_certificate(draft.app, cluster.run_dir)]
        screen.echo("\n".join((*summary(draft, problems), *_omissions(lost, draft))))
        if lost.next_repository:
            show_restored_data(draft.name)


def show_restored_data(name: str) -> None:
    """List what an intruder may have left in the data. Raises HamgrError or OSError."""
    config, app, secrets = read_application(name)
    if host.local_node(config, None) not in app.nodes:
        screen.echo(f"To list the restored users and code, repeat this on {min(app.nodes)}.")
        return
    found = review(app, managed_server(config, app), secrets.value(DATABASE_PASSWORD))
    screen.echo(f"Remove what is not yours from the restored data. {_REVIEW_FILE} lists it all:")
    screen.echo("\n".join(f"  {line}" for line in review_lines(found, _SHOWN_ENTRIES)))
    write_file(_REVIEW_FILE, "".join(f"{line}\n" for line in review_lines(found)).encode())


def examine_site(keys: dict[str, Any], options: RecoveryOptions) -> LostSite:
    """Read and show what will be recovered, and get consent. Raises HamgrError or OSError."""
    present = current_configuration(STATE_DIR)[0].applications if os.path.exists(APPLIED) else {}
    if options.rehearse and any(each.is_installed for each in present.values()):
        raise AppError("this cluster has an application", "rehearse on a spare machine")
    access, texts = _credentials(keys)
    old = ObjectStore(backup_settings(access_to(access["repository"], access)), texts)
    unfinished = None
    if options.backup:
        as_of = options.version_time(old)
        purpose = "rehearsal" if options.rehearse else "recovery"
        copy = WorkingCopy(
            source=replace(old, as_of=as_of),
            parent=ObjectStore(backup_settings(access_to(options.backup, access)), texts),
            name=f"{purpose}-{int(as_of)}" if as_of else purpose,
        )
        used = {each.backup.repository for each in present.values() if each.backup}
        if used.isdisjoint((copy.location, options.backup)):
            state = f"as it was at {format_time(as_of)}" if as_of else "as it is now"
            screen.echo(f"copying {old} {state} to {copy.location}")
            copy.fill()
            unfinished = copy if as_of is None else None
        access = access_to(copy.location, access)
    lost = replace(LostSite.read(access, texts, options.to), is_rehearsal=options.rehearse)
    if options.backup and not options.rehearse:
        lost = replace(
            lost, next_repository=options.backup, revokes_passwords=not options.keep_passwords
        )
        lost.require_new_access()
        lost.require_revocable()
    name = lost.saved.app
    if name in present and present[name].is_installed and options.backup:
        screen.echo(f"{name} is installed here already, so nothing is restored")
    screen.echo("\n".join(_description(lost)))
    if not options.rehearse:
        _require_down(lost, old, present, options)
        if unfinished:  # The old site may have run until the operator's confirmation.
            unfinished.fill()
    # When the command is repeated, this cluster itself may have saved only its database.
    if name not in present and not options.accept_former_files:
        lost.require_matching_files(options.to)
    return lost


def _require_down(
    lost: LostSite, old: ObjectStore, present: Mapping[str, Application], options: RecoveryOptions
) -> None:
    name = lost.saved.app
    if not options.old_site_down:
        request = "Verify this list, and that all old nodes are down and cannot start"
        if not screen.is_interactive():
            raise AppError(request.lower(), "then add --old-site-down")
        screen.confirm(f"{request}, or users could work at two sites.", retype=name)
    # When the command is repeated, this cluster itself can be the server and the writer.
    if name not in present:
        lost.require_not_serving()
    if name not in present or present[name].table.backup.get("repository") != str(old):
        within_s = silence_s(lost.config.application(name))
        screen.echo(f"watching for {within_s:.0f} s whether a site still writes to {old}")
        require_unused(old, within_s)


def with_new_repository(draft: AppDraft) -> AppDraft:
    """Create the repository for a stored draft's new keys, and return the draft that uses it."""
    text = draft.at_stage(RUNNING)
    draft = replace(draft, text=text, config=validated(text))
    backup = draft.app.backup
    assert backup is not None
    # The nodes write the application's files only when its installation begins, so the certificate
    # of a private S3 service is not yet at `ca_file`.
    with tempfile.NamedTemporaryFile(buffering=0) as authority:
        if backup.ca_file:
            authority.write(draft.secrets.copies[backup.ca_file].encode())
            backup = structs.replace(backup, ca_file=authority.name)
        AppRepository(backup, draft.secrets.copies, draft.app).create()
    return draft


def _start_copy(draft: AppDraft, options: RecoveryOptions) -> None:
    config, app, secrets = read_application(draft.name)
    address = config.node[host.local_node(config, None)].addresses[0]
    copies.remove(app)
    with screen.progress("starting an isolated copy", quiet=False) as show:
        listener = (str(address), _COPY_PORT)
        copy = AppCopy(config=config, app=app, secrets=secrets, progress=show, listener=listener)
        with copy.created():
            missing = copy.restore_files(options.to, accepts_version=options.accept_version)
            # On this machine, only the restored files have the archive of the modules.
            table = structs.replace(app.table, files=AppFiles(mount=str(copy.files)))
            modules.provide(replace(app, table=table), app.modules_id)
            copy.restore_database(options.to)
            copy.start()
    screen.echo(f"the rehearsal has succeeded: a copy without a network is at {copy.app.url}")
    if missing and options.to:
        screen.echo(f"  warning: {missing}")
    screen.echo(f"  afterwards, erase this machine and {options.backup}")


def _credentials(keys: dict[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the keys of the `backup` table, and the texts of the files that they name."""
    access = {k.removeprefix(_PREFIX): value for k, value in keys.items() if k.startswith(_PREFIX)}
    texts = {}
    asked = ask_s3_keys(keys) if screen.is_interactive() else {}
    if "encryption_key_file" not in access:
        if not screen.is_interactive():
            raise click.UsageError("give the passphrase with --set backup.encryption_key_file=FILE")
        asked["encryption_key_file"] = click.prompt("Passphrase (hidden)", hide_input=True).strip()
    for key in BACKUP_FILE_KEYS:
        if key in asked:
            access[key] = f"/{key}"
            texts[f"/{key}"] = asked[key]  # No such file is written.
        elif key in access:
            path = access[key] = os.path.abspath(str(access[key]))
            texts[path] = Path(path).read_text(errors="replace")
    return access, texts


def _description(lost: LostSite) -> Iterator[str]:
    saved = lost.saved
    application = lost.config.application(saved.app)
    yield f"found {saved.app} ({application.url}) of cluster {lost.config.cluster.name}"
    yield f"  last backup of its files or configuration: {format_time(int(lost.saved_at))}"
    yield f"  each node needs {application.table.profile} {saved.version}, which ran with:"
    yield from (f"    {name} {version}".rstrip() for name, version in saved.packages.items())
    yield from (f"    the image {image}" for image in application.images)
    if lost.revokes_passwords:
        yield "  all users will lose their passwords and API keys; --keep-passwords prevents that"
    yield "  root will apply these settings, run their commands, and write these files:"
    yield from (f"    {line}" for line in carried_items(lost))


def _omissions(lost: LostSite, draft: AppDraft) -> Iterator[str]:
    if lost.next_repository:
        yield "  the passphrase, the keys, the CAs and the database's passwords are new"
        exposed = [name for name in lasting_secrets(draft.app) if name != ADMIN_PASSWORD]
        exposed += ["the listed files", "keys of plugins and of other services in the data"]
        yield f"  still exposed: {', '.join(exposed)}"
        yield "  other database logins are locked; give each a new password before you unlock it"
        # Ask the stored secrets, because a repeated command can have other options.
        password = draft.secrets.value(ADMIN_PASSWORD)
        if password == lost.saved.secrets.value(ADMIN_PASSWORD):
            yield "  the users' passwords and API keys still work; reset them in the application"
        else:
            yield "  the users' passwords and API keys are revoked; give each user a new one"
            yield f"  first login: the oldest active administrator, password {password}"
        yield f"  delete {lost.access['repository']} once `hamgr drill restore` has passed"
    if names := lost.omitted(hosts_of(draft.config)):
        yield f"  not taken over: {', '.join(names)}"
        yield f"    copy what applies here from {OLD_CONFIGURATION} with `hamgr config edit`"
    if lost.config.application(draft.name).table.backup.get("second_repository"):
        yield "  second repository: none; set backup.second_repository with `hamgr app configure`"
    if lost.config.fence:
        yield "  fencing: disabled; before you copy a device, verify that it controls a new node"
