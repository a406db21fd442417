"""A pytest plugin that requires a place for each test, and selects tests by their place.

The place of a test is its closest marker out of `PLACES`, so a function's marker overrides that
of its module. docs/developer/testing.md says which to choose.
"""

import re
from collections.abc import Sequence
from pathlib import Path

import pytest

PLACES = {
    "quick": "runs in `make test`",
    "ci": "runs in every run of CI",
    "affected": "runs in CI if the change can affect its suite",
    "nightly": "runs only in `make test-nightly`, which also runs all other tests",
}
_PLACES_BY_DIRECTORY = {
    "integration": ("ci", "affected", "nightly"),
    "unit": ("quick", "ci", "nightly"),
    "fuzz": ("quick", "ci", "nightly"),
    "models": ("ci", "nightly"),
    "bench": ("nightly",),
}
"""The places that some target looks for in each directory of tests/."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Define the options."""
    parser.addoption("--place", choices=list(PLACES), help="run only the tests of this place")
    parser.addoption(
        "--check-guarantees",
        action="store_true",
        help="fail unless CI has a test of each guarantee, driver and integration suite",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Register the markers."""
    for name, meaning in PLACES.items():
        config.addinivalue_line("markers", f"{name}(*guarantees): a test that {meaning}")


def place_of(item: pytest.Item) -> str | None:
    """Return the place of a test, or None. A parameter's marker overrides the function's."""
    for node in reversed(item.listchain()):
        if names := [mark.name for mark in node.own_markers if mark.name in PLACES]:
            return names[-1]  # pytest appends the markers of a parameter to those of the function.
    return None


def place_errors(root: Path, items: Sequence[pytest.Item]) -> list[str]:
    """Return a message for each test function that no target would run."""
    errors = {}
    for item in items:
        directory = item.path.relative_to(root).parts[1]
        name, allowed = item.nodeid.partition("[")[0], _PLACES_BY_DIRECTORY.get(directory)
        if allowed is None:
            errors[name] = f"{name} is in a directory that no target runs; move it"
        elif place_of(item) not in allowed:
            markers = " or ".join(f"pytest.mark.{place}" for place in allowed)
            errors[name] = f"no target would run {name}; mark it or its module with {markers}"
    return list(errors.values())


def guarantees(readme: str) -> set[str]:
    """Return the bold titles of the README's list items."""
    return set(re.findall(r"(?m)^- \*\*(.+?)\.?\*\*", readme))


def guarantee_errors(root: Path, items: Sequence[pytest.Item]) -> list[str]:
    """Return what CI lacks, given all tests. An expected failure covers nothing."""
    from hamgr.drivers.registry import BUILTIN

    required = guarantees((root / "README.md").read_text()) | {f"driver:{name}" for name in BUILTIN}
    integration = [item for item in items if root / "tests/integration" in item.path.parents]
    in_ci = [
        item
        for item in integration
        if place_of(item) != "nightly" and not item.get_closest_marker("xfail")
    ]
    marks = (mark for item in in_ci for mark in item.iter_markers() if mark.name in PLACES)
    named = {name for mark in marks for name in mark.args}
    suites = {item.path.parent for item in integration} - {item.path.parent for item in in_ci}
    return [
        *(
            f'no test of CI takes "{name}" through a fault; mark one with '
            f'pytest.mark.ci("{name}") or pytest.mark.affected("{name}")'
            for name in sorted(required - named)
        ),
        *(
            f'"{name}" is neither a guarantee in README.md nor a driver; correct its marker'
            for name in sorted(named - required)
        ),
        *(
            f"CI never runs the suite {suite.name}; mark one of its tests with pytest.mark.affected"
            for suite in sorted(suites)
        ),
    ]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(
    session: pytest.Session, config: pytest.Config, items: list[pytest.Item]
) -> None:
    """Keep the tests of `--place`. Raises UsageError if a test has no place."""
    errors = place_errors(config.rootpath, items)
    # If a module cannot be imported, pytest's own report has the cause.
    if config.option.check_guarantees and not session.testsfailed:
        errors += guarantee_errors(config.rootpath, items)
    if errors:
        raise pytest.UsageError(*errors)
    if place := config.option.place:
        config.hook.pytest_deselected(items=[item for item in items if place_of(item) != place])
        items[:] = [item for item in items if place_of(item) == place]
