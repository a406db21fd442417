"""The lab's commands, which run a test cluster in network namespaces and inject faults."""

import json
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, TextIO

import click
import msgspec

from hamgr.cli.main import sysexits
from hamgr.options.values import TimeSpan
from tests.lab import cleanup, hook
from tests.lab.lab import Lab
from tests.lab.report import describe_faults, report, rows
from tests.lab.spec import GROUP, Faults, LabError, LabSpec, directory, load

SCHEMA = 1
"""The version of the --json output. Raise it when a field is removed or changes its meaning."""

_name = click.option("--name", default="lab", show_default=True, help="The name of the lab.")
_as_json = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
_node = click.argument("node")


class DurationParam(click.ParamType[TimeSpan]):
    """A duration with its unit, as in the configuration."""

    name = "duration"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> TimeSpan:
        """Parse the duration, or fail with a usage error."""
        try:
            return value if isinstance(value, TimeSpan) else TimeSpan.parse(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


_STATUS = "Exit status: 0 on success, 1 on failure."


class LabGroup(click.Group):
    """A command group that reports a LabError as a message with exit status 1."""

    def add_command(self, cmd: click.Command, name: str | None = None) -> None:
        """Add a command, with the default description of the exit status unless it has its own."""
        cmd.epilog = cmd.epilog or _STATUS
        super().add_command(cmd, name)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the group's options. A usage error has the same exit status as in `hamgr`."""
        with sysexits():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command."""
        with sysexits():
            try:
                return super().invoke(ctx)
            except LabError as error:
                raise click.ClickException(str(error)) from error


@click.group(cls=LabGroup, context_settings={"help_option_names": ["-h", "--help"]})
def lab() -> None:
    """Run a test cluster in network namespaces on this machine. Requires root.

    Exit status: 0 on success, 1 on failure. `exec` returns the status of its command.
    """


@lab.command()
@_name
@click.option(
    "--nodes",
    default=3,
    show_default=True,
    help="The number of nodes. The first three run ZooKeeper, and at most seven vote.",
)
@click.option(
    "--witnesses", default=0, show_default=True, help="How many nodes vote but run no group."
)
@click.option("--rings", default=2, show_default=True, help="The number of heartbeat networks.")
@click.option(
    "--interval",
    type=DurationParam(),
    default="100ms",
    show_default=True,
    help="The heartbeat interval.",
)
@click.option(
    "--agents/--no-agents",
    default=True,
    show_default=True,
    help="Start the agents. Use --no-agents to start them manually.",
)
@click.option(
    "--groups", default=1, show_default=True, help="The number of groups, each with its own VIP."
)
@click.option(
    "--hooks",
    is_flag=True,
    help="Add a service to the group app. Its hooks log each run in the lab's directory.",
)
@click.option(
    "--groups-from",
    "custom_groups",
    type=click.File(),
    metavar="FILE",
    help="Read groups and fence devices from a TOML file. In it, {hook} expands to a test hook, "
    "{fence} to a fence command, and {here} to a node-local directory.",
)
@click.option(
    "--systemd",
    is_flag=True,
    help="Boot systemd on each node, so that units can be used as services.",
)
@click.option(
    "--units",
    "unit_files",
    metavar="DIR",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Install the unit files in DIR on each node, expanding {here}. Implies --systemd.",
)
@click.option("--secure", is_flag=True, help="Run ZooKeeper with TLS, SASL and ACLs.")
def up(
    interval: TimeSpan,
    custom_groups: TextIO | None,
    unit_files: Path | None,
    systemd: bool,
    **options: Any,
) -> None:
    """Start a lab, after removing any abandoned labs."""
    spec = LabSpec(
        interval=int(interval),
        custom_groups=custom_groups.read() if custom_groups is not None else "",
        systemd=systemd or unit_files is not None,
        units={} if unit_files is None else _read_files(unit_files),
        **options,
    )
    cluster = Lab.up(spec, progress=click.echo)
    click.echo(
        f"lab {spec.name} is up in {cluster.directory}: "
        f"try python -m tests.lab status --name {spec.name}"
    )


def _read_files(directory: Path) -> dict[str, str]:
    """Return the content of each file in a directory by name. Raises LabError."""
    try:
        return {path.name: path.read_text() for path in sorted(directory.iterdir())}
    except (OSError, UnicodeDecodeError) as error:
        raise LabError(f"cannot read the unit files in {directory}: {error}") from error


@lab.command()
@_name
@click.option("--all", "everything", is_flag=True, help="Remove all labs that no process is using.")
def down(name: str, everything: bool) -> None:
    """Remove a lab with its namespaces, processes and files."""
    with cleanup.registry():
        names = cleanup.names()
        if not everything and name not in names:
            raise LabError(f"lab {name} does not exist")
        for lab_name in names if everything else [name]:
            state = load(directory(lab_name))
            busy = state is not None and state.owner is not None and state.owner.alive
            if not busy or not everything:
                cleanup.remove(lab_name)
                click.echo(f"lab {lab_name} is down")


@lab.command()
@_name
@_as_json
def status(name: str, as_json: bool) -> None:
    """Show each node's processes and VIPs, and the injected faults."""
    lab_report = report(Lab.find(name))
    if as_json:
        click.echo(json.dumps({"schema": SCHEMA, **msgspec.to_builtins(lab_report)}, indent=2))
        return
    table = rows(lab_report)
    widths = [max(len(row[column]) for row in table) for column in range(len(table[0]))]
    for row in table:
        line = "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        click.echo(line.rstrip())
    for fault in describe_faults(lab_report.faults):
        click.echo(f"fault: {fault}")


@lab.command(
    "exec",
    context_settings={"ignore_unknown_options": True},
    epilog="Exit status: that of COMMAND, 128 + N if signal N ended it.",
)
@_name
@_node
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def execute(name: str, node: str, command: tuple[str, ...]) -> None:
    """Run COMMAND, given after `--`, on NODE or on `client`.

    `hamgr` commands use that node's agent. Example: python -m tests.lab exec n1 -- hamgr status
    """
    code = Lab.find(name).exec(node, command)
    sys.exit(code if code >= 0 else 128 - code)


@lab.command()
@_name
def heal(name: str) -> None:
    """Undo all faults and wait until the cluster has recovered."""
    Lab.find(name).heal()
    click.echo("healed")


@lab.command()
@_name
@click.option("--seconds", default=10.0, show_default=True, help="Stop after this time.")
@click.option("--group", default=GROUP, show_default=True, help="The group whose VIP is probed.")
@_as_json
def probe(name: str, seconds: float, group: str, as_json: bool) -> None:
    """Write to the VIP every millisecond and report outages."""
    cluster = Lab.find(name)
    if group not in cluster.spec.group_names:
        groups = ", ".join(cluster.spec.group_names)
        raise LabError(f"unknown group {group}; the groups are {groups}")
    with cluster.probe(cluster.spec.vips_of(group)[0]) as client:
        with suppress(KeyboardInterrupt):
            signal.signal(signal.SIGTERM, signal.default_int_handler)
            for message in client.follow(seconds):
                click.echo(message, err=as_json)
        result = client.finish()
    if as_json:
        click.echo(
            json.dumps(
                {
                    "schema": SCHEMA,
                    "sent": result.sent,
                    "acknowledged": len(result.writes),
                    "nodes": result.nodes,
                    "outages": [{**gap._asdict(), "ms": gap.ms} for gap in result.gaps()],
                },
                indent=2,
            )
        )
        return
    for gap in result.gaps():
        click.echo(f"outage {gap.ms:.1f} ms: {gap.before}, then {gap.after}")
    click.echo(f"{result.sent} writes, {len(result.writes)} acknowledged")


@lab.command(epilog="Exit status: 0 if all three failovers succeeded, otherwise 1.")
@click.option(
    "--json", "file", type=click.Path(path_type=Path), help="Write the results to this file."
)
@click.option("--simulated", is_flag=True, help="Use the simulator, which does not need root.")
def demo(file: Path | None, simulated: bool) -> None:
    """Show three failovers as a client sees them.

    The demo runs a crash, a switchover, and a crash while ZooKeeper is down.
    """
    if file is not None:
        file.unlink(missing_ok=True)  # A failed run must not leave earlier results behind.
    if simulated:
        from tests.simulator.hosts import demo as simulated_demo

        prediction = simulated_demo.run(click.echo)
        _write_json(file, prediction)
        click.echo(prediction.summary)
        sys.exit(0 if prediction.ok else 1)

    from tests.lab import demo as lab_demo

    try:
        result = lab_demo.run(click.echo)
    except LabError as error:
        reason, _, details = str(error).partition("\n")
        click.echo(details, err=True, nl=bool(details))
        click.echo(lab_demo.last_line(reason))
        sys.exit(1)
    _write_json(file, result)
    click.echo(lab_demo.last_line(result))
    sys.exit(0 if result.ok else 1)


def _write_json(file: Path | None, result: msgspec.Struct) -> None:
    if file is not None:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(msgspec.json.format(msgspec.json.encode(result)) + b"\n")


@lab.group(cls=LabGroup)
def fault() -> None:
    """Inject a fault. `python -m tests.lab heal` undoes all faults."""


def _add_node_fault(
    name: str, effect: Callable[[Lab, str], object], text: str, message: str
) -> None:
    """Add a command that injects a fault on one node and then prints a confirmation."""

    @fault.command(name, help=text)
    @_name
    @_node
    def command(name: str, node: str) -> None:
        effect(Lab.find(name), node)
        click.echo(message.format(node))


_add_node_fault("crash", Lab.crash, "Cut a node's power.", "{} has no power")
_add_node_fault("boot", Lab.boot, "Restore a node's power.", "{} has power again")
_add_node_fault("stop", Lab.stop_agent, "Shut the agent down cleanly.", "stopped the agent on {}")
_add_node_fault("start", Lab.start_agent, "Start the agent.", "started the agent on {}")
_add_node_fault("kill", Lab.kill_agent, "Send SIGKILL to the agent only.", "killed the agent on {}")
_add_node_fault(
    "kill-deadman",
    Lab.kill_deadman,
    "Send SIGKILL to the deadman only.",
    "killed the deadman on {}",
)
_add_node_fault("freeze", Lab.freeze, "Send SIGSTOP to the agent only.", "froze the agent on {}")
_add_node_fault(
    "freeze-all",
    Lab.freeze_all,
    "Freeze the agent and its deadman.",
    "froze the agent and the deadman on {}",
)
_add_node_fault("thaw", Lab.thaw, "Resume a frozen agent.", "resumed the agent on {}")
_add_node_fault(
    "isolate", Lab.isolate, "Drop all traffic of a node. Its links stay up.", "{} is isolated"
)
_add_node_fault(
    "drop-inbound", Lab.drop_inbound, "Drop all traffic to a node.", "traffic to {} is dropped"
)
_add_node_fault(
    "drop-outbound",
    Lab.drop_outbound,
    "Drop all traffic from a node.",
    "traffic from {} is dropped",
)


def _print_faults(faults: Faults) -> None:
    """Print faults in the same form as `python -m tests.lab status`."""
    for description in describe_faults(faults):
        click.echo(description)


@fault.command()
@_name
@_node
@click.option("--ring", default=1, show_default=True, help="The ring number. The VIP is on ring 1.")
def cut(name: str, node: str, ring: int) -> None:
    """Unplug a node's cable on one ring."""
    Lab.find(name).cut(node, ring)
    _print_faults(Faults(cut=[(node, ring)]))


@fault.command()
@_name
@_node
@click.argument("other")
@click.option("--one-way", is_flag=True, help="Drop only the traffic from NODE to OTHER.")
def block(name: str, node: str, other: str, one_way: bool) -> None:
    """Drop the traffic between two nodes."""
    Lab.find(name).block(node, other, one_way)
    _print_faults(Faults(blocked=[(node, other)] if one_way else [(node, other), (other, node)]))


@fault.command()
@_name
@click.argument("percent", type=int)
@click.option("--heartbeats", is_flag=True, help="Drop only heartbeats.")
def loss(name: str, percent: int, heartbeats: bool) -> None:
    """Drop PERCENT of the frames between nodes at random. 0 ends the loss."""
    Lab.find(name).lose(percent, heartbeats=heartbeats)
    traffic = "heartbeats" if heartbeats else "frames between nodes"
    click.echo(f"{percent} % of the {traffic} are lost")


@fault.command("hook")
@_name
@_node
@click.argument("action", type=click.Choice(hook.ACTIONS))
@click.argument("how", type=click.Choice((hook.FAIL, hook.HANG)))
@click.option("--service", default="", help="Affect only this service.")
def break_hook(name: str, node: str, action: str, how: str, service: str) -> None:
    """Make a hook fail or hang on a node. Requires a lab with hooks."""
    Lab.find(name).hook(node, action, how, service)
    _print_faults(Faults(hooks=[(node, action, how, service)]))


@fault.command("zookeeper-down")
@_name
@click.argument("nodes", nargs=-1)
def zookeeper_down(name: str, nodes: tuple[str, ...]) -> None:
    """Kill ZooKeeper on NODES, or on all nodes."""
    cluster = Lab.find(name)
    cluster.zookeeper_down(*nodes)
    click.echo(f"killed ZooKeeper on {', '.join(nodes or cluster.spec.servers)}")


@fault.command("zookeeper-up")
@_name
@click.argument("nodes", nargs=-1)
def zookeeper_up(name: str, nodes: tuple[str, ...]) -> None:
    """Start ZooKeeper on NODES, or on all nodes."""
    cluster = Lab.find(name)
    cluster.zookeeper_up(*nodes)
    click.echo(f"started ZooKeeper on {', '.join(nodes or cluster.spec.servers)}")


@fault.command("zookeeper-leader")
@_name
def zookeeper_leader(name: str) -> None:
    """Print the node that runs the ZooKeeper leader."""
    click.echo(Lab.find(name).zookeeper_leader() or "none")
