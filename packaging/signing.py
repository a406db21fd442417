"""Sign the release in DIRECTORY with the key in HAMGR_SIGNING_KEY. Run `make sign-release`.

This needs only gpg and the standard library, so that a machine with the key need not run any code
from the Python package index.
"""

import hashlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

CHECKSUMS = "SHA256SUMS"


def run(*argv: str | Path, directory: Path | None = None, stdin: bytes = b"") -> bytes:
    """Return the output of a command. Raises SystemExit with its error."""
    result = subprocess.run(argv, cwd=directory, input=stdin, capture_output=True, check=False)
    if result.returncode:
        sys.exit(f"{argv[0]} has failed:\n{result.stderr.decode().strip()}")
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
        sys.exit(
            "a release must be signed; choose a key from `gpg --list-secret-keys`, "
            "and run `make release KEY=FINGERPRINT`"
        )


def sign(release: Path, gpg: list[str], key: str) -> None:
    """Sign the repository's index, and add the public key and the checksums (sha256sum(1))."""
    index = (release / "apt/Release").read_bytes()
    (release / "apt/InRelease").write_bytes(run(*gpg, "--clearsign", stdin=index))
    public = run(*gpg, "--export-options=export-minimal", "--export", *filter(None, [key]))
    (release / "apt/hamgr.asc").write_bytes(public)
    sums = "".join(
        f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.relative_to(release)}\n"
        for file in sorted(release.rglob("*"))
        if file.is_file() and file.stem != CHECKSUMS
    ).encode()
    (release / CHECKSUMS).write_bytes(sums)
    (release / f"{CHECKSUMS}.asc").write_bytes(run(*gpg, "--detach-sign", stdin=sums))


if __name__ == "__main__":
    if len(sys.argv) != 2 or not Path(sys.argv[1], "apt/Release").exists():
        sys.exit("there is no release to sign; run `make release KEY=none` first")
    with signer("") as command:
        sign(Path(sys.argv[1]), command, "")
