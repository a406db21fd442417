"""Check the files in vagrant/ without starting machines. `make test-vagrant` starts them."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

VAGRANT = Path(__file__).resolve().parents[3] / "vagrant"

pytestmark = pytest.mark.affected


def test_provision_script_has_valid_syntax() -> None:
    subprocess.run(["bash", "-n", VAGRANT / "provision.sh"], check=True)


def test_vagrant_validates_the_vagrantfile(tmp_path: Path) -> None:
    shutil.copytree(VAGRANT, tmp_path / "vagrant", ignore=shutil.ignore_patterns(".vagrant"))
    environment = {
        **os.environ,
        "VAGRANT_HOME": str(tmp_path / "home"),
        "VAGRANT_CHECKPOINT_DISABLE": "1",
    }
    # Test machines may have no provider installed.
    result = subprocess.run(
        ["vagrant", "validate", "--ignore-provider"],
        cwd=tmp_path / "vagrant",
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
