"""Measurements that are not a single injected fault, such as behaviour under load or at scale."""

from collections.abc import Callable, Iterator, Sequence
from subprocess import CalledProcessError
from typing import NamedTuple

from tests.bench.metrics import Failure, Figure, Results
from tests.bench.settings import HAMGR
from tests.lab.spec import LabError

Logger = Callable[[str], None]


class Options(NamedTuple):
    """Overrides from the command line. A value of 0 selects the default of the measurement."""

    runs: int = 0
    seconds: float = 0.0


class Value(NamedTuple):
    """A value that a measurement yields. The fields are those of `Figure`."""

    metric: str
    system: str
    value: float
    x: float | None = None


class LimitCheck(NamedTuple):
    """A measured value, its upper limit, and an optional stricter goal."""

    description: str
    figure: float
    limit: float
    goal: float | None = None

    @property
    def reached(self) -> bool:
        """Whether the value is within the limit."""
        return self.figure <= self.limit

    def __str__(self) -> str:
        goal = "" if self.goal is None else f", goal {self.goal:g}"
        state = "ok" if self.reached else "limit exceeded"
        if self.reached and self.goal is not None and self.figure > self.goal:
            state = "ok, goal missed"
        return f"{self.description}: {self.figure:.3g} (limit {self.limit:g}{goal}): {state}"


class Measurement(NamedTuple):
    """A measurement that `--scenarios` selects by its name."""

    name: str
    minutes: float
    """The estimated duration with default options."""
    measure: Callable[[Options], Iterator[Value]]
    """Starts its own labs and yields each value when it is known.

    Raises LabError, OSError, CalledProcessError, or AssertionError from a wait of the test suites.
    """
    limits: Callable[[Sequence[Figure]], Iterator[LimitCheck]]
    """Checks the figures of this measurement, which are incomplete after a failure."""


def run_measurement(
    measurement: Measurement, options: Options, results: Results, log: Logger
) -> None:
    """Add a measurement's figures to `results`, followed by a failure if it ends early."""
    name = measurement.name
    try:
        for value in measurement.measure(options):
            results.figures.append(Figure(measurement=name, **value._asdict()))
            position = "" if value.x is None else f" at {value.x:g}"
            log(f"{name}  {value.system}  {value.metric}{position}: {value.value:.5g}")
    except (AssertionError, LabError, OSError, CalledProcessError) as error:
        results.failures.append(Failure(system=HAMGR, scenario=name, reason=str(error)))
        log(f"{name} failed: {error}")


def values(
    figures: Sequence[Figure], metric: str, system: str, x: float | None = None
) -> list[float]:
    """Return the values of a metric for a system, at position `x` or else at all positions."""
    return [
        figure.value
        for figure in figures
        if (figure.metric, figure.system) == (metric, system) and x in (None, figure.x)
    ]
