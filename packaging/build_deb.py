"""Build the Debian package. Run `make deb`, or: .venv/bin/python packaging/build_deb.py

The package contains a virtual environment for the system's Python, in any of the versions in
libraries.PYTHONS. Its programs have the same places as in an installation with pip, so the units in
systemd/ need only a different prefix.
"""

import email.utils
import fcntl
import gzip
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path
from string import Template
from typing import Any

import click
import libraries
import manpages
from click.shell_completion import get_completion_class

ROOT = Path(__file__).resolve().parents[1]
DEBIAN = ROOT / "packaging/debian"
MAINTAINER = "The hamgr maintainers <maintainers@hamgr.example>"
PIP_PREFIX = "/opt/hamgr"
PREFIX = "/usr/lib/hamgr/current"
"""A link that postinst points to a copy of DIST."""
DIST = "usr/lib/hamgr/dist"
MODULES = f"{DIST}/modules"
DOC = "usr/share/doc/hamgr"
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/hamgr",
    "zsh": "usr/share/zsh/vendor-completions/_hamgr",
    "fish": "usr/share/fish/vendor_completions.d/hamgr.fish",
}
SYSTEM_FILES = {
    "hamgr.sysctl.conf": "usr/lib/sysctl.d/60-hamgr.conf",
    "hamgr.sysusers.conf": "usr/lib/sysusers.d/hamgr.conf",
}
"""Where files of systemd/ belong. The others are units, or examples for the administrator."""
SOURCES = ("hamgr", "packaging", "systemd", "etc", "docs", "*.md", "*.toml", "constraints.txt")
_PROGRAM = """#!/usr/bin/python3
from hamgr.cli.main import main

main(prog_name="hamgr")
"""


