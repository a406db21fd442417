"""The check that keeps compressed statements out of the package."""

import pytest

from tests.ci.style import style_problems

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    "source",
    [
        "a, self.b = 1, f()",
        "old, self.task, other = self.task, None, 1",
        "'closed' * bool(error)",
        "(count > 1) * seconds",
        "[key] * self.is_critical",
        "f(a := 1)",
        "f(key=1 + (a := 1))",
        "any(f(b := a) for a in items)",
        "Result(True)",
        "draft.set_standby(node, False)",
        "Restore(name, *map(options.pop, keys))",
    ],
)
def test_compressed_statement_is_reported_with_its_line(source: str) -> None:
    assert [number for number, _ in style_problems(f"pass\n{source}")] == [2]


@pytest.mark.parametrize(
    "source",
    [
        "a, b = b, a",
        "old, self.task = self.task, None",
        "a, b = f()",
        "a, b, c = *pair, 1",
        "[None] * (count or 1)",
        "if a := f(): pass",
        "any(b for a in items if (b := f(a)))",
        "Result(1, ok=True)",
        "sock.setblocking(False)",
    ],
)
def test_plain_statement_is_accepted(source: str) -> None:
    assert list(style_problems(source)) == []
