"""Which integration suites a change can affect, and which of them fit into CI's time."""

import os
import subprocess
from collections.abc import Iterable
from pathlib import Path, PurePosixPath
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
BUDGET_S = 300
"""The time that CI gives to the tests marked `affected`."""

SECONDS = {
    "agent": 30,
    "app": 280,
    "backup": 270,
    "balancers": 220,
    "crm": 120,
    "databases": 50,
    "drills": 10,
    "fencing": 180,
    "field": 100,
    "files": 160,
    "growth": 150,
    "host": 240,
    "import": 5,
    "install": 240,
    "lab": 300,
    "mariadb": 180,
    "mongodb": 200,
    "monitoring": 100,
    "mysql": 240,
    "ocf": 15,
    "operations": 100,
    "pacemaker": 30,
    "package": 40,
    "postgresql": 240,
    "security": 230,
    "systemd": 20,
    "upgrade": 300,
    "vagrant": 10,
    "vm": 100,
    "workflows": 5,
    "zookeeper": 120,
}
"""Estimates for each suite's tests marked `affected`, on two idle cores with warm caches.

CI prints the real time of a suite beside its estimate.
"""

_SELF_ELECTING = ("mariadb", "mysql", "mongodb")
_DATABASES = ("postgresql", *_SELF_ELECTING)
_CORE = ("lab", "agent", "field", "fencing", "install", "postgresql")
_ALL = tuple(dict.fromkeys((*_CORE, *SECONDS)))
_INSTALLED_NODES = ("cluster", "disks", "images", "nodes")

