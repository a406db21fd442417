"""Build everything that a release publishes. Run `make release KEY=FINGERPRINT`.

\b
apt/            an APT repository with the package for each architecture, and the public key
libraries.csv   the name, version and licence of each bundled library
manual/         the manual as a static site
SHA256SUMS      the checksums of all these files, with the signature SHA256SUMS.asc

Without --key, the variable HAMGR_SIGNING_KEY must hold a secret key without a passphrase.
--key=none leaves the signatures and checksums to `make sign-release`.
"""

import csv
import gzip
import os
import shutil
import sys
import tempfile
from contextlib import nullcontext
from pathlib import Path

import build_deb
import click
import libraries
from build_deb import ROOT
from signing import CHECKSUMS, run, sign, signer

UNSIGNED = {"apt", "libraries.csv", "manual"}
SIGNED = {*UNSIGNED, CHECKSUMS, f"{CHECKSUMS}.asc"}


def add_repository(directory: Path) -> None:
    """Create a flat repository, which serves every distribution; see sources.list(5)."""
    directory.mkdir()
    for architecture in libraries.MACHINES:
        shutil.copy(build_deb.build(ROOT / "build" / architecture, architecture), directory)
    packages = run("apt-ftparchive", "packages", ".", directory=directory)
    (directory / "Packages").write_bytes(packages)
    (directory / "Packages.gz").write_bytes(gzip.compress(packages, mtime=0))
    fields = {"Origin": "hamgr", "Label": "hamgr", "Architectures": " ".join(libraries.MACHINES)}
    options = (f"-oAPT::FTPArchive::Release::{name}={value}" for name, value in fields.items())
    index = run("apt-ftparchive", *options, "release", ".", directory=directory)
    (directory / "Release").write_bytes(index)


def add_inventory(file: Path) -> None:
    """Write the list of the bundled libraries."""
    with file.open("w", newline="") as stream:
        rows = libraries.inventory(build_deb.bundled_libraries())
        csv.writer(stream, lineterminator="\n").writerows([("name", "version", "licence"), *rows])


@click.command(help=__doc__)
@click.option("--key", default="", help="The fingerprint of a secret key in your keyring.")
@click.option("--output", type=click.Path(path_type=Path), default=ROOT / "build/release")
def main(key: str, output: Path) -> None:
    """Build the release in place of an earlier one, and print its path."""
    if {path.name for path in output.glob("*")} not in (set(), UNSIGNED, SIGNED):
        raise click.ClickException(f"{output} has other files than a release; choose another")
    os.umask(0o022)
    output.parent.mkdir(parents=True, exist_ok=True)
    with (
        nullcontext(None) if key == "none" else signer(key) as gpg,
        tempfile.TemporaryDirectory(dir=output.parent) as scratch,
    ):
        if gpg:
            run(*gpg, "--detach-sign")  # An unusable key should not fail only after the build.
        release = Path(scratch, "release").absolute()
        release.mkdir()
        add_repository(release / "apt")
        add_inventory(release / "libraries.csv")
        mkdocs = (sys.executable, "-m", "mkdocs", "build", "--strict")
        run(*mkdocs, f"--site-dir={release}/manual", directory=ROOT)
        if gpg:
            sign(release, gpg, key)
        shutil.rmtree(output, ignore_errors=True)
        release.rename(output)
    click.echo(output)


if __name__ == "__main__":
    main()
