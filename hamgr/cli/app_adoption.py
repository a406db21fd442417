"""The dialogue of `hamgr app adopt`: its plan, the operator's consent, and the trial."""

import os
import sys
import tempfile
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from hamgr.admin.provision import files
from hamgr.app.cluster.checks import running_on
from hamgr.app.drafts.adoption import AdoptionPlan, AdoptionWithoutCluster, AppAdoption
from hamgr.app.edits import with_keys
from hamgr.app.inventory import ALL_TOPICS, ItemOutcome, ItemTopic, lacking_consent
from hamgr.app.node import preview
from hamgr.app.secrets import AppError
from hamgr.cli import first_node, screen
from hamgr.cli.app_access import app_changes
from hamgr.cli.options import with_options
from hamgr.client import agent
from hamgr.config.apps.application import Application
from hamgr.status.inputs import StatusInputs


def _topics(_: object, __: object, texts: tuple[str, ...]) -> list[str]:
    names = [name for text in texts for name in text.split(",")]
    for name in {*names} - {ALL_TOPICS, *ItemTopic}:
        raise click.BadParameter(f"{name} is not one of {ALL_TOPICS}, {', '.join(ItemTopic)}")
    return names


plan_options = with_options(
    click.option("--dry-run", is_flag=True, help="Only print the plan."),
    click.option(
        "--accept",
        multiple=True,
        metavar="TOPICS",
        callback=_topics,
        help="Consent to what is not carried over in these topics, such as cron,ports, or all.",
    ),
    click.option("--try", "only_tries", is_flag=True, help="Try the new servers; do not switch."),
    click.option(
        "--ignore-differences",
        is_flag=True,
        help="Switch although a module is missing, or the new servers answer differently.",
    ),
    click.option(
        "--keep-superuser",
        is_flag=True,
        help="Leave the application its rights over the whole database server.",
    ),
)


@contextmanager
def adoption_access(
    run_dir: Path, timeout_s: float, *, yes: bool, is_dry_run: bool
) -> Iterator[AppAdoption]:
    """Like `app_changes`. A machine without a cluster gets one, except in a dry run."""
    with app_changes(run_dir, timeout_s) as changes:
        arguments = (run_dir, timeout_s, changes.progress, is_dry_run)
        if is_dry_run and run_dir == agent.RUN_DIR and not os.path.exists(files.CONFIG):
            with tempfile.NamedTemporaryFile(dir="/run", buffering=0) as key:
                key.write(f"{os.urandom(32).hex()}\n".encode())
                text = first_node.configuration(first_node.this_machine())
                text = with_keys(text, ("cluster",), {"key_file": key.name})
                yield AdoptionWithoutCluster(*arguments, text=text)
            return
        if not is_dry_run:
            first_node.ensure_cluster(run_dir, yes=yes)
        changes.await_leader()
        yield AppAdoption(*arguments)


def plan_lines(plan: AdoptionPlan, *, only_tries: bool) -> Iterator[str]:
    """Yield the inventory by outcome, and then the interruptions."""
    app = plan.draft.app
    yield f"adopting {app.table.profile} as {app.name} on {', '.join(app.nodes)}, at {app.url}"
    for outcome in ItemOutcome:
        items = [each for each in plan.items if each.outcome is outcome]
        yield f"{outcome}:" if items else f"{outcome}: nothing"
        for item in sorted(items, key=lambda each: [*ItemTopic].index(each.topic)):
            yield f"  {item.topic}: {item.text}"
            yield from (f"    | {line}" for line in item.lines)
            if item.remedy:
                yield f"    {item.remedy}"
    yield "interruptions, in which requests fail:"
    if not app.is_adopting:
        yield "  now: the database restarts, and the old installation too if that ends it"
    when = "in a later run without --try" if only_tries else "after the copy and the comparison"
    yield f"  {when}: the old installation stops, and the new one starts"


def require_consent(
    plan: AdoptionPlan, accepted: Collection[str], *, yes: bool, ignores_differences: bool
) -> None:
    """Raise AppError or Cancelled unless the operator accepts all that is not carried over."""
    if plan.missing_modules and not ignores_differences:
        raise AppError(
            f"the new servers would lack the modules {', '.join(plan.missing_modules)}",
            "put them into a directory of the plan, uninstall them, or give --ignore-differences",
        )
    topics = ",".join(lacking_consent(plan.items, accepted))
    if topics and (yes or not screen.is_interactive()):
        raise AppError(
            "the installation is unchanged, because parts of it would not be carried over",
            f"read the plan, and give --accept {topics}",
        )
    if topics:
        screen.confirm(f"Not everything is carried over: {topics}.", retype="accept")
    elif not yes:
        screen.confirm("")


def offer_trial(app: Application, run_dir: Path) -> None:
    """Let the operator use the new servers, until standard input has a line or ends."""
    nodes = running_on(StatusInputs.from_agent(agent.status(run_dir)), app.group("app"))
    if not nodes:
        raise AppError("no new server runs", "see `hamgr status`")
    with preview.opened(app, nodes[0]) as port, suppress(KeyboardInterrupt):
        rule = f"MAP {app.hostname} 127.0.0.1:{port}"
        screen.echo("To try the new servers, run on your own computer:")
        screen.echo(f"  ssh -fNL {port}:127.0.0.1:{port} {app.nodes[app.old_server][0]}")
        browser = "chromium --user-data-dir=$(mktemp -d)"
        screen.echo(f"  {browser} --host-resolver-rules='{rule}' {app.url}")
        screen.echo("You change the real database. Users get your uploads when the trial ends.")
        screen.echo("Changes to existing files are discarded then. Press Enter to end it.")
        sys.stdin.readline()
    screen.echo("the old installation has the users; to switch, repeat the command without --try")
