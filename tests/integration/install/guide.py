"""Extracts the commands of the guides, so that tests run them as printed."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from tests.integration.install.images import ROOT

_COMMAND = re.compile(r"^.*<<'?END'?\n(?s:.*?)^END$|^.+$", re.M)
"""A line, including its here-document if it has one."""


class Command(NamedTuple):
    """One command of the guide."""

    heading: str
    nodes: tuple[str, ...]
    text: str

    @property
    def step(self) -> int:
        """The number in the heading, or 0 if it has none."""
        number = self.heading.partition(".")[0]
        return int(number) if number.isdigit() else 0


def commands(page: str = "install.md") -> list[Command]:
    """Return the commands of the numbered steps, in order. Raises ValueError."""
    return list(_commands(page, r"\d+\. [^\n]*"))


def section(page: str, heading: str) -> list[Command]:
    """Return the commands between a heading and the next one. Raises ValueError."""
    if found := list(_commands(page, re.escape(heading))):
        return found
    raise ValueError(f"{page} has no commands under the heading {heading!r}")


def _commands(page: str, pattern: str) -> Iterator[Command]:
    text = (ROOT / "docs/how-to" / page).read_text()
    for heading, body in re.findall(rf"^##+ ({pattern})\n(.*?)(?=^##|\Z)", text, re.M | re.S):
        for block in re.findall(r"^```sh\n(.*?)^```", body, re.M | re.S):
            place, *lines = (match[0] for match in _COMMAND.finditer(block.replace("\\\n", "")))
            nodes = tuple(re.findall(r"\bn\d+\b", place))
            if not place.startswith("# On ") or not nodes:
                raise ValueError(f"a block under {heading!r} does not begin with '# On NODES'")
            yield from (Command(heading, nodes, line) for line in lines)
