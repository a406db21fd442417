"""The certificate with which the nodes of one application verify each other.

The private key of the certificate authority (CA) is derived from the key that encrypts the
applications' secrets. Every node has that encryption key, and rotating the cluster key does not
change it. Neither ZooKeeper nor another application trusts this CA.

The certificates do not expire (RFC 5280, section 4.1.2.5). An expiry would protect nothing, because
whoever can read a node's private key can also derive that of the CA. It would also interrupt the
service, because a GlusterFS mount reads its certificate only once.
"""

import hashlib
import hmac
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from hamgr.app.node.generated import GeneratedFile
from hamgr.config.apps.application import Application
from hamgr.model.types import NodeName

_VALID_FROM = datetime.fromtimestamp(1, UTC)
_VALID_UNTIL = datetime(9999, 1, 1, tzinfo=UTC)


def issue(secret: bytes, node: NodeName) -> tuple[str, str]:
    """Issue a certificate for `node` from the CA whose key is derived from the 32-byte `secret`.

    Returns two PEM texts: the node's new key together with its certificate, and the CA's
    certificate.
    """
    from hamgr.adapters import certificates

    lifetime = _VALID_UNTIL - datetime.now(UTC)
    authority = certificates.authority(certificates.derive_key(secret), lifetime, _VALID_FROM)
    own = certificates.issue(authority, node, (), lifetime, _VALID_FROM)
    return own.combined, authority.certificate


def peer_files(app: Application, node: NodeName, key: bytes) -> dict[str, GeneratedFile]:
    """Return the files with the node's certificate and the CA's certificate, by path.

    Existing files are reused unless `key`, from which the CA is derived, has changed. Raises
    OSError.
    """
    secret = hmac.digest(key, f"hamgr peer authority {app.name}".encode(), "sha256")
    header = f"# Issued by hamgr: {hashlib.sha256(secret).hexdigest()[:32]}\n"
    files = {}
    for index, path in enumerate((app.peer_cert_file, app.peer_ca_file)):
        text = ""
        with suppress(FileNotFoundError):
            text = Path(path).read_text(errors="replace")
        if not text.startswith(header):
            text = header + issue(secret, node)[index]
        files[path] = GeneratedFile(text, 0o600, needs_restart=False)
    return files
