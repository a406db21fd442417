"""`hamgr config timing`: make the detection of failures faster or slower."""

import sys
import time
from pathlib import Path
from typing import Any

import click

from hamgr.admin.changes.configuration import ConfigClient
from hamgr.admin.provision.config_text import with_timing
from hamgr.cli import screen
from hamgr.cli.apply import ChangeOptions, change_options, compared, run_change
from hamgr.cli.options import EXIT_OK, EXIT_UNKNOWN
from hamgr.cli.provision import parse_interval
from hamgr.cli.revisions import applied_record
from hamgr.client import agent
from hamgr.config.load import parse
from hamgr.config.revisions import with_header
from hamgr.model.restarts import NOTICE_S
from hamgr.options.values import TimeSpan
from hamgr.status.inputs import StatusInputs

_RESTART_STEP_S = 600.0


@click.command(short_help="Make the detection of failures faster or slower.")
@click.argument("preset", callback=parse_interval)
@change_options
def timing(preset: TimeSpan, **given: Any) -> None:
    """Change all times to those of `hamgr init --timing PRESET`.

    PRESET is bare-metal, virtual-machine, emulated, or a heartbeat interval such as 250ms. The
    leases change while the groups run. If ZooKeeper's limits change too, the command continues like
    `hamgr cluster restart`. Repeat it after an interruption.

    Exit status: as for `hamgr config apply`.
    """
    options = ChangeOptions(**given)
    client = ConfigClient(options.run_dir, options.config)
    record = applied_record(client)
    proposed = parse(with_timing(with_header(record), preset))
    changes = compared(client, Path("the new timing"), proposed, as_json=False, overwrite=False)
    status = run_change("timing", client, changes, options, is_external=record.is_external)
    if status != EXIT_OK:
        sys.exit(status)
    _restart(options)


def _restart(options: ChangeOptions) -> None:
    """Restart the processes that read their limits only when they start."""
    from hamgr.admin.operations.pending_restarts import RestartPending
    from hamgr.cli.operation import await_earlier, run_operation

    await_earlier(RestartPending(), options.run_dir)
    time.sleep(NOTICE_S + 1)
    try:
        status = agent.status(options.run_dir, peers=True)
    except agent.AgentError as error:
        screen.fail(f"error: {error}", EXIT_UNKNOWN)
    inputs = StatusInputs.from_agent(status)
    if absent := [node.name for node in status.spec.nodes if node.name not in inputs.agents]:
        screen.echo(f"run `hamgr cluster restart` when {', '.join(absent)} is back")
        return
    run_operation(
        RestartPending(),
        yes=options.yes,
        timeout=_RESTART_STEP_S,
        no_wait=False,
        as_json=False,
        run_dir=options.run_dir,
    )
