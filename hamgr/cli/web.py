"""`hamgr web` and `hamgr report`."""

import os
import sqlite3
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import NoReturn

import click
import msgspec

from hamgr.cli import screen
from hamgr.cli.options import EXIT_UNKNOWN, config_option, path_option, run_dir_option
from hamgr.options.issues import ConfigError
from hamgr.web.monitoring.store import FILE, STATE_DIR, MonitoringStore

_state_dir_option = path_option(
    "--state-dir",
    STATE_DIR,
    "HAMGR_WEB_STATE_DIR",
    "Directory of the database of outages and measurements.",
)


@click.command()
@config_option
@run_dir_option
@_state_dir_option
@click.option("--test-alert", is_flag=True, help="Send a test notice to each receiver, and exit.")
def web(config: Path, run_dir: Path, state_dir: Path, test_alert: bool) -> None:
    """Run the dashboard, the HTTP API and the monitoring integrations.

    Start it with `systemctl enable --now hamgr-web` on every node. It needs no privileges except
    membership in the groups `hamgr` and `hamgr-monitor`, and follows the applied configuration.
    SIGHUP restarts it.

    Exit status: 0 stopped; 1 it cannot start, or a test notice was not delivered.
    """
    import asyncio
    import logging

    from hamgr.adapters.journal import log_handler
    from hamgr.web.monitoring.integration import IntegrationError

    try:
        from hamgr.web.listener import ListenError
        from hamgr.web.server import send_test_alert, serve
    except ModuleNotFoundError as error:
        _missing_extra(error)
    logging.basicConfig(level=logging.INFO, handlers=[log_handler()], force=True)
    try:
        if test_alert:
            _show_test_results(asyncio.run(send_test_alert(config, run_dir)))
        restart = asyncio.run(serve(config, run_dir, state_dir))
    except (ConfigError, IntegrationError, ListenError) as error:
        screen.fail(f"error: {error}", 1)
    if restart:
        logging.shutdown()  # Entries for the journal may still be queued.
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


@click.command()
@click.option(
    "--since",
    default="24h",
    show_default=True,
    metavar="TIME",
    help="Start of the period: an age such as 90m or 30d, or a date such as 2026-03-01T12:00.",
)
@click.option("--until", default="0s", metavar="TIME", help="End of the period. Default: now.")
@click.option("--json", "form", flag_value="json", help="Print JSON.")
@click.option("--html", "form", flag_value="html", help="Print an HTML page with plots.")
@_state_dir_option
def report(since: str, until: str, form: str | None, state_dir: Path) -> None:
    """Report uptime, response time, error rate, throughput and failovers.

    The data is collected by `hamgr web`, and any node that runs it can report on the whole cluster.
    Periods without data count as unknown, not as uptime.

    Exit status: 0 shown; 3 the data cannot be read.
    """
    from hamgr.web.monitoring import presentation
    from hamgr.web.monitoring.report import build_report, parse_time

    now = time.time()
    try:
        start = parse_time(since, now)
        end = min(now, parse_time(until, now))
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if start >= end:
        raise click.UsageError("--since must be in the past, and earlier than --until")
    try:
        with closing(MonitoringStore(state_dir, read_only=True)) as store:
            built = build_report(store, start, end)
    except sqlite3.Error as error:
        screen.fail(
            f"error: cannot read {state_dir / FILE}: {error}; run this command as root, and "
            "collect data with `systemctl enable --now hamgr-web`",
            EXIT_UNKNOWN,
        )
    if form == "json":
        click.echo(msgspec.json.encode(built).decode())
    elif form == "html":
        try:
            click.echo(presentation.as_html(built), nl=False)
        except ModuleNotFoundError as error:
            _missing_extra(error)
    else:
        screen.echo(presentation.as_text(built))


def _show_test_results(errors: dict[str, str]) -> NoReturn:
    if not errors:
        screen.fail("error: there is no receiver; set urls_file or command in [alerts]", 1)
    for receiver, error in errors.items():
        click.echo(f"{receiver}: {error or 'delivered'}")
    sys.exit(1 if any(errors.values()) else 0)


def _missing_extra(error: ModuleNotFoundError) -> NoReturn:
    screen.fail(f"error: {error.name} is not installed; install hamgr with the extra [web]", 1)
