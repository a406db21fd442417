"""Creates test certificates with openssl, as NAME.pem with the private key in NAME.key."""

import subprocess
from collections.abc import Sequence
from pathlib import Path

from hamgr.lab.spec import LabError

DAYS = 7
CA = "ca"
"""The default name of the certificate authority."""
_NEW = ("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")


def make_ca(directory: Path, name: str = CA) -> None:
    """Create a self-signed CA certificate. Raises LabError."""
    _make(directory, name, ["-addext", "basicConstraints=critical,CA:TRUE"])


def sign(directory: Path, name: str, addresses: Sequence[str] = (), *, by: str = CA) -> None:
    """Create a server certificate, or without addresses a client certificate. Raises LabError."""
    names = ",".join(f"IP:{address}" for address in addresses)
    _make(
        directory,
        name,
        [
            "-CA",
            str(directory / f"{by}.pem"),
            "-CAkey",
            str(directory / f"{by}.key"),
            "-addext",
            "basicConstraints=critical,CA:FALSE",
            *(("-addext", f"subjectAltName={names}") if names else ()),
        ],
    )


def _make(directory: Path, name: str, options: Sequence[str]) -> None:
    key = directory / f"{name}.key"
    argv = [
        *_NEW,
        "-subj",
        f"/CN={name}",
        "-days",
        str(DAYS),
        "-keyout",
        str(key),
        "-out",
        str(directory / f"{name}.pem"),
        *options,
    ]
    try:
        process = subprocess.run(argv, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise LabError("openssl is not installed; run `apt-get install openssl`") from None
    if process.returncode:
        raise LabError(f"{' '.join(argv)}: {process.stderr.strip()}")
    key.chmod(0o600)
