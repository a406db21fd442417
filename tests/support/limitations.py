"""Keeps a documented fault as a test that is expected to fail until the fault is corrected."""

import re
from pathlib import Path

import pytest

_PAGE = Path(__file__).parents[2] / "docs/reference/limitations.md"


class LimitationReached(Exception):
    """The only expected failure. A failed `assert` in the setup of the test still fails it."""


def identifiers() -> list[str]:
    """Return the identifier of each defect and assumption in the manual."""
    return re.findall(r"(?m)^\| ([LS]\d+) \|", _PAGE.read_text())


def stated_tests() -> dict[str, str]:
    """Return what each defect's row says about its test, by the identifier."""
    return dict(re.findall(r"(?m)^\| (L\d+) \|.*\| (.*) \|$", _PAGE.read_text()))


def known_limitation(identifier: str) -> pytest.MarkDecorator:
    """Mark a test whose `expect` fails, for as long as the manual has the row, such as "L34"."""
    return pytest.mark.xfail(
        identifier in identifiers(),
        reason=f"limitations.md: {identifier}",
        raises=LimitationReached,
        strict=True,
    )


def expect(condition: object, behaviour: str) -> None:
    """Check the correct behaviour. Raises LimitationReached if `condition` is false."""
    if not condition:
        raise LimitationReached(
            f"expected that {behaviour}; correct the fault, or cite its row in {_PAGE.name}"
        )
