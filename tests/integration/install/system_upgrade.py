"""Offers the packages of Debian 13 to an installed node with Debian 12."""

import shutil
import tempfile
from pathlib import Path

from tests.integration.install import images
from tests.integration.install.nodes import REPOSITORY, Node
from tests.lab.netns import run


def offer_debian_13(node: Node) -> None:
    """Give a node a source with the packages that its upgrade needs. Raises LabError."""
    directory = node.site.repository / "trixie"
    if not directory.exists():  # The nodes of a site have the same packages.
        options = {
            "Dir::State::status": node.file("/var/lib/dpkg/status"),
            "Dir::State::extended_states": node.file("/var/lib/apt/extended_states"),
            "APT::Install-Recommends": "false",
        }
        with tempfile.TemporaryDirectory() as scratch:
            images.private_apt(Path(scratch), "trixie", "full-upgrade", "-dy", options=options)
            shutil.move(f"{scratch}/archives", directory)
        index = run("env", "-C", str(directory), "dpkg-scanpackages", "--hash=sha256", ".")
        (directory / "Packages").write_text(index)
    source = f"deb [trusted=yes] file:{REPOSITORY}/trixie ./\n"
    node.write("/etc/apt/sources.list.d/trixie.list", source)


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
