"""Build everything that a release publishes. Run `make release KEY=FINGERPRINT`.

\b
apt/            an APT repository with the package for each architecture, and the public key
libraries.csv   the name, version and licence of each bundled library
manual/         the manual as a static site
SHA256SUMS      the checksums of all these files, with the signature SHA256SUMS.asc

Without --key, the variable HAMGR_SIGNING_KEY must hold a secret key without a passphrase.
"""

import csv
import gzip
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import build_deb
import click
import libraries
from build_deb import ROOT

CHECKSUMS = "SHA256SUMS"
CONTENTS = {"apt", "libraries.csv", "manual", CHECKSUMS, f"{CHECKSUMS}.asc"}


def run(*argv: str | Path, directory: Path = ROOT, stdin: bytes = b"") -> bytes:
    """Return the output of a command. Raises ClickException."""
    result = subprocess.run(argv, cwd=directory, input=stdin, capture_output=True, check=False)
    if result.returncode:
        raise click.ClickException(f"{argv[0]} has failed:\n{result.stderr.decode().strip()}")
    return result.stdout


@contextmanager
def signer(key: str) -> Iterator[list[str]]:
    """Yield the gpg command that signs with `key`, or else with HAMGR_SIGNING_KEY."""
    # The build runs code of third parties, which must not inherit the key.
    secret = os.environ.pop("HAMGR_SIGNING_KEY", "")
    gpg = ["gpg", "--armor", "--digest-algo=SHA512"]
    if key:
        if os.isatty(0):  # Behind pipes, gpg finds no terminal on which to ask for the passphrase.
            os.environ.setdefault("GPG_TTY", os.ttyname(0))
        yield [*gpg, f"--local-user={key}"]
    elif secret:
        with tempfile.TemporaryDirectory() as home:
            gpg += ["--batch", f"--homedir={home}"]
            try:
                run(*gpg, "--import", stdin=secret.encode())
                yield gpg
            finally:
                run("gpgconf", f"--homedir={home}", "--kill", "all")
    else:
        raise click.ClickException(
            "a release must be signed; choose a key from `gpg --list-secret-keys`, "
            "and run `make release KEY=FINGERPRINT`"
        )


def add_repository(directory: Path, gpg: list[str]) -> None:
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
    (directory / "InRelease").write_bytes(run(*gpg, "--clearsign", stdin=index))


def add_inventory(file: Path) -> None:
    """Write the list of the bundled libraries."""
    with file.open("w", newline="") as stream:
        rows = libraries.inventory(build_deb.bundled_libraries())
        csv.writer(stream, lineterminator="\n").writerows([("name", "version", "licence"), *rows])


def add_checksums(directory: Path, gpg: list[str]) -> None:
    """Write and sign the checksums of all files, in the format of sha256sum(1)."""
    sums = "".join(
        f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.relative_to(directory)}\n"
        for file in build_deb.Tree(directory).files()
    ).encode()
    (directory / CHECKSUMS).write_bytes(sums)
    (directory / f"{CHECKSUMS}.asc").write_bytes(run(*gpg, "--detach-sign", stdin=sums))


@click.command(help=__doc__)
@click.option("--key", default="", help="The fingerprint of a secret key in your keyring.")
@click.option("--output", type=click.Path(path_type=Path), default=ROOT / "build/release")
def main(key: str, output: Path) -> None:
    """Build the release in place of an earlier one, and print its path."""
    if {path.name for path in output.glob("*")} not in (set(), CONTENTS):
        raise click.ClickException(f"{output} has other files than a release; choose another")
    os.umask(0o022)
    output.parent.mkdir(parents=True, exist_ok=True)
    with signer(key) as gpg, tempfile.TemporaryDirectory(dir=output.parent) as scratch:
        run(*gpg, "--detach-sign")  # An unusable key should not fail only after the build.
        release = Path(scratch, "release").absolute()
        release.mkdir()
        add_repository(release / "apt", gpg)
        public = run(*gpg, "--export-options=export-minimal", "--export", *filter(None, [key]))
        (release / "apt/hamgr.asc").write_bytes(public)
        add_inventory(release / "libraries.csv")
        run(sys.executable, "-m", "mkdocs", "build", "--strict", f"--site-dir={release}/manual")
        add_checksums(release, gpg)
        shutil.rmtree(output, ignore_errors=True)
        release.rename(output)
    click.echo(output)


if __name__ == "__main__":
    main()
