"""Extracts the commands of the installation guide, so that tests run them as printed."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from tests.integration.install.images import ROOT


class Command(NamedTuple):
    """One command of the guide."""

    step: int
    nodes: tuple[str, ...]
    text: str


def commands(page: str = "install.md") -> Iterator[Command]:
    """Yield the commands of the numbered steps, in order. Raises ValueError."""
    text = (ROOT / "docs/how-to" / page).read_text()
    for step, body in re.findall(r"^## (\d+)\. (.*?)(?=^## |\Z)", text, re.M | re.S):
        for block in re.findall(r"^```sh\n(.*?)^```", body, re.M | re.S):
            place, *lines = block.replace("\\\n", "").splitlines()
            nodes = tuple(re.findall(r"\bn\d+\b", place))
            if not place.startswith("# On ") or not nodes:
                raise ValueError(f"a block in step {step} does not begin with '# On NODES'")
            yield from (Command(int(step), nodes, line) for line in lines)
