"""The entry point of the `hamgr` command.

Subcommands are imported only when they run, which keeps `hamgr --help` and `hamgr status` fast.
Usage errors and internal errors exit with the statuses of sysexits.h, because click's 2 and
Python's 1 could be mistaken for a result of `hamgr status`.
"""

import errno
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from difflib import get_close_matches
from importlib import import_module
from typing import Any, NamedTuple

import click

from hamgr import __version__

EX_USAGE = 64
EX_SOFTWARE = 70

HELP = """Keep services and virtual IP addresses running on a healthy node.

Run the commands as root on a cluster node. Members of the group `hamgr` may run `status` and
`explain`. Use `hamgr COMMAND -h` for details.

Exit status: each command defines its own. In addition, 64 means invalid usage and 70 an internal
error.

Environment: `HAMGR_NODE` names the local node if no agent is running. `CREDENTIALS_DIRECTORY`
locates systemd credentials. `SUDO_UID` identifies the operator in requests. `NO_COLOR` disables
colour. Output is neither coloured nor wrapped if it is piped or if `TERM` is unset or dumb.
"""


class Subcommand(NamedTuple):
    """The location of a subcommand, and its summary in `hamgr --help`."""

    target: str
    """module:attribute."""
    help: str


COMMANDS: Mapping[str, Subcommand] = {
    "init": Subcommand("hamgr.cli.provision:init", "Create a cluster on its first node."),
    "join": Subcommand("hamgr.cli.provision:join", "Make this machine a node of a cluster."),
    "app": Subcommand("hamgr.cli.app:app", "Install and operate an application."),
    "node": Subcommand("hamgr.cli.node:node", "Add, remove, replace or readdress a node."),
    "import": Subcommand("hamgr.cli.migrate:import_", "Translate Keepalived or Pacemaker files."),
    "agent": Subcommand("hamgr.cli.agent:agent", "Run the agent on this node."),
    "status": Subcommand("hamgr.cli.status:status", "Show nodes, groups, VIPs and problems."),
    "switchover": Subcommand("hamgr.cli.placement:switchover", "Move a group to another node."),
    "standby": Subcommand("hamgr.cli.placement:standby", "Move all groups off a node."),
    "resume": Subcommand("hamgr.cli.placement:resume", "Take a node out of standby."),
    "group": Subcommand("hamgr.cli.group:group", "Stop, start or restart a group."),
    "cluster": Subcommand("hamgr.cli.cluster:cluster", "Stop or start all groups."),
    "operation": Subcommand("hamgr.cli.operation:operation", "Show, await or cancel operations."),
    "maintenance": Subcommand(
        "hamgr.cli.placement:maintenance", "Turn maintenance mode on or off."
    ),
    "fence": Subcommand("hamgr.cli.fence:fence", "Fence a node, confirm it is down, or test."),
    "explain": Subcommand("hamgr.cli.explain:explain", "Explain the placement of a group."),
    "clear": Subcommand("hamgr.cli.placement:clear", "Clear recorded service failures."),
    "database": Subcommand("hamgr.cli.database:database", "Operate a replicated database."),
    "job": Subcommand("hamgr.cli.job:job", "List, run and cancel scheduled jobs."),
    "attribute": Subcommand("hamgr.cli.attribute:attribute", "Show or set node attributes."),
    "drill": Subcommand("hamgr.cli.drill:drill", "Inject a real fault and measure the outage."),
    "history": Subcommand("hamgr.cli.history:history", "Show past incidents and their causes."),
    "report": Subcommand("hamgr.cli.web:report", "Report availability and failovers."),
    "web": Subcommand("hamgr.cli.web:web", "Run the dashboard and the HTTP API."),
    "doctor": Subcommand("hamgr.cli.doctor:doctor", "Check this node and its environment."),
    "config": Subcommand("hamgr.cli.config:config", "Check, show and apply the configuration."),
    "recover": Subcommand("hamgr.cli.recover:recover", "Continue on the last surviving node."),
    "rebuild": Subcommand("hamgr.cli.rebuild:rebuild", "Recreate lost ZooKeeper data."),
    "key": Subcommand("hamgr.cli.key:key", "Create or rotate the cluster key."),
    "certificate": Subcommand("hamgr.cli.provision:certificate", "Renew this node's certificate."),
    "bundle": Subcommand("hamgr.cli.provision:bundle", "Write a bundle for `hamgr join`."),
}
SECTIONS: Mapping[str, tuple[str, ...]] = {
    "Inspect": ("status", "explain", "history", "report", "doctor"),
    "Operate": (
        "app",
        "switchover",
        "standby",
        "resume",
        "maintenance",
        "group",
        "database",
        "job",
        "cluster",
        "operation",
    ),
    "Configure": ("config", "node", "attribute", "key", "certificate"),
    "Set up": ("init", "join", "bundle", "import"),
    "Repair": ("clear", "fence", "recover", "rebuild"),
    "Test": ("drill",),
    "Run by systemd": ("agent", "web"),
}
"""The commands by task, for `hamgr --help`."""


