"""`hamgr app`: install and operate an application as a whole."""

import os
import sys
from collections.abc import Iterator, Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any

import click

from hamgr import systemctl
from hamgr.admin.operations.groups import StartGroup
from hamgr.admin.operations.revision import applied_record
from hamgr.admin.provision import host
from hamgr.admin.provision.remote import remote
from hamgr.app.adopt import AdoptApp
from hamgr.app.cluster.checks import require_active_node
from hamgr.app.drafts.adoption import starting_point
from hamgr.app.drafts.certificate import expiry
from hamgr.app.drafts.changes import AppChanges, AppDraft
from hamgr.app.drafts.undo import undo_draft, with_change_recorded
from hamgr.app.edits import ALERTS_FILE
from hamgr.app.install import InstallApp
from hamgr.app.node.caches import empty_caches
from hamgr.app.node.old_installation import OldFacts, database_server
from hamgr.app.restart import RestartApp, StopApp
from hamgr.app.rotate import RotateSecrets
from hamgr.app.secrets import AppError, lasting_secrets
from hamgr.cli import (
    app_adoption,
    app_backup,
    app_export,
    app_reporting,
    app_restore,
    app_upgrade,
    completion,
    screen,
)
from hamgr.cli.app_access import STEP_S, app_changes, installed, name_argument, select
from hamgr.cli.app_differences import differences, needs_restart, require_same_options
from hamgr.cli.app_options import OptionChanges, option_changes
from hamgr.cli.first_node import ensure_cluster
from hamgr.cli.operation import (
    EXIT_HELP,
    await_earlier,
    complete_operation,
    operation_options,
    run_operation,
)
from hamgr.cli.options import (
    assignments,
    run_dir_option,
    with_options,
    yes_option,
)
from hamgr.client import agent, jobs
from hamgr.config.apps import prerequisites
from hamgr.config.apps.application import (
    ADMIN_PASSWORD,
    CERTIFICATE_JOB,
    UNIT,
    Application,
    backup_file,
)
from hamgr.config.apps.profile import shipped_profiles
from hamgr.config.apps.table import ACME, REMOVED
from hamgr.config.schema import Config
from hamgr.files import write_file
from hamgr.model.jobs import RunState, job_unit_name
from hamgr.status.inputs import StatusInputs

DEFAULT_NAME = "crm"
_FILE = click.Path(exists=True, dir_okay=False)
_certificate_options = with_options(
    click.option(
        "--certificate",
        metavar="FILE|acme",
        help="Certificate chain (PEM) for users, or acme to obtain one from Let's Encrypt.",
    ),
    click.option("--certificate-key", type=_FILE, help="Its private key, if in another file."),
)
_timeout_option = click.option(
    "--timeout",
    type=click.FloatRange(1),
    default=STEP_S,
    show_default=True,
    metavar="SECONDS",
    help="How long each step may wait.",
)


@click.group(epilog=EXIT_HELP)
def app() -> None:
    """Install and operate an application with its database, files, proxy and address.

    NAME is needed only if the cluster has several applications.
    """


app.add_command(app_backup.backup)
app.add_command(app_export.export)
app.add_command(app_reporting.reporting)
app.add_command(app_restore.restore)
app.add_command(app_upgrade.upgrade)
app.add_command(app_upgrade.downgrade)


def _table_keys(given: dict[str, str | None]) -> dict[str, object]:
    """Return the keys of the [app] table for the options that have a value."""
    keys = {key: value for key, value in given.items() if value}
    for key in ("certificate", "certificate_key", "profile"):
        if key == "certificate" and keys.get(key) == ACME:
            continue
        if key in keys and (key != "profile" or "/" in keys[key] or keys[key].endswith(".toml")):
            keys[key] = os.path.abspath(keys[key])
    renamed = {"backup": "backup.repository", "database": "database.product"}
    return {renamed.get(key, key): value for key, value in keys.items()}


