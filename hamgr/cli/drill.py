"""`hamgr drill`: inject a fault into the real cluster, and measure the outage."""

import secrets
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import click
import msgspec

from hamgr.admin.drill.planning import (
    DrillOrder,
    DrillPlan,
    DrillRefused,
    choose_kind,
    plan_drill,
    warnings,
)
from hamgr.admin.drill.runner import DrillRunner, Limits, read_observation
from hamgr.admin.drill.traffic import RATE_MAX
from hamgr.cli import completion, screen
from hamgr.cli.backup import drill_restore
from hamgr.cli.options import (
    EXIT_OK,
    EXIT_REFUSED,
    Option,
    json_option,
    node_option,
    run_dir_option,
    with_options,
    yes_option,
)
from hamgr.model.drill import DURATION_MAX_S, DrillKind, DrillState
from hamgr.model.types import SECOND
from hamgr.options.values import TimeSpan
from hamgr.status.drills import describe_drill

EXIT_FAILED = 2
_RANDOM_KINDS: list[DrillKind] = [kind for kind in DrillKind if kind is not DrillKind.FENCE]


def _seconds(_: click.Context, __: click.Parameter, text: str | None) -> float | None:
    try:
        return None if text is None else TimeSpan.parse(text) / SECOND
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


# The options are named after the fields of Request and Limits.
_COMMON = with_options(
    click.argument("group", default="", shell_complete=completion.groups),
    click.option(
        "--max-outage",
        "max_outage_s",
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
        "load_rate",
        type=click.IntRange(1, RATE_MAX),
        metavar="RATE",
        help=f"With --port: also send RATE such requests per second, at most {RATE_MAX}.",
    ),
    click.option(
        "--load-time",
        "load_s",
        type=click.IntRange(1, 600),
        metavar="SECONDS",
        default=60,
        show_default=True,
        help="End the load after this time, even if the drill lasts longer.",
    ),
    click.option(
        "--timeout",
        "timeout_s",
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
_NODE = node_option("Inject the fault into this node instead of the holder.")
_SERVICE = click.option("--service", help="The service. Default: the first of the group.")
_DURATION = click.option(
    "--duration",
    "duration_s",
    type=click.IntRange(1, DURATION_MAX_S),
    metavar="SECONDS",
    help="How long packets are dropped. The default is 10, or more with slow heartbeats.",
)
_DRY_RUN = click.option("--dry-run", is_flag=True, help="Only show the prediction or the refusal.")
_DRILLS: dict[DrillKind, tuple[str, tuple[Option, ...]]] = {
    DrillKind.SWITCHOVER: ("Move GROUP to its successor.", ()),
    DrillKind.KILL_AGENT: ("Kill the agent on the holder of GROUP. systemd restarts it.", (_NODE,)),
    DrillKind.KILL_SERVICE: (
        "Kill the processes of a service of GROUP. hamgr recovers it.",
        (_NODE, _SERVICE),
    ),
    DrillKind.ISOLATE: ("Separate the holder of GROUP from the other nodes.", (_NODE, _DURATION)),
    DrillKind.ZOOKEEPER: ("Drop the traffic from all nodes to ZooKeeper.", (_DURATION,)),
    DrillKind.FENCE: ("Power-cycle the holder of GROUP with its fence devices.", (_NODE,)),
}
"""The help text and the additional options of each command."""


class _Settings(NamedTuple):
    """The options that all drills have."""

    request: DrillOrder
    limits: Limits
    yes: bool
    as_json: bool
    run_dir: Path


@click.group(commands=[drill_restore])
def drill() -> None:
    """Inject a fault into this cluster, and measure the outage of a group.

    Run the command as root on a node other than the target. It shows the predicted effect, refuses
    if the cluster is not healthy or would not survive, and asks for confirmation. Every fault ends
    by itself, even if the command is killed. GROUP can be omitted if only one group has VIPs.

    Exit status: 0 passed; 1 refused or cancelled; 2 the outage was too long, or the cluster did not
    recover.
    """


def _add_command(kind: DrillKind, text: str, own: tuple[Option, ...]) -> None:
    @drill.command(kind.value, help=text)
    @with_options(*own, _DRY_RUN, _COMMON)
    def command(dry_run: bool, **options: Any) -> None:
        settings = _settings(**options)
        with _refusals(kind, settings.as_json):
            plan = plan_drill(kind, settings.request, read_observation(settings.run_dir))
            _show_prediction(plan, settings.as_json)
            if not dry_run:
                _confirm(plan, settings)
                sys.exit(_run(plan, settings))
            DrillRunner(plan, settings.limits, settings.run_dir, lambda text: None).check_nodes()
            if settings.as_json:
                screen.echo_json(
                    state="predicted",
                    fault=msgspec.to_builtins(plan.fault),
                    prediction=[each.text for each in plan.prediction],
                )


for _kind, (_text, _own) in _DRILLS.items():
    _add_command(_kind, _text, _own)


@drill.command("random")
@with_options(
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
    _COMMON,
)
def random_drills(count: int, seed: int | None, kinds: tuple[str, ...], **options: Any) -> None:
    """Run randomly chosen drills on GROUP.

    The command stops at the first drill that does not pass. If no chosen drill is possible because
    the group is on this node, it makes a switchover. The same seed gives the same drills as long as
    the group moves in the same way.
    """
    settings = _settings(**options)
    request = settings.request
    as_json = settings.as_json
    seed = secrets.randbelow(10**6) if seed is None else seed
    rng = Random(seed)
    chosen = [*map(DrillKind, kinds)] or _RANDOM_KINDS
    with _refusals("random", as_json):
        for number in range(1, count + 1):
            observation = read_observation(settings.run_dir)
            plan = plan_drill(choose_kind(chosen, request, observation, rng), request, observation)
            screen.echo(f"drill {number} of {count} with seed {seed}", err=as_json)
            _show_prediction(plan, as_json)
            if number == 1:
                _confirm(plan, settings, chosen if count > 1 else ())
            if status := _run(plan, settings):
                sys.exit(status)


def _settings(yes: bool, as_json: bool, run_dir: Path, **options: Any) -> _Settings:
    given = {name: value for name, value in options.items() if value is not None}
    limits = Limits(**{name: given.pop(name) for name in Limits._fields if name in given})
    request = DrillOrder(**given)
    path = request.path
    if not request.port and (path or request.tls or limits.load_rate):
        raise click.UsageError("--path, --tls and --load require --port")
    if path and not (path.startswith("/") and path.isprintable() and " " not in path):
        raise click.UsageError("--path must begin with / and contain no spaces")
    return _Settings(request, limits, yes, as_json, run_dir)


def _confirm(plan: DrillPlan, settings: _Settings, later: Sequence[DrillKind] = ()) -> None:
    """Ask once for a drill and for the `later` ones. Raises Cancelled."""
    if settings.yes:
        return
    lines = [*warnings(plan, later)]
    retype = plan.fault.node if plan.fault.kind is DrillKind.FENCE else ""
    if later:
        lines.append(f"Further drills follow without a question: {', '.join(later)}.")
        retype = plan.fault.group if DrillKind.FENCE in later else retype
    screen.confirm(" ".join(lines), as_json=settings.as_json, retype=retype)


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
    text = " ".join(each.text for each in plan.prediction)
    screen.echo(f"Prediction for {plan.fault}: {text}", err=as_json)


def _run(plan: DrillPlan, settings: _Settings) -> int:
    with screen.progress(f"drill {plan.fault}", quiet=settings.as_json) as progress:
        result = DrillRunner(plan, settings.limits, settings.run_dir, progress).run()
    if settings.as_json:
        screen.echo_json(**msgspec.to_builtins(result))
    else:
        screen.echo(describe_drill(result))
    return EXIT_OK if result.state is DrillState.PASSED else EXIT_FAILED
