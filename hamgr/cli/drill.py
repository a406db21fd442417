"""`hamgr drill`: inject a fault into the real cluster, and measure the outage."""

import secrets
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import click
import msgspec

from hamgr.cli import completion, screen
from hamgr.cli import prediction as render
from hamgr.cli.options import EXIT_OK, EXIT_REFUSED, json_option, run_dir_option, yes_option
from hamgr.drill.planning import DrillPlan, DrillRefused, Request, choose_kind, plan_drill, warnings
from hamgr.drill.runner import DrillRunner, Limits, read_observation
from hamgr.drill.traffic import RATE_MAX
from hamgr.model.drill import DURATION_MAX_S, DrillKind, DrillState
from hamgr.model.types import SECOND
from hamgr.options.values import TimeSpan
from hamgr.status.drills import describe_drill

EXIT_FAILED = 2
_HELP = {
    DrillKind.SWITCHOVER: "Move GROUP to its successor.",
    DrillKind.KILL_AGENT: "Kill the agent on the holder of GROUP. systemd restarts it.",
    DrillKind.KILL_SERVICE: "Kill the processes of a service of GROUP. hamgr recovers it.",
    DrillKind.ISOLATE: "Separate the holder of GROUP from the other nodes.",
    DrillKind.ZOOKEEPER: "Drop the traffic from all nodes to ZooKeeper.",
    DrillKind.FENCE: "Power-cycle the holder of GROUP with its fence devices.",
}
_RANDOM_KINDS: list[DrillKind] = [kind for kind in DrillKind if kind is not DrillKind.FENCE]


def _seconds(_: click.Context, __: click.Parameter, text: str | None) -> float | None:
    try:
        return None if text is None else TimeSpan.parse(text) / SECOND
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


_COMMON = (
    click.argument("group", default="", shell_complete=completion.groups),
    click.option(
        "--max-outage",
        metavar="DURATION",
        callback=_seconds,
        help="Fail if the outage is longer than this, such as `2s`.",
    ),
    click.option(
        "--port",
        type=click.IntRange(1, 65535),
        help="Probe by connecting to this TCP port of the VIP. The default is to ping it.",
    ),
    click.option("--path", help="With --port: request this HTTP path. A status below 500 counts."),
    click.option("--tls", is_flag=True, help="With --port: use TLS, without verification."),
    click.option(
        "--load",
        type=click.IntRange(1, RATE_MAX),
        metavar="RATE",
        help=f"With --port: also send RATE such requests per second, at most {RATE_MAX}.",
    ),
    click.option(
        "--load-time",
        type=click.IntRange(1, 600),
        metavar="SECONDS",
        default=60,
        show_default=True,
        help="End the load after this time, even if the drill lasts longer.",
    ),
    click.option(
        "--timeout",
        type=click.FloatRange(1, 3600),
        metavar="SECONDS",
        default=600,
        show_default=True,
        help="Fail if the cluster is not healthy this long after the fault.",
    ),
    yes_option,
    json_option,
    run_dir_option,
)
_NODE = click.option(
    "--node",
    metavar="NODE",
    shell_complete=completion.nodes,
    help="Inject the fault into this node instead of the holder.",
)
_SERVICE = click.option("--service", help="The service. Default: the first of the group.")
_DURATION = click.option(
    "--duration",
    type=click.IntRange(1, DURATION_MAX_S),
    metavar="SECONDS",
    help="How long packets are dropped. The default is 10, or more with slow heartbeats.",
)
_DRY_RUN = click.option("--dry-run", is_flag=True, help="Only show the prediction or the refusal.")
_OWN_OPTIONS = {
    DrillKind.KILL_AGENT: (_NODE,),
    DrillKind.KILL_SERVICE: (_NODE, _SERVICE),
    DrillKind.ISOLATE: (_NODE, _DURATION),
    DrillKind.ZOOKEEPER: (_DURATION,),
    DrillKind.FENCE: (_NODE,),
}

Command = Callable[..., None]


def _with_options(*own: Callable[[Command], Command]) -> Callable[[Command], Command]:
    def decorate(command: Command) -> Command:
        for option in reversed((_COMMON[0], *own, *_COMMON[1:])):
            command = option(command)
        return command

    return decorate


@click.group()
def drill() -> None:
    """Inject a fault into this cluster, and measure the outage of a group.

    Run the command as root on a node other than the target. It shows the predicted effect, refuses
    if the cluster is not healthy or would not survive, and asks for confirmation. Every fault ends
    by itself, even if the command is killed. GROUP can be omitted if only one group has VIPs.

    Exit status: 0 passed; 1 refused or cancelled; 2 the outage was too long, or the cluster did not
    recover.
    """