class Tree:
    """The files of the package while it is being built."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def write(self, name: str, content: str | bytes, mode: int = 0o644) -> None:
        """Create a file and its directories. A name that ends in .gz is compressed."""
        data = content.encode() if isinstance(content, str) else content
        path = self._prepare(name)
        path.write_bytes(gzip.compress(data, mtime=0) if name.endswith(".gz") else data)
        path.chmod(mode)

    def link(self, name: str, target: str) -> None:
        """Create a symbolic link and its directories."""
        self._prepare(name).symlink_to(target)

    def copy(self, name: str, source: Path, pattern: str = "*") -> None:
        """Copy the matching files below `source`, with modes that do not depend on the checkout."""
        for file in source.rglob(pattern):
            if file.is_file() and "__pycache__" not in file.parts:
                mode = 0o755 if file.stat().st_mode & 0o100 else 0o644
                self.write(f"{name}/{file.relative_to(source)}", file.read_bytes(), mode)

    def share(self, name: str, cache: Path) -> None:
        """Add the files below `cache`, as hard links if possible. They must not be changed."""
        shutil.copytree(cache, self.root / name, copy_function=_link_or_copy, dirs_exist_ok=True)

    def files(self) -> list[Path]:
        """Return all regular files."""
        return sorted(p for p in self.root.rglob("*") if p.is_file() and not p.is_symlink())

    def _prepare(self, name: str) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        return path


def _link_or_copy(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copy(source, target)


def add_program(tree: Tree, bundled: Path, architecture: str) -> None:
    """Add the virtual environment with hamgr and the bundled libraries."""
    tree.copy(f"{MODULES}/hamgr", ROOT / "hamgr")
    libraries.byte_compile(tree.root / MODULES)
    tree.share(MODULES, bundled)
    tree.share(MODULES, libraries.compiled_modules(bundled, architecture))
    # postinst byte-compiles the modules on a system with another Python.
    tree.write(f"{DIST}/compiled-{sys.implementation.cache_tag}", "")
    for python in libraries.PYTHONS:
        tree.write(f"{DIST}/lib/python{python}/site-packages/hamgr.pth", "../../../modules\n")
    tree.write(f"{DIST}/pyvenv.cfg", "home = /usr/bin\ninclude-system-site-packages = true\n")
    tree.write(f"{DIST}/bin/hamgr", _PROGRAM, 0o755)
    tree.write(f"{DIST}/libexec/hamgr/deadman.py", (ROOT / "hamgr/deadman.py").read_text(), 0o755)
    tree.link("usr/bin/hamgr", "../lib/hamgr/current/bin/hamgr")


def add_system_files(tree: Tree) -> None:
    """Add the units and the settings for other programs."""
    for file in (ROOT / "systemd").iterdir():
        if file.suffix in (".service", ".socket", ".timer", ".path"):
            name = f"lib/systemd/system/{file.name}"
        else:
            name = SYSTEM_FILES.get(file.name, f"usr/share/hamgr/{file.name}")
        tree.write(name, file.read_text().replace(PIP_PREFIX, PREFIX))
    tree.write("etc/needrestart/conf.d/hamgr.conf", (DEBIAN / "needrestart.conf").read_text())
    tree.write("usr/share/lintian/overrides/hamgr", (DEBIAN / "lintian-overrides").read_text())
    tree.copy("usr/share/hamgr/monitoring", ROOT / "etc/monitoring")
    tree.copy("usr/share/hamgr/ansible", ROOT / "packaging/ansible", "*.yml")
    (tree.root / "etc/hamgr").mkdir()


def add_command_help(tree: Tree, version: str, timestamp: int) -> None:
    """Add the manual pages and the shell completion scripts."""
    sys.path.insert(0, str(ROOT))
    from hamgr.cli.main import main as program

    date = time.strftime("%Y-%m-%d", time.gmtime(timestamp))
    for name, text in manpages.pages(program, version, date).items():
        tree.write(f"usr/share/man/man{manpages.SECTION}/{name}.gz", text)
    for shell, name in COMPLETIONS.items():
        completion = get_completion_class(shell)
        assert completion is not None, f"click cannot complete for {shell}"
        tree.write(name, completion(program, {}, "hamgr", "_HAMGR_COMPLETE").source())


def add_documentation(tree: Tree, bundled: Path, version: str, timestamp: int) -> None:
    """Add the manual, the samples, the change log and the licences."""
    tree.copy(f"{DOC}/manual", ROOT / "docs", "*.md")
    tree.write(f"{DOC}/examples/hamgr.toml", (ROOT / "etc/hamgr.toml").read_text())
    tree.copy(f"{DOC}/examples", ROOT / "etc/examples")
    tree.copy(f"{DOC}/examples/hooks", ROOT / "etc/hooks")
    tree.write(f"{DOC}/README.md", (ROOT / "README.md").read_text())
    tree.write(f"{DOC}/NEWS.gz", (ROOT / "CHANGELOG.md").read_text())
    tree.write(
        f"{DOC}/changelog.gz",
        f"hamgr ({version}) stable; urgency=medium\n\n  * See NEWS.gz for the changes.\n\n"
        f" -- {MAINTAINER}  {email.utils.formatdate(timestamp).replace('-0000', '+0000')}\n",
    )
    notice = (
        f"Copyright {time.gmtime(timestamp).tm_year} The hamgr maintainers\n\n"
        "hamgr is licensed under the Apache License 2.0: /usr/share/common-licenses/Apache-2.0.\n"
        f"/{DIST} also contains the following libraries. Their .dist-info\n"
        "directories hold the original licence files.\n"
    )
    tree.write(f"{DOC}/copyright", "\n".join([notice, *libraries.licences(bundled)]))


def add_control(tree: Tree, version: str, architecture: str, depends: list[str]) -> None:
    """Add the package's metadata and maintainer scripts. Call this last."""
    files = {str(path.relative_to(tree.root)): path.read_bytes() for path in tree.files()}
    oldest, unsupported = libraries.PYTHONS[0], f"3.{int(libraries.PYTHONS[-1][2:]) + 1}"
    control = Template((DEBIAN / "control").read_text()).substitute(
        version=version,
        architecture=architecture,
        maintainer=MAINTAINER,
        size=sum(len(data) // 1024 + 1 for data in files.values()),
        python_depends=", ".join(
            [f"python3 (>= {oldest})", f"python3 (<< {unsupported})", *depends]
        ),
        glibc=f"2.{libraries.GLIBC_MINOR}",
    )
    tree.write("DEBIAN/control", control)
    tree.write("DEBIAN/conffiles", "".join(f"/{n}\n" for n in files if n.startswith("etc/")))
    sums = (f"{hashlib.md5(data).hexdigest()}  {name}\n" for name, data in files.items())
    tree.write("DEBIAN/md5sums", "".join(sums))
    tree.write("DEBIAN/triggers", (DEBIAN / "triggers").read_text())
    for script in ("preinst", "postinst", "prerm", "postrm"):
        tree.write(f"DEBIAN/{script}", (DEBIAN / script).read_text(), 0o755)


def is_current(package: Path) -> bool:
    """Whether `package` is newer than all sources. A deletion changes the directory's time."""
    tops = [top for pattern in SOURCES for top in ROOT.glob(pattern)]
    paths = (p for top in tops for p in (top, *top.rglob("*")) if "__pycache__" not in p.parts)
    return package.exists() and all(p.stat().st_mtime < package.stat().st_mtime for p in paths)


def project() -> dict[str, Any]:
    """Return the table [project] of pyproject.toml."""
    return tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def bundled_libraries() -> Path:
    """Return the result of `libraries.download` for this checkout."""
    return libraries.download(libraries.split(project())[1], ROOT / "constraints.txt")


def build(output: Path, architecture: str, suffix: str = "") -> Path:
    """Build the package in `output` unless it is up to date, and return its path."""
    version = project()["version"] + suffix
    package = output / f"hamgr_{version}_{architecture}.deb"
    if is_current(package):
        return package
    os.umask(0o022)
    timestamp = int(os.environ.get("SOURCE_DATE_EPOCH") or time.time())
    bundled = bundled_libraries()
    output.mkdir(parents=True, exist_ok=True)
    with (
        bundled.with_suffix(".linked").open("w") as lock,
        tempfile.TemporaryDirectory(dir=output) as scratch,
    ):
        # Another build's hard links would change the cached files while tar reads them.
        fcntl.flock(lock, fcntl.LOCK_EX)
        tree, unfinished = Tree(Path(scratch, "tree")), Path(scratch, package.name)
        add_program(tree, bundled, architecture)
        add_system_files(tree)
        add_command_help(tree, version, timestamp)
        add_documentation(tree, bundled, version, timestamp)
        add_control(tree, version, architecture, libraries.split(project())[0])
        # zstd would be faster, but Debian 12's lintian rejects it.
        pack = ["dpkg-deb", "--root-owner-group", "-Zgzip", "-z3", "--build"]
        subprocess.run([*pack, tree.root, unfinished], check=True, stdout=subprocess.DEVNULL)
        unfinished.replace(package)
    return package


@click.command(help=__doc__)
@click.option("--suffix", default="", help="Append this to the version, such as +local1.")
@click.option("--output", type=click.Path(path_type=Path), default=ROOT / "build")
@click.option(
    "--architecture",
    type=click.Choice(list(libraries.MACHINES)),
    help="The default is this machine's.",
)
def main(suffix: str, output: Path, architecture: str | None) -> None:
    """Build the package, and print its path."""
    if not shutil.which("dpkg-deb"):
        raise click.ClickException(
            "the package must be built on Debian or Ubuntu; on other systems, "
            "follow docs/how-to/install-with-pip.md"
        )
    own = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    if (architecture := architecture or own) not in libraries.MACHINES:
        raise click.ClickException(
            f"there is no package for {architecture}; follow docs/how-to/install-with-pip.md"
        )
    click.echo(build(output, architecture, suffix))


if __name__ == "__main__":
    main()
