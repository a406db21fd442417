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