_change_options = with_options(
    click.option("--address", help="The VIP for users, such as 10.0.0.100/24."),
    click.option("--hostname", help="The host name in the users' URL."),
    _certificate_options,
    click.option("--backup", metavar="REPOSITORY", help="A mounted path, or s3://BUCKET/PATH."),
    click.option(
        "--alerts",
        type=click.File(),
        help="File with an Apprise URL on each line, or - for standard input.",
    ),
    click.option(
        "--set",
        "further",
        multiple=True,
        metavar="KEY=VALUE",
        callback=assignments,
        help="Set another key of the [app] table, such as settings.workers=4. Repeatable.",
    ),
    yes_option,
    _timeout_option,
    run_dir_option,
)
_table_options = with_options(
    click.argument("profile", required=False),
    click.option("--name", default="", help=f"Name of the application. Default: {DEFAULT_NAME}."),
    click.option("--database", help="postgresql or mariadb, if the profile supports both."),
    _change_options,
)


@app.command(epilog=EXIT_HELP, short_help="Make an application highly available.")
@_table_options
def install(
    name: str,
    alerts: Any,
    further: dict[str, Any],
    yes: bool,
    timeout: float,
    run_dir: Path,
    **given: str | None,
) -> None:
    """Run the application that PROFILE describes on all nodes, with a new database.

    PROFILE is the name of a shipped profile, or the path of your own. The command first names all
    that the nodes lack. It then creates the database, secrets, files and units, and prints the URL
    and the first login. On a terminal, it asks for what no option gives. A machine without a
    cluster first becomes a cluster of one node.

    The cluster continues if the command is interrupted. A repeated command keeps existing data, and
    refuses other options for an installed application; use `hamgr app configure` for those.
    """
    with app_changes(run_dir, timeout) as cluster:
        ensure_cluster(run_dir, yes=yes)
        cluster.await_leader()
        name = name or _default_name(cluster)
        await_earlier(InstallApp(name), run_dir)
        text, config, _ = cluster.applied()
        state = config.stored.app.get(name)
        if state and state.adoption.node and not state.profile:
            raise AppError(f"{name} is being adopted; repeat `hamgr app adopt`, or give a --name")
        if name in config.app and config.application(name).is_recovering:
            raise AppError(f"{name} is being recovered; repeat `hamgr init --from-backup`")
        is_installed = _is_installed(config, name)
        asks = not (yes or is_installed)
        keys, receivers = _answers(config, name, given, further, alerts, asks=asks)
        if is_installed:
            require_same_options(text, config, name, keys, receivers)
            draft = cluster.draft(name, keys, receivers)
            problems = _finish_installation(cluster, config, draft)
        else:
            draft = cluster.draft(name, keys, receivers)
            nodes = ", ".join(draft.app.nodes)
            screen.echo(f"installing {draft.app.table.profile} as {name} on {nodes}")
            draft = cluster.share_files(cluster.fit(draft))
            cluster.check(draft)
            _confirm(draft.app, yes)
            cluster.store(draft)
            _have_passphrase_saved(draft, yes)
            procedure = InstallApp(name, enables_alerts=draft.enables_alerts)
            problems = complete_installation(cluster, draft, procedure)
        problems = [*problems, *obtain_certificate(draft.app, run_dir)]
    screen.echo("\n".join(summary(draft, problems)))


def complete_installation(cluster: AppChanges, draft: AppDraft, procedure: InstallApp) -> list[str]:
    """Have the cluster install a stored draft, and return its warnings. Exit after a failure."""
    report = complete_operation(procedure, timeout=cluster.timeout_s, run_dir=cluster.run_dir)
    cluster.progress(report.reason)
    return cluster.problems(draft.app)


def _default_name(cluster: AppChanges) -> str:
    _, config, _ = cluster.applied()
    return next(iter(config.app)) if len(config.app) == 1 else DEFAULT_NAME


def _is_installed(config: Config, name: str) -> bool:
    return name in config.app and config.application(name).is_installed


