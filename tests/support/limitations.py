"""Keeps a documented fault as a test that is expected to fail until the fault is corrected."""

from pathlib import Path

import pytest

_PAGE = Path(__file__).parents[2] / "docs/reference/limitations.md"


class LimitationReached(Exception):
    """The only expected failure. A failed `assert` in the setup of the test still fails it."""


def known_limitation(quotation: str) -> pytest.MarkDecorator:
    """Mark a test whose `expect` fails, for as long as the manual lists the quoted limitation."""
    return pytest.mark.xfail(
        quotation in _PAGE.read_text(),
        reason=f"limitations.md: {quotation}",
        raises=LimitationReached,
        strict=True,
    )


def expect(condition: object, behaviour: str) -> None:
    """Check the correct behaviour. Raises LimitationReached if `condition` is false."""
    if not condition:
        raise LimitationReached(
            f"expected that {behaviour}; correct the fault, or quote its row in {_PAGE.name}"
        )
