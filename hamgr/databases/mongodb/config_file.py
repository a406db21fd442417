"""Reads the operator's mongod.conf. The command line cannot undo some of its options."""

import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from hamgr.databases.mongodb.settings import MongodbSettings
from hamgr.databases.runtime.system import ServerError

_MANAGED = (
    "net.bindIp",
    "net.port",
    "net.ssl.",
    "net.unixDomainSocket.",
    "processManagement.fork",
    "processManagement.pidFilePath",
    "replication.replSet",
    "security.authorization",
    "security.keyFile",
    "security.transitionToAuth",
    "storage.dbPath",
    "systemLog.destination",
    "systemLog.log",
    "systemLog.path",
)
"""How the names of the options begin that hamgr sets or must leave out."""
_FOR_CLIENTS = (
    "net.maxIncomingConnections",
    "net.tls.allowConnectionsWithoutCertificates",
    "net.tls.disabledProtocols",
    "security.javascriptEnabled",
    "setParameter.authenticationMechanisms",
    "setParameter.notablescan",
    "setParameter.transactionLifetimeLimitSeconds",
)


def client_settings(options: Mapping[str, Any]) -> dict[str, int]:
    """Return a checksum of each of a server's parsed options on which clients depend."""
    flat = flatten(options)
    return {name: zlib.crc32(str(flat.get(name)).encode()) for name in _FOR_CLIENTS}


def flatten(options: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested options by their dotted names."""
    flat: dict[str, Any] = {}
    for name, value in options.items():
        if isinstance(value, Mapping):
            flat |= flatten(value, f"{prefix}{name}.")
        elif value != "":
            flat[f"{prefix}{name}"] = value
    return flat


def parse(text: str) -> dict[str, Any]:
    """Return the options in a YAML text, with scalars as strings. Raises ServerError."""
    try:
        return flatten(yaml.load(text, yaml.BaseLoader) or {})
    except (yaml.YAMLError, AttributeError):  # The error would quote a line, perhaps a password.
        raise ServerError("config_file is not a YAML mapping", "correct the file") from None


def read(settings: MongodbSettings) -> dict[str, Any]:
    """Return the options that hamgr keeps. Raises ServerError, OSError."""
    file = settings.config_file
    kept = dict[str, Any]()
    managed = _MANAGED if settings.tls else (*_MANAGED, "net.tls.")
    for name, value in parse(Path(file).read_text(errors="replace") if file else "").items():
        if name.startswith("setParameter."):
            kept.setdefault("setParameter", {})[name.partition(".")[2]] = value
        elif not name.startswith(managed):
            kept[name] = value
    return kept


def storage_only(settings: MongodbSettings) -> dict[str, Any]:
    """Return the part of `read` for a server that has no network and no authentication."""
    omitted = ("net.", "replication.", "security.cluster")
    return {name: value for name, value in read(settings).items() if not name.startswith(omitted)}
