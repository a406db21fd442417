"""`hamgr config diff` and `hamgr config apply`."""

import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from difflib import unified_diff
from pathlib import Path
from typing import Any

import click
from msgspec import Struct
from msgspec.structs import replace

from hamgr.admin.changes.apply import ApplyOptions, ConfigDiff, apply_diff, compare, rehearse
from hamgr.admin.changes.configuration import ChangeRefused, ConfigClient, StateUnknown
from hamgr.admin.nodes import risks
from hamgr.cli import screen
from hamgr.cli.options import (
    EXIT_OK,
    EXIT_UNKNOWN,
    config_option,
    file_argument,
    force_option,
    json_option,
    run_dir_option,
    timeout_option,
    with_options,
    yes_option,
)
from hamgr.cli.requests import cancelled, echo_outcome, elapsed_s, exit_status
from hamgr.client.agent import AgentRefused
from hamgr.client.operator_requests import OperationResult
from hamgr.config.load import ParseResult, digest, read
from hamgr.config.node_file import update_file
from hamgr.config.revisions import outdated_reason, split_header

NOTE_CHARS_MAX = 200
EXIT_UNUSABLE = 2
DIFF_EXIT = {"same": 0, "differs": 1, "unusable": EXIT_UNUSABLE}


class ChangeOptions(Struct, frozen=True, kw_only=True):
    """The options of the commands that change the configuration."""

    run_dir: Path
    config: Path
    timeout: float
    yes: bool
    allow_removal: bool
    force: bool
    no_test: bool
    no_rollback: bool
    message: str
    as_json: bool = False


overwrite_option = click.option(
    "--overwrite",
    is_flag=True,
    help="Accept a FILE that is not based on the applied revision, such as one from configuration "
    "management.",
)
change_options = with_options(
    yes_option,
    force_option,
    click.option("--allow-removal", is_flag=True, help="Permit the removal of databases and VIPs."),
    click.option(
        "--no-test",
        is_flag=True,
        help="Do not test the change with each node's drivers and kernel.",
    ),
    click.option(
        "--no-rollback", is_flag=True, help="Do not watch the result, and keep a change that fails."
    ),
    click.option("-m", "--message", default="", help="A note for `hamgr config history`."),
    timeout_option,
    config_option,
    run_dir_option,
)


@click.command()
@file_argument
@overwrite_option
@click.option("--test", is_flag=True, help="Also have every running node test FILE.")
@json_option
@config_option
@run_dir_option
def diff(
    file: Path, run_dir: Path, config: Path, as_json: bool, overwrite: bool, test: bool
) -> None:
    """Compare FILE with the applied configuration.

    Shows the changed lines, and what applying FILE would stop, move or start. Changes nothing.

    Exit status: 0 no difference; 1 differences; 2 FILE cannot be applied; 3 the applied
    configuration cannot be read.
    """
    client = ConfigClient(run_dir, config)
    changes = compared(client, file, read(file, profiles=True), as_json, overwrite)
    changes = risks.checked(run_dir, changes, force=False)
    if test:
        changes = _tested(client, changes)
    if as_json:
        screen.echo_json(**_fields(changes))
    else:
        screen.echo("\n".join(_lines(changes)))
    sys.exit(DIFF_EXIT[changes.result])


@click.command()
@file_argument
@overwrite_option
@json_option
@change_options
def apply(file: Path, overwrite: bool, **given: Any) -> None:
    """Apply FILE to the running cluster.

    Shows the changes and asks for confirmation. Every running node then tests them. If a service
    fails after the change, the previous revision is restored, even if the command is interrupted.
    Otherwise all nodes update their configuration files.

    Exit status: 0 done or no difference; 1 refused, cancelled, failed or rolled back; 2 FILE cannot
    be applied; 3 result unknown.
    """
    options = ChangeOptions(**given)
    client = ConfigClient(options.run_dir, options.config)
    changes = compared(client, file, read(file, profiles=True), options.as_json, overwrite)
    has_header = bool(split_header(changes.proposed.text).base_hash)
    is_external = overwrite and not has_header
    status = run_change(f"apply {file}", client, changes, options, is_external=is_external)
    if status == EXIT_OK and has_header and not overwrite:
        # The next edit of a copy must be based on this revision.
        with suppress(StateUnknown, AgentRefused):
            if (record := client.read().record).document == changes.document:
                update_file(file, record)
    sys.exit(status)


