"""Copies the sources of hamgr to a node, for an installation with pip."""

import os
import shutil
import subprocess
import sys
from sysconfig import get_python_version

from tests.integration.install.images import ROOT
from tests.integration.install.nodes import REPOSITORY, Node, Site
from tests.support import conda

_VERSION = "import sysconfig; print(sysconfig.get_python_version())"


def provide_sources(site: Site, node: Node, extras: str = "") -> None:
    """Give the node a clone, an interpreter, and wheels in place of the package index."""
    clone, python = node.root / "usr/src/hamgr", sys.executable
    for name in ("hamgr", "systemd"):
        shutil.copytree(ROOT / name, clone / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, clone)
    if prefix := os.environ.get("HAMGR_TEST_PYTHON"):
        python = f"{prefix}/bin/python3"
        shutil.copytree(prefix, node.root / "opt/python", symlinks=True)
        node.write(
            "/usr/local/bin/python3", '#!/bin/sh\nexec /opt/python/bin/python3 "$@"\n', 0o755
        )
    elif (version := node.run(f"python3 -c '{_VERSION}'").strip()) != get_python_version():
        python = f"{conda.python(version)}/bin/python3"  # Compiled wheels suit one version.
    options = ["--wheel-dir", f"{site.repository}/wheels", "-c", f"{ROOT}/constraints.txt"]
    # Debian's pip otherwise needs the package `wheel`, which a virtual environment lacks.
    options.append("--use-pep517")
    wanted = (f"{clone}{extras}", "setuptools")
    subprocess.run([python, "-m", "pip", "wheel", "-qq", *options, *wanted], check=True)
    node.write("/etc/pip.conf", f"[global]\nno-index = yes\nfind-links = {REPOSITORY}/wheels\n")
