"""The certificates with which the nodes of an application verify each other."""

from pathlib import Path
from unittest.mock import Mock

from hamgr.app.node.peer_certificate import issue, peer_files
from hamgr.files import write_file

FOREIGN = b"x" * 32


def write_peer_files(directory: Path, secret: bytes = bytes(32)) -> dict[str, str]:
    """Write a node's files, and return the keys of a service that name them."""
    paths = {"peer_cert_file": directory / "peer.pem", "peer_ca_file": directory / "peer-ca.pem"}
    for path, text in zip(paths.values(), issue(secret, "node"), strict=True):
        path.touch(0o600)
        path.write_text(text)
    return {key: str(path) for key, path in paths.items()}


def follow_keys(directory: Path, *keys: bytes) -> None:
    """Replace the files of `write_peer_files` as the setup of a node with these keys does."""
    app = Mock(peer_cert_file=f"{directory}/peer.pem", peer_ca_file=f"{directory}/peer-ca.pem")
    app.name = "crm"
    for path, file in peer_files(app, "node", keys).items():
        write_file(Path(path), file.text.encode())
