"""The certificates with which the nodes of an application verify each other."""

from pathlib import Path

from hamgr.app.node.peer_certificate import issue

FOREIGN = b"x" * 32


def write_peer_files(directory: Path, secret: bytes = bytes(32)) -> dict[str, str]:
    """Write a node's files, and return the keys of a service that name them."""
    paths = {"peer_cert_file": directory / "peer.pem", "peer_ca_file": directory / "peer-ca.pem"}
    for path, text in zip(paths.values(), issue(secret, "node"), strict=True):
        path.touch(0o600)
        path.write_text(text)
    return {key: str(path) for key, path in paths.items()}
