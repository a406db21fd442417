"""The architecture page leads to every package, and only to paths that exist."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick


ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/developer/architecture.md").read_text()
PACKAGES = {
    path.relative_to(ROOT / "hamgr").parts[0].removesuffix(".py")
    for pattern in ("[!_]*.py", "*/__init__.py")
    for path in (ROOT / "hamgr").glob(pattern)
}


def section(title: str) -> str:
    return PAGE.split(f"\n## {title}\n")[1].partition("\n## ")[0]


def test_the_table_names_every_package() -> None:
    assert set(re.findall(r"`hamgr/(\w+)", section("To change X, edit Y"))) == PACKAGES


def test_the_diagram_shows_every_package() -> None:
    cells = re.findall(r"^\|[^|\n]+\|([^|\n]+)\|", section("Packages"), re.M)
    assert set(re.findall(r"\w+", " ".join(cells))) == PACKAGES


def test_every_path_exists() -> None:
    paths = re.findall(r"`(\w+/[\w./-]*)`", PAGE)
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []
