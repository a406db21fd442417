"""`hamgr config diff` and `hamgr config apply`."""

import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import tomli_w
from msgspec.structs import replace

from hamgr.cli import screen
from hamgr.cli.options import (
    EXIT_UNKNOWN,
    config_option,
    file_argument,
    json_option,
    run_dir_option,
    timeout_option,
    yes_option,
)
from hamgr.cli.prerequisites import missing_prerequisites
from hamgr.cli.requests import cancelled, echo_outcome, elapsed_s, exit_status
from hamgr.client.agent import AgentRefused
from hamgr.client.apply import ConfigDiff, apply_diff, compare
from hamgr.client.configuration import ConfigClient, StateUnknown
from hamgr.client.operations import OperationResult
from hamgr.config.load import digest, read

EXIT_UNUSABLE = 2
DIFF_EXIT = {"same": 0, "differs": 1, "unusable": EXIT_UNUSABLE}


@click.command()
@file_argument
@json_option
@config_option
@run_dir_option
def diff(file: Path, run_dir: Path, config: Path, as_json: bool) -> None:
    """Compare FILE with the applied configuration.

    Shows the changed keys and the effect that applying FILE would have. Changes nothing.

    Exit status: 0 no difference; 1 differences; 2 FILE cannot be applied; 3 the applied
    configuration cannot be read.
    """
    changes = _compare(ConfigClient(run_dir, config), file, as_json)
    if as_json:
        screen.echo_json(**_fields(changes))
    else:
        screen.echo("\n".join(_lines(changes)))
    sys.exit(DIFF_EXIT[changes.result])


@click.command()
@file_argument
@yes_option
@json_option
@timeout_option
@config_option
@run_dir_option
def apply(
    file: Path, run_dir: Path, config: Path, timeout: float, as_json: bool, yes: bool
) -> None:
    """Apply FILE to the running cluster.

    Shows the changes, asks for confirmation, and waits until the reachable nodes have adopted them.
    Unchanged groups and services keep running. The timeout applies to each step. If the command is
    interrupted, run it again to resume.

    Exit status: 0 done or no difference; 1 refused or cancelled; 2 FILE cannot be applied; 3 result
    unknown.
    """
    started = time.monotonic()
    title = f"apply {file}"
    client = ConfigClient(run_dir, config)
    changes = _compare(client, file, as_json)
    if not as_json:
        screen.echo("\n".join(_lines(changes)))
    outcome = OperationResult(state="done" if changes.result == "same" else "unusable")
    if changes.result == "differs":
        try:
            if not yes:
                screen.confirm("", as_json=as_json)
        except screen.Cancelled as error:
            outcome = cancelled(error)
        else:
            with screen.progress(title, quiet=as_json) as progress:
                outcome = apply_diff(client, changes, timeout, progress)
        if not as_json:
            echo_outcome(title, outcome, started)
    if as_json:
        screen.echo_json(
            **_fields(changes),
            state=outcome.state,
            reason=outcome.reason,
            seconds=elapsed_s(started),
        )
    sys.exit(EXIT_UNUSABLE if changes.result == "unusable" else exit_status(outcome))


def _compare(client: ConfigClient, file: Path, as_json: bool) -> ConfigDiff:
    """Return the comparison, or report the failure and exit if the cluster cannot be queried."""
    proposed = read(file)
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
    old, new, node = changes.applied.parsed.config, proposed.config, changes.applied.node
    if node and old is not None and new is not None:
        return replace(
            changes, warnings=(*changes.warnings, *missing_prerequisites(old, new, node))
        )
    return changes


def _lines(changes: ConfigDiff) -> Iterator[str]:
    applied, record = changes.applied, changes.applied.record
    author = f", applied by {record.applied_by}" if record.applied_by else ""
    yield (
        f"{changes.file} compared with revision {record.revision}{author} "
        f"(source: {applied.source_detail})"
    )
    if applied.rejection:
        yield f"  this node rejects the applied configuration: {applied.rejection}"
    for difference in changes.differences:
        yield f"  {difference.key}: {_toml(difference.old)} -> {_toml(difference.new)}"
    if changes.consequences:
        yield "effects:"
        yield from (f"  {consequence.text}" for consequence in changes.consequences)
    for warning in changes.warnings:
        yield f"{warning.located(str(changes.file))} (warning)"
    if changes.errors:
        yield "cannot be applied:"
        yield from (f"  {error}" for error in changes.errors)
    elif changes.result == "same":
        yield "no difference"
    elif not changes.differences and not changes.consequences:
        yield "no difference, but not all nodes have adopted this configuration yet"


def _fields(changes: ConfigDiff) -> dict[str, Any]:
    applied, proposed = changes.applied, changes.proposed.config
    return {
        "file": str(changes.file),
        "result": changes.result,
        "source": applied.source,
        "revision": applied.record.revision,
        "applied_by": applied.record.applied_by,
        "digest": digest(proposed) if proposed is not None else None,
        "differences": changes.differences,
        "consequences": changes.consequences,
        "errors": changes.errors,
        "warnings": changes.warnings,
        "rejection": applied.rejection,
    }


def _toml(value: Any) -> str:
    """Format a value as inline TOML."""
    if value is None:
        return "(unset)"
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{key} = {_toml(item)}" for key, item in value.items()) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(_toml, value)) + "]"
    return tomli_w.dumps({"x": value}).removeprefix("x = ").strip()
