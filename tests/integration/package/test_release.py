"""A node installs from the repository of `make release`, and refuses files that were changed."""

import csv
import gzip
import os
import shutil
import subprocess
import sys

import pytest

from tests.integration.install import guide, images
from tests.integration.install.nodes import REPOSITORY, fresh_nodes
from tests.lab.netns import run

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]

SCRIPT = (sys.executable, f"{images.ROOT}/packaging/release.py")


@pytest.fixture(scope="module")
def gpg(tmp_path_factory):
    """The command for a keyring with a new key."""
    home = f"--homedir={tmp_path_factory.mktemp('gpg')}"
    command = ("gpg", "--batch", home)
    try:
        run(*command, "--passphrase=", "--quick-generate-key", "test", "ed25519", "sign", "never")
        yield command
    finally:
        run("gpgconf", home, "--kill", "all")


@pytest.fixture(scope="module")
def release(gpg, tmp_path_factory):
    output = tmp_path_factory.mktemp("release")
    secret = {"HAMGR_SIGNING_KEY": run(*gpg, "--armor", "--export-secret-keys")}
    subprocess.run([*SCRIPT, f"--output={output}"], env=os.environ | secret, check=True)
    # The workflow signs on another machine, which has no libraries.
    signing = ["/usr/bin/python3", "-I", f"{images.ROOT}/packaging/signing.py", output]
    signed = (output / "SHA256SUMS").read_text().splitlines()
    (output / "apt/InRelease").unlink()
    subprocess.run(signing, env=os.environ | secret, check=True)
    assert len((output / "SHA256SUMS").read_text().splitlines()) == len(signed)
    return output


def test_release_needs_a_usable_key(tmp_path):
    for options in ([], ["--key=0000000000000000"]):
        command = ["env", f"GNUPGHOME={tmp_path}", *SCRIPT, f"--output={tmp_path}/out", *options]
        assert subprocess.run(command, check=False).returncode == 1
        assert not (tmp_path / "out").exists()
    run("gpgconf", f"--homedir={tmp_path}", "--kill", "all")


def test_release_replaces_no_other_files(gpg, tmp_path):
    for name in ("SHA256SUMS", "download.iso"):
        (tmp_path / name).touch()
    secret = {"HAMGR_SIGNING_KEY": run(*gpg, "--armor", "--export-secret-keys")}
    result = subprocess.run([*SCRIPT, f"--output={tmp_path}"], env=os.environ | secret, check=False)
    assert result.returncode == 1 and (tmp_path / "download.iso").exists()


def test_signed_checksums_cover_the_packages_the_libraries_and_the_manual(gpg, release):
    run(*gpg, "--verify", f"{release}/SHA256SUMS.asc", f"{release}/SHA256SUMS")
    checked = run("env", "-C", str(release), "sha256sum", "--check", "SHA256SUMS")
    for name in ("_amd64.deb", "_arm64.deb", "hamgr.asc", "libraries.csv", "manual/index.html"):
        assert f"{name}: OK" in checked
    assert "PRIVATE" not in (release / "apt/hamgr.asc").read_text()
    rows = list(csv.DictReader((release / "libraries.csv").read_text().splitlines()))
    pins = (images.ROOT / "constraints.txt").read_text()
    assert {"cffi", "kazoo", "msgspec"} <= {row["name"] for row in rows}
    assert [row for row in rows if not row["licence"] or f"=={row['version']}\n" not in pins] == []


def test_guide_installs_from_the_repository_unless_a_file_was_changed(release):
    steps = guide.section("install.md", "Install from an APT repository")
    script = "\n".join([f"URL=file:{REPOSITORY}/apt", *(step.text for step in steps)])
    with fresh_nodes(1) as site:
        node, served = site["n1"], site.repository / "apt"
        node.write("/etc/apt/sources.list", "")
        node.write("hamgr.asc", (release / "apt/hamgr.asc").read_text())

        def installs(changed):
            shutil.copytree(release / "apt", served, dirs_exist_ok=True)
            for file, content in changed.items():
                (served / file).write_bytes(content)
            result = node.attempt(f"rm -rf /var/lib/apt/lists/*\n{script}", 600)
            print(result.stdout, result.stderr)  # noqa: T201 - shown only for a failed test
            return node.attempt("hamgr --version").returncode == 0

        def original(name):
            return (release / "apt" / name).read_bytes()

        # dpkg would accept these packages, because only the time in the archive's header differs.
        packages = {file.name: original(file.name) for file in release.glob("apt/*.deb")}
        assert not installs({name: data[:24] + b"9" + data[25:] for name, data in packages.items()})
        index = original("Packages").replace(b"Section: admin", b"Section: games")
        assert not installs({"Packages": index, "Packages.gz": gzip.compress(index)})
        assert not installs({"InRelease": original("InRelease").replace(b"Label: h", b"Label: x")})
        assert installs({})

        # The workflow for Ubuntu runs this script.
        shutil.copytree(images.ROOT / "packaging", node.file("packaging"))
        node.run("apt-get download hamgr; packaging/check_installation.sh hamgr_*.deb", 600)
