"""The `hamgr simulate` command, which predicts the cluster's reaction to failures."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from hamgr.cli import prediction, screen
from hamgr.cli.layout import printable
from hamgr.cli.options import config_option, run_dir_option
from hamgr.client.initial_state import CannotTell, load_saved, save, take
from hamgr.simulation.initial_state import Present
from hamgr.simulation.prediction import Happening, foresee

Command = TypeVar("Command", bound=Callable[..., Any])

THEN = "then"
CANNOT_TELL = prediction.EXIT["unknown"]


class InOrder(click.Command):
    """A command that records the order of its repeatable options, which click discards."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments and store (option, value) pairs in order in `ctx.meta`."""
        if not ctx.resilient_parsing:
            values, _, order = self.make_parser(ctx).parse_args(args=list(args))
            left = {name: iter(value) for name, value in values.items() if isinstance(value, list)}
            ctx.meta[__name__] = [
                (str(param.name), next(left[param.name], ""))
                for param in order
                if param.name in left
            ]
        return super().parse_args(ctx, args)


def _happens(name: str, help: str, **more: Any) -> Callable[[Command], Command]:
    return click.option(f"--{name}", multiple=True, help=help, expose_value=False, **more)


@click.command(cls=InOrder)
@_happens("crash", "Simulate a power failure of NODE.", metavar="NODE")
@_happens("isolate", "Simulate NODE losing all network connectivity.", metavar="NODE")
@_happens("stop", "Simulate a clean shutdown of the agent on NODE.", metavar="NODE")
@_happens("standby", "Simulate putting NODE into standby.", metavar="NODE")
@_happens("zookeeper-down", "Simulate an outage of all ZooKeeper servers.", is_flag=True)
@_happens(THEN, "Let the cluster settle before the events that follow.", is_flag=True)
@click.option(
    "--from",
    "source",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Start from the state saved in FILE instead of the live cluster.",
)
@click.option(
    "--save",
    "target",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Save the initial state to FILE.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one line of JSON (schema 2).")
@config_option()
@run_dir_option
@click.pass_context
def simulate(
    ctx: click.Context,
    source: Path | None,
    target: Path | None,
    as_json: bool,
    config: Path,
    run_dir: Path,
) -> None:
    """Predict how the cluster would react to failures, step by step.

    The command does not change the cluster. It reads the current state from the local agent, or
    from ZooKeeper if the agent is down, and runs the real engine in a simulated copy of the
    cluster. Events occur simultaneously unless they are separated by --then.

    Exit status: 0 if every group stays on its node without downtime; 1 if a group moves or has
    downtime, but all are active at the end; 2 if a group is down at the end; 3 if the state cannot
    be read or reproduced. With --save and no events: 0 if the state was saved, otherwise 3.
    """
    rounds = _rounds(ctx.meta[__name__])
    try:
        present = load_saved(source) if source is not None else take(run_dir, config)
        if target is not None:
            save(present, target)
    except CannotTell as error:
        click.echo(printable(f"cannot simulate: {error}"), err=True)
        sys.exit(CANNOT_TELL)
    _check(rounds, present)
    if target is not None and rounds == [[]]:
        click.echo(printable(f"saved the state from {present.asked} to {target}"), err=as_json)
        return
    foresight = foresee(present, rounds)
    click.echo(
        prediction.as_json(present, foresight)
        if as_json
        else prediction.shown(present, foresight, screen.width()).rstrip("\n")
    )
    sys.exit(prediction.EXIT[foresight.verdict])


def _rounds(given: list[tuple[str, Any]]) -> list[list[Happening]]:
    rounds: list[list[Happening]] = [[]]
    for name, value in given:
        if name == THEN:
            rounds.append([])
        else:
            node = value if isinstance(value, str) else ""
            rounds[-1].append(Happening(kind=name.replace("_", "-"), node=node))
    if len(rounds) > 1 and not all(rounds):
        raise click.UsageError("--then must be preceded and followed by an event, such as --crash")
    return rounds


def _check(rounds: list[list[Happening]], present: Present) -> None:
    nodes = [node.name for node in present.spec.nodes]
    for events in rounds:
        for event in events:
            if event.node and event.node not in nodes:
                raise click.UsageError(
                    f"--{event.kind}: unknown node {event.node}; the nodes are {', '.join(nodes)}"
                )