def _finish_installation(cluster: AppChanges, applied: Config, draft: AppDraft) -> list[str]:
    """Repeat the last step unless that would change the application, and return warnings.

    An application counts as installed once its servers may start. An operation that has failed
    then has neither waited for them nor turned the alerts on.
    """
    remedy = f"run `hamgr app configure {draft.name}`"
    pending = [f"not applied: {line}; {remedy}" for line in differences(applied, draft)]
    if pending:
        return pending
    return cluster.configure(draft)


@app.command(epilog=EXIT_HELP, short_help="Take over a running installation with its data.")
@_table_options
@app_adoption.plan_options
@option_changes
@click.option("--unit", "units", multiple=True, help="A further unit of the old installation.")
@click.option("--config", "files", multiple=True, type=_FILE, help="Its configuration file.")
@click.option(
    "--directory",
    "directories",
    multiple=True,
    metavar="NAME=PATH",
    callback=assignments,
    help="Where it has a directory of the profile.",
)
@click.option(
    "--secret",
    "secret_files",
    multiple=True,
    metavar="NAME=FILE",
    callback=assignments,
    help="A file with its value for a secret of the profile.",
)
@click.option("--database-name", default="", help="Its database, if the server has several.")
@click.option("--login", default="", help="Its role or account. Default: the database's owner.")
def adopt(
    *,
    dry_run: bool,
    accept: list[str],
    only_tries: bool,
    ignore_differences: bool,
    name: str,
    alerts: Any,
    further: dict[str, Any],
    yes: bool,
    timeout: float,
    run_dir: Path,
    **given: Any,
) -> None:
    """Make the installation on this node highly available, with its data, logins and files.

    The plan lists its parts as carried over, replaced or not carried over. The last kind needs your
    consent, which --yes does not give. The installation keeps serving while hamgr copies it and
    compares the new servers with it, and also after an error. Requests fail while its database
    restarts, and at the cutover. Afterwards it cannot start again, but its files are kept. The
    cluster continues if the command is interrupted.

    --unit and the options after it are needed only if the command says so. Most are repeatable.
    """
    facts = OldFacts(**{each.name: given.pop(each.name) for each in fields(OldFacts)})
    options = OptionChanges(**{each.name: given.pop(each.name) for each in fields(OptionChanges)})
    with app_adoption.adoption_access(run_dir, timeout, yes=yes, is_dry_run=dry_run) as cluster:
        name = name or _default_name(cluster)
        if not dry_run:
            await_earlier(AdoptApp(name), run_dir)
        text, config, _ = cluster.applied()
        adoption, defaults = starting_point(config, name)
        keys, receivers = _answers(config, name, given, further, alerts, asks=not (yes or dry_run))
        if _is_installed(config, name):
            if dry_run or only_tries:
                raise AppError(f"{name} has been adopted already", "see `hamgr status`")
            require_same_options(text, config, name, {**keys, **options.restrict}, receivers)
            draft = cluster.draft(name, keys, receivers)
            screen.echo("\n".join(summary(draft, _finish_installation(cluster, config, draft))))
            return
        plan = cluster.plan(
            name,
            defaults | keys,
            receivers,
            adoption,
            facts,
            corrections=lambda found: (options.keys_for(found), options.secrets_for(found)),
        )
        screen.echo("\n".join(app_adoption.plan_lines(plan, only_tries=only_tries)))
        if dry_run:
            return
        draft = cluster.share_files(cluster.fit(plan.draft))
        cluster.check(draft)
        app_adoption.require_consent(plan, accept, yes=yes, ignores_differences=ignore_differences)
        cluster.store(draft)
        _have_passphrase_saved(draft, yes)
        if not draft.app.is_adopting:
            database_server(draft.app).prepare_restart()
        procedure = AdoptApp(
            name,
            enables_alerts=draft.enables_alerts,
            only_tries=only_tries,
            ignores_differences=ignore_differences,
        )
        problems = complete_installation(cluster, draft, procedure)
        if only_tries:
            app_adoption.offer_trial(draft.app, run_dir)
        else:
            problems += obtain_certificate(draft.app, run_dir)
            screen.echo("\n".join(summary(draft, problems)))


