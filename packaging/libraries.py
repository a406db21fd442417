"""Decides which Python libraries the Debian package bundles, and downloads them.

All versions of Python share one directory. The file name of a compiled module contains its version
of Python (PEP 3149), so the modules for each version lie side by side.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

PYTHONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
"""Those of Debian 12, Ubuntu 24.04, Debian 13 and Ubuntu 26.04, and the latest release."""
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
"""The name of each Debian architecture in wheels and binutils."""
GLIBC_MINOR = 36
"""Debian 12 has glibc 2.36, the oldest of the supported systems."""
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
_UNUSED = ("faker", "polyfactory")
"""Litestar requires these 25 MB only to invent examples for an API's description."""
_UNCOMPILED = ("pyyaml",)
"""PyYAML works without its copy of libyaml, which Debian's security updates would not cover."""
_PIP = (sys.executable, "-m", "pip", "--quiet")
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
    """Return a cached directory with the libraries, without their compiled modules.

    They are byte-compiled for this Python. Raises CalledProcessError, or ValueError if they require
    a library in FROM_DEBIAN, or another library with another version of Python.
    """

    def build(target: Path) -> None:
        options = ["--no-compile", "--use-pep517", "--root-user-action=ignore"]
        options += ["--no-warn-conflicts", f"--target={target}", f"--constraint={constraints}"]
        subprocess.run([*_PIP, "install", *options, *requirements], check=True)
        _refuse_debian_libraries(target)
        _refuse_missing_libraries(target)
        _trim(target)
        byte_compile(target)

    inputs = [*requirements, constraints.read_text(), sys.implementation.cache_tag]
    return _cached("libraries", inputs, build)


def compiled_modules(bundled: Path, architecture: str) -> Path:
    """Return a cached directory with what the result of `download` lacks for each of PYTHONS.

    Raises CalledProcessError, as when a library has no wheel for one of them.
    """
    machine, for_each, for_all = MACHINES[architecture], [], []
    for library in _libraries(bundled):
        tags = library.read_text("WHEEL") or ""
        if "linux" in tags and canonicalize_name(library.name) not in _UNCOMPILED:
            # A module for the stable ABI also works with all later versions of Python (PEP 384).
            pins = for_all if "-abi3-" in tags else for_each
            pins.append(f"{library.name}=={library.version}")

    def build(target: Path) -> None:
        wanted = [[*for_each, *for_all], *[for_each] * len(PYTHONS[1:])]
        fetch = partial(_download_wheels, target.parent, machine)
        with ThreadPoolExecutor() as pool:
            wheels = [wheel for each in pool.map(fetch, PYTHONS, wanted) for wheel in each]
        for wheel in wheels:
            with zipfile.ZipFile(wheel) as archive:
                names = [name for name in archive.namelist() if ".so" in Path(name).suffixes]
                archive.extractall(target, [n for n in names if not (target / n).exists()])
        strip = f"{machine}-linux-gnu-strip"
        subprocess.run([strip, "--strip-unneeded", *target.rglob("*.so")], check=True)

    return _cached(f"modules-{architecture}", [*for_each, *for_all], build)


def _download_wheels(scratch: Path, machine: str, python: str, pins: list[str]) -> list[Path]:
    platforms = [f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, 4, -1)] + ["manylinux2014"]
    options = [f"--python-version={python}", *(f"--platform={p}_{machine}" for p in platforms)]
    options += ["--no-deps", "--only-binary=:all:", f"--dest={scratch / python}"]
    subprocess.run([*_PIP, "download", *options, *pins], check=True)
    return sorted((scratch / python).iterdir())


def _cached(name: str, inputs: list[str], build: Callable[[Path], None]) -> Path:
    digest = hashlib.sha256("\n".join([*inputs, Path(__file__).read_text()]).encode()).hexdigest()
    cached = _CACHE / f"{name}-{digest[:16]}"
    _CACHE.mkdir(parents=True, exist_ok=True)
    with cached.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not cached.exists():
            with tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
                build(Path(scratch, name))
                Path(scratch, name).rename(cached)
    return cached