def run_change(
    title: str,
    client: ConfigClient,
    changes: ConfigDiff,
    options: ChangeOptions,
    *,
    is_external: bool,
) -> int:
    """Show, confirm and apply a change, print its result, and return the exit status."""
    started = time.monotonic()
    as_json = options.as_json
    changes = risks.checked(options.run_dir, changes, force=options.force)
    can_test = changes.applied.can_verify and changes.applied.record.trial is None
    if changes.may_adopt and can_test and not options.no_test:
        with screen.progress("check for running database servers", quiet=as_json):
            changes = _tested(client, changes)
    if not as_json:
        screen.echo("\n".join(_lines(changes)))
    outcome = OperationResult(state="done" if changes.result == "same" else "refused")
    if changes.result == "differs":
        how = ApplyOptions(
            test=not options.no_test,
            rollback=not options.no_rollback,
            is_external=is_external,
            note=" ".join(options.message.split())[:NOTE_CHARS_MAX],
        )
        try:
            _confirm(changes, options)
        except screen.Cancelled as error:
            outcome = cancelled(error)
        else:
            with screen.progress(title, quiet=as_json) as progress:
                outcome = apply_diff(client, changes, options.timeout, progress, how)
        if not as_json:
            echo_outcome(title, outcome, started)
    if as_json:
        screen.echo_json(
            **_fields(changes),
            state="unusable" if changes.result == "unusable" else outcome.state,
            reason=outcome.reason,
            seconds=elapsed_s(started),
        )
    return EXIT_UNUSABLE if changes.result == "unusable" else exit_status(outcome)


def _tested(client: ConfigClient, changes: ConfigDiff) -> ConfigDiff:
    try:
        return rehearse(client, changes) if changes.result == "differs" else changes
    except (ChangeRefused, StateUnknown, AgentRefused) as error:
        return replace(changes, result="unusable", errors=(str(error),))


def _confirm(changes: ConfigDiff, options: ChangeOptions) -> None:
    if changes.removals and not options.allow_removal:
        warning = f"the change removes {', '.join(changes.removals)}"
        if options.yes:
            raise screen.Cancelled(f"{warning}", "if you intend that, add --allow-removal")
        screen.confirm(warning, as_json=options.as_json, retype="remove")
    elif not options.yes:
        screen.confirm("", as_json=options.as_json)


def compared(
    client: ConfigClient, file: Path, proposed: ParseResult, as_json: bool, overwrite: bool
) -> ConfigDiff:
    """Return the comparison, or report the failure and exit if the cluster cannot be queried."""
    try:
        changes = compare(client, file, proposed)
    except (StateUnknown, AgentRefused) as error:
        errors = [issue.located(str(file)) for issue in proposed.errors]
        if as_json:
            screen.echo_json(file=str(file), result="unknown", reason=str(error), errors=errors)
        else:
            message = f"cannot read the applied configuration: {error}"
            screen.echo("\n".join([*errors, message]), err=True)
        sys.exit(EXIT_UNUSABLE if errors else EXIT_UNKNOWN)
    reason = proposed.text and outdated_reason(proposed.text, changes.applied.record)
    if reason and not overwrite:
        return replace(changes, result="unusable", errors=(reason, *changes.errors))
    return changes


def text_diff(old: str, new: str) -> list[str]:
    """Return the hunks of a unified diff of two files, without their headers."""
    before, after = (split_header(text).document.splitlines() for text in (old, new))
    return list(unified_diff(before, after, lineterm=""))[2:]


def _changed_lines(changes: ConfigDiff) -> list[str]:
    if changes.proposed.config is None:
        return []  # The error may be a password in the file.
    return text_diff(changes.applied.record.document, changes.proposed.text)


def _lines(changes: ConfigDiff) -> Iterator[str]:
    applied = changes.applied
    record = changes.applied.record
    author = f", applied by {record.applied_by}" if record.applied_by else ""
    yield (
        f"{changes.file} compared with revision {record.revision}{author} "
        f"(source: {applied.source_detail})"
    )
    if applied.rejection:
        yield f"  this node rejects the applied configuration: {applied.rejection}"
    yield from (line.expandtabs() for line in _changed_lines(changes))
    if changes.consequences:
        yield "effects:"
        yield from (f"  {consequence.text}" for consequence in changes.consequences)
    elif not (changes.is_stored or changes.errors):
        yield "effects: nothing stops or restarts"
    if changes.adoption:
        yield "adoption of running servers:"
        yield from (f"  {note}" for note in changes.adoption)
    if changes.rollback_obstacle:
        yield f"there is no automatic rollback, because {changes.rollback_obstacle}"
    for warning in changes.warnings:
        yield f"{warning.located(str(changes.file))} (warning)"
    if changes.errors:
        yield "cannot be applied:"
        yield from (f"  {error}" for error in changes.errors)
    elif changes.result == "same":
        yield "no difference"
    elif changes.is_stored and not changes.consequences:
        yield "no difference, but the change to this revision has not finished"


def _fields(changes: ConfigDiff) -> dict[str, Any]:
    applied = changes.applied
    proposed = changes.proposed.config
    return {
        "file": str(changes.file),
        "result": changes.result,
        "source": applied.source,
        "revision": applied.record.revision,
        "applied_by": applied.record.applied_by,
        "digest": digest(proposed) if proposed is not None else None,
        "diff": _changed_lines(changes),
        "removals": changes.removals,
        "differences": changes.differences,
        "consequences": changes.consequences,
        "adoption": changes.adoption,
        "errors": changes.errors,
        "warnings": changes.warnings,
        "rejection": applied.rejection,
    }
