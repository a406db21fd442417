"""The certificate with which the nodes of one application verify each other.

The application has a certificate authority (CA) for each key in the cluster's key file. A node
trusts all of them, and issues its own certificate from that of the signing key. The three steps of
`hamgr key` therefore replace the CA without an interruption, and lock out a machine that has only
the old key. Neither ZooKeeper nor another application trusts these CAs.

Each run of `setup` renews what is due. GlusterFS reads the files for each connection, and the
proxies are reloaded.
"""

import hashlib
import hmac
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from hamgr.adapters import certificates
from hamgr.app.node.generated import GeneratedFile
from hamgr.config.apps.application import Application
from hamgr.model.types import NodeName

_VALID_FROM = datetime.fromtimestamp(1, UTC)
"""With a later time, a node whose clock is ahead would issue a certificate that others refuse."""


def issue(secret: bytes, node: NodeName) -> tuple[str, str]:
    """Issue a certificate for `node` from the CA whose key is derived from the 32-byte `secret`.

    Returns two PEM texts: the node's new key together with its certificate, and the CA's
    certificate.
    """
    authority = certificates.authority(certificates.derive_key(secret), valid_from=_VALID_FROM)
    own = certificates.issue(authority, node, (), certificates.NODE_LIFETIME, _VALID_FROM)
    return own.combined, authority.certificate


def peer_files(app: Application, node: NodeName, keys: Sequence[bytes]) -> dict[str, GeneratedFile]:
    """Return the files with the CAs' certificates and the node's certificate, by path.

    `keys` are the cluster's keys, of which the first signs. An existing file is reused until they
    change or its renewal is due. Raises OSError.
    """
    purpose = f"hamgr peer authority {app.name}".encode()
    secrets = [hmac.digest(key, purpose, "sha256") for key in keys]
    header = f"# Issued by hamgr: {hashlib.sha256(b''.join(secrets)).hexdigest()[:32]}\n"
    own, trusted = zip(*(issue(secret, node) for secret in secrets), strict=True)
    fresh = {app.peer_ca_file: "".join(trusted), app.peer_cert_file: own[0]}
    return {
        path: GeneratedFile(_reusable(path, header) or header + text, 0o600, needs_restart=False)
        for path, text in fresh.items()
    }


def _reusable(path: str, header: str) -> str:
    """Return the text of a file, or "" if it must be replaced."""
    with suppress(FileNotFoundError, certificates.CertificateError):
        text = Path(path).read_text(errors="replace")
        remaining = certificates.validity(text).end - datetime.now(UTC)
        if text.startswith(header) and remaining > certificates.NODE_LIFETIME / 2:
            return text
    return ""