def _add_command(kind: DrillKind) -> None:
    @drill.command(kind.value, help=_HELP[kind])
    @_with_options(*_OWN_OPTIONS.get(kind, ()), _DRY_RUN)
    def command(dry_run: bool, yes: bool, as_json: bool, run_dir: Path, **options: Any) -> None:
        request, limits = _settings(options)
        with _refusals(kind, as_json):
            plan = plan_drill(kind, request, read_observation(run_dir))
            _show_prediction(plan, as_json)
            if dry_run:
                return
            if not yes:
                retype = plan.fault.node if kind is DrillKind.FENCE else ""
                screen.confirm(" ".join(warnings(plan)), as_json=as_json, retype=retype)
            sys.exit(_run(plan, limits, run_dir, as_json))


for _kind in DrillKind:
    _add_command(_kind)


@drill.command("random")
@_with_options(
    click.option(
        "--count",
        type=click.IntRange(1, 1000),
        default=5,
        show_default=True,
        help="Number of drills.",
    ),
    click.option("--seed", type=int, help="Seed of the choices. Default: a new one."),
    click.option(
        "--kind",
        "kinds",
        type=click.Choice([kind.value for kind in DrillKind]),
        multiple=True,
        help="A drill to choose from. It can be repeated. Default: all except `fence`.",
    ),
    _DURATION,
)
def random_drills(
    count: int,
    seed: int | None,
    kinds: tuple[str, ...],
    yes: bool,
    as_json: bool,
    run_dir: Path,
    **options: Any,
) -> None:
    """Run randomly chosen drills on GROUP.

    The command stops at the first drill that does not pass.
    If the group is on this node, the next drill is a switchover. The same seed gives the same
    drills as long as the group moves in the same way.
    """
    request, limits = _settings(options)
    seed = secrets.randbelow(10**6) if seed is None else seed
    rng, chosen = Random(seed), [*map(DrillKind, kinds)] or _RANDOM_KINDS
    with _refusals("random", as_json):
        for number in range(1, count + 1):
            observation = read_observation(run_dir)
            plan = plan_drill(choose_kind(chosen, request, observation, rng), request, observation)
            screen.echo(f"drill {number} of {count} with seed {seed}", err=as_json)
            _show_prediction(plan, as_json)
            if number == 1 and not yes:
                series = f"{count - 1} more drills follow without a question: {', '.join(chosen)}."
                screen.confirm(" ".join((*warnings(plan), series)), as_json=as_json)
            if status := _run(plan, limits, run_dir, as_json):
                sys.exit(status)


def _settings(options: dict[str, Any]) -> tuple[Request, Limits]:
    path = options["path"] or ""
    if not options["port"] and (path or options["tls"] or options["load"]):
        raise click.UsageError("--path, --tls and --load require --port")
    if path and not (path.startswith("/") and path.isprintable() and " " not in path):
        raise click.UsageError("--path must begin with / and contain no spaces")
    request = Request(
        group=options["group"],
        node=options.get("node") or "",
        service=options.get("service") or "",
        duration_s=options.get("duration") or 0,
        port=options["port"] or 0,
        path=path,
        tls=options["tls"],
    )
    load = options["load"] or 0
    return request, Limits(options["timeout"], options["max_outage"], load, options["load_time"])


@contextmanager
def _refusals(name: str, as_json: bool) -> Iterator[None]:
    try:
        yield
    except (DrillRefused, screen.Cancelled) as error:
        if not as_json:
            screen.fail(f"drill {name}: refused: {error}", EXIT_REFUSED)
        screen.echo_json(state="refused", reason=str(error))
        sys.exit(EXIT_REFUSED)


def _show_prediction(plan: DrillPlan, as_json: bool) -> None:
    click.echo(render.as_text(plan.observation.state, plan.prediction, screen.width()), err=as_json)


def _run(plan: DrillPlan, limits: Limits, run_dir: Path, as_json: bool) -> int:
    with screen.progress(f"drill {plan.fault}", quiet=as_json) as progress:
        result = DrillRunner(plan, limits, run_dir, progress).run()
    if as_json:
        screen.echo_json(**msgspec.to_builtins(result))
    else:
        screen.echo(describe_drill(result))
    return EXIT_OK if result.state is DrillState.PASSED else EXIT_FAILED
