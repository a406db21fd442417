"""Upgrades installed nodes from Debian 12 to 13."""

import hashlib
import json
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.integration.install import images
from tests.integration.install.nodes import REPOSITORY, Node
from tests.lab.netns import run

_DPKG_OPTIONS = "force-unsafe-io\npath-exclude=/usr/share/doc/*\n"


def has_debian_13(node: Node) -> bool:
    """Return whether the node has the newer release."""
    return "trixie" in node.read("/usr/lib/os-release")


def upgrade_debian(nodes: list[Node], directory: Path) -> None:
    """Run the shipped playbook, with `directory` as its home. Raises CalledProcessError."""
    for node in nodes:
        offer_debian_13(node)
        node.run("sed -i s/trixie/bookworm/ /etc/apt/sources.list.d/*")  # The playbook changes it.
        node.write("/etc/apt/apt.conf.d/minimal", "APT::Install-Recommends false;\n")
        node.write("/etc/dpkg/dpkg.cfg.d/quick", _DPKG_OPTIONS)
    variables = {
        "hamgr_release": "trixie",
        "hamgr_group": "all",
        "hamgr_wait": 600,
        "ansible_ssh_private_key_file": str(nodes[0].file(".ssh/id_ed25519")),
        "ansible_ssh_common_args": "-o UserKnownHostsFile=/dev/null -o StrictHostKeyChecking=no",
        "ansible_pipelining": True,
        "ansible_user": "root",
    }
    inventory = "".join(f"{node.address}," for node in nodes)
    playbook = str(images.ROOT / "packaging/ansible/patch.yml")
    command = ("ansible-playbook", "-i", inventory, "-e", json.dumps(variables), playbook)
    environment = {"PATH": f"{os.defpath}:/usr/sbin", "LC_ALL": "C.UTF-8", "HOME": str(directory)}
    subprocess.run(nodes[0].site.client_command(*command), env=environment, input="", check=True)
    assert all(map(has_debian_13, nodes))
    for node in nodes:
        node.flush()  # dpkg would have done that without force-unsafe-io.


def offer_debian_13(node: Node) -> None:
    """Give a node a source with the packages that its upgrade needs. Raises LabError."""
    if not (directory := node.site.repository / "trixie").exists():
        shutil.copytree(_downloaded(node), directory)  # The nodes of a site have the same packages.
    source = f"deb [trusted=yes] file:{REPOSITORY}/trixie ./\n"
    node.write("/etc/apt/sources.list.d/trixie.list", source)


def _downloaded(node: Node) -> Path:
    """Return a cached repository with the packages that the upgrade of a node needs."""
    names = re.findall(r"(?m)^Package: (.*)", node.read("/var/lib/dpkg/status"))
    key = hashlib.sha256(" ".join(sorted(names)).encode()).hexdigest()[:16]
    if not (directory := images.CACHE / f"upgrade-to-trixie-{key}").exists():
        options = {
            "Dir::State::status": node.file("/var/lib/dpkg/status"),
            "Dir::State::extended_states": node.file("/var/lib/apt/extended_states"),
            "APT::Install-Recommends": "false",
        }
        with tempfile.TemporaryDirectory(dir=images.CACHE) as scratch:
            images.private_apt(Path(scratch), "trixie", "full-upgrade", "-dy", options=options)
            archives = Path(scratch, "archives")
            for package in archives.glob("*.deb"):
                _decompress(package)
            index = run("env", "-C", str(archives), "dpkg-scanpackages", "--hash=sha256", ".")
            (archives / "Packages").write_text(index)
            archives.rename(directory)
    return directory


def _decompress(package: Path) -> None:
    """Otherwise xz would take much of each node's upgrade."""
    with tempfile.TemporaryDirectory() as scratch:
        script = (
            'ar x "$0"; find -name "*.xz" -exec xz -d {} +; '
            'rm "$0"; ar rc "$0" debian-binary control.tar* data.tar*'
        )
        run("env", "-C", scratch, "sh", "-ec", script, str(package))


def unpacked(*packages: str) -> Path:
    """Return a cached directory with packages of Debian 13 and all that they need.

    Raises LabError.
    """
    directory = Path("/opt/hamgr-test", f"trixie-{packages[0]}")
    if not directory.exists():
        options = {"Dir::State::status": "/dev/null", "APT::Install-Recommends": "false"}
        with tempfile.TemporaryDirectory() as scratch:
            apt = ("install", "-dy", *packages)
            images.private_apt(Path(scratch), "trixie", *apt, options=options)
            for package in Path(scratch).glob("archives/*.deb"):
                run("dpkg-deb", "--extract", str(package), f"{scratch}/root")
            run("install", "-d", str(directory.parent))
            shutil.move(f"{scratch}/root", directory)
    return directory


def launcher(directory: Path, program: str) -> str:
    """Return a script that runs a program of `unpacked` with the libraries of its release."""
    [loader] = directory.glob("usr/lib/*-linux-gnu/ld-linux-*")
    options = f'--library-path {loader.parent} --argv0 "$0"'
    return f'#!/bin/sh\nexec {loader} {options} {directory}{program} "$@"\n'
