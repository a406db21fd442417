"""Build the Debian package. Run `make deb`, or: .venv/bin/python packaging/build_deb.py

The package contains a virtual environment for Debian's Python, with the same layout as an
installation with pip. The units in systemd/ therefore need only a different prefix.
"""

import email.utils
import gzip
import hashlib
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path
from string import Template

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

    def files(self) -> list[Path]:
        """Return all regular files."""
        return sorted(p for p in self.root.rglob("*") if p.is_file() and not p.is_symlink())

    def _prepare(self, name: str) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        return path


def add_program(tree: Tree, bundled: Path) -> None:
    """Add the virtual environment with hamgr and the bundled libraries."""
    site = f"{DIST}/lib/python3.{sys.version_info.minor}/site-packages"
    tree.copy(f"{site}/hamgr", ROOT / "hamgr")
    libraries.byte_compile(tree.root / site)
    shutil.copytree(bundled, tree.root / site, dirs_exist_ok=True)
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


def add_command_help(tree: Tree, bundled: Path, version: str, timestamp: int) -> None:
    """Add the manual pages and the shell completion scripts."""
    sys.path[:0] = [str(ROOT), str(bundled)]
    from hamgr.cli.main import main

    date = time.strftime("%Y-%m-%d", time.gmtime(timestamp))
    for name, text in manpages.pages(main, version, date).items():
        tree.write(f"usr/share/man/man{manpages.SECTION}/{name}.gz", text)
    for shell, name in COMPLETIONS.items():
        completion = get_completion_class(shell)
        assert completion is not None, f"click cannot complete for {shell}"
        tree.write(name, completion(main, {}, "hamgr", "_HAMGR_COMPLETE").source())


def add_documentation(tree: Tree, bundled: Path, version: str, timestamp: int) -> None:
    """Add the manual, the samples, the change log and the licences."""
    release = platform.freedesktop_os_release().get("VERSION_CODENAME", "unstable")
    tree.copy(f"{DOC}/manual", ROOT / "docs", "*.md")
    tree.write(f"{DOC}/examples/hamgr.toml", (ROOT / "etc/hamgr.toml").read_text())
    tree.copy(f"{DOC}/examples", ROOT / "etc/examples")
    tree.copy(f"{DOC}/examples/hooks", ROOT / "etc/hooks")
    tree.write(f"{DOC}/README.md", (ROOT / "README.md").read_text())
    tree.write(f"{DOC}/NEWS.gz", (ROOT / "CHANGELOG.md").read_text())
    tree.write(
        f"{DOC}/changelog.gz",
        f"hamgr ({version}) {release}; urgency=medium\n\n  * See NEWS.gz for the changes.\n\n"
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
    minor = sys.version_info.minor
    control = Template((DEBIAN / "control").read_text()).substitute(
        version=version,
        architecture=architecture,
        maintainer=MAINTAINER,
        size=sum(len(data) // 1024 + 1 for data in files.values()),
        python_depends=", ".join(
            [f"python3 (>= 3.{minor})", f"python3 (<< 3.{minor + 1})", *depends]
        ),
    )
    tree.write("DEBIAN/control", control)
    tree.write("DEBIAN/conffiles", "".join(f"/{n}\n" for n in files if n.startswith("etc/")))
    sums = (f"{hashlib.md5(data).hexdigest()}  {name}\n" for name, data in files.items())
    tree.write("DEBIAN/md5sums", "".join(sums))
    for script in ("preinst", "postinst", "prerm", "postrm"):
        tree.write(f"DEBIAN/{script}", (DEBIAN / script).read_text(), 0o755)


def is_current(package: Path) -> bool:
    """Whether `package` is newer than all sources. A deletion changes the directory's time."""
    tops = [top for pattern in SOURCES for top in ROOT.glob(pattern)]
    paths = (p for top in tops for p in (top, *top.rglob("*")) if "__pycache__" not in p.parts)
    return package.exists() and all(p.stat().st_mtime < package.stat().st_mtime for p in paths)


@click.command(help=__doc__)
@click.option("--suffix", default="", help="Append this to the version, such as +local1.")
@click.option("--output", type=click.Path(path_type=Path), default=ROOT / "build")
def build(suffix: str, output: Path) -> None:
    """Build the package unless it is up to date, and print its path."""
    if Path(sys.base_prefix) != Path("/usr") or not shutil.which("dpkg-deb"):
        raise click.ClickException(
            "the package must be built on Debian with /usr/bin/python3; on other systems, "
            "follow docs/how-to/install-with-pip.md"
        )
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    version = project["version"] + suffix
    architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    package = output / f"hamgr_{version}_{architecture}.deb"
    if not is_current(package):
        os.umask(0o022)
        timestamp = int(os.environ.get("SOURCE_DATE_EPOCH") or time.time())
        depends, requirements = libraries.split(project)
        bundled = libraries.download(requirements, ROOT / "constraints.txt")
        output.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=output) as scratch:
            tree, unfinished = Tree(Path(scratch, "tree")), Path(scratch, package.name)
            add_program(tree, bundled)
            add_system_files(tree)
            add_command_help(tree, bundled, version, timestamp)
            add_documentation(tree, bundled, version, timestamp)
            add_control(tree, version, architecture, depends)
            pack = ["dpkg-deb", "--root-owner-group", "-Zgzip", "-z3", "--build"]
            subprocess.run([*pack, tree.root, unfinished], check=True, stdout=subprocess.DEVNULL)
            unfinished.replace(package)
    click.echo(package)


if __name__ == "__main__":
    build()
