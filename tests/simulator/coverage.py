"""Reports which faults, incidents, log reasons and protocol rules the runs have exercised.

Faults, incidents and reasons are counted in every run. Rules are counted only on request, because
that slows the run down. A function is taken to implement a rule if its docstring or comments cite
the rule's number.
"""

import ast
import importlib
import inspect
import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import wraps
from types import FunctionType, ModuleType
from typing import Any, NamedTuple
from unittest.mock import patch

from hamgr.model.reasons import LOG_CODES
from tests.simulator.faults import KINDS
from tests.simulator.incidents import INCIDENTS
from tests.simulator.sources import DECISION_PACKAGES, source_files

RULES = range(1, 36)
"""The rules that the engine implements. Later ones are followed by commands and workers."""
CLAUSE = re.compile(r"(?<=\d)\.\d+")
CITATION = re.compile(r"\b[Rr]ules? (\d+(?:(?:, | and | to )\d+)*)")


class RuleFunction(NamedTuple):
    """A function that cites a protocol rule."""

    module: str
    name: str
    """The qualified name, such as `Engine.handle`."""

    @property
    def label(self) -> str:
        """The short name used in the report: `module.function`."""
        return f"{self.module.rpartition('.')[2]}.{self.name.rpartition('.')[2]}"


def cited_rules(text: str) -> set[int]:
    """Return the rules that a text cites: "rules 10 to 12 and 19.2" gives 10, 11, 12 and 19."""
    found: set[int] = set()
    for quoted in CITATION.findall(CLAUSE.sub("", text)):
        for part in re.split(r", | and ", quoted):
            first, _, last = part.partition(" to ")
            found.update(range(int(first), int(last or first) + 1))
    return found


def rule_functions() -> dict[int, list[RuleFunction]]:
    """Return the functions that cite each rule. Raises LookupError if there are none at all."""
    functions: dict[int, list[RuleFunction]] = {rule: [] for rule in RULES}
    for module, path in source_files(*DECISION_PACKAGES).items():
        source = path.read_text()
        lines = source.splitlines()
        for name, node in _functions(ast.parse(source), ""):
            text = " ".join(line.strip(" #") for line in lines[node.lineno - 1 : node.end_lineno])
            for rule in cited_rules(text):
                functions[rule].append(RuleFunction(module, name))
    if not any(functions.values()):
        raise LookupError(f"no function in {', '.join(DECISION_PACKAGES)} cites a protocol rule")
    return functions


def count_rules(stack: ExitStack, reached: Counter[str]) -> None:
    """Count the calls of every function that cites a rule, until `stack` is closed.

    Calls are counted under "rule LABEL". For a function that returns a bool, a string or an
    optional value, true results are also counted under "rule LABEL yes".
    """
    modules = [importlib.import_module(name) for name in source_files(*DECISION_PACKAGES)]
    for function_ref in {
        function_ref for functions in rule_functions().values() for function_ref in functions
    }:
        _count(stack, reached, function_ref, modules)


def table(reached: Counter[str], runs: int) -> list[str]:
    """Return the lines of the coverage report, which names everything that never occurred."""
    lines = [f"coverage of {runs} runs:"]
    for title, prefix, names in (
        ("fault kinds", "fault", sorted(KINDS)),
        ("incidents", "incident", sorted(INCIDENTS)),
        ("reasons", "reason", [reason.name for reason in LOG_CODES]),
    ):
        counts = {name: reached[f"{prefix} {name}"] for name in names}
        lines += [
            "",
            f"{title}: {sum(1 for count in counts.values() if count)} of {len(counts)}",
            *_columns(counts),
        ]
        never = [name for name, count in counts.items() if not count]
        lines += [f"  never: {', '.join(never)}"] if never else []
    if any(key.startswith("rule ") for key in reached):
        lines += ["", "rules: calls of the functions that cite them"]
        lines += [
            _rule(reached, rule, functions)
            for rule, functions in rule_functions().items()
            if functions
        ]
    return lines


def _rule(reached: Counter[str], rule: int, functions: list[RuleFunction]) -> str:
    calls = {
        function_ref.label: reached[f"rule {function_ref.label}"] for function_ref in functions
    }
    never = [label for label, count in calls.items() if not count]
    one_sided = [
        f"{label} ({'always' if reached[f'rule {label} yes'] else 'never'} true)"
        for label, count in calls.items()
        if count and f"rule {label} yes" in reached and reached[f"rule {label} yes"] in (0, count)
    ]
    line = f"  {rule:2}  {sum(calls.values()):12,} calls of {len(calls)} functions"
    line += f"; never called: {', '.join(never)}" if never else ""
    return line + (f"; {', '.join(one_sided)}" if one_sided else "")


def _columns(counts: dict[str, int], columns: int = 3) -> Iterator[str]:
    cells = [f"{name:26}{count:7,}" for name, count in counts.items() if count]
    for start in range(0, len(cells), columns):
        yield "  " + "   ".join(cells[start : start + columns])


def _functions(node: ast.AST, within: str) -> Iterator[tuple[str, ast.FunctionDef]]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.FunctionDef):
            yield within + child.name, child
        elif isinstance(child, ast.ClassDef):
            yield from _functions(child, f"{within}{child.name}.")


def _count(
    stack: ExitStack, reached: Counter[str], function_ref: RuleFunction, modules: list[ModuleType]
) -> None:
    owner: Any = importlib.import_module(function_ref.module)
    *classes, name = function_ref.name.split(".")
    for inner in classes:
        owner = getattr(owner, inner)
    found = inspect.getattr_static(owner, name)
    key = f"rule {function_ref.label}"
    if isinstance(found, property):
        assert found.fget is not None
        stack.enter_context(patch.object(owner, name, property(_counted(reached, key, found.fget))))
    elif isinstance(found, staticmethod | classmethod):
        wrapper = type(found)(_counted(reached, key, found.__func__))
        stack.enter_context(patch.object(owner, name, wrapper))
    elif classes:
        assert isinstance(found, FunctionType), f"cannot count calls of {function_ref}"
        stack.enter_context(patch.object(owner, name, _counted(reached, key, found)))
    else:
        counted = _counted(reached, key, found)
        for module in modules:
            for alias in [alias for alias, value in vars(module).items() if value is found]:
                stack.enter_context(patch.object(module, alias, counted))
            for table in [value for value in vars(module).values() if isinstance(value, dict)]:
                held = {key: counted for key, value in table.items() if value is found}
                stack.enter_context(patch.dict(table, held))


def _counted(reached: Counter[str], key: str, function: Callable[..., Any]) -> Callable[..., Any]:
    yes = f"{key} yes"
    returns = inspect.signature(function).return_annotation
    decides = returns in (bool, str) or type(None) in getattr(returns, "__args__", ())
    if decides:
        reached[yes] += 0

    @wraps(function)
    def counted(*args: Any, **kwargs: Any) -> Any:
        value = function(*args, **kwargs)
        reached[key] += 1
        if decides and value:
            reached[yes] += 1
        return value

    return counted
