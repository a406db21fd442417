"""The dialogue of `hamgr init --from-backup`."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click

from hamgr.app.drafts.changes import BACKUP_FILE_KEYS, AppDraft, hosts_of
from hamgr.app.drafts.lost_site import OLD_CONFIGURATION, AppRecovery, LostSite
from hamgr.app.recover import RecoverApp
from hamgr.app.secrets import AppError
from hamgr.cli import screen
from hamgr.cli.app import ask_s3_keys, complete_installation, summary
from hamgr.cli.app_access import app_changes
from hamgr.cli.operation import await_earlier
from hamgr.client.agent import RUN_DIR
from hamgr.options.times import format_time

_PREFIX = "backup."


def recover_site(
    keys: dict[str, Any],
    create_cluster: Callable[[str], bool],
    *,
    old_site_down: bool,
    accept_version: bool,
) -> None:
    """Install the application of a repository. `keys` are those of its table.

    `create_cluster` gets the old cluster's name, and returns whether all nodes have joined.
    """
    with app_changes(RUN_DIR) as changes:
        lost = _read(keys)
        screen.echo("\n".join(_description(lost)))
        if not old_site_down:
            if not screen.is_interactive():
                raise AppError("verify that all old nodes are down for good; add --old-site-down")
            screen.confirm(
                "The new cluster takes over the repository. Verify that all old nodes are down and "
                "cannot start, or users could work at two sites.",
                retype=lost.saved.app,
            )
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
            procedure = RecoverApp(
                draft.name, enables_alerts=draft.enables_alerts, accepts_version=accept_version
            )
            problems = complete_installation(cluster, draft, procedure)
    screen.echo("\n".join((*summary(draft, problems), *_omissions(lost, draft))))


def _read(keys: dict[str, Any]) -> LostSite:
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
    return LostSite.read(access, texts)


def _description(lost: LostSite) -> Iterator[str]:
    saved = lost.saved
    application = lost.config.application(saved.app)
    yield f"found {saved.app} ({application.url}) of cluster {lost.config.cluster.name}"
    yield f"  last backup of its files or configuration: {format_time(int(lost.saved_at))}"
    yield f"  each node needs {application.table.profile} {saved.version}, which ran with:"
    yield from (f"    {name} {version}".rstrip() for name, version in saved.packages.items())
    yield from (f"    the image {image}" for image in application.images)


def _omissions(lost: LostSite, draft: AppDraft) -> Iterator[str]:
    if names := lost.omitted(hosts_of(draft.config)):
        yield f"  not taken over: {', '.join(names)}"
        yield f"    copy what applies here from {OLD_CONFIGURATION} with `hamgr config edit`"
    if lost.config.application(draft.name).table.backup.get("second_repository"):
        yield "  second repository: none; set backup.second_repository with `hamgr app configure`"
    if lost.config.fence:
        yield "  fencing: disabled; before you copy a device, verify that it controls a new node"
