"""Decides which Python libraries the Debian package bundles, and downloads them."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

FROM_DEBIAN = {
    "psycopg": ("python3-psycopg", "3.1.7"),
    "scapy": ("python3-scapy", "2.5.0"),
    "systemd-python": ("python3-systemd", "235"),
}
"""The package and its version in the oldest supported release, Debian 12.

These libraries link to system libraries that need Debian's security updates, or are under the GPL.
All others are bundled in the versions that constraints.txt pins and the tests use. They include
cryptography with its own OpenSSL, because Debian 12's version is too old; the manual says so.
"""
_DEVELOPMENT_EXTRAS = ("dev", "test")
_LICENCE_NAMES = ("LICEN", "COPYING", "NOTICE")
_API_MODELS = {
    "boto3/data": (),
    "botocore/data": ("elbv2", "signin", "sso", "sso-oidc", "sts"),
    "googleapiclient/discovery_cache/documents": ("compute.v1.json",),
}
"""The descriptions of cloud APIs that hamgr and the SDKs' logins need. The others take 120 MB."""
_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "hamgr"


def split(project: dict[str, Any]) -> tuple[list[str], list[str]]:
    """Return the Debian dependencies and the pip requirements for pyproject.toml's [project].

    Raises ValueError if a requirement excludes the version of a library in FROM_DEBIAN.
    """
    lines = list(project["dependencies"])
    for extra, more in project["optional-dependencies"].items():
        if extra not in _DEVELOPMENT_EXTRAS:
            lines += more
    depends, bundled = set(), set()
    for requirement in map(Requirement, lines):
        name = canonicalize_name(requirement.name)
        if name in FROM_DEBIAN:
            package, version = FROM_DEBIAN[name]
            if version not in requirement.specifier:
                raise ValueError(
                    f"pyproject.toml requires {requirement}, but Debian's {package} is {version} "
                    "and this library must not be bundled; lower the requirement"
                )
            depends.add(f"{package} (>= {version})")
        elif name != project["name"]:
            bundled.add(str(requirement))
    return sorted(depends), sorted(bundled)


def download(requirements: list[str], constraints: Path) -> Path:
    """Return a cached directory with the byte-compiled libraries.

    Raises CalledProcessError, or ValueError if one of them requires a library in FROM_DEBIAN.
    """
    inputs = [*requirements, constraints.read_text(), sysconfig.get_config_var("SOABI")]
    digest = hashlib.sha256("\n".join([*inputs, Path(__file__).read_text()]).encode()).hexdigest()
    cached = _CACHE / f"libraries-{digest[:16]}"
    _CACHE.mkdir(parents=True, exist_ok=True)
    with cached.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if cached.exists():
            return cached
        with tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
            target = Path(scratch, "libraries")
            pip = [
                sys.executable,
                "-m",
                "pip",
                "install",
                "--quiet",
                "--no-compile",
                "--use-pep517",
            ]
            options = ["--root-user-action=ignore", "--no-warn-conflicts", f"--target={target}"]
            subprocess.run([*pip, *options, "-c", constraints, *requirements], check=True)
            _refuse_debian_libraries(target)
            _trim(target)
            byte_compile(target)
            target.rename(cached)
    return cached


def _refuse_debian_libraries(target: Path) -> None:
    for library in distributions(path=[str(target)]):
        if canonicalize_name(library.name) in FROM_DEBIAN:
            raise ValueError(
                f"a bundled library requires {library.name}, which would hide Debian's version; "
                "remove that library, or take it from Debian too"
            )


def _trim(target: Path) -> None:
    """Remove programs, tests, unused API descriptions and debugging symbols."""
    for unused in ("bin", "kazoo/tests", "kazoo/testing"):
        shutil.rmtree(target / unused, ignore_errors=True)
    for directory, needed in _API_MODELS.items():
        for path in (target / directory).iterdir():
            if path.name not in needed and path.is_dir():
                shutil.rmtree(path)
            elif path.name not in needed and directory != "botocore/data":
                path.unlink()
    # PyYAML works without its copy of libyaml, which Debian's security updates would not cover.
    for extension in target.glob("yaml/_yaml.*.so"):
        extension.unlink()
    for path in target.rglob("*"):
        if path.is_file():
            path.chmod(0o644)
    subprocess.run(["strip", "--strip-unneeded", *target.rglob("*.so")], check=True)


def byte_compile(directory: Path) -> None:
    """Compile all modules. The files are validated by hash, because packaging changes times."""
    options = ["-q", "--invalidation-mode=checked-hash", "-s", str(directory)]
    subprocess.run([sys.executable, "-m", "compileall", *options, directory], check=True)


def licences(directory: Path) -> Iterator[str]:
    """Yield a section of the copyright file for each library. Raises LookupError."""
    for library in sorted(distributions(path=[str(directory)]), key=lambda d: d.name.lower()):
        yield f"{'=' * 79}\n{library.name} {library.version}\n\n{_licence(library)}\n"


def _licence(library: Distribution) -> str:
    files = [Path(file.locate()) for file in library.files or ()]
    texts = [
        _abridge(file.read_text())
        for file in files
        if file.name.upper().startswith(_LICENCE_NAMES) and file.is_file()
    ]
    metadata = library.metadata
    declared = metadata.get("License-Expression") or metadata.get("License") or ""
    if not texts and not declared:
        raise LookupError(f"{library.name} declares no licence, so it cannot be bundled")
    summary = {
        "Author": metadata.get("Author") or metadata.get("Author-email"),
        "License": declared.partition("\n")[0],
    }
    heading = "\n".join(f"{key}: {value}" for key, value in summary.items() if value)
    return "\n\n".join(filter(None, [heading, *texts]))


def _abridge(text: str) -> str:
    """Refer to the common licences instead of repeating them (Debian Policy, 12.5)."""
    for heading, name in (
        ("TERMS AND CONDITIONS FOR USE, REPRODUCTION, AND DISTRIBUTION", "Apache-2.0"),
        ("Version 2, June 1991", "GPL-2"),
    ):
        if heading in text:
            return f"{name}: see /usr/share/common-licenses/{name}."
    return text.strip()
