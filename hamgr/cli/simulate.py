"""The `hamgr simulate` command, which predicts the cluster's reaction to failures."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from hamgr.admin.initial_state import StateUnavailable, load_saved, read_live, save
from hamgr.cli import completion, screen
from hamgr.cli import prediction as render
from hamgr.cli.layout import printable
from hamgr.cli.options import config_option, run_dir_option
from hamgr.simulation.prediction import InjectedEvent, predict
from hamgr.status.initial_state import InitialState

Command = TypeVar("Command", bound=Callable[..., Any])

THEN = "then"
EXIT_UNKNOWN = render.EXIT["unknown"]


class OrderedOptionsCommand(click.Command):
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


def _event_option(name: str, help: str, **more: Any) -> Callable[[Command], Command]:
    if not more.get("is_flag"):
        more["shell_complete"] = completion.nodes
    return click.option(f"--{name}", multiple=True, help=help, expose_value=False, **more)


@click.command(cls=OrderedOptionsCommand)
@_event_option("crash", "Simulate a power failure of NODE.", metavar="NODE")
@_event_option("isolate", "Simulate NODE losing all network connectivity.", metavar="NODE")
@_event_option("stop", "Simulate a clean shutdown of the agent on NODE.", metavar="NODE")
@_event_option("standby", "Simulate putting NODE into standby.", metavar="NODE")
@_event_option("zookeeper-down", "Simulate an outage of all ZooKeeper servers.", is_flag=True)
@_event_option(THEN, "Let the cluster settle before the events that follow.", is_flag=True)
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
@config_option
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
    stages = _split_stages(ctx.meta[__name__])
    try:
        state = load_saved(source) if source is not None else read_live(run_dir, config)
        if target is not None:
            save(state, target)
    except StateUnavailable as error:
        click.echo(printable(f"cannot simulate: {error}"), err=True)
        sys.exit(EXIT_UNKNOWN)
    _check_nodes(stages, state)
    if target is not None and stages == [[]]:
        click.echo(printable(f"saved the state from {state.source} to {target}"), err=as_json)
        return
    prediction = predict(state, stages)
    click.echo(
        render.as_json(state, prediction)
        if as_json
        else render.as_text(state, prediction, screen.width()).rstrip("\n")
    )
    sys.exit(render.EXIT[prediction.outcome])


def _split_stages(given: list[tuple[str, Any]]) -> list[list[InjectedEvent]]:
    stages: list[list[InjectedEvent]] = [[]]
    for name, value in given:
        if name == THEN:
            stages.append([])
        else:
            node = value if isinstance(value, str) else ""
            stages[-1].append(InjectedEvent(kind=name.replace("_", "-"), node=node))
    if len(stages) > 1 and not all(stages):
        raise click.UsageError("--then must be preceded and followed by an event, such as --crash")
    return stages


def _check_nodes(stages: list[list[InjectedEvent]], state: InitialState) -> None:
    nodes = [node.name for node in state.spec.nodes]
    for events in stages:
        for event in events:
            if event.node and event.node not in nodes:
                raise click.UsageError(
                    f"--{event.kind}: unknown node {event.node}; the nodes are {', '.join(nodes)}"
                )