class LazyGroup(click.Group):
    """A command group that imports each subcommand on first use."""

    def __init__(self, subcommands: Mapping[str, Subcommand], help: str) -> None:
        super().__init__(
            name="hamgr", help=help, context_settings={"help_option_names": ["-h", "--help"]}
        )
        self.subcommands = subcommands

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the command names in the order in which they were declared."""
        return list(self.subcommands)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a command, or None if the name is unknown. May raise ImportError."""
        if cmd_name not in self.subcommands:
            return None
        module, _, attribute = self.subcommands[cmd_name].target.partition(":")
        command = getattr(import_module(module), attribute)
        assert isinstance(command, click.Command), f"{module}:{attribute} is not a click command"
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve the command name, and suggest the closest match if it is misspelled."""
        close = get_close_matches(args[0], self.subcommands, n=1)
        if args[0] not in self.subcommands and close and not ctx.resilient_parsing:
            ctx.fail(f"unknown command {args[0]!r}; did you mean {close[0]!r}?")
        return super().resolve_command(ctx, args)

    def make_context(
        self,
        info_name: str | None,
        args: list[str],
        parent: click.Context | None = None,
        **extra: Any,
    ) -> click.Context:
        """Parse the global options. A usage error exits with EX_USAGE."""
        with sysexits():
            return super().make_context(info_name, args, parent, **extra)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand. Usage errors exit with EX_USAGE, and bugs with EX_SOFTWARE."""
        with sysexits():
            return super().invoke(ctx)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands in the help without importing them."""
        remaining = dict(self.subcommands)
        width = max(map(len, self.subcommands))
        for title, names in {**SECTIONS, "Other": tuple(self.subcommands)}.items():
            if rows := [(n.ljust(width), remaining.pop(n).help) for n in names if n in remaining]:
                with formatter.section(title):
                    formatter.write_dl(rows)


@contextmanager
def sysexits() -> Iterator[None]:
    """Exit with EX_USAGE for a usage error, 3 for a HamgrError, and EX_SOFTWARE for a bug."""
    try:
        yield
    except click.UsageError as error:
        error.show()
        raise click.exceptions.Exit(EX_USAGE) from error
    except (click.ClickException, click.exceptions.Exit, click.Abort):
        raise
    except Exception as error:
        if isinstance(error, OSError) and error.errno == errno.EPIPE:
            raise  # The reader closed the pipe, and click exits quietly.
        from hamgr.model.errors import HamgrError

        if isinstance(error, HamgrError):
            from hamgr.cli import options, screen

            # The command may have changed something, so its status must not claim a refusal.
            screen.fail(f"error: {error}", options.EXIT_UNKNOWN)
        traceback.print_exc()
        click.echo("internal error: this is a bug in hamgr; please report it", err=True)
        raise click.exceptions.Exit(EX_SOFTWARE) from error


main = click.version_option(__version__, prog_name="hamgr")(LazyGroup(COMMANDS, help=HELP))
