"""The stages of `.ci/run`. They run in lanes at the same time, and one lane has all clusters."""

import threading
import time
from collections.abc import Container, Sequence
from concurrent.futures import ThreadPoolExecutor

from tests.ci import stages, suites
from tests.ci.stages import Result, Stage, minutes, say

LOGS = suites.ROOT / "build/ci"
BUDGET_S = 30 * 60
COMPONENT_SUITES = ("deadman", "network", "zookeeper", "systemd")
LAB_SUITES = ("lab", "fencing")
EVERY_RUN = (*COMPONENT_SUITES, *LAB_SUITES, "acceptance", "overload")
"""The suites that have tests marked `ci`."""


def integration(name: str, place: str, names: Sequence[str], budget_s: float) -> Stage:
    """Return the stage that runs the tests of one place in some suites."""
    return Stage(name, f"make test-integration PLACE={place} SUITE='{' '.join(names)}'", budget_s)


def preparation(selected: Sequence[str]) -> Stage:
    """Return the stage that installs all packages, so that the lanes do not compete for dpkg."""
    names = " ".join((*EVERY_RUN, *selected))
    command = f"make environment; .ci/setup --models; .ci/setup --unit; .ci/setup --suites {names}"
    return Stage("preparation", command, 4 * 60)


def lanes(selected: Sequence[str], omitted: Container[str]) -> list[list[Stage]]:
    """Return the stages of each lane, given the selected suites and the names of stages to omit."""
    caches = Stage("caches", ".venv/bin/python -m tests.integration.acceptance.caches", 6 * 60)
    background = [
        Stage("test", "make test", 6 * 60),
        Stage("check", "make check", 4 * 60),
        Stage("slow", "make test-slow", 4 * 60),
        Stage("models", "make check-models", 2 * 60),
        Stage("simulator", "make test-simulator", 8 * 60),
    ]
    clusters = [
        integration("components", "ci", COMPONENT_SUITES, 3 * 60),
        integration("labs", "ci", LAB_SUITES, 4 * 60),
        integration("acceptance", "ci", ["acceptance"], 10 * 60),
        integration("overload", "ci", ["overload"], 4 * 60),
        *(integration(f"suite-{s}", "affected", [s], suites.SECONDS[s]) for s in selected),
    ]
    return [
        [caches._replace(is_background=True)],
        [stage._replace(is_background=True) for stage in background if stage.name not in omitted],
        clusters,
    ]


def run_lane(lane: Sequence[Stage], interrupted: threading.Event) -> list[Result]:
    """Run stages in turn, and print the output of each when it has ended."""
    results = []
    for stage in lane:
        if not interrupted.is_set():
            say(f"ci: {stage.name}: {stage.command}")
            results.append(result := stages.run(stage, LOGS, interrupted))
            say(f"\n{result.log.read_text(errors='replace')}ci: {result}\n")
    return results


def main() -> int:
    """Run all stages, and return the exit status."""
    began, interrupted = time.monotonic(), stages.interruption()
    try:
        base = suites.base_commit()
    except ValueError as error:
        say(f"ci: {error}")
        return 2
    changed = suites.changed_files(base)
    plan, unaffected = suites.plan(changed), suites.unaffected_stages(changed)
    say(f"ci: the change since {base[:12] or 'the first commit'} selects {plan.selected}")
    if unaffected:
        say(f"ci: it cannot affect the stages {sorted(unaffected)}")
    results = run_lane([preparation(plan.selected)], interrupted)
    if all(result.has_passed for result in results):
        with ThreadPoolExecutor() as pool:
            wanted = lanes(plan.selected, unaffected)
            for lane in pool.map(lambda each: run_lane(each, interrupted), wanted):
                results += lane
    say("\n".join(map(str, results)))
    say(f"{'all stages':<32} {minutes(time.monotonic() - began)} of {minutes(BUDGET_S)}")
    if plan.omitted:
        say(
            f"\nThe change can also affect these suites, which did not fit into "
            f"{suites.BUDGET_S} s. To run them:\n"
            f"  make test-integration PLACE=affected SUITE='{' '.join(plan.omitted)}'"
        )
    return 0 if all(result.has_passed for result in results) and not interrupted.is_set() else 1


if __name__ == "__main__":
    raise SystemExit(main())
