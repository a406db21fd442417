"""Finds compressed statements for which ruff has no rule. `make check` runs this on hamgr/.

The check knows no types. It recognizes a boolean by its form, or by a name such as `is_ready`.
"""

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

_BOOLEAN_NAME = re.compile(
    r"_?(is|has|was|can|may|needs|accepts)_\w+|bool|any|all|isinstance|exists|(starts|ends)with"
)
_SETTER = re.compile(r"setblocking|set_\w+")
"""These need no keyword if the boolean is their only argument, because their name explains it."""
_POSITIONAL_ONLY = frozenset(
    {"append", "fromkeys", "get", "getattr", "next", "pop", "set_blocking", "setattr", "setdefault"}
)
"""Functions of the standard library that accept no keyword for a value."""
_COMPREHENSIONS = (ast.GeneratorExp, ast.ListComp, ast.SetComp, ast.DictComp)


def _name(node: ast.expr) -> str:
    """Return the last name of a variable, an attribute or a called function, or else ""."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case ast.Call(func=function):
            return _name(function)
    return ""


def _is_boolean(node: ast.expr) -> bool:
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()):
            return True
        case ast.BoolOp(values=values):
            return any(map(_is_boolean, values))
    return bool(_BOOLEAN_NAME.fullmatch(_name(node)))


def _is_packed(targets: list[ast.expr], values: list[ast.expr]) -> bool:
    """Return whether an assignment of tuples neither splits a sequence nor exchanges a value."""
    if any(isinstance(each, ast.Starred) for each in (*targets, *values)):
        return False
    moved = set(map(ast.unparse, targets)) & set(map(ast.unparse, values))
    return len(moved) < len(targets) - 1


def _has_assignment(nodes: Iterable[ast.AST]) -> bool:
    """Search for `:=`, except in comprehensions, which have no other way to name a value."""
    return any(
        isinstance(node, ast.NamedExpr) or _has_assignment(ast.iter_child_nodes(node))
        for node in nodes
        if not isinstance(node, _COMPREHENSIONS)
    )


def _call_problems(call: ast.Call) -> Iterator[str]:
    if _has_assignment([*call.args, *call.keywords]):
        yield "assignment expression in an argument; assign the value before the call"
    name = _name(call)
    if name in _POSITIONAL_ONLY or (_SETTER.fullmatch(name) and len(call.args) == 1):
        return
    for argument in call.args:
        match argument:
            case ast.Constant(value=bool()):
                yield "positional boolean; pass it by keyword"
            case ast.Starred(value=ast.Call(func=ast.Name(id="map"))) if name[:1].isupper():
                yield "fields filled by position from map(); pass them by keyword"


def style_problems(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line number and a message for each compressed statement. Raises SyntaxError."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Assign(targets=[ast.Tuple(elts=targets), *_], value=ast.Tuple(elts=values)):
                if _is_packed(targets, values):
                    yield node.lineno, "several assignments in one; write one on each line"
            case ast.BinOp(op=ast.Mult()):
                if _is_boolean(node.left) or _is_boolean(node.right):
                    yield node.lineno, "multiplication by a boolean; write a condition"
            case ast.Call():
                for message in _call_problems(node):
                    yield node.lineno, message


def main(directory: Path) -> int:
    """Print the problems of all modules below a directory, and return the exit status."""
    lines = [
        f"{path}:{number}: {message}\n"
        for path in sorted(directory.rglob("*.py"))
        for number, message in sorted(style_problems(path.read_text()))
    ]
    sys.stdout.writelines(lines)
    return 1 if lines else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
