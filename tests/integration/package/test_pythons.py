"""The modules load with the later versions of Python, and on arm64. The nodes cover Python 3.11."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.install import images
from tests.lab.netns import run
from tests.support import conda

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

CHECK_IMPORTS = str(images.ROOT / "packaging/check_imports.py")
CHECK_SAMPLE = ("-m", "hamgr", "config", "check", "--no-files", f"{images.ROOT}/etc/hamgr.toml")
LATEST = "3.15"
CONSTRAINTS = f"--constraint={images.ROOT}/constraints.txt"
PINNED = (CONSTRAINTS, "psycopg", "scapy", "systemd-python")
SYSTEM_LIBRARIES = {
    "3.12": ("psycopg==3.1.17", "scapy==2.5.0", "systemd-python==235"),  # As in Ubuntu 24.04.
    "3.13": PINNED,
    "3.14": PINNED,
    LATEST: PINNED,
}
"""The libraries that the package takes from the distribution."""


def unpack(package: Path, root: Path) -> Path:
    """Return the package's virtual environment."""
    run("dpkg-deb", "--extract", str(package), str(root))
    return root / "usr/lib/hamgr/dist"


@pytest.mark.parametrize(
    "version", ["3.12", "3.13", "3.14", pytest.param(LATEST, marks=pytest.mark.affected)]
)
def test_all_modules_load(version, tmp_path):
    prefix = conda.python(version)
    run(f"{prefix}/bin/python3", "-Im", "pip", "install", *SYSTEM_LIBRARIES[version])
    environment = unpack(images.build_package(), tmp_path)
    settings, python = environment / "pyvenv.cfg", environment / "bin/python3"
    settings.write_text(settings.read_text().replace("/usr/bin", f"{prefix}/bin"))
    python.symlink_to(prefix / "bin/python3")
    run(str(python), "-I", CHECK_IMPORTS)
    run(str(python), "-I", *CHECK_SAMPLE)


@pytest.mark.timeout(1800)
def test_unit_tests_pass_with_the_latest_python(tmp_path):
    """Unlike Debian's Python, conda-forge's also lacks some functions of `os`."""
    python = f"{tmp_path}/bin/python3"
    run(f"{conda.python(LATEST)}/bin/python3", "-m", "venv", str(tmp_path))
    install = ("install", "--no-compile", CONSTRAINTS, f"--editable={images.ROOT}[test]")
    subprocess.run([python, "-m", "pip", "--quiet", *install], check=True)
    options = ("-q", "-n2", "--place=quick", "tests/unit")
    subprocess.run([python, "-m", "pytest", *options], cwd=images.ROOT, check=True)


def test_package_for_arm64_runs_under_emulation(tmp_path):
    build = (f"{images.ROOT}/packaging/build_deb.py", f"--output={images.ROOT}/build/arm64")
    package = run(sys.executable, *build, "--architecture=arm64").splitlines()[-1]
    options = {
        "APT::Architecture": "arm64",
        "APT::Architectures": "arm64",
        "APT::Install-Recommends": "false",
        "Dir::State::status": "/dev/null",
    }
    needed = ("python3", "libstdc++6")  # On a node, Java depends on the second.
    images.private_apt(tmp_path, images.RELEASE, "install", "-dy", *needed, options=options)
    root = tmp_path / "root"
    for each in tmp_path.glob("archives/*.deb"):
        run("dpkg-deb", "--extract", str(each), str(root))
    if not (root / "lib").exists():  # Debian 13 has the dynamic linker only below /usr.
        (root / "lib").symlink_to("usr/lib")
    environment = unpack(Path(package), tmp_path / "package")
    settings, python = environment / "pyvenv.cfg", environment / "bin/python3"
    settings.write_text(settings.read_text().replace("/usr/bin", f"{root}/usr/bin"))
    python.symlink_to(root / "usr/bin/python3")
    emulated = ("qemu-aarch64", "-L", str(root), str(python), "-I")
    run(*emulated, CHECK_IMPORTS, "--compiled")
    run(*emulated, *CHECK_SAMPLE)
