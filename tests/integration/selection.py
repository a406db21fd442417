"""A pytest plugin that selects the integration tests of CI: the sample, and a rotating slice.

CONTRIBUTING.md describes both. Load the plugin with `-p tests.integration.selection`.
"""

import random
import re
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from hamgr.drivers.registry import BUILTIN

SLICE_TIMEOUT_MAX_S = 900
"""Tests with a longer timeout take several minutes, and are in no slice."""
_DEADLINE = pytest.StashKey[float]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Define the options."""
    parser.addoption("--sample", action="store_true", help="run the sample, if it is complete")
    parser.addoption("--slice", metavar="SEED", help="run other tests, which SEED chooses")
    parser.addoption(
        "--slice-seconds", type=float, default=90, help="time after which a slice starts no test"
    )


def guarantees(readme: str) -> set[str]:
    """Return the bold titles of the README's list items."""
    return set(re.findall(r"(?m)^- \*\*(.+?)\.?\*\*", readme))


def sample_errors(root: Path, items: Sequence[pytest.Item]) -> list[str]:
    """Return what the sample among all `items` lacks. An expected failure covers nothing."""
    required = guarantees((root / "README.md").read_text()) | {f"driver:{name}" for name in BUILTIN}
    passing = [item for item in items if _is_sampled(item) and not item.get_closest_marker("xfail")]
    named = {name for item in passing for mark in item.iter_markers("sample") for name in mark.args}
    suites = {item.path.parent for item in items} - {item.path.parent for item in passing}
    return [
        *(
            f'no test takes "{name}" through a fault; mark one with @pytest.mark.sample("{name}")'
            for name in sorted(required - named)
        ),
        *(
            f'"{name}" is neither a guarantee in README.md nor a driver; correct its sample marker'
            for name in sorted(named - required)
        ),
        *(
            f"the suite {suite.name} has no sample; mark a test with @pytest.mark.sample"
            for suite in sorted(suites)
        ),
    ]


def rotated(items: Sequence[pytest.Item], seed: str) -> list[pytest.Item]:
    """Return the short tests outside the sample, with their modules in an order that `seed` sets.

    The first module begins at a random test, so that the end of a long module is reached too.
    """
    by_path: dict[Path, list[pytest.Item]] = {}
    for item in items:
        timeout = item.get_closest_marker("timeout")
        if not _is_sampled(item) and (not timeout or 0 < timeout.args[0] <= SLICE_TIMEOUT_MAX_S):
            by_path.setdefault(item.path, []).append(item)
    modules, generator = list(by_path.values()), random.Random(seed)
    generator.shuffle(modules)
    first = generator.randrange(len(modules[0])) if modules else 0
    return [item for module in modules for item in module][first:]


def _is_sampled(item: pytest.Item) -> bool:
    return item.get_closest_marker("sample") is not None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(
    session: pytest.Session, config: pytest.Config, items: list[pytest.Item]
) -> None:
    """Keep the sample or the slice. Raises UsageError if the sample is incomplete."""
    collected = set(items)
    if config.option.sample:
        # If a module cannot be imported, pytest's own report has the cause.
        if not session.testsfailed and (errors := sample_errors(config.rootpath, items)):
            raise pytest.UsageError(*errors)
        items[:] = filter(_is_sampled, items)
    elif config.option.slice:
        items[:] = rotated(items, config.option.slice)
    config.hook.pytest_deselected(items=list(collected - set(items)))


def pytest_report_header(config: pytest.Config) -> list[str]:
    """Say how to repeat the slice."""
    seed = config.option.slice
    return [f"to repeat this slice: make test-slice SLICE={seed}"] if seed else []


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> bool | None:
    """Omit the test if the slice's time is over. A running test is never interrupted."""
    config, now = item.config, time.monotonic()
    deadline = config.stash.setdefault(_DEADLINE, now + config.option.slice_seconds)
    return True if config.option.slice and now > deadline else None
