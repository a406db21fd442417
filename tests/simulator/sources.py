"""Finds the source files of packages, for the tools that scan or compile them."""

import importlib
from pathlib import Path

DECISION_PACKAGES = ("hamgr.engine", "hamgr.placement", "hamgr.model")
"""The packages that implement the protocol."""


def source_files(*packages: str) -> dict[str, Path]:
    """Return the path of every module in the packages and their subpackages, by module name.

    Raises ImportError if a package does not exist, and LookupError if it contains no modules.
    """
    files: dict[str, Path] = {}
    for package in packages:
        # In a compiled run, the first directory of `tests.simulator` has only the hosts.
        root = Path([*importlib.import_module(package).__path__][-1])
        paths = [path for path in sorted(root.rglob("*.py")) if not path.name.startswith("__")]
        if not paths:
            raise LookupError(f"package {package} has no modules in {root}")
        for path in paths:
            files[".".join((package, *path.relative_to(root).with_suffix("").parts))] = path
    return files
