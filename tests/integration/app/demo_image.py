"""Builds the Debian system of the demo's nodes, before hamgr's package and libraries exist."""

import importlib
import re
import sys
import tomllib

from tests.integration.install import images

PACKAGES = ("postgresql", "pgbouncer", "haproxy", "nginx-light", "glusterfs-client", "e2fsprogs")


def dependencies() -> set[str]:
    """Return what `images.dependencies` will find in the package."""
    sys.path.insert(0, str(images.ROOT / "packaging"))
    project = tomllib.loads((images.ROOT / "pyproject.toml").read_text())["project"]
    libraries, _ = importlib.import_module("libraries").split(project)
    (field,) = re.findall(
        r"\nDepends: (.*)", (images.ROOT / "packaging/debian/control").read_text()
    )
    entries = (*field.replace("${python_depends}", "python3").split(", "), *libraries)
    return {entry.split()[0] for entry in entries}


if __name__ == "__main__":
    images.root_file_system(dependencies(), PACKAGES)