AFFECTED: dict[str, tuple[str, ...]] = {
    "hamgr/adapters": ("agent", "field", "lab", "systemd"),
    "hamgr/adapters/attributes": ("zookeeper", "ocf"),
    "hamgr/adapters/drill": ("drills",),
    "hamgr/adapters/fence": ("fencing",),
    "hamgr/adapters/net": ("field",),
    "hamgr/adapters/process": (*_DATABASES, "balancers", "lab", "systemd"),
    "hamgr/adapters/rclone.py": ("backup",),
    "hamgr/adapters/s3.py": ("backup",),
    "hamgr/adapters/watchdog": ("vm", "agent"),
    "hamgr/adapters/zookeeper": ("zookeeper", "security"),
    "hamgr/admin": ("lab", "operations", "field"),
    "hamgr/app": ("app", "upgrade", "files", "growth"),
    "hamgr/app/databases": ("app", "databases", "upgrade"),
    "hamgr/app/databases/mariadb_inventory.py": ("databases",),
    "hamgr/app/databases/postgresql_inventory.py": ("databases",),
    "hamgr/app/node/acme.py": ("balancers",),
    "hamgr/app/node/confinement.py": ("security", "app"),
    "hamgr/app/node/history_protection.py": ("backup",),
    "hamgr/app/node/peer_certificate.py": ("security", "app"),
    "hamgr/app/node/second_repository.py": ("backup",),
    "hamgr/app/node/tls_server.py": ("security", "balancers"),
    "hamgr/app/renewal.py": ("balancers",),
    "hamgr/app/reporting.py": ("databases",),
    "hamgr/admin/changes/forecast.py": ("agent", "lab", "operations"),
    "hamgr/admin/doctor": ("install",),
    "hamgr/admin/drill": ("drills",),
    "hamgr/admin/importer": ("import",),
    "hamgr/admin/nodes": ("operations", "growth"),
    "hamgr/admin/operations": ("operations", "host"),
    "hamgr/admin/provision": ("install", "growth"),
    "hamgr/admin/provision/app_filter.py": ("security",),
    "hamgr/agent": _CORE,
    "hamgr/agent/jobs": ("operations", "backup"),
    "hamgr/agent/reconfigure/config_programs.py": ("agent", "systemd", "install"),
    "hamgr/agent/reconfigure/config_test.py": ("agent", "systemd", "install"),
    "hamgr/agent/reconfigure/reload.py": ("agent", "systemd", "install"),
    "hamgr/agent/rehearsal": ("host", "install"),
    "hamgr/agent/startup": ("agent", "systemd", "install"),
    "hamgr/cli": ("lab", "install", "operations"),
    "hamgr/cli/first_node.py": ("growth",),
    "hamgr/client": ("lab", "operations", "field"),
    "hamgr/config": ("agent", "lab", "operations"),
    "hamgr/config/apps": ("app",),
    "hamgr/config/expansion.py": ("app",),
    "hamgr/config/overrides.py": ("app",),
    "hamgr/databases": _DATABASES,
    "hamgr/databases/backup": ("postgresql", "backup"),
    "hamgr/databases/bootstrap": _SELF_ELECTING,
    "hamgr/databases/mariadb": ("mariadb", "backup"),
    "hamgr/databases/mongodb": ("mongodb",),
    "hamgr/databases/mysql": ("mysql",),
    "hamgr/databases/pgbouncer": ("postgresql",),
    "hamgr/databases/postgresql": ("postgresql", "backup"),
    "hamgr/databases/promotion": _DATABASES,
    "hamgr/databases/runtime": (*_DATABASES, "backup"),
    "hamgr/databases/self_electing": _SELF_ELECTING,
    "hamgr/deadman.py": ("systemd", "lab", "security"),
    "hamgr/drivers": ("lab", "systemd", "ocf", "balancers", *_DATABASES),
    "hamgr/drivers/balancer": ("balancers",),
    "hamgr/drivers/balancer/peer_tls.py": ("security", "balancers"),
    "hamgr/drivers/checks": ("field", "lab"),
    "hamgr/drivers/ocf": ("ocf", "databases"),
    "hamgr/drivers/replicated_directory": ("files", "crm", "growth"),
    "hamgr/drivers/mount_worker.py": ("crm",),
    "hamgr/drivers/shared_mount.py": ("crm",),
    "hamgr/drivers/systemd": ("systemd", "lab"),
    "hamgr/drivers/units": ("security", "systemd", *_DATABASES),
    "hamgr/engine": _CORE,
    "hamgr/model": _CORE,
    "hamgr/model/database": _DATABASES,
    "hamgr/options": ("agent", "lab", "operations"),
    "hamgr/placement": ("pacemaker", "lab"),
    "hamgr/status": ("monitoring", "lab"),
    "hamgr/web": ("monitoring",),
    "hamgr": _ALL,
    ".ci/setup": _ALL,
    ".github": ("workflows",),
    "Makefile": ("workflows",),
    "constraints.txt": _ALL,
    "docs/how-to/install.md": ("install",),
    "etc": ("install", "monitoring", *_DATABASES),
    "etc/monitoring": ("monitoring",),
    "packaging": ("install", "package", "host"),
    "packaging/audit.py": ("workflows",),
    "pyproject.toml": _ALL,
    "systemd": ("systemd", "install", "security"),
    "tests/integration": _ALL,
    **{f"tests/integration/install/{name}.py": _ALL for name in _INSTALLED_NODES},
    "tests/integration/handwritten": ("crm", "drills", "host", "postgresql"),
    "tests/integration/lab/harness.py": _ALL,
    "tests/lab": _ALL,
    "tests/soak": _DATABASES,
    "tests/support": _ALL,
    "tests/support/databases": _DATABASES,
    "vagrant": ("vagrant",),
    **{
        f"tests/integration/{suite}": ()
        for suite in ("acceptance", "deadman", "network", "overload")
    },
    **{f"tests/integration/{suite}": (suite,) for suite in SECONDS},
}
"""The suites that a change below a path can affect, the most affected first.

The longest path that matches applies.
"""


