"""`hamgr config edit`, `hamgr config history` and `hamgr config rollback`."""

import os
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from hamgr.admin.changes.configuration import ConfigClient, StateUnknown
from hamgr.cli import screen
from hamgr.cli.apply import ChangeOptions, change_options, compared, run_change, text_diff
from hamgr.cli.options import (
    EXIT_OK,
    EXIT_REFUSED,
    EXIT_UNKNOWN,
    config_option,
    json_option,
    run_dir_option,
)
from hamgr.client.agent import AgentRefused
from hamgr.config.load import parse, read
from hamgr.config.revisions import revisions, split_header, unpack, with_header
from hamgr.model.records import ConfigRecord, Revision

revision_argument = click.argument("revision", type=click.IntRange(1), required=False)


@click.command()
@change_options
def edit(**given: Any) -> None:
    """Edit the applied configuration, and apply the result.

    Opens a copy in the editor that `VISUAL` or `EDITOR` names, and continues like
    `hamgr config apply`. An edit that was not applied is kept in a temporary file.

    Exit status: as for `hamgr config apply`.
    """
    options = ChangeOptions(**given)
    client = ConfigClient(options.run_dir, options.config)
    record = applied_record(client)
    if record.is_external:
        screen.echo("warning: configuration management may overwrite this change", err=True)
    descriptor, name = tempfile.mkstemp(prefix="hamgr-", suffix=".toml")
    os.close(descriptor)
    file = Path(name)
    original = with_header(record).encode()
    status = EXIT_REFUSED
    file.write_bytes(original)
    try:
        while True:
            click.edit(filename=name)
            edited = read(file, profiles=True)
            changes = compared(client, file, edited, as_json=False, overwrite=False)
            status = run_change("edit", client, changes, options, is_external=False)
            can_retry = status not in (EXIT_OK, EXIT_UNKNOWN) and screen.is_interactive()
            if not can_retry or options.yes or not click.confirm("Edit again?"):
                sys.exit(status)
    finally:
        if status != EXIT_OK and file.exists() and file.read_bytes() != original:
            screen.echo(f"your edit is kept in {file}", err=True)
        else:
            file.unlink(missing_ok=True)


@click.command()
@revision_argument
@json_option
@config_option
@run_dir_option
def history(revision: int | None, as_json: bool, config: Path, run_dir: Path) -> None:
    """List the revisions, or show what REVISION changed.

    The cluster keeps up to 50 earlier revisions. Only root sees them.

    Exit status: 0 shown; 1 REVISION is not kept; 3 the history cannot be read.
    """
    record = applied_record(ConfigClient(run_dir, config))
    texts = {each.revision: unpack(each.packed) for each in revisions(record)}
    for each in [_find(record, revision)] if revision else reversed(revisions(record)):
        at = datetime.fromtimestamp(each.applied_at, UTC).astimezone()
        time = at.isoformat() if each.applied_at else None
        state = _state(each, record)
        lines = text_diff(texts.get(revision - 1, ""), texts[revision]) if revision else []
        if as_json:
            screen.echo_json(
                revision=each.revision,
                time=time,
                applied_by=each.applied_by,
                state=state,
                note=each.note,
                failure=each.failure,
                diff=lines if revision else None,
            )
        else:
            details = ": ".join(filter(None, (each.applied_by, each.note, each.failure)))
            summary = f"{each.revision:>4}  {time or '-':<25}  {state:<8}  {details}"
            screen.echo("\n".join([summary, *lines]).expandtabs())


@click.command()
@revision_argument
@json_option
@change_options
def rollback(revision: int | None, **given: Any) -> None:
    """Apply the text of an earlier REVISION as a new revision.

    The default is the latest revision that has another text and did not fail. The change is
    shown, confirmed and tested like any other.

    Exit status: as for `hamgr config apply`.
    """
    options = ChangeOptions(**given)
    client = ConfigClient(options.run_dir, options.config)
    record = applied_record(client)
    target = _find(record, revision) if revision else _last_good(record)
    title = f"rollback to revision {target.revision}"
    name = Path(f"revision {target.revision}")
    changes = compared(client, name, parse(unpack(target.packed)), options.as_json, overwrite=True)
    if changes.applied.record.revision != record.revision:
        screen.fail("another revision has just been applied; see `hamgr config history`", 1)
    options = replace(options, message=": ".join(filter(None, (title, options.message))))
    sys.exit(run_change(title, client, changes, options, is_external=target.is_external))


def show_text(client: ConfigClient, revision: int | None, as_json: bool) -> None:
    """Print a revision, by default the applied one, with its header. Exits after an error."""
    record = applied_record(client)
    found = _find(record, revision or record.revision)
    text = with_header(ConfigRecord(revision=found.revision, document=unpack(found.packed)))
    if as_json:
        screen.echo_json(revision=found.revision, text=split_header(text).document)
    else:
        click.echo(text, nl=False)


def applied_record(client: ConfigClient) -> ConfigRecord:
    """Return the applied configuration, or report the failure and exit."""
    try:
        return client.read().record
    except (StateUnknown, AgentRefused) as error:
        screen.fail(f"cannot read the applied configuration: {error}", EXIT_UNKNOWN)


def _find(record: ConfigRecord, number: int) -> Revision:
    found = [each for each in revisions(record) if each.revision == number]
    if not found:
        screen.fail(f"revision {number} is not kept; see `hamgr config history`", EXIT_REFUSED)
    return found[0]


def _last_good(record: ConfigRecord) -> Revision:
    current, *earlier = revisions(record)
    found = [each for each in earlier if each.text_hash != current.text_hash and not each.failure]
    if not found:
        screen.fail("no earlier revision is kept; see `hamgr config history`", EXIT_REFUSED)
    return found[0]


def _state(revision: Revision, record: ConfigRecord) -> str:
    if revision.failure:
        return "failed"
    if revision.revision != record.revision:
        return "replaced"
    return "current" if record.trial is None else "on-trial"
