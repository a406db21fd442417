"""`hamgr recover`: continue on the last surviving node."""

from pathlib import Path

import click
from msgspec.structs import replace

from hamgr.adapters.recovery_state import Recovery, RecoveryStage, only_recovery
from hamgr.cli import screen
from hamgr.cli.options import EXIT_REFUSED, STATE_DIR, down_option, seconds_option, yes_option
from hamgr.client.agent import RUN_DIR
from hamgr.model.errors import HamgrError

_ROOT = Path("/")
_WARNING = """\
This node will become a cluster of its own. The other nodes can never rejoin with their data.
They must be powered off: a node that runs and cannot reach this one may still serve users."""
_REPAIR_WARNING = """\
All groups will restart with their present data, and this machine will take over the backups. If it
is a clone, its original must be powered off."""


@click.command()
@down_option
@click.option(
    "--from-file",
    type=click.Path(path_type=Path),
    help="The corrected configuration, if the command has asked for one.",
)
@yes_option
@seconds_option("How long to wait for the groups, and again for the backups.", 1800, 1, None)
def recover(down: tuple[str, ...], from_file: Path | None, yes: bool, timeout: float) -> None:
    """Make the last surviving node a cluster of one node, with its databases and files.

    The command says what may be missing, and asks for confirmation. It is refused if another node
    is running, or another host answers for a VIP. Repeat it after an interruption. See
    docs/how-to/recover-last-node.md.

    On a cluster of one node, it repairs a changed address and damaged ZooKeeper data.

    Exit status: 0 done; 1 refused, cancelled or not finished.
    """
    from hamgr.admin.recovery import conversion, preparation

    try:
        with only_recovery(STATE_DIR):
            recovery = preparation.prepare(_ROOT, down, from_file)
            for note in recovery.notes:
                screen.echo(note)
            if recovery.stage is RecoveryStage.CONVERTING:
                if not yes:
                    screen.confirm(_WARNING if down else _REPAIR_WARNING, retype=recovery.node)
                with screen.progress("recover", quiet=False) as progress:
                    progress("checking that no other node runs")
                    preparation.require_alone(recovery, RUN_DIR)
                    recovery = conversion.convert(recovery, _ROOT, progress)
            if recovery.stage is RecoveryStage.STARTING:
                _start(recovery, timeout)
    except (HamgrError, OSError) as error:
        screen.fail(f"error: {error}", EXIT_REFUSED)
    screen.echo(f"{recovery.node} is a cluster of one node; `hamgr node add` adds machines")


def _start(recovery: Recovery, timeout_s: float) -> None:
    from hamgr.admin.provision.files import Changes
    from hamgr.admin.provision.node import in_use
    from hamgr.admin.recovery import services

    config = in_use(Changes(_ROOT))
    with screen.progress("recover", quiet=False) as progress:
        services.start(config, recovery.node, RUN_DIR, timeout_s, progress)
        progress("the groups run, and users can work")
        services.take_over_backups(config, RUN_DIR, timeout_s, progress)
    replace(recovery, stage=RecoveryStage.FINISHED).save(STATE_DIR)
