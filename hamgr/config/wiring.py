"""Conversion of the configuration to the settings of the ZooKeeper and fence adapters."""

from collections.abc import Callable
from dataclasses import dataclass
from hashlib import blake2b
from typing import TypeVar

import msgspec

from hamgr.adapters.fence import Device
from hamgr.adapters.zookeeper import Access, AccessError
from hamgr.config.schema import Config, ZooKeeperSettings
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
    """Return the TLS and login settings for ZooKeeper. Files are read at each connection."""
    ca_file = zookeeper.ca_file
    password_file = zookeeper.password_file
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
        chroot=zookeeper.chroot or "",
    )


def _read(read: Callable[[], T]) -> T:
    """Call `read`, and convert SecretFileError to the adapter's AccessError."""
    try:
        return read()
    except SecretFileError as error:
        raise AccessError(str(error)) from error


class CredentialUnavailableError(OSError):
    """The secret is a systemd credential that this process cannot access."""


@dataclass(frozen=True)
class SecretFile:
    """A file or systemd credential that contains a secret."""

    path: str

    def __call__(self) -> str:
        """Read the secret. Raises CredentialUnavailableError, or OSError for other failures."""
        try:
            return read_secret(self.path)
        except CredentialError as error:
            raise CredentialUnavailableError(str(error)) from error
        except SecretFileError as error:
            raise OSError(str(error)) from error


def configured_devices(config: Config) -> tuple[Device, ...]:
    """Return the configured fence devices, without reading their secrets."""
    return tuple(
        Device(
            name=name,
            agent=fence.agent,
            command=fence.command or (),
            plugs=fence.nodes,
            options=fence.options,
            secrets={key: SecretFile(path) for key, path in fence.secrets.items()},
        )
        for name, fence in config.fence.items()
    )


def fence_device_digests(config: Config) -> dict[NodeName, str]:
    """Map each node that can be fenced to a digest of the settings of its fence devices.

    A recorded fence test is valid only for the digest with which it was run.
    """
    settings: dict[NodeName, list[object]] = {}
    for name, fence in config.fence.items():
        for node, plug in fence.nodes.items():
            settings.setdefault(node, []).append(
                (name, fence.agent, fence.command, fence.options, fence.secrets, fence.status, plug)
            )
    return {
        node: blake2b(
            msgspec.json.encode(configured_devices, order="deterministic"), digest_size=8
        ).hexdigest()
        for node, configured_devices in settings.items()
    }
