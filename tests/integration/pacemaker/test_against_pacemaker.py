"""Compare the placements of hamgr and Pacemaker's scheduler for small clusters.

The results must be identical, or the difference must belong to a class in differences.py. To count
the classes over many seeds, run this module with `python -m` and the arguments FIRST_SEED COUNT.
"""

import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from hamgr.placement.model import UNPLACED, PlacementInput
from hamgr.placement.validate import find_errors
from tests.integration.pacemaker.differences import (
    CLASS_NAMES,
    UNEXPLAINED,
    classify,
    hamgr_locations,
)
from tests.integration.pacemaker.pacemaker import simulate
from tests.unit.engine.script_runner import parse_blocks
from tests.unit.placement.generator import as_commands, random_input, shrink
from tests.unit.placement.interpreter import CASES, Case

pytestmark = pytest.mark.nightly


SEEDS = range(100)
WORKERS = 2
PAGE = Path(__file__).resolve().parents[3] / "docs/developer/placement.md"


def class_of_seed(seed: int) -> str:
    return classify(random_input(Random(seed), last_resorts=False))


def describe_unexplained(seed: int) -> str:
    """Shrink the seed's unexplained input, and return it as case commands with both results."""
    small = shrink(
        random_input(Random(seed), last_resorts=False),
        lambda inputs: classify(inputs) == UNEXPLAINED,
    )
    hamgr, pacemaker = hamgr_locations(small), simulate(small)
    results = [
        f"{name}: hamgr {' '.join(hamgr[name]) or 'nowhere'}, Pacemaker "
        f"{' '.join(pacemaker[name]) or 'nowhere'}"
        for name in hamgr
    ]
    return "\n".join([f"seed {seed}", as_commands(small), *results])


@pytest.mark.affected
def test_random_clusters_differ_only_in_known_ways() -> None:
    with ThreadPoolExecutor(WORKERS) as pool:
        classes = dict(zip(SEEDS, pool.map(class_of_seed, SEEDS), strict=True))
    unexplained = [seed for seed, name in classes.items() if name == UNEXPLAINED]
    assert not unexplained, "\n\n".join(map(describe_unexplained, unexplained[:3]))
    assert sum(1 for name in classes.values() if not name) > len(SEEDS) * 3 // 4


def is_translatable(inputs: PlacementInput) -> bool:
    """Return whether the input can be expressed as a CIB.

    Failback delays, starts in progress and node health scores are not translated.
    """
    states = [inputs.groups.get(spec.name, UNPLACED) for spec in inputs.specs]
    return not (
        find_errors(inputs.specs)
        or any(any(state.health.values()) for state in states)
        or any(state.eligible_since for state in states)
        or any(state.holder and not state.up for state in states)
    )


@pytest.mark.affected
def test_placement_cases_differ_only_in_known_ways() -> None:
    compared, unexplained = 0, []
    for path in CASES:
        case = Case()
        for number, (head, _) in enumerate(parse_blocks(path.read_text()), 1):
            for command in head.splitlines()[:-1]:
                if command and not command.startswith("#"):
                    case.run(command)
            if is_translatable(case.inputs):
                compared += 1
                if classify(case.inputs) == UNEXPLAINED:
                    unexplained.append(f"{path.name}, case {number}:\n{head}")
    assert not unexplained, "\n\n".join(unexplained)
    assert compared >= 60


def test_manual_lists_every_difference_class() -> None:
    page = PAGE.read_text()
    assert [name for name in CLASS_NAMES if f"| {name} |" not in page] == []


def main() -> None:
    """Print the number of seeds in each class, and up to ten unexplained inputs."""
    first, count = map(int, sys.argv[1:])
    seeds = range(first, first + count)
    with ThreadPoolExecutor(WORKERS) as pool:
        classes = dict(zip(seeds, pool.map(class_of_seed, seeds), strict=True))
    for name, number in Counter(classes.values()).most_common():
        sys.stdout.write(f"{number:6}  {name or 'identical'}\n")
    for seed in [seed for seed, name in classes.items() if name == UNEXPLAINED][:10]:
        sys.stdout.write(f"\n{describe_unexplained(seed)}\n")


if __name__ == "__main__":
    main()
