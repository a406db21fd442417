"""Random small clusters, placed by hamgr and by Pacemaker's own scheduler.

Both must have every group on the same node, or the difference must belong to a class that
tests/integration/pacemaker/differences.py knows and docs/explanation/placement.md explains. `python -m
tests.integration.pacemaker.test_against_pacemaker FIRST COUNT` counts classes over many seeds.
"""

import shutil
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from hamgr.placement.model import UNPLACED, PlacementInput
from hamgr.placement.validate import find_errors
from tests.integration.pacemaker.differences import CLASS_NAMES, UNEXPLAINED, class_of, ours
from tests.integration.pacemaker.pacemaker import simulate
from tests.unit.engine.test_scripts import blocks
from tests.unit.placement import dice
from tests.unit.placement.placing import Case
from tests.unit.placement.test_placement_cases import CASES

SEEDS = range(100)
WORKERS = 2
PAGE = Path(__file__).resolve().parents[3] / "docs/explanation/placement.md"
pacemaker = pytest.mark.skipif(
    shutil.which("crm_simulate") is None,
    reason="needs crm_simulate, of Debian's pacemaker-cli-utils",
)


def class_of_seed(seed: int) -> str:
    return class_of(dice.situation(Random(seed), last_resorts=False))


def story(seed: int) -> str:
    """Return the smallest situation like a seed's that nobody can explain, as commands."""
    small = dice.shrunk(
        dice.situation(Random(seed), last_resorts=False), lambda one: class_of(one) == UNEXPLAINED
    )
    here, there = ours(small), simulate(small)
    answers = [
        f"{name}: hamgr {' '.join(here[name]) or 'nowhere'}, Pacemaker "
        f"{' '.join(there[name]) or 'nowhere'}"
        for name in here
    ]
    return "\n".join([f"seed {seed}", dice.script(small), *answers])


@pacemaker
def test_every_difference_has_a_class() -> None:
    with ThreadPoolExecutor(WORKERS) as pool:
        found = dict(zip(SEEDS, pool.map(class_of_seed, SEEDS), strict=True))
    unexplained = [seed for seed, name in found.items() if name == UNEXPLAINED]
    assert not unexplained, "\n\n".join(map(story, unexplained[:3]))
    assert sum(1 for name in found.values() if not name) > len(SEEDS) * 3 // 4


def equivalent(situation: PlacementInput) -> bool:
    """Tell whether Pacemaker has a word for all of it: not for a node that is waited for until it
    has been fit for long enough, nor for a start that is under way, and what `pacemaker` writes has
    no node health."""
    states = [situation.groups.get(policy.name, UNPLACED) for policy in situation.specs]
    return not (
        find_errors(situation.specs)
        or any(node.score for node in situation.nodes.values())
        or any(state.eligible_since for state in states)
        or any(state.holder and not state.up for state in states)
    )


@pacemaker
def test_pacemaker_places_the_golden_cases_alike_or_the_difference_has_a_class() -> None:
    compared, unexplained = 0, []
    for path in CASES:
        case = Case()
        for number, (head, _) in enumerate(blocks(path.read_text()), 1):
            for command in head.splitlines()[:-1]:
                if command and not command.startswith("#"):
                    case.run(command)
            if equivalent(case.situation):
                compared += 1
                if class_of(case.situation) == UNEXPLAINED:
                    unexplained.append(f"{path.name}, case {number}:\n{head}")
    assert not unexplained, "\n\n".join(unexplained)
    assert compared >= 60


def test_the_page_has_every_class() -> None:
    page = PAGE.read_text()
    assert [name for name in CLASS_NAMES if f"| {name} |" not in page] == []


def main() -> None:
    """Count the classes of many seeds, and show what nobody can explain."""
    first, count = map(int, sys.argv[1:])
    seeds = range(first, first + count)
    with ThreadPoolExecutor(WORKERS) as pool:
        found = dict(zip(seeds, pool.map(class_of_seed, seeds), strict=True))
    for name, number in Counter(found.values()).most_common():
        sys.stdout.write(f"{number:6}  {name or 'the same'}\n")
    for seed in [seed for seed, name in found.items() if name == UNEXPLAINED][:10]:
        sys.stdout.write(f"\n{story(seed)}\n")


if __name__ == "__main__":
    main()
