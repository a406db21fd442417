"""Source conventions that the linters cannot check: determinism, dead modules, rule citations."""

import ast
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick


ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "hamgr"
SIMULATOR = ROOT / "tests/simulator"
TIMED_TOOLS = frozenset({"batch", "compiled", "main", "soak"})
"""The simulator's modules that measure how long its runs take."""

RULES = frozenset(range(1, 37))

STARTED_BY_NAME = frozenset(
    {
        "hamgr.drivers.replicated_directory.check",
        "hamgr.drivers.replicated_directory.growth",
        "hamgr.__main__",
        "hamgr.deadman",
        "hamgr.admin.recovery.repair",
        "hamgr.admin.provision.initial_members",
        "hamgr.admin.provision.quorum_filter",
        "hamgr.admin.provision.renewal",
    }
)
"""Modules that are run as programs."""

THREADS = frozenset({"to_thread", "run_in_executor", "wrap_future", "Thread", "ThreadPoolExecutor"})
THREAD_USERS = {
    "hamgr/drivers/replicated_directory/brick_client.py:Thread": "a program that only reads",
    "hamgr/drivers/replicated_directory/brick_client.py:ThreadPoolExecutor": "the same program",
    "hamgr/drivers/replicated_directory/entry_check.py:ThreadPoolExecutor": "it only reads",
    "hamgr/drivers/replicated_directory/unhealed_names.py:Thread": "a program that ends with it",
    "hamgr/drivers/balancer/access_log.py:Thread": "it only writes a log, whose disk may hang",
    "hamgr/drivers/balancer/haproxy_requests.py:Thread": "it only receives log records",
    "hamgr/drivers/hook.py:to_thread": "reads a file's mode in the agent",
    "hamgr/databases/mongodb/server.py:Thread": "closes a discarded client, which is thread-safe",
    "hamgr/databases/runtime/server_thread.py:Thread": "waits with wait_for_thread",
    "hamgr/drivers/secrets.py:Thread": "reads files in the agent, and belongs to no task",
    "hamgr/drivers/secrets.py:Thread:2": "is the type of that thread",
    "hamgr/drivers/shared_mount.py:to_thread": "reads /proc in the agent",
    "hamgr/drivers/supervisor/slow_starts.py:to_thread": "reads /proc in the agent",
    "hamgr/drivers/units/processes.py:to_thread": "reads /proc in the agent",
    "hamgr/drivers/checks/probes.py:abandonable": "each probe has its own socket",
    "hamgr/drivers/balancer/worker.py:abandonable": "a probe has its own socket",
    "hamgr/drivers/balancer/worker.py:abandonable:2": "a drain takes the reconciler's lock",
    "hamgr/databases/mariadb/backup/tasks.py:wrap_future": "an installation is not cancelled",
    "hamgr/databases/pgbouncer/server.py:abandonable": "psycopg locks its connection",
    "hamgr/databases/postgresql/server.py:interrupt": "repairs wait for the interrupted tasks",
    "hamgr/databases/runtime/worker.py:abandonable": "the check of a copy only reads",
    "hamgr/databases/self_electing/worker.py:abandonable": "the check of the space only reads",
}
"""Each place in the drivers and checks that can leave a thread running, and why that is safe.

All other code uses `run_blocking`, whose thread ends before its task does.
"""

TEXT_SUFFIXES = frozenset({".py", ".md", ".toml", ".sh", ".service", ".conf", ".txt", ".yml", ""})
UNWANTED = re.compile(r"\b(?:TO[D]O|FIX[M]E|X[X]X|HA[C]K)\b|(?<![\w.}])/(?:root|home)/\w")
"""Markers of unfinished work, and paths of a developer's machine."""
TEST_MODULE_IMPORT = re.compile(
    r"\b(?:from|import)\s+[\w.]*\btest_\w+"
    r"|\bfrom\s+(?:tests|\.)[\w.]*\s+import\s+(?:\([^)]*?|[\w, ]*?)\btest_\w+"
    r"|\bimport_module\(\s*f?.tests[\w.]*\.test_\w+"
)
SETS = frozenset({"set", "frozenset", "AbstractSet", "MutableSet"})
SET_METHODS = frozenset({"union", "intersection", "difference", "symmetric_difference"})
ORDERLESS = frozenset({"sorted", "any", "all", "sum", "min", "max", "len", "set", "frozenset"})


