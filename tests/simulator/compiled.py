"""Compiles the engine and the simulator with mypyc: `python -m tests.simulator.compiled`.

The result is a copy of both packages in build/compiled that simulates about twice as fast. mypyc
cannot compile msgspec structs or enums with a constructor, so their modules are left out.
Mutants and rule coverage replace functions at run time, so they need the uncompiled source.

After the build, a few seeds run both compiled and uncompiled, and the results must be identical.
"""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

from tests.simulator.sources import source_files

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build" / "compiled"
LIBRARIES = {
    "decisions": (
        "engine.admission",
        "engine.controller",
        "engine.deadlines",
        "engine.dependencies",
        "engine.detector",
        "engine.eligibility",
        "engine.engine",
        "engine.grants",
        "engine.group_report",
        "engine.lease",
        "engine.record_cache",
        "engine.rejoin",
        "engine.reports",
        "engine.rings",
        "engine.sender",
        "engine.view",
        "engine.leader.election",
        "engine.leader.inputs",
        "engine.leader.leader",
        "engine.leader.planner",
        "engine.leader.rebalance",
        "engine.leader.reconfigure",
        "placement.constraints",
        "placement.scheduler",
        "placement.selection",
    ),
    "world": (
        "addresses",
        "agent",
        "clock",
        "connection",
        "deadman",
        "disk",
        "host",
        "kernel",
        "network",
        "services",
        "session",
        "zookeeper",
    ),
}
"""The modules that dominate the run time. The libraries are built in parallel."""
PACKAGES = {"decisions": "hamgr", "world": "tests.simulator.hosts"}
"""The package that contains each library's modules."""
MODULES = {
    library: [f"{PACKAGES[library]}.{name}" for name in names]
    for library, names in LIBRARIES.items()
}
SEEDS = 4
FINGERPRINT_SCRIPT = f"""
import hashlib
from hamgr.engine import engine
from tests.simulator.checks.growth import collection_sizes
from tests.simulator.world import World
from tests.simulator.batch import Options, scenario_of
for seed in range({SEEDS}):
    world = World(scenario_of(seed, Options(seconds=8)), record=True)
    result = world.run()
    sizes = [sorted(size for _, size in collection_sizes(host.agent.engine, name, {{}}))
             for name, host in world.hosts.items() if host.agent is not None]
    text = repr((result, sizes, [(entry.at, entry.node, entry.text) for entry in world.timeline]))
    print(engine.__file__.endswith(".py"), hashlib.sha256(text.encode()).hexdigest())
"""


def main() -> None:
    """Build and verify the compiled package. Exit with status 1 if either step fails."""
    existing = source_files(*PACKAGES.values())
    missing = [name for names in MODULES.values() for name in names if name not in existing]
    if missing:
        sys.exit(f"LIBRARIES lists modules that do not exist: {', '.join(missing)}")
    start = time.monotonic()
    shutil.rmtree(BUILD, ignore_errors=True)
    # `tests.simulator` is a namespace package, so its other modules still come from the checkout.
    for path in (package.replace(".", "/") for package in PACKAGES.values()):
        shutil.copytree(
            ROOT / path, BUILD / path, ignore=shutil.ignore_patterns("__pycache__", "*.so")
        )
    done = subprocess.run(
        [sys.executable, "-m", "tests.simulator.compiled", "build"],
        cwd=ROOT,
        check=False,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    if done.returncode:
        sys.exit(f"cannot compile the engine and the simulator:\n{done.stdout}")
    source, compiled = _fingerprints(ROOT, False), _fingerprints(BUILD, True)
    if source != compiled:
        sys.exit(f"the compiled code behaves differently:\n{compiled}instead of\n{source}")
    (BUILD / ".ready").touch()
    sys.stdout.write(
        f"compiled {sum(map(len, LIBRARIES.values()))} modules in "
        f"{time.monotonic() - start:.0f} s; {SEEDS} seeds match the uncompiled code\n"
    )


def _build() -> None:
    """Compile the copies of the packages in BUILD."""
    from mypyc.build import mypycify
    from setuptools import setup

    os.chdir(BUILD)
    groups: list[tuple[list[str], str | None]] = [
        ([f"{name.replace('.', '/')}.py" for name in names], library)
        for library, names in MODULES.items()
    ]
    modules = mypycify(
        [
            "--config-file",
            str(ROOT / "pyproject.toml"),
            *(file for files, _ in groups for file in files),
        ],
        opt_level="1",
        debug_level="0",
        multi_file=True,
        separate=groups,
    )
    setup(
        name="hamgr-compiled",
        packages=[],
        ext_modules=modules,
        script_args=["build_ext", "--inplace", "-j", str(os.cpu_count() or 1)],
    )


def _fingerprints(root: Path, compiled: bool) -> str:
    """Return a digest of each seed's run with the package in `root`, one per line."""
    done = subprocess.run(
        [sys.executable, "-P", "-c", FINGERPRINT_SCRIPT],
        check=True,
        text=True,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": os.pathsep.join((str(root), str(ROOT)))},
    )
    rows = [line.split() for line in done.stdout.splitlines()]
    if {from_source for from_source, _ in rows} != {str(not compiled)}:
        sys.exit(f"the engine was not imported from {root} as expected")
    return "".join(f"{digest}\n" for _, digest in rows)


if __name__ == "__main__":
    if sys.argv[1:] == ["build"]:
        _build()
    else:
        main()
