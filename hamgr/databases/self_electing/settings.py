"""The validation and the local checks that the drivers of self-electing databases share."""

import os
import pwd
import re
import stat
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from hamgr.databases.runtime.system import permits
from hamgr.drivers.settings import Diagnosis, ServiceConfig, ServiceKey
from hamgr.drivers.units.definition import validate_limits
from hamgr.options.issues import Issues
from hamgr.options.values import Scalar

DATABASE_USER = "hamgr"
"""The database account that hamgr uses."""
KEPT_PREFIX = ".hamgr-kept-"
"""How the names of the directories with data that `hamgr database reinit` has set aside begin."""
MEMBERS_MAX = 7
RESTART_NOTE = "hamgr restarts the running server; members restart in turn, the primary last"


class ServerSettings(Protocol):
    """The keys that all of these drivers have."""

    @property
    def port(self) -> int:
        """TCP port of the server."""

    @property
    def user(self) -> str:
        """System user that runs the server."""

    @property
    def program(self) -> str:
        """The server's program."""

    @property
    def data_directory(self) -> str:
        """Data directory."""

    @property
    def parameters(self) -> Mapping[str, Scalar]:
        """Server options."""

    @property
    def files(self) -> dict[str, str]:
        """The files that the server must be able to read, by key."""


def validate(
    services: Sequence[ServiceConfig[Any]],
    issues: Issues,
    managed: Collection[str],
    secrets: Collection[str],
    arbitrated: Collection[ServiceKey] = (),
) -> None:
    """Report the errors in the shared keys.

    `managed` has the server options that hamgr sets, and `secrets` the names of allowed secrets.
    The `arbitrated` services have a further vote on a node without data.
    """
    seen: dict[object, str] = {}
    for service in services:
        settings: ServerSettings = service.settings
        path = service.path
        name = "/".join(service.key)
        for key in ("port", "data_directory"):
            if (other := seen.setdefault(getattr(settings, key), name)) != name:
                issues.error((*path, key), f"is also used by {other}; choose another value")
        _validate_size(service, issues, has_arbitrator=service.key in arbitrated)
        validate_limits(service, issues)
        if "password" in secrets and "password" not in service.secrets:
            issues.error(
                (*path, "secrets"),
                f'names no password for the database account "{DATABASE_USER}"; write '
                f'secrets = {{ password = "/etc/hamgr/{service.driver}.password" }}',
            )
        for secret in service.secrets.keys() - secrets:
            issues.error((*path, "secrets", secret), "is not used by this driver; remove it")
        for option, value in settings.parameters.items():
            here = (*path, "parameters", option)
            if not re.fullmatch(r"\w[\w.-]*", option, re.ASCII) or not str(value).isprintable():
                issues.error(here, "is not a server option; write its name without leading dashes")
            elif option.replace("-", "_").removeprefix("loose_") in managed:
                issues.error(here, "is set by hamgr; remove it")


def _validate_size(service: ServiceConfig[Any], issues: Issues, *, has_arbitrator: bool) -> None:
    path = service.path
    count = len(service.nodes)
    if count > MEMBERS_MAX:
        issues.error((*path, "driver"), f"allows at most {MEMBERS_MAX} nodes; remove some")
    elif count + has_arbitrator < 3 and len({*service.nodes, *service.voters}) > 1:
        issues.warn(
            (*path, "driver"),
            "the database needs a majority of its members, so it survives no failure with fewer "
            "than 3 nodes; add nodes to the group",
        )


def prerequisites(settings: ServerSettings) -> Iterator[tuple[str, str, str]]:
    """Yield (key, message, remedy) for each reason why the server cannot run on this machine."""
    if not os.access(settings.program, os.X_OK):
        message = f"{settings.program} does not exist or is not executable"
        yield "program", message, "install the server, or set program"
    try:
        user = pwd.getpwnam(settings.user)
    except KeyError:
        yield "user", f"user {settings.user} does not exist", "install the server, or set user"
        return
    data = Path(settings.data_directory)
    if not permits(data, user, stat.S_IWOTH):
        yield (
            "data_directory",
            f"{data} does not exist, or {settings.user} cannot write to it",
            f"run `install -d -m 750 -o {settings.user} {data}`, or set data_directory",
        )
    for key, file in settings.files.items():
        if not permits(Path(file), user, stat.S_IROTH):
            yield key, f"{user.pw_name} cannot read {file}", f"install it with owner {user.pw_name}"


def diagnose(service: ServiceConfig[Any], unit: str) -> Iterator[Diagnosis]:
    """Yield the findings about the package's systemd unit and about data that was set aside."""
    if unit and any(Path("/etc/systemd/system").glob(f"*.wants/{unit}")):
        message = f"systemd starts {unit} at boot, outside the control of hamgr"
        yield Diagnosis(service.key, "driver", message, f"run `systemctl disable {unit}`")
    for kept in sorted(Path(service.settings.data_directory).glob(f"{KEPT_PREFIX}*")):
        yield Diagnosis(
            service.key,
            "data_directory",
            f"{kept} contains data that the primary may lack",
            "recover what you need from it, and then remove it",
            is_error=False,
        )