def _answers(
    config: Config,
    name: str,
    given: dict[str, str | None],
    further: dict[str, Any],
    alerts: Any,
    *,
    asks: bool,
) -> tuple[dict[str, object], str]:
    """Return the keys of the [app] table, and the text of the receivers of alerts."""
    receivers = alerts.read() if alerts else ""
    known = config.app.get(name)
    if screen.is_interactive() and asks and not _is_installed(config, name):
        given = given if known else _asked(given)
        receivers = receivers or _asked_receiver(config)
    keys = _table_keys(given) | further
    if not (known or "profile" in keys):
        raise click.UsageError(f"give a PROFILE: {', '.join(shipped_profiles())}, or a path")
    is_other = known and keys.get("profile", known.profile) != known.profile
    if is_other and config.application(name).is_installed:
        raise AppError(f"{name} has another profile; give a second application a --name")
    if "backup.repository" in keys and not (known and known.backup):
        keys.setdefault("backup.encryption_key_file", backup_file(name, "encryption_key_file"))
    if screen.is_interactive() and asks and not (known and known.backup):
        for key, text in ask_s3_keys(keys).items():
            path = Path(backup_file(name, key))
            write_file(path, text.encode())
            keys[f"backup.{key}"] = str(path)
    if receivers and config.alerts.urls_file not in ("", ALERTS_FILE):
        raise AppError(f"the receivers are in {config.alerts.urls_file}; omit --alerts")
    return keys, f"{receivers.strip()}\n" if receivers.strip() else ""


def _asked(given: dict[str, str | None]) -> dict[str, str | None]:
    questions = {
        "profile": f"Profile ({', '.join(shipped_profiles())}, or the path of your own)",
        "address": "Unused address for users, such as 10.0.0.100/24 (empty: every node serves)",
        "hostname": "Host name for users (empty: that address)",
        "certificate": "Certificate file in PEM format (empty: hamgr issues one)",
        "certificate_key": "File of its private key (empty: the same file)",
        "backup": "Backup repository: a mounted path, or s3://BUCKET/PATH (empty: no backups)",
    }
    answers = dict(given)
    for key, question in questions.items():
        if not answers[key] and (key != "certificate_key" or answers["certificate"]):
            default = None if key == "profile" else ""
            answers[key] = click.prompt(question, default=default, show_default=False).strip()
    return answers


def _asked_receiver(config: Config) -> str:
    if config.alerts.urls_file or config.alerts.command:
        return ""
    question = (
        "Receiver of alerts, such as mailtos://USER:PASSWORD@example.com (hidden; empty: none)"
    )
    return str(click.prompt(question, default="", show_default=False, hide_input=True))


def ask_s3_keys(keys: Mapping[str, object]) -> dict[str, str]:
    """Return the texts of the files `s3_key_file` and `s3_secret_file`, if the table needs them."""
    is_s3 = str(keys.get("backup.repository")).startswith("s3://")
    question = "S3 access key (empty: the role of this EC2 instance)"
    if not is_s3 or "backup.s3_key_file" in keys:
        return {}
    if not (key := click.prompt(question, default="", show_default=False).strip()):
        return {}
    secret = click.prompt("S3 secret key (hidden)", hide_input=True).strip()
    return {"s3_key_file": f"{key}\n", "s3_secret_file": f"{secret}\n"}


def _have_passphrase_saved(draft: AppDraft, yes: bool) -> None:
    backup = draft.app.backup
    if yes or not (backup and draft.has_new_repository and screen.is_interactive()):
        return
    passphrase = draft.secrets.copies[backup.encryption_key_file].strip()
    screen.echo("If all nodes are lost, nobody can read the backups without this passphrase:")
    screen.echo(f"  {passphrase}")
    screen.echo(f"Save it outside this site, with {backup.repository} and any credentials.")
    while click.prompt("Enter it from that copy", hide_input=True).strip() != passphrase:
        screen.echo("That is not the passphrase.")


def _confirm(application: Application, yes: bool) -> None:
    if application.replaced_units and application.state.stage == REMOVED and not yes:
        units = ", ".join(application.replaced_units)
        screen.confirm(f"{units} will be stopped and disabled on all nodes.")


