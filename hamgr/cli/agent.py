"""`hamgr agent`: run the agent, or clean up after an agent that has died."""

import sys
from pathlib import Path

import click

from hamgr.adapters.recovery_state import StartForbiddenError, check_start
from hamgr.adapters.runtime.lock import AgentAlreadyRunningError
from hamgr.adapters.store import OldStateError, refuse_old_state, salvage
from hamgr.admin.provision.files import ProvisionError
from hamgr.admin.provision.server_timing import update_server_timing
from hamgr.agent.startup.daemon import cleanup, run
from hamgr.agent.startup.startup import load_startup_config
from hamgr.cli.options import STATE_DIR
from hamgr.client.agent import RUN_DIR
from hamgr.config.load import (
    DEFAULT_FILE,
    IdentityError,
    NoMatchingNodeError,
    host_names,
    identify_node,
    local_node_addresses,
)
from hamgr.config.schema import Config
from hamgr.options.issues import ConfigError
from hamgr.options.secrets import SecretFileError

EX_CONFIG = 78
"""The exit status for an unusable configuration (sysexits.h). systemd does not restart on it."""


@click.command()
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    default=Path(DEFAULT_FILE),
    show_default=True,
    help="Configuration file.",
)
@click.option(
    "--node",
    envvar="HAMGR_NODE",
    show_envvar=True,
    metavar="NAME",
    help="Name of this node. Default: detected by host name or address.",
)
@click.option(
    "--run-dir",
    type=click.Path(path_type=Path),
    default=RUN_DIR,
    show_default=True,
    help="Directory for sockets and other runtime files.",
)
@click.option(
    "--state-dir",
    type=click.Path(path_type=Path),
    default=STATE_DIR,
    show_default=True,
    help="Directory for state that survives a reboot.",
)
@click.option(
    "--cleanup",
    "cleanup_only",
    is_flag=True,
    help="Stop the services and remove the VIPs that a dead agent left behind, then exit.",
)
def agent(
    config: Path, node: str | None, run_dir: Path, state_dir: Path, cleanup_only: bool
) -> None:
    """Run the agent in the foreground.

    SIGTERM or SIGINT hands over the active groups and stops the agent; a second signal stops it
    immediately. SIGHUP reloads the key file and checks the configuration file without applying it.
    Several agents can share a machine if each has its own network namespace and directories.

    Exit status: 0 clean shutdown or cleanup; 1 temporary failure to start, forced stop, or
    incomplete cleanup; 70 internal error, after exclusive services were stopped; 78 unusable
    configuration, state of version 0.4, another machine runs as this node, or a recovery forbids
    the start.

    Environment: `NOTIFY_SOCKET`, `WATCHDOG_USEC`, `WATCHDOG_PID`, `JOURNAL_STREAM` and
    `CREDENTIALS_DIRECTORY`, as set by systemd.
    """
    try:
        if not cleanup_only:  # A cleanup never writes to that directory, and its disk may hang.
            refuse_old_state(state_dir)
            check_start(state_dir)
        startup = load_startup_config(
            config,
            lambda parsed: identify_node(parsed, node, host_names(), local_node_addresses(parsed)),
            run_dir,
            state_dir,
            files=not cleanup_only,
            saved_in=salvage(state_dir, run_dir) if cleanup_only else None,
        )
        if cleanup_only:
            cleanup(startup)
            click.echo(
                f"cleanup of cluster {startup.config.cluster.name} on {startup.node} is complete"
            )
        else:
            _update_server(startup.config)
            sys.exit(run(startup))
    except NoMatchingNodeError as error:
        # Early during boot, the node may not have its address yet. EX_CONFIG would prevent a retry.
        outlook = (
            "the agent also cleans up when it starts"
            if cleanup_only
            else "hamgr.service retries every second"
        )
        click.echo(f"hamgr agent: {error}; {outlook}", err=True)
        sys.exit(1)
    except (
        ConfigError,
        IdentityError,
        OldStateError,
        SecretFileError,
        StartForbiddenError,
    ) as error:
        click.echo(error, err=True)
        sys.exit(EX_CONFIG)
    except (AgentAlreadyRunningError, OSError) as error:
        click.echo(f"hamgr agent: {error}", err=True)
        sys.exit(1)


def _update_server(config: Config) -> None:
    """A full or read-only /etc must not keep the agent from starting."""
    try:
        update_server_timing(config, Path("/"))
    except ProvisionError as error:
        click.echo(f"hamgr agent: ZooKeeper keeps its time limits: {error}", err=True)
