"""Inspects a running MongoDB server for the adoption check."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from hamgr.databases.mongodb import config_file
from hamgr.databases.mongodb.settings import MongodbSettings
from hamgr.databases.runtime.adoption import output
from hamgr.databases.runtime.inspection import Essential, Inspection, Obstacle
from hamgr.databases.self_electing.settings import DATABASE_USER, RESTART_NOTE

Command = Callable[[str], dict[str, Any]]

_MANUAL = "docs/reference/drivers/mongodb.md"
NO_AUTHENTICATION = Obstacle(
    "driver",
    "the server admits clients without a password, which hamgr would lock out",
    f"give the clients accounts and turn on authentication first, as {_MANUAL} describes",
)
_KEEP = "set config_file to the server's configuration file"
_LOCKED_OUT = "clients could not connect"
_ESSENTIAL = {
    **dict.fromkeys(
        (
            "storage.directoryPerDB",
            "storage.wiredTiger.engineConfig.directoryForIndexes",
            "security.enableEncryption",
        ),
        Essential("config_file", "the server could not open its data", _KEEP),
    ),
    "setParameter.authenticationMechanisms": Essential("config_file", _LOCKED_OUT, _KEEP),
    "net.unixDomainSocket.filePermissions": Essential(
        "driver", _LOCKED_OUT, "let the clients of the Unix socket use TCP, and remove the option"
    ),
}
_NOT_COMPARED = ("config", "outputConfig", "security.authorization", "storage.dbPath", "net.port")


def inspect(
    settings: MongodbSettings, arguments: Sequence[str], key: str, run: Command
) -> Inspection:
    """Compare the server's options with hamgr's `arguments`. Raises ServerError or OSError."""
    running = _comparable(config_file.flatten(run("getCmdLineOpts")["parsed"]))
    intended = _comparable(
        config_file.parse(output(settings.program, *arguments, "--outputConfig"))
    )
    essential = dict(_ESSENTIAL)
    if "replication.replSetName" in running:
        essential["replication.replSetName"] = Essential(
            "replica_set", "the member could not rejoin", "set replica_set to the present name"
        )
    if settings.tls or running.get("net.tls.mode", "disabled") != "disabled":
        remedy = "change the server to requireTLS first, and name its files in the table tls"
        for name in ("net.tls.mode", "net.tls.certificateKeyFile"):
            essential[name] = Essential("tls", _LOCKED_OUT, remedy)
    obstacles = list(_obstacles(settings, running, key, run))
    return Inspection(running, intended, essential, obstacles, [RESTART_NOTE])


def _comparable(options: Mapping[str, Any]) -> dict[str, str]:
    def text(value: object) -> str:
        if isinstance(value, float):
            return f"{value:g}"
        return str(value).lower() if isinstance(value, bool) else str(value)

    return {
        "replication.replSetName" if name == "replication.replSet" else name: text(value)
        for name, value in options.items()
        if name not in _NOT_COMPARED
    }


def _obstacles(
    settings: MongodbSettings, running: Mapping[str, str], key: str, run: Command
) -> Iterator[Obstacle]:
    if {"role": "root", "db": "admin"} not in run("connectionStatus")["authInfo"][
        "authenticatedUserRoles"
    ]:
        yield Obstacle("secrets", f"the account {DATABASE_USER} lacks the role root", "grant it")
    series = ".".join(run("buildInfo")["version"].split(".")[:2])
    if f" v{series}." not in output(settings.program, "--version"):
        message = f"the server has version {series}, but {settings.program} has another"
        yield Obstacle("program", message, "finish the upgrade, or correct program")
    if "sharding.clusterRole" in running:
        yield Obstacle("driver", "the server belongs to a sharded cluster", "use another driver")
    if running.get("security.clusterAuthMode", "keyFile") != "keyFile":
        message = "the members authenticate each other with certificates, but hamgr uses a key"
        yield Obstacle("driver", message, "change clusterAuthMode to keyFile first")
    elif "replication.replSetName" in running:
        file = Path(running.get("security.keyFile", ""))
        if "".join(file.read_text(errors="replace").split()) != "".join(key.split()):
            message = f"hamgr would use another key than {file}, so the member could not rejoin"
            yield Obstacle("secrets", message, "store that key on one line as the secret `key`")
