"""Upgrades real Debian packages on installed nodes, and finds processes with replaced files.

    upgrade = Upgrade(cluster.site, "postgresql-[0-9]*", "hamgr")
    upgrade.run()
    wait_restarted(cluster)

The nodes have the newest packages of the mirror. An upgrade therefore installs the same files with
a higher version number, unless `install_oldest` has first put an older version on the nodes.
"""

import os
import re
import shlex
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tests.integration.install import images
from tests.integration.install.cluster import Cluster
from tests.integration.install.nodes import REPOSITORY, Node, Site, wait_for
from tests.lab.netns import run

RESTART_S = 1200
_INSTALL_S = 900
_CACHE = images.CACHE / f"packages-{images.RELEASE}"
_APT = "apt-get install -y --reinstall --allow-downgrades -o Dpkg::Options::=--force-confold"
_SERVERS = re.compile(r"/(hamgr[^/]*|tryton[^/]*)\.service")


def installed(node: Node, *patterns: str) -> dict[str, str]:
    """Return the version of each installed package that matches a pattern. Raises LabError."""
    fields = "${db:Status-Status} ${Package} ${Version}\\n"
    rows = map(
        str.split, node.run(shlex.join(["dpkg-query", "-Wf", fields, *patterns])).split("\n")
    )
    return {row[1]: row[2] for row in rows if row[:1] == ["installed"]}


class Upgrade:
    """The upgrade of the packages that match some patterns. The methods raise LabError."""

    def __init__(self, site: Site, *patterns: str) -> None:
        self._site, self._patterns = site, patterns

    def install_oldest(self) -> None:
        """Install the mirror's oldest version of each package, even if the nodes have it."""
        files = [self._offer(_download(name, _versions(name)[-1])) for name in self._present()]
        self._install(files, ())

    def run(self, nodes: Sequence[Node] = ()) -> None:
        """Upgrade the packages with apt on these nodes, or on all, at the same time."""
        files = []
        for name, version in self._present(*nodes).items():
            newest = images.build_package() if name == "hamgr" else _download(name)
            files.append(self._offer(_higher_than(newest, version)))
        self._install(files, nodes)

    def _present(self, *nodes: Node) -> dict[str, str]:
        return installed((nodes or self._site.nodes)[0], *self._patterns)

    def _offer(self, package: Path) -> str:
        (self._site.repository / package.name).write_bytes(package.read_bytes())
        return str(REPOSITORY / package.name)

    def _install(self, files: Sequence[str], nodes: Sequence[Node]) -> None:
        self._site.each(lambda node: node.run(f"{_APT} {shlex.join(files)}", _INSTALL_S), nodes)


def replaced_files(node: Node) -> set[str]:
    """Return the deleted programs, libraries and archives that a node's servers use."""
    found = set()
    current = node.file("/usr/lib/hamgr/current").readlink()
    for pid in node.processes(""):
        process = Path(f"/proc/{pid}")
        with suppress(FileNotFoundError, ProcessLookupError):
            if unit := _SERVERS.search((process / "cgroup").read_text()):
                text = (process / "maps").read_text() + "\n".join(_open_files(process))
                names = re.findall(r"(/usr/\S+) \(deleted\)", text)
                releases = re.findall(r"/usr/lib/hamgr/releases/\w+", text)
                names += [each for each in releases if Path(each) != current]
                found |= {f"{unit[1]} on {node}: {name}" for name in names}
    return found


def wait_restarted(cluster: Cluster) -> None:
    """Wait until no server uses a replaced file, and the cluster is healthy and idle."""
    nodes = cluster.site.nodes
    try:
        wait_for(lambda: not any(map(replaced_files, nodes)), "the restarts", RESTART_S)
    except TimeoutError as error:
        error.add_note(nodes[0].attempt("hamgr status; hamgr operation list").stdout)
        raise
    nodes[0].run("hamgr operation wait", RESTART_S)
    cluster.wait_healthy()


def _open_files(process: Path) -> list[str]:
    names = []
    for link in (process / "fd").iterdir():
        with suppress(FileNotFoundError):
            names.append(os.readlink(link))
    return names


def _versions(name: str) -> list[str]:
    """Return the versions for the nodes' release, the newest first."""
    lines = run("apt-cache", *images.apt_options(), "madison", name).splitlines()
    return [line.split("|")[1].strip() for line in lines if line.endswith("Packages")]


def _download(name: str, version: str = "") -> Path:
    version = version or _versions(name)[0]
    file = _CACHE / f"{name}_{version.replace(':', '_')}.deb"
    if not file.exists():
        _CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
            apt = ("apt-get", *images.apt_options())
            run("env", "-C", scratch, *apt, "download", f"{name}={version}")
            next(Path(scratch).iterdir()).replace(file)
    return file


def _higher_than(package: Path, version: str) -> Path:
    """Return the package, repacked with a higher version number if it has none."""
    own = run("dpkg-deb", "--field", str(package), "Version").strip()
    if not subprocess.run(
        ["dpkg", "--compare-versions", own, "gt", version], check=False
    ).returncode:
        return package
    higher = f"{version}+1"
    file = package.with_name(f"{package.name.partition('_')[0]}_{higher.replace(':', '_')}.deb")
    if not file.exists() or file.stat().st_mtime < package.stat().st_mtime:
        with tempfile.TemporaryDirectory(dir=package.parent) as scratch:
            tree, control = f"{scratch}/tree", Path(scratch, "tree/DEBIAN/control")
            run("dpkg-deb", "--raw-extract", str(package), tree)
            text = control.read_text().replace(f"\nVersion: {own}\n", f"\nVersion: {higher}\n")
            # Packages from the same source depend on each other's exact version. dpkg accepts
            # only exact versions in Provides.
            fields = re.sub(r"(?m)^(?!Provides:).*", lambda m: m[0].replace("(= ", "(>= "), text)
            control.write_text(fields)
            run("dpkg-deb", "-Znone", "--build", tree, f"{scratch}/new.deb")
            Path(scratch, "new.deb").replace(file)
    return file
