"""The guide for installing with pip leads to a working node."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.integration.install import guide
from tests.integration.install.cluster import VIP, status
from tests.integration.install.images import ROOT
from tests.integration.install.nodes import REPOSITORY, Node, Site, fresh_nodes, wait_for

pytestmark = pytest.mark.timeout(900)

CONFIGURATION = f"""
[cluster]
name = "crm"
[node.n1]
addresses = ["10.0.0.11"]
[group.crm]
nodes = ["n1"]
vips = ["{VIP}/24"]
[[group.crm.service]]
name = "app"
start = "/bin/true"
stop = "/bin/true"
"""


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
    options = ["--wheel-dir", f"{site.repository}/wheels", "-c", f"{ROOT}/constraints.txt"]
    # Debian's pip otherwise needs the package `wheel`, which a virtual environment lacks.
    options.append("--use-pep517")
    subprocess.run(
        [python, "-m", "pip", "wheel", "-qq", *options, f"{clone}{extras}", "setuptools"],
        check=True,
    )
    node.write("/etc/pip.conf", f"[global]\nno-index = yes\nfind-links = {REPOSITORY}/wheels\n")


def test_agent_and_deadman_run_from_a_virtual_environment():
    with fresh_nodes(1, packages=("python3-venv",)) as site:
        node = site["n1"]
        provide_sources(site, node)
        for command in guide.commands("install-with-pip.md"):
            node.run(command.text)
        node.write("crm.toml", CONFIGURATION)
        node.run("hamgr init --from-file crm.toml --timing virtual-machine")
        wait_for(lambda: status(node)["health"] == "healthy", "a healthy node")
        assert "deadman" in status(node)["groups"][0]["guarded_by"] and node.has_address(VIP)
        node.run("systemctl kill --signal=KILL hamgr")
        wait_for(lambda: not node.has_address(VIP), "the removal of the VIP")
        wait_for(lambda: status(node)["health"] == "healthy", "the restart of the agent")
        assert "Traceback" not in node.journal("-u", "hamgr")