def summary(draft: AppDraft, problems: list[str]) -> Iterator[str]:
    """Yield the last lines of an installation's output."""
    application = draft.app
    yield f"{draft.name} is installed at {application.url}"
    if not (application.adoption.node or application.state.site):
        password = draft.secrets.value(ADMIN_PASSWORD)
        yield f"  first login: {application.profile.login}, password {password}"
    yield from _advice(draft, problems)


def _advice(draft: AppDraft, problems: list[str]) -> Iterator[str]:
    application = draft.app
    config = draft.config
    secrets = draft.secrets
    if application.table.hostname:
        targets = application.vip or ", ".join(str(each[0]) for each in application.nodes.values())
        yield f"  DNS: point {application.hostname} to {targets}"
    if not application.table.certificate:
        yield f"  certificate: issued by hamgr; have browsers trust {application.authority_file}"
    if backup := application.backup:
        file = backup.encryption_key_file
        yield f"  backups: in {backup.repository}; keep the passphrase in {file} off site"
    else:
        yield "  backups: none; run `hamgr app configure --backup`"
    if not (ALERTS_FILE in secrets.copies or config.alerts.urls_file or config.alerts.command):
        yield "  alerts: nobody receives them; run `hamgr app configure --alerts`"
    yield from (f"warning: {problem}" for problem in problems)


@app.command(epilog=EXIT_HELP, short_help="Change backups, alerts, certificate or settings.")
@name_argument
@click.option("--renew-certificate", is_flag=True, help="Replace only the users' certificate.")
@click.option("--undo", is_flag=True, help="Undo the last change that restarted the servers.")
@option_changes
@_change_options
def configure(
    name: str,
    renew_certificate: bool,
    undo: bool,
    alerts: Any,
    further: dict[str, Any],
    yes: bool,
    timeout: float,
    run_dir: Path,
    **given: Any,
) -> None:
    """Change an installed application. The command shows the difference and asks first.

    What no option names keeps its value. The command also reads the profile, the certificate and
    the backup keys on this node again, and fits the application to the size of the nodes. Repeat it
    to continue after an interruption.

    --set options.NAME=VALUE sets an option of the application itself, and restarts its servers. If
    they then fail, the cluster returns to the former settings. If they fail later, use --undo. It
    keeps the backups, alerts, address, host name and certificate. Each further --undo goes back one
    more change.

    --renew-certificate needs no restart. It reads the files that the options or the [app] table
    name. If there are none, the same authority as before issues a certificate.
    """
    own = {each.name: given.pop(each.name) for each in fields(OptionChanges)}
    changes = OptionChanges(**own)
    others = (*own.values(), alerts, further, given["address"], given["hostname"], given["backup"])
    if renew_certificate and any(others):
        raise click.UsageError("--renew-certificate changes nothing else; run two commands")
    if undo and any((renew_certificate, *others, *given.values())):
        raise click.UsageError("--undo changes nothing else; run two commands")
    with app_changes(run_dir, timeout) as cluster:
        cluster.await_leader()
        cluster.require_no_operation()
        _, config, _ = cluster.applied()
        found = installed(config, name)
        if undo:
            _undo_change(cluster, config, found.name, yes=yes)
            return
        keys, receivers = _answers(config, found.name, given, further, alerts, asks=not yes)
        certificate = keys.get("certificate", found.table.certificate)
        if certificate != found.table.certificate and found.table.certificate_key:
            # The key file of the former certificate does not belong to the new one.
            keys.setdefault("certificate_key", "" if certificate == ACME else certificate)
        keys = changes.keys_for(found) | keys
        values = changes.secrets_for(found)
        draft = cluster.draft(found.name, keys, receivers, renew=renew_certificate, values=values)
        if renew_certificate:
            _confirm_differences(config, draft, yes=yes)
            cluster.update(draft)
            if draft.app.uses_acme:
                for problem in obtain_certificate(draft.app, run_dir):
                    raise AppError(problem)
                return
            until = expiry(draft.secrets)
            screen.echo(f"the certificate of {found.url} is valid until {until:%Y-%m-%d}")
            return
        draft = cluster.fit(draft)
        _confirm_differences(config, draft, yes=yes)
        # Even without a difference, these steps finish what an interrupted command has begun.
        draft = cluster.share_files(draft)
        _have_passphrase_saved(draft, yes)
        if restarts := needs_restart(config, draft):
            draft = with_change_recorded(draft)
        problems = cluster.configure(
            draft, names_backup="backup.repository" in keys, restarts=restarts
        )
        problems = [*problems, *obtain_certificate(draft.app, run_dir)]
    screen.echo(f"{draft.name} is configured at {draft.app.url}")
    for line in _advice(draft, problems):
        screen.echo(line)


