"""Check the files in vagrant/ without starting the virtual machines."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from hamgr.config.load import load

VAGRANT = Path(__file__).resolve().parents[3] / "vagrant"
INSTALL_GUIDE = VAGRANT.parent / "docs/how-to/install.md"

pytestmark = pytest.mark.sample


def test_machines_match_the_configured_nodes() -> None:
    config = load(VAGRANT / "hamgr.toml")
    machines = dict(
        re.findall(r'^ +"(n\d)" => \[(.*)\],$', (VAGRANT / "Vagrantfile").read_text(), re.MULTILINE)
    )
    assert {name: re.findall(r'"([\d.]+)"', addresses) for name, addresses in machines.items()} == {
        name: [str(address) for address in node.addresses] for name, node in config.node.items()
    }


def test_provision_script_has_valid_syntax() -> None:
    subprocess.run(["bash", "-n", VAGRANT / "provision.sh"], check=True)


def test_install_guide_matches_the_provision_script() -> None:
    script = (VAGRANT / "provision.sh").read_text().replace('"', "")
    for name, value in re.findall(r"^([A-Z]+)=(/\S+)$", script, re.MULTILINE):
        script = script.replace(f"${name}", value)
    first, second, *_ = re.findall(
        r"^```sh\n(.*?)^```", INSTALL_GUIDE.read_text(), re.MULTILINE | re.DOTALL
    )
    commands = [*first.splitlines(), second.splitlines()[0]]
    assert len(commands) > 9
    assert [command for command in commands if command not in script] == []


def test_vagrant_validates_the_vagrantfile(tmp_path: Path) -> None:
    shutil.copytree(VAGRANT, tmp_path / "vagrant", ignore=shutil.ignore_patterns(".vagrant"))
    environment = {
        **os.environ,
        "VAGRANT_HOME": str(tmp_path / "home"),
        "VAGRANT_CHECKPOINT_DISABLE": "1",
    }
    # Test machines have no provider installed, so the provider settings are not validated.
    result = subprocess.run(
        ["vagrant", "validate", "--ignore-provider"],
        cwd=tmp_path / "vagrant",
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "validated successfully" in result.stdout