_TOOLS = (".ci", "Makefile", "constraints.txt", "pyproject.toml", "tests/ci", "tests/conftest.py")
INPUTS = {
    "models": (*_TOOLS, "tests/models"),
    "simulator": (
        *_TOOLS,
        *(f"hamgr/{name}" for name in ("engine", "model", "placement")),
        *(f"hamgr/adapters/{name}" for name in ("datagram", "drill", "fence", "zookeeper")),
        *(f"hamgr/databases/{name}" for name in ("bootstrap", "promotion", "runtime")),
        *(f"tests/{name}" for name in ("fuzz", "simulator", "support")),
        *(f"tests/unit/{name}" for name in ("engine", "placement", "simulation")),
        *("tests/unit/databases/promotion", "tests/bench/scale.py"),
        "tests/integration/zookeeper/sequences.py",
        # The fuzzer also decodes and renders the statuses of peers.
        *("hamgr/adapters/peer_status.py", "hamgr/cli/render.py", "hamgr/control.py"),
        "hamgr/status",
    ),
}
"""The stages that CI omits unless a file has changed below one of these paths."""


class Plan(NamedTuple):
    """The suites that a change can affect."""

    selected: list[str]
    omitted: list[str]
    """Those that did not fit into the time."""


def suites_of(file: str) -> tuple[str, ...]:
    """Return the suites for a file, given by its path in the repository."""
    paths = map(str, (file, *PurePosixPath(file).parents))
    return next((AFFECTED[path] for path in paths if path in AFFECTED), ())


def unaffected_stages(files: Iterable[str]) -> set[str]:
    """Return the names of the stages in INPUTS that none of the changed files can affect."""
    paths = {str(path) for file in files for path in (file, *PurePosixPath(file).parents)}
    return {stage for stage, inputs in INPUTS.items() if paths.isdisjoint(inputs)}


def plan(files: Iterable[str], budget_s: float = BUDGET_S) -> Plan:
    """Choose among the suites that the changed files can affect.

    The first suite of each file comes before the others. Among those, a suite comes first if its
    file affects few others, so that a change of the core does not displace the suite of a changed
    driver. The number of files breaks ties.
    """
    ranks: dict[str, list[tuple[int, int]]] = {}
    for suites in map(suites_of, files):
        for position, suite in enumerate(suites):
            ranks.setdefault(suite, []).append((position, len(suites)))
    result = Plan([], [])
    for suite in sorted(ranks, key=lambda s: (min(ranks[s]), -len(ranks[s]), s)):
        if SECONDS[suite] <= budget_s:
            budget_s -= SECONDS[suite]
            result.selected.append(suite)
        else:
            result.omitted.append(suite)
    return result


def git(*arguments: str, root: Path = ROOT) -> str:
    """Return the output of git without the last newline, or "" if it fails or is missing."""
    try:
        argv = ["git", "-C", str(root), *arguments]
        return subprocess.check_output(argv, text=True, stderr=subprocess.DEVNULL).rstrip("\n")
    except (OSError, subprocess.CalledProcessError):
        return ""


def base_commit(root: Path = ROOT) -> str:
    """Return the commit with which the change is compared, or "" if the history has none.

    That is $BASE, or else the fork from origin/main. On main itself, where nothing says which
    commits have been tested, it is the last one that is a day older than HEAD. Raises ValueError
    if $BASE is not in the history.
    """
    if wanted := os.environ.get("BASE"):
        if base := git("merge-base", "HEAD", wanted, root=root):
            return base
        raise ValueError(f"BASE={wanted} is not in this checkout's history; fetch it or unset BASE")
    fork = git("merge-base", "HEAD", "origin/main", root=root)
    if fork and fork != git("rev-parse", "HEAD", root=root):
        return fork
    day_before = int(git("log", "-1", "--format=%ct", root=root) or 0) - 86_400
    return git("rev-list", "-1", "--first-parent", f"--before=@{day_before}", "HEAD", root=root)


def changed_files(base: str, root: Path = ROOT) -> list[str]:
    """Return the files that differ from a commit, committed or not. Without one, all may differ."""
    if not base:
        return list(AFFECTED)
    changed = git("diff", "--name-only", "--no-renames", base, root=root)
    new = git("ls-files", "--others", "--exclude-standard", root=root)
    return [*changed.splitlines(), *new.splitlines()]