def _undo_change(cluster: AppChanges, applied: Config, name: str, *, yes: bool) -> None:
    draft = undo_draft(applied_record(cluster.run_dir), name)
    _confirm_differences(applied, draft, yes=yes)
    problems = cluster.configure(draft, restarts=needs_restart(applied, draft))
    screen.echo(f"revision {applied.stored.app[name].last_change.revision} of {name} is undone")
    for problem in problems:
        screen.echo(f"warning: {problem}")


def obtain_certificate(application: Application, run_dir: Path) -> list[str]:
    """With ACME, run the job that obtains a certificate if one is due. Return any failure."""
    if not application.uses_acme:
        return []
    screen.echo(f"checking the certificate from {application.table.acme.server}")
    try:
        run = jobs.run(run_dir, application.group("db"), CERTIFICATE_JOB)
    except agent.AgentError as error:
        return [f"the certificate will be obtained later: {error}"]
    if run.state is not RunState.SUCCEEDED:
        return [f"the present certificate stays in use: {run.message}"]
    screen.echo(f"  {run.message}")
    return []


def _confirm_differences(applied: Config, draft: AppDraft, *, yes: bool) -> None:
    lines = list(differences(applied, draft))
    if not lines:
        screen.echo("no difference")
        return
    screen.echo(f"changes to {draft.name} at {applied.application(draft.name).url}:")
    for line in lines:
        screen.echo(f"  {line}")
    if needs_restart(applied, draft):
        screen.echo("The servers will restart. Requests wait if only one node serves them.")
    if draft.adds_backup:
        order = " on one node at a time" if len(draft.app.nodes) > 1 else ""
        screen.echo(f"The database will restart{order}, which backups need.")
    if len(draft.app.nodes) == 1:
        screen.echo("There is only one node, so users wait for whatever this change restarts.")
    if not yes:
        screen.confirm("")


@app.command(epilog=EXIT_HELP, short_help="Remove an application, and keep its data.")
@name_argument
@yes_option
@_timeout_option
@run_dir_option
def remove(name: str, yes: bool, timeout: float, run_dir: Path) -> None:
    """Stop an application with its database, and remove its table and generated files.

    Its data and secrets stay. `hamgr app install` with the same name and options uses them again.
    """
    with app_changes(run_dir, timeout) as cluster:
        found = select(cluster.applied()[1], name)
        if not yes:
            screen.confirm(f"Users will no longer reach {found.url}.", retype=found.name)
        cluster.remove(found.name)
    screen.echo(f"removed {found.name}; its database and files are still on the nodes")


def _installed_name(name: str, run_dir: Path) -> str:
    with app_changes(run_dir) as cluster:
        return installed(cluster.applied()[1], name).name


@app.command(epilog=EXIT_HELP, short_help="Restart the servers in turn, then the scheduler.")
@name_argument
@operation_options
def restart(name: str, **options: Any) -> None:
    """Restart the servers one node at a time without failing a request, and then the scheduler."""
    run_operation(RestartApp(_installed_name(name, options["run_dir"])), **options)


