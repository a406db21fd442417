"""The stored corpus: one file per target, with one base64-encoded input per line."""

from base64 import b64decode, b64encode
from collections.abc import Iterable
from pathlib import Path

FOLDER = Path(__file__).with_name("kept")


def load(target: str) -> list[bytes]:
    """Return the stored inputs of a target."""
    file = FOLDER / f"{target}.txt"
    return [b64decode(line) for line in file.read_text().split()] if file.exists() else []


def save(target: str, inputs: Iterable[bytes]) -> None:
    """Replace the stored inputs of a target."""
    lines = [b64encode(data).decode() + "\n" for data in inputs]
    (FOLDER / f"{target}.txt").write_text("".join(lines))