def _libraries(directory: Path) -> list[Distribution]:
    return sorted(distributions(path=[str(directory)]), key=lambda each: each.name.lower())


def _refuse_missing_libraries(target: Path) -> None:
    """pip has chosen the libraries for this machine and this Python alone."""
    present = {canonicalize_name(library.name) for library in _libraries(target)}
    systems = [
        {"python_version": p, "python_full_version": f"{p}.2", "platform_machine": m, "extra": ""}
        for p in PYTHONS
        for m in MACHINES.values()
    ]
    for library in _libraries(target):
        for needed in map(Requirement, library.requires or ()):
            is_missing = canonicalize_name(needed.name) not in present
            if is_missing and needed.marker and any(map(needed.marker.evaluate, systems)):
                raise ValueError(
                    f"{library.name} requires {needed}, which this Python does not need; "
                    f"add {needed.name} to pyproject.toml and constraints.txt"
                )


def _refuse_debian_libraries(target: Path) -> None:
    for library in _libraries(target):
        if canonicalize_name(library.name) in FROM_DEBIAN:
            raise ValueError(
                f"a bundled library requires {library.name}, which would hide Debian's version; "
                "remove that library, or take it from Debian too"
            )


def _trim(target: Path) -> None:
    """Remove programs, tests, compiled modules, and unused libraries and API descriptions."""
    for name in _UNUSED:
        for directory in (target / name, *target.glob(f"{name}-*.dist-info")):
            shutil.rmtree(directory)
    for unused in ("bin", "kazoo/tests", "kazoo/testing"):
        shutil.rmtree(target / unused, ignore_errors=True)
    for directory, needed in _API_MODELS.items():
        for path in (target / directory).iterdir():
            if path.name not in needed and path.is_dir():
                shutil.rmtree(path)
            elif path.name not in needed and directory != "botocore/data":
                path.unlink()
    for path in list(target.rglob("*")):
        if path.is_file() and ".so" in path.suffixes:
            path.unlink()
        elif path.is_file():
            path.chmod(0o644)


def byte_compile(directory: Path) -> None:
    """Compile all modules. The files are validated by hash, because packaging changes times."""
    options = ["-q", "--invalidation-mode=checked-hash", "-s", str(directory)]
    subprocess.run([sys.executable, "-m", "compileall", *options, directory], check=True)


def licences(directory: Path) -> Iterator[str]:
    """Yield a section of the copyright file for each library. Raises LookupError."""
    for library in _libraries(directory):
        yield f"{'=' * 79}\n{library.name} {library.version}\n\n{_licence(library)}\n"


def inventory(directory: Path) -> list[tuple[str, str, str]]:
    """Return the name, the version and the declared licence of each library."""
    return [(each.name, each.version, _declared_licence(each)) for each in _libraries(directory)]


def _declared_licence(library: Distribution) -> str:
    metadata = library.metadata
    classifiers = metadata.get_all("Classifier", ())
    classified = [each.split(" :: ")[-1] for each in classifiers if each.startswith("License ::")]
    # The field License can hold a whole text.
    field = metadata.get("License", "").strip()
    name = "" if "\n" in field and classified else field.partition("\n")[0]
    return metadata.get("License-Expression") or name or ", ".join(classified)


def _licence(library: Distribution) -> str:
    files = [Path(file.locate()) for file in library.files or ()]
    texts = [
        _abridge(file.read_text())
        for file in files
        if file.name.upper().startswith(_LICENCE_NAMES) and file.is_file()
    ]
    metadata = library.metadata
    declared = _declared_licence(library)
    if not texts and not declared:
        raise LookupError(f"{library.name} declares no licence, so it cannot be bundled")
    summary = {
        "Author": metadata.get("Author") or metadata.get("Author-email"),
        "License": declared,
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
