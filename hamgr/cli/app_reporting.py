"""`hamgr app reporting`: a read-only login for reporting tools."""

import secrets
from pathlib import Path

import click

from hamgr.app.reporting import SetReporting
from hamgr.cli import screen
from hamgr.cli.app_access import STEP_S, app_changes, installed, name_argument
from hamgr.cli.operation import EXIT_HELP, complete_operation
from hamgr.cli.options import run_dir_option, yes_option
from hamgr.config.apps.application import REPORTING_OFFSET, REPORTING_PASSWORD
from hamgr.config.apps.table import POSTGRESQL


@click.command(epilog=EXIT_HELP, short_help="Give reporting tools a read-only database login.")
@name_argument
@click.option(
    "--from",
    "networks",
    multiple=True,
    metavar="NETWORK",
    help="Admit this address or subnet, instead of the former ones. Repeatable.",
)
@click.option("--remove", is_flag=True, help="Lock the login, and close its port.")
@yes_option
@run_dir_option
def reporting(name: str, networks: tuple[str, ...], remove: bool, yes: bool, run_dir: Path) -> None:
    """Create a login that can read all of the application's tables, and print how to connect.

    It needs TLS, and its address leads to the primary after any failover. A repeated command prints
    the same password. To get another one, use --remove first.
    """
    with app_changes(run_dir) as cluster:
        cluster.await_leader()
        cluster.require_no_operation()
        app = installed(cluster.applied()[1], name)
        former = app.table.database.reporting_from
        if not remove:
            networks = networks or former
        if remove == bool(networks):
            raise click.UsageError("give either --from NETWORK or --remove")
        keys = {"database.reporting_from": [*networks]}
        cluster.edit(app.name, keys)  # Refuses an invalid network before anything has changed.
        if not yes and not {*networks} <= {*former}:
            screen.confirm(f"With this login, {', '.join(networks)} can read all of {app.name}.")
        if networks and not former:
            cluster.update(cluster.edit(app.name, {}, {REPORTING_PASSWORD: secrets.token_hex(16)}))
        # Open the port last, because the operation refuses a server that is unsafe to expose.
        procedure = SetReporting(app.name, is_open=not remove)
        complete_operation(procedure, timeout=STEP_S, run_dir=run_dir)
        draft = cluster.edit(app.name, keys)
        cluster.update(draft)
    if remove:
        screen.echo(f"{app.name} has no reporting login")
        return
    tls = "sslmode=require channel_binding=require" if app.product == POSTGRESQL else "--ssl"
    screen.echo(f"{', '.join(networks)} can read {app.name}:")
    screen.echo(f"  host: {app.hostname}")
    screen.echo(f"  port: {app.port(REPORTING_OFFSET)}")
    screen.echo(f"  database: {app.database_name}")
    screen.echo(f"  user: {app.reporting_user}")
    screen.echo(f"  password: {draft.secrets.value(REPORTING_PASSWORD)}")
    screen.echo(f"  TLS: {tls}")
