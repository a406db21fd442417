"""`hamgr config`: check, show, compare and apply configuration files."""

import sys
from collections.abc import Iterator
from pathlib import Path

import click
import tomlkit

from hamgr.admin.changes.configuration import ConfigClient
from hamgr.cli import apply, revisions, screen
from hamgr.cli.options import file_argument, json_option, run_dir_option
from hamgr.cli.timing import timing as change_timing
from hamgr.config.expansion import generated_names
from hamgr.config.keys import read_keys
from hamgr.config.load import ParseResult, digest, parse, profile_errors, read, to_tables
from hamgr.config.schema import Config
from hamgr.options.issues import ConfigError, ConfigIssue
from hamgr.options.secrets import SecretFileError
from hamgr.status.formatting import plural


@click.group(
    commands=[
        apply.diff,
        apply.apply,
        revisions.edit,
        revisions.history,
        revisions.rollback,
        change_timing,
    ]
)
def config() -> None:
    """Check, show and change the configuration.

    For `check`, `show`, `diff` and `apply`, FILE defaults to `HAMGR_CONFIG` or
    /etc/hamgr/hamgr.toml.
    """


@config.command()
@file_argument
@click.option(
    "--no-files",
    is_flag=True,
    help="Do not check the keys, certificates and passwords that FILE refers to. Use this outside "
    "the cluster.",
)
@click.option(
    "--before-init",
    is_flag=True,
    help="Assume the keys that `hamgr init --from-file` adds, such as the ZooKeeper servers. This "
    "implies --no-files.",
)
@json_option
def check(file: Path, as_json: bool, no_files: bool, before_init: bool) -> None:
    """Report all errors and warnings in a configuration or profile.

    Exit status: 0 valid, possibly with warnings; 1 invalid.
    """
    no_files = no_files or before_init
    if before_init:
        parsed = _read_before_init(file)
    elif (profile := profile_errors(file)) is not None:
        parsed = ParseResult(config=None, errors=profile)
    else:
        parsed = read(file, files=not no_files, agent=False, profiles=True)
    parsed = parsed.as_proposal()
    warnings = [*parsed.warnings]
    if parsed.config is not None and not no_files:
        warnings += _key_file_warnings(parsed.config)
    if as_json:
        screen.echo_json(
            file=str(file), ok=not parsed.errors, errors=parsed.errors, warnings=warnings
        )
    else:
        for error in parsed.errors:
            screen.echo(error.located(str(file)))
        for warning in warnings:
            screen.echo(f"{warning.located(str(file))} (warning)")
        if not before_init and any(error.key == "cluster.zookeeper" for error in parsed.errors):
            screen.echo("if `hamgr init --from-file` is to add the servers, use --before-init")
        warning_count = f", {plural(len(warnings), 'warning')}" if warnings else ""
        if parsed.errors:
            screen.echo(f"{file}: invalid: {plural(len(parsed.errors), 'error')}{warning_count}")
        else:
            summary = _summary(parsed.config) if parsed.config else "a profile"
            screen.echo(f"{file}: ok{warning_count}: {summary}")
    sys.exit(1 if parsed.errors else 0)


def _read_before_init(file: Path) -> ParseResult:
    from hamgr.admin.provision.config_text import parse_completed
    from hamgr.admin.provision.files import ProvisionError

    try:
        return parse_completed(file.read_text(), str(file))
    except (OSError, UnicodeDecodeError):
        return read(file)  # This describes the error.
    except ProvisionError as error:
        issue = ConfigIssue(line=None, key="", text=str(error))
        return ParseResult(config=None, errors=(issue,), warnings=())


@config.command()
@file_argument
@click.option("--applied", is_flag=True, help="Print the text of the applied revision instead.")
@click.option(
    "--revision",
    type=click.IntRange(1),
    metavar="NUMBER",
    help="Print the text of this revision instead.",
)
@click.option("--expanded", is_flag=True, help="Include the groups and checks of applications.")
@click.option("--completed", is_flag=True, help="Add only what `hamgr init --from-file` adds.")
@click.option("--timing", metavar="PRESET", help="With --completed: as for `hamgr init`.")
@json_option
@run_dir_option
def show(
    file: Path,
    as_json: bool,
    applied: bool,
    revision: int | None,
    expanded: bool,
    completed: bool,
    timing: str | None,
    run_dir: Path,
) -> None:
    """Print FILE with all defaults filled in, or the text of a revision.

    With --completed, configuration management can keep one file for both `hamgr init` and
    `hamgr config apply`.

    Exit status: 0 shown; 1 FILE is invalid, or the revision is not kept; 3 the applied
    configuration cannot be read.
    """
    if completed and (applied or revision or expanded or as_json):
        raise click.UsageError("--completed excludes --applied, --revision, --expanded and --json")
    if completed:
        _show_completed(file, timing)
        return
    if timing:
        raise click.UsageError("--timing needs --completed")
    if applied or revision:
        revisions.show_text(ConfigClient(run_dir, file), revision, as_json)
        return
    parsed = read(file)
    if parsed.config is None:
        screen.fail(ConfigError(str(file), parsed.errors), 1)
    tables = to_tables(parsed.config, defaults=True)
    del tables["stored"]
    for kind, names in () if expanded else generated_names(parsed.config).items():
        tables[kind] = {name: table for name, table in tables[kind].items() if name not in names}
    if as_json:
        screen.echo_json(file=str(file), digest=digest(parsed.config), config=tables)
    else:
        click.echo(tomlkit.dumps(tables), nl=False)


def _show_completed(file: Path, timing: str | None) -> None:
    from hamgr.admin.provision import config_text, files
    from hamgr.cli.provision import parse_interval

    context = click.get_current_context()
    option = next(each for each in context.command.params if each.name == "timing")
    interval = parse_interval(context, option, timing)
    try:
        text = config_text.complete(files.read_text(file), str(file), interval, None)
        if errors := parse(text).errors:
            screen.fail(ConfigError(str(file), _read_before_init(file).errors or errors), 1)
    except files.ProvisionError as error:
        screen.fail(error, 1)
    click.echo(text, nl=False)


def _key_file_warnings(checked: Config) -> Iterator[ConfigIssue]:
    """Yield a warning if the key file is unusable. The configuration itself remains valid."""
    try:
        read_keys(checked.cluster.key_file)
    except SecretFileError as error:
        text = f"the agent cannot start on this machine: {error}"
        yield ConfigIssue(line=None, key="cluster.key_file", text=text)


def _summary(checked: Config) -> str:
    vips = sum(len(group.vips) for group in checked.group.values())
    return (
        f"cluster {checked.cluster.name}, {plural(len(checked.node), 'node')}, "
        f"{plural(len(checked.group), 'group')}, {plural(vips, 'VIP')}, digest {digest(checked)}"
    )
