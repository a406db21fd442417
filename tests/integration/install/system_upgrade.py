"""Upgrades an installed node from Debian 12 to 13."""

import shutil
import tempfile
from pathlib import Path

from tests.integration.install import images
from tests.integration.install.nodes import REPOSITORY, Node
from tests.lab.netns import run

_UPGRADE_S = 1800
_APT = "apt-get -y -o Dpkg::Options::=--force-confold -o Dpkg::Options::=--force-unsafe-io"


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
        index = run("env", "-C", str(directory), "dpkg-scanpackages", ".")
        (directory / "Packages").write_text(index)
    source = f"deb [trusted=yes] file:{REPOSITORY}/trixie ./\n"
    node.write("/etc/apt/sources.list.d/trixie.list", source)


def upgrade_debian(node: Node) -> None:
    """Run `apt-get full-upgrade` to Debian 13, without a reboot. Raises LabError."""
    offer_debian_13(node)
    node.run(f"apt-get update -qq; {_APT} --no-install-recommends full-upgrade", _UPGRADE_S)