@app.command("rotate-secrets", epilog=EXIT_HELP, short_help="Replace passwords and cookie keys.")
@name_argument
@operation_options
def rotate_secrets(name: str, **options: Any) -> None:
    """Replace the database's passwords and the profile's `replaceable_secrets`.

    The application restarts behind the maintenance page. The command names the secrets that stay.
    """
    with app_changes(options["run_dir"]) as cluster:
        found = installed(cluster.applied()[1], name)
    if not options["as_json"]:
        screen.echo(f"not replaced: {', '.join(lasting_secrets(found))}")
    run_operation(RotateSecrets(found.name), **options)


@app.command(epilog=EXIT_HELP, short_help="Stop the servers and the scheduler.")
@name_argument
@operation_options
def stop(name: str, **options: Any) -> None:
    """Stop the servers and the scheduler. `hamgr app run` can still use the database and files."""
    run_operation(StopApp(_installed_name(name, options["run_dir"])), **options)


@app.command(epilog=EXIT_HELP, short_help="Start a stopped application.")
@name_argument
@click.option("--force", is_flag=True, help="Start although a restore or upgrade is unfinished.")
@operation_options
def start(name: str, force: bool, **options: Any) -> None:
    """Start the servers and the scheduler."""
    run_operation(StartGroup(f"{_installed_name(name, options['run_dir'])}-app", force), **options)


@app.command(
    short_help="Run a command as the application.",
    context_settings={"allow_interspersed_args": False},
)
@click.option("--name", default="", help="The application, if there are several.")
@click.argument("command", nargs=-1, required=True)
@run_dir_option
def run(name: str, command: tuple[str, ...], run_dir: Path) -> None:
    """Run COMMAND once on this node, with the application's user, environment and image.

    Variables of the profile that are not secret, such as {{database.name}}, are replaced.

    Exit status: that of COMMAND; 1 if it cannot be started; 3 if the agent does not respond.
    """
    with app_changes(run_dir) as cluster:
        found = select(cluster.applied()[1], name)
        if not prerequisites.is_set_up(found):
            raise AppError(f"this node is not set up for {found.name}; use one of its nodes")
        if found.profile.single_server:
            status = agent.status(run_dir)
            if not require_active_node(StatusInputs.from_agent(status), found.name, status.node):
                empty_caches(found)
    # A unit has no access to root's terminal and environment.
    launched = ("/bin/sh", found.launcher(), *map(found.render, command))
    argv = systemctl.in_unit(launched, "--wait", "--pty", "--pipe")
    os.execvp(argv[0], argv)


@app.command(short_help="Show the log of the servers and jobs.")
@name_argument
@click.option("--node", shell_complete=completion.nodes, help="Read another node's log with ssh.")
@click.option("--lines", "-n", type=click.IntRange(1), default=100, help="Default: 100.")
@click.option("--follow", "-f", is_flag=True, help="Keep showing this node's new messages.")
@run_dir_option
def logs(name: str, node: str | None, lines: int, follow: bool, run_dir: Path) -> None:
    """Show what the application's servers, scheduler and initialization have logged on a node.

    Exit status: 0 shown; 1 failed; 3 the agent does not respond.
    """
    with app_changes(run_dir) as cluster:
        _, config, _ = cluster.applied()
        if not (found := select(config, name)).texts:
            raise AppError(f"{found.name} is not installed; run `hamgr app install`")
        runs = (job_unit_name(found.group(group), "*") for group in ("db", "jobs", "backup"))
        units = (
            f"--unit={unit}" for unit in (*found.units.values(), *runs, UNIT, found.software_unit)
        )
        argv = ["journalctl", "--no-pager", "--quiet", f"--lines={lines}", *units]
        if node is None or node == host.local_node(config, None):
            sys.stdout.flush()
            os.execvp(argv[0], [*argv, *(["--follow"] if follow else [])])
        if follow or node not in found.nodes:
            raise click.UsageError(
                f"--node takes one of {', '.join(found.nodes)}, without --follow"
            )
        with remote(node, str(found.nodes[node][0]), None) as machine:
            machine.log_in(lambda _: None)
            screen.echo(machine.run(*argv).expandtabs().rstrip())
