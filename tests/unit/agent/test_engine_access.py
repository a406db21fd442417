"""Checks that the agent reads the engine's state only through `hamgr.engine.inspect`.

An import contract cannot detect attribute access on an Engine object.
"""

import ast
from pathlib import Path

import pytest

import hamgr

pytestmark = pytest.mark.quick


PUBLIC_METHODS = {"handle", "deadline"}


@pytest.mark.ci
def test_agent_and_daemon_access_no_engine_attributes() -> None:
    root = Path(hamgr.__file__).parent
    accesses = [
        f"{path.relative_to(root)}:{node.lineno}: {ast.unparse(node)}"
        for path in sorted((root / "agent").rglob("*.py"))
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute)
        and ast.unparse(node.value) in ("engine", "self._engine", "self._engine()")
        and node.attr not in PUBLIC_METHODS
    ]
    assert accesses == []
