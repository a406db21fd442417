"""Runs the shipped playbooks with Debian's Ansible over SSH, and the inventory of the guide."""

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from textwrap import dedent

from tests.integration.install.images import ROOT
from tests.integration.install.nodes import Site

SOURCE = ROOT / "packaging/ansible"
ENVIRONMENT = {"PATH": os.defpath + ":/usr/sbin", "LC_ALL": "C.UTF-8"}
SSH = "-o ControlMaster=auto -o ControlPersist=15 -o UserKnownHostsFile=/dev/null"


def execute(
    argv: Sequence[str], directory: Path, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a program with `directory` as its home. The result has all output in `stdout`."""
    result = subprocess.run(
        argv,
        cwd=directory,
        env={**ENVIRONMENT, "HOME": str(directory), **variables},
        input="",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    print(result.stdout)  # noqa: T201 - pytest shows this only for a failed test
    return result


class Playbooks:
    """An administrator's copy of the playbooks, with the configuration in `file`."""

    def __init__(self, site: Site, directory: Path, configuration: str) -> None:
        self._site, self._directory, self.file = site, directory, directory / "hamgr.toml"
        shutil.copytree(SOURCE, directory, dirs_exist_ok=True)
        self.file.write_text(configuration)
        guide = (ROOT / "docs/how-to/ansible.md").read_text()
        (directory / "inventory.yml").write_text(dedent(guide.split("```yaml")[1].split("```")[0]))
        shutil.copy(site.nodes[0].file(".ssh/id_ed25519"), directory / "key")

    def play(self, *arguments: str, succeeds: bool = True) -> str:
        """Run ansible-playbook, and return its output."""
        result = execute(
            self._site.client_command("ansible-playbook", "-i", "inventory.yml", *arguments),
            self._directory,
            ANSIBLE_PRIVATE_KEY_FILE=str(self._directory / "key"),
            ANSIBLE_HOST_KEY_CHECKING="false",
            ANSIBLE_PIPELINING="true",
            ANSIBLE_SSH_ARGS=SSH,
        )
        assert (result.returncode == 0) is succeeds
        return result.stdout

    def changes(self, *arguments: str) -> int:
        """Run site.yml, and return the number of changes on all nodes."""
        counts = re.findall(r" changed=(\d+) ", self.play("site.yml", *arguments))
        assert len(counts) == len(self._site.nodes)
        return sum(map(int, counts))
