"""Checks two decisions about copies for all their inputs. Each mutant must violate a property."""

import asyncio
import inspect
from itertools import combinations, product
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from hamgr.drivers.replicated_directory import check, eviction

pytestmark = pytest.mark.quick

HOSTS = ("n1", "n2", "n3")
VOLUME = SimpleNamespace(hosts=HOSTS, addresses=(*HOSTS, "n4"))
SUBSETS = [set(each) for size in range(4) for each in combinations(HOSTS, size)]


def mutated(module, old="", new=""):
    source = inspect.getsource(module)
    assert not old or source.count(old) == 1, "the mutant no longer fits the code"
    copy = ModuleType(module.__name__)
    exec(source.replace(old, new), vars(copy))
    return copy


async def disconnects(module, victim, answers, reached):
    """Run the first round of the watch of an evicted node."""

    async def ask(volume, node, within_s):
        return module._BrickAnswer[answers[node]]

    ended = []
    module._ask_brick = ask
    module._disconnect = lambda volume, node: ended.append(node)
    module._REPEAT_S = 0
    volumes = [SimpleNamespace(addresses=()), VOLUME]
    watcher = module.EvictionWatcher(
        volume=volumes.pop, evicted=None, reached=lambda: reached, changed=None
    )
    await watcher._watch(victim)
    return bool(ended)


async def eviction_violations(module):
    found = set()
    states = product(module._BrickAnswer.__members__, repeat=4)
    for victim, state, reached in product(("n3", "n4"), states, SUBSETS):
        answers = dict(zip(VOLUME.addresses, state, strict=True))
        running = {node for node in HOSTS if answers[node] == "RUNNING"}
        if not await disconnects(module, victim, answers, reached):
            if answers[victim] == "SILENT" and len(running & reached) >= 2:
                found.add("waits needlessly")
        elif answers[victim] != "SILENT":
            found.add("cuts off a working node")
        elif victim in reached and len(running & reached) < 2:
            found.add("loses the quorum")
    return found


@pytest.mark.parametrize(
    "old, new, violations",
    [
        ("", "", set()),
        ("is _BrickAnswer.SILENT", "is not _BrickAnswer.RUNNING", {"cuts off a working node"}),
        ("not others.issubset(reached)", "False", {"loses the quorum"}),
        ("all(answer is", "any(answer is", {"loses the quorum"}),
        ("if node not in volume.hosts", "if False", {"waits needlessly"}),
    ],
)
def test_eviction_ends_only_connections_that_nobody_needs(old, new, violations):
    assert asyncio.run(eviction_violations(mutated(eviction, old, new))) == violations


def repaired(module, first, second, marked_name):
    """Return the hosts that the comparison marks after two readings of one file."""
    marked = []
    readings = [first]
    module.time = SimpleNamespace(sleep=lambda _: readings.append(second))
    module.wait_while = lambda *_: None
    comparison = object.__new__(module._CopyComparison)
    comparison._volume = SimpleNamespace(hosts=HOSTS, node="n1", arbiter="")
    comparison._roots = dict.fromkeys(HOSTS, SimpleNamespace(is_mount=lambda: True))
    comparison._is_accessible = lambda path: True
    comparison._has_marks = lambda path: path.name == marked_name
    comparison._read = lambda node, path: readings[-1][HOSTS.index(node)]
    comparison._mark = lambda node, paths: marked.append(node)
    comparison.resolve([Path("directory/file")])
    return marked


def repair_violations(module):
    contents = [module._EntryContent(1, digest) for digest in (b"a", b"b", b"c")]
    contents += (module._EntryContent(), module._EntryContent(is_readable=False))
    found = set()
    for state in product(contents, repeat=3):
        first = [*map(module._EntryReading, state)]
        majority = {each for each in state if each.is_readable and state.count(each) > 1}
        pairs = zip(HOSTS, state, strict=True)
        minority = [node for node, each in pairs if majority and each not in majority]
        if repaired(module, first, first, None) != minority:
            found.add("ignores the majority")
        if any(repaired(module, first, first, name) for name in ("file", "directory")):
            found.add("contradicts a mark")
        for index, content in product(range(3), contents):
            second = first.copy()
            second[index] = module._EntryReading(content, changed_at_ns=1)
            if repaired(module, first, second, None):
                found.add("undoes a write")
    return found


@pytest.mark.parametrize(
    "old, new, violations",
    [
        ("", "", set()),
        ("_agree(others) and ", "", {"ignores the majority"}),
        ("first.is_readable and ", "", {"ignores the majority"}),
        ("self._difference(path) == found", "self._difference(path)", {"undoes a write"}),
        ("(path, *path.parents)", "(path,)", {"contradicts a mark"}),
    ],
)
def test_comparison_repairs_only_a_stable_minority(old, new, violations):
    assert repair_violations(mutated(check, old, new)) == violations
