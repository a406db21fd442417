"""From the configuration to how the agent and the commands come into ZooKeeper.

The fence devices of a document, as their adapter has them.
"""

from collections.abc import Callable
from dataclasses import dataclass
from hashlib import blake2b
from typing import TypeVar

import msgspec

from hamgr.adapters.fence import Device
from hamgr.adapters.zookeeper import Access, AccessError
from hamgr.config.schema import Document, ZooKeeperSettings
from hamgr.model.types import NodeName
from hamgr.options.secrets import (
    CredentialError,
    SecretFileError,
    client_context,
    read_password,
    read_secret,
)

T = TypeVar("T")


def zookeeper_access(zookeeper: ZooKeeperSettings) -> Access:
    """Return what [zookeeper] says of it. No file is read before a connection is made."""
    ca_file, password_file = zookeeper.ca_file, zookeeper.password_file
    return Access(
        tls=None
        if ca_file is None
        else lambda: _read(
            lambda: client_context(ca_file, zookeeper.cert_file, zookeeper.key_file)
        ),
        user=zookeeper.user or "",
        password=str
        if password_file is None
        else lambda: _read(lambda: read_password(password_file)),
        set_acls=zookeeper.set_acls,
    )


def _read(read: Callable[[], T]) -> T:
    """Read a file; say what is wrong with it as the adapter does."""
    try:
        return read()
    except SecretFileError as error:
        raise AccessError(str(error)) from error


class CredentialUnavailableError(OSError):
    """The secret is a credential, which systemd gives the agent alone."""


@dataclass(frozen=True)
class SecretFile:
    """A file, or a credential of systemd, with a secret in it."""

    path: str

    def __call__(self) -> str:
        """Return the secret. Raises OSError in words, OutOfSightError if the agent may have it."""
        try:
            return read_secret(self.path)
        except CredentialError as error:
            raise CredentialUnavailableError(str(error)) from error
        except SecretFileError as error:
            raise OSError(str(error)) from error


def configured_devices(document: Document) -> tuple[Device, ...]:
    """Return every fence device of a document. No file is read."""
    return tuple(
        Device(
            name=name,
            agent=fence.agent,
            command=fence.command or (),
            plugs=fence.nodes,
            options=fence.options,
            secrets={key: SecretFile(path) for key, path in fence.secrets.items()},
        )
        for name, fence in document.fence.items()
    )


def fence_device_digests(document: Document) -> dict[NodeName, str]:
    """Return whom fence devices can cut off, and for each a digest of all that is said of its
    devices: a test proves nothing of others."""
    found: dict[NodeName, list[object]] = {}
    for name, fence in document.fence.items():
        for node, plug in fence.nodes.items():
            found.setdefault(node, []).append(
                (name, fence.agent, fence.command, fence.options, fence.secrets, fence.status, plug)
            )
    return {
        node: blake2b(
            msgspec.json.encode(configured_devices, order="deterministic"), digest_size=8
        ).hexdigest()
        for node, configured_devices in found.items()
    }
