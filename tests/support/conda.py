"""Installs the servers that Debian lacks from conda-forge."""

import os
import shutil
import subprocess
from pathlib import Path


def install(prefix: Path, requirement: str) -> None:
    """Create an environment with a package, as in "consul=1.7". Raises CalledProcessError."""
    assert shutil.which("micromamba"), f"install micromamba, or {requirement} in {prefix}"
    network = f"/proc/{os.getppid()}/ns/net"
    # A fixture may have moved this thread into a namespace without a route to the packages.
    is_isolated = os.geteuid() == 0 and not os.path.samefile(network, "/proc/thread-self/ns/net")
    enter = ("nsenter", f"--net={network}") if is_isolated else ()
    create = ("create", "-qy", "-c", "conda-forge", "-p", str(prefix))
    subprocess.run([*enter, "micromamba", *create, requirement], check=True)


def python(version: str) -> Path:
    """Return the prefix of a Python such as "3.13", and install it if necessary."""
    prefix = Path(f"/opt/hamgr-test/python-{version}")
    if not prefix.exists():
        install(prefix, f"python={version}")
    return prefix