def modules(folder: Path = PACKAGE) -> list[Path]:
    return sorted(folder.rglob("*.py"))


def short(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), filename=str(path))


def dotted(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def clock_uses(tree: ast.Module) -> list[str]:
    """Return uses of clocks, sleeps and of the global random generator."""
    faults = []
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module in {"time", "datetime", "random"}:
            faults += [
                f"from {node.module} import {alias.name}"
                for alias in node.names
                if (node.module, alias.name) != ("random", "Random")
            ]
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            use = f"{node.value.id}.{node.attr}"
            if node.value.id in {"time", "datetime"} or use == "asyncio.sleep":
                faults.append(use)
            if node.value.id == "random" and node.attr != "Random":
                faults.append(use)
    return faults


def imported(tree: ast.Module) -> Iterator[str]:
    """Yield every module that a file imports, or names in a string for a lazy import."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value.partition(":")[0]


def names_in(tree: ast.AST) -> Iterator[str]:
    """Yield the names and attributes that the code uses, and the imports that it renames."""
    for node in ast.walk(tree):
        match node:
            case ast.Name(id=name) | ast.Attribute(attr=name) | ast.alias(name=name, asname=str()):
                yield name


def thread_uses(tree: ast.Module) -> list[str]:
    """Return the uses of anything with which a thread can outlive its caller, numbering repeats."""
    counts = Counter(n for n in names_in(tree) if n in {*THREADS, "abandonable", "interrupt"})
    return [
        f"{name}:{number}" if number > 1 else name
        for name, count in counts.items()
        for number in range(1, count + 1)
    ]


def ineffective_timeouts(tree: ast.Module) -> list[int]:
    """Return the lines of timeouts that would wait for a hung `run_blocking` directly in them."""
    lines = []
    for node in ast.walk(tree):
        if isinstance(node, ast.AsyncWith | ast.Call):
            heads = node.items if isinstance(node, ast.AsyncWith) else [node.func]
            if {"timeout", "timeout_at", "wait_for"} & {n for h in heads for n in names_in(h)}:
                names = Counter(names_in(node))
                lines += [node.lineno] if names["run_blocking"] > names["abandonable"] else []
    return lines


class SetIteration(ast.NodeVisitor):
    """Finds loops over sets, where annotations, assignments or literals reveal the type."""

    def __init__(self, attributes: frozenset[str]) -> None:
        self.attributes = attributes
        self.names: frozenset[str] = frozenset()
        self.lines: list[int] = []
        self.orderless: list[ast.AST] = []

    def is_set(self, node: ast.expr) -> bool:
        match node:
            case ast.Set() | ast.SetComp():
                return True
            case ast.Name(id=name):
                return name in self.names
            case ast.Attribute(attr=name):
                return name in self.attributes
            case ast.Call(func=ast.Name(id=name)):
                return name in SETS
            case ast.Call(func=ast.Attribute(attr=method)):
                return method in SET_METHODS
            case ast.BinOp(left=left, op=ast.BitAnd() | ast.BitOr() | ast.Sub(), right=right):
                return any(self.is_set(side) or _is_keys(side) for side in (left, right))
        return False

    def visit_FunctionDef(self, node: ast.FunctionDef) -> None:
        outer = self.names
        self.names = outer | set_names(node)
        self.generic_visit(node)
        self.names = outer

    def visit_For(self, node: ast.For) -> None:
        self.note(node.iter)
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        if isinstance(node.func, ast.Name) and node.func.id in ORDERLESS:
            self.orderless += node.args
        elif isinstance(node.func, ast.Name) and node.func.id in {"list", "tuple", "iter", "next"}:
            for argument in node.args:
                self.note(argument)
        self.generic_visit(node)

    def visit_comprehension_of(self, node: ast.ListComp | ast.DictComp | ast.GeneratorExp) -> None:
        if node not in self.orderless:
            for generator in node.generators:
                self.note(generator.iter)
        self.generic_visit(node)

    visit_ListComp = visit_DictComp = visit_GeneratorExp = visit_comprehension_of

    def note(self, node: ast.expr) -> None:
        if self.is_set(node):
            self.lines.append(node.lineno)


def _is_keys(node: ast.expr) -> bool:
    return (
        isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr == "keys"
    )


def annotated_set(annotation: ast.expr | None) -> bool:
    if isinstance(annotation, ast.Subscript):
        annotation = annotation.value
    return isinstance(annotation, ast.Name) and annotation.id in SETS


def set_names(function: ast.FunctionDef) -> frozenset[str]:
    """Return the parameters and local names of a function that hold sets."""
    arguments = [*function.args.posonlyargs, *function.args.args, *function.args.kwonlyargs]
    names = {argument.arg for argument in arguments if annotated_set(argument.annotation)}
    plain = SetIteration(frozenset())
    for node in ast.walk(function):
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            names |= {node.target.id} if annotated_set(node.annotation) else set()
        if isinstance(node, ast.Assign) and plain.is_set(node.value):
            names |= {target.id for target in node.targets if isinstance(target, ast.Name)}
    return frozenset(names)


def set_attributes(trees: Iterable[ast.Module]) -> frozenset[str]:
    """Return the names of all attributes and properties that are annotated as sets."""
    found = set()
    for node in (node for tree in trees for node in ast.walk(tree)):
        if isinstance(node, ast.AnnAssign) and annotated_set(node.annotation):
            match node.target:
                case ast.Attribute(attr=name) | ast.Name(id=name):
                    found.add(name)
        if (
            isinstance(node, ast.FunctionDef)
            and annotated_set(node.returns)
            and any(
                isinstance(mark, ast.Name) and mark.id == "property" for mark in node.decorator_list
            )
        ):
            found.add(node.name)
    return frozenset(found)


def set_loops(tree: ast.Module, attributes: frozenset[str] = frozenset()) -> list[int]:
    visitor = SetIteration(attributes)
    visitor.visit(tree)
    return visitor.lines


def quoted_rules(text: str) -> set[int]:
    """Return the numbers in "rule 7", "rules 10, 14 and 16 to 18" and the like."""
    found: set[int] = set()
    for listed in re.findall(r"\b[Rr]ules?\s+(\d+(?:(?:\s*,\s*|\s+and\s+|\s+to\s+)\d+)*)", text):
        for part in re.split(r"\s*,\s*|\s+and\s+", listed):
            ends = [int(number) for number in re.split(r"\s+to\s+", part)]
            found |= set(range(ends[0], ends[-1] + 1))
    return found


def texts() -> Iterator[Path]:
    folders = ("hamgr", "tests", "docs", "etc", "systemd", "vagrant", ".ci")
    inside = (path for folder in folders for path in sorted((ROOT / folder).rglob("*")))
    for path in (*inside, *sorted(ROOT.iterdir())):
        if path.is_file() and path.suffix in TEXT_SUFFIXES and "__pycache__" not in path.parts:
            yield path


def unwanted(text: str) -> list[str]:
    return UNWANTED.findall(text)


def imported_test_modules(text: str) -> list[str]:
    """Return the imports of test modules, also in programs that the text holds as strings."""
    return [found[0] for found in TEST_MODULE_IMPORT.finditer(text)]


def pure_modules() -> list[Path]:
    """Return the modules of the pure layers."""
    return [
        path
        for name in ("model", "placement", "engine", "databases/promotion", "databases/bootstrap")
        for path in modules(PACKAGE / name)
    ]


@pytest.mark.parametrize(
    "path",
    [
        *pure_modules(),
        *(path for path in modules(SIMULATOR) if path.stem not in TIMED_TOOLS),
    ],
    ids=short,
)
def test_engine_and_simulator_use_no_clock_or_global_randomness(path: Path) -> None:
    assert clock_uses(parse(path)) == []


def test_every_module_has_a_docstring() -> None:
    # Odoo reads a manifest as one literal.
    tests = (path for path in modules(ROOT / "tests") if path.name != "__manifest__.py")
    files = (*modules(), *tests)
    undocumented = [
        short(path) for path in files if path.stat().st_size and not ast.get_docstring(parse(path))
    ]
    assert undocumented == []


def test_every_module_is_used() -> None:
    used = {name for path in modules() for name in imported(parse(path)) if name != dotted(path)}
    packages = {dotted(path) for path in modules() if path.name == "__init__.py"}
    unused = {dotted(path) for path in modules()} - used - packages
    assert unused - STARTED_BY_NAME == set()


SHARED_CLASS_NAMES = {
    "GroupReport": "one is a schema of the HTTP API, and the other a term of the protocol",
    "Maintenance": "one is a schema of the HTTP API, and the other a term of the protocol",
    "Role": "one is a schema of the HTTP API, and the other a term of the protocol",
    "Summary": "both are schemas of the HTTP API",
}


def test_no_two_public_classes_share_a_name() -> None:
    files: dict[str, list[str]] = {}
    for path in modules():
        for node in parse(path).body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                files.setdefault(node.name, []).append(short(path))
    shared = {name: paths for name, paths in files.items() if len(paths) > 1}
    assert {name: paths for name, paths in shared.items() if name not in SHARED_CLASS_NAMES} == {}
    assert sorted(SHARED_CLASS_NAMES.keys() - shared.keys()) == []


def test_no_test_module_is_imported() -> None:
    files = {*texts(), *modules(ROOT / "packaging")} - {Path(__file__).resolve()}
    found = {short(path): imported_test_modules(path.read_text()) for path in files}
    assert {name: imports for name, imports in found.items() if imports} == {}


def test_no_thread_of_a_worker_outlives_its_task_without_a_reason() -> None:
    trees = {
        short(path): parse(path)
        for path in modules()
        if {"drivers", "checks"} & set(path.relative_to(PACKAGE).parts)
        or "process.worker_server import" in path.read_text()
    }
    uses = {f"{name}:{use}" for name, tree in trees.items() for use in thread_uses(tree)}
    assert uses == THREAD_USERS.keys()
    assert [name for name, tree in trees.items() if ineffective_timeouts(tree)] == []


def test_pure_layers_never_iterate_over_a_set() -> None:
    trees = {short(path): parse(path) for path in pure_modules()}
    attributes = set_attributes(trees.values())
    assert {
        name: lines for name, tree in trees.items() if (lines := set_loops(tree, attributes))
    } == {}


def test_no_file_has_unfinished_markers_or_machine_paths() -> None:
    found = {short(path): matches for path in texts() if (matches := unwanted(path.read_text()))}
    assert found == {}


@pytest.mark.parametrize(
    "files",
    [
        pure_modules(),
        [*modules(ROOT / "tests"), *(ROOT / "tests").rglob("scripts/*.txt")],
    ],
    ids=["implementation", "tests"],
)
def test_every_rule_is_quoted(files: list[Path]) -> None:
    quoted = {
        rule for path in files if path != Path(__file__) for rule in quoted_rules(path.read_text())
    }
    assert sorted(RULES - quoted) == []


def test_the_protocol_has_exactly_these_rules() -> None:
    numbers = re.findall(
        r"^### Rule (\d+):", (ROOT / "docs/developer/protocol.md").read_text(), re.M
    )
    assert [int(number) for number in numbers] == sorted(RULES)


@pytest.mark.parametrize(
    "check, source",
    [
        (clock_uses, "import time\nnow = time.time()"),
        (clock_uses, "from time import monotonic_ns"),
        (clock_uses, "import datetime\nnow = datetime.datetime.now()"),
        (clock_uses, "async def f():\n    await asyncio.sleep(1)"),
        (clock_uses, "import random\nx = random.randint(1, 6)"),
        (thread_uses, "async def f():\n    await asyncio.to_thread(g)"),
        (thread_uses, "from threading import Thread as Other"),
        (thread_uses, "async def f():\n    await loop.run_in_executor(None, g)"),
        (ineffective_timeouts, "async def f():\n    await wait_for(run_blocking(g), 1)"),
        (ineffective_timeouts, "async def f():\n  async with timeout(1): await run_blocking(g)"),
        (set_loops, "for node in {1, 2}:\n    pass"),
        (set_loops, "def f(nodes: frozenset[str]):\n    return [node for node in nodes]"),
        (set_loops, "def f(a, b):\n    both = set(a)\n    for node in both:\n        pass"),
        (set_loops, "def f(a, b):\n    return tuple(a.keys() & b.keys())"),
    ],
)
def test_checks_detect_violations(check: Callable[[ast.Module], list[object]], source: str) -> None:
    assert check(ast.parse(source)) != []


@pytest.mark.parametrize(
    "check, source",
    [
        (clock_uses, "from random import Random\ndice = Random('7/net')"),
        (clock_uses, "import random\ndice = random.Random('7/net')"),
        (set_loops, "def f(nodes: set[str]):\n    return sorted(node for node in nodes)"),
        (set_loops, "def f(nodes: set[str]):\n    return any(node for node in nodes)"),
        (set_loops, "def f(nodes: tuple[str, ...]):\n    return [node for node in nodes]"),
    ],
)
def test_checks_accept_valid_code(check: Callable[[ast.Module], list[object]], source: str) -> None:
    assert check(ast.parse(source)) == []


def test_loops_over_set_attributes_are_found() -> None:
    tree = ast.parse(
        "class A:\n    def __init__(self):\n        self.peers: set[str] = set()\n"
        "    def f(self):\n        for peer in self.peers:\n            pass\n"
    )
    assert set_loops(tree, set_attributes([tree])) == [5]


def test_rules_are_read_from_text() -> None:
    assert quoted_rules("Rules 10, 14 and 16 to 18; rule 3.") == {3, 10, 14, 16, 17, 18}


def test_markers_and_paths_are_detected() -> None:
    assert len(unwanted("# TO" + "DO: see /ro" + "ot/x")) == 2


@pytest.mark.parametrize(
    "source",
    [
        "from tests.unit.test_files import write",
        "import tests.unit.test_files",
        "from tests.unit import files, test_files",
        "from tests.unit import (\n    files,\n    test_files,\n)",
        "from .test_files import write",
        "run([python, '-c', 'import os; from tests.unit.test_files import write'])",
        "import_module('tests.unit.test_files')",
    ],
)
def test_imports_of_test_modules_are_detected(source: str) -> None:
    assert imported_test_modules(source) != []


MESSAGE_PARSING = re.compile(
    r"\.(?:r?split|r?partition|replace)\([\"'](?:;| /) [\"']"
    r"|\.(?:startswith|removeprefix)\(f?[\"'][^\"']*: [\"']"
    r"|\bin str\(error\)(?!\.splitlines)|\bstr\(error\)\.(?:startswith|endswith|remove)"
)
FOREIGN_MESSAGES = {
    "hamgr/databases/postgresql/backup/recovery.py": "the output of PostgreSQL and pgBackRest",
    "hamgr/databases/postgresql/rewind.py": "the output of pg_rewind",
}
"""The modules that search the messages of other programs, which offer nothing else."""


def test_no_code_parses_its_own_messages() -> None:
    """Use a `Finding`, the fields of a `HamgrError`, or a typed field instead."""
    found = {short(path) for path in modules() if MESSAGE_PARSING.search(path.read_text())}
    assert sorted(found ^ FOREIGN_MESSAGES.keys()) == []


@pytest.mark.parametrize(
    "source", ['text.partition("; ")', 'text.startswith("planned: ")', '"repeat" in str(error)']
)
def test_parsing_of_messages_is_detected(source: str) -> None:
    assert MESSAGE_PARSING.search(source)
