"""Finds service drivers by name: the built-in ones, and those of installed packages.

A package registers a driver in the entry point group `hamgr.drivers`. A driver's module is imported
only when a configuration uses it, and installed packages are scanned only for names that are not
built in.
"""

from collections.abc import Iterable, Iterator
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from hamgr.drivers.settings import ServiceConfig
from hamgr.model.errors import HamgrError
from hamgr.options.issues import closest_match

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

    from hamgr.drivers.base import DriverClass

ENTRY_POINT_GROUP = "hamgr.drivers"
DEFAULT_DRIVER = "hook"
BUILTIN = {
    "hook": "hamgr.drivers.hook:HookDriver",
    "systemd": "hamgr.drivers.systemd.driver:SystemdDriver",
    "ocf": "hamgr.drivers.ocf.driver:OcfDriver",
    "postgresql": "hamgr.databases.postgresql.driver:PostgresqlDriver",
    "mysql": "hamgr.databases.mysql.driver:MysqlDriver",
    "mariadb": "hamgr.databases.mariadb.driver:MariadbDriver",
    "mongodb": "hamgr.databases.mongodb.driver:MongodbDriver",
    "haproxy": "hamgr.drivers.balancer.driver:HaproxyDriver",
    "nginx": "hamgr.drivers.balancer.driver:NginxDriver",
    "aws-elb": "hamgr.drivers.balancer.driver:AwsDriver",
    "gcp-lb": "hamgr.drivers.balancer.driver:GcpDriver",
    "pgbouncer": "hamgr.databases.pgbouncer.driver:PgbouncerDriver",
    "replicated-directory": "hamgr.drivers.replicated_directory.driver:ReplicatedDirectoryDriver",
    "shared-mount": "hamgr.drivers.shared_mount:SharedMountDriver",
}
"""The drivers that ship with hamgr, as "module:class"."""
PLACEHOLDER = "(placeholder)"
"""Internal name of the stand-in for unusable drivers. A configuration cannot select it."""


class DriverLoadError(HamgrError):
    """A driver is unknown, is registered more than once, or cannot be imported."""


def names() -> list[str]:
    """Return the names of all available drivers, the built-in ones first."""
    return list(dict.fromkeys((*BUILTIN, *sorted(entry.name for entry in _entry_points()))))


@cache
def load(name: str) -> "DriverClass":
    """Import and return the class of a driver. Raises DriverLoadError.

    Failures are not cached, so a running agent finds a driver that was installed later.
    """
    if name in BUILTIN:
        module, _, attribute = BUILTIN[name].partition(":")
        driver: DriverClass = getattr(import_module(module), attribute)
        return driver
    entries = [entry for entry in _entry_points() if entry.name == name]
    if not entries:
        available = names()
        match = closest_match(name, available)
        choices = " or ".join(f'"{choice}"' for choice in available)
        hint = f'did you mean "{match}"?' if match else f"write {choices}"
        raise DriverLoadError(f'driver "{name}" is not installed', f"{hint}")
    if len(entries) > 1:
        packages = " and ".join(sorted(map(_package, entries)))
        raise DriverLoadError(
            f'driver "{name}" is registered by the packages {packages}', "uninstall all but one"
        )
    return _load_entry_point(entries[0])


def preload() -> None:
    """Import all built-in drivers, so that a later configuration has nothing to import.

    Loading a module holds the GIL while it waits for the disk, whichever thread does it.
    """
    for name in BUILTIN:
        load(name).preload()


def resolve(name: str) -> "DriverClass":
    """Like `load`, but also accept PLACEHOLDER."""
    if name == PLACEHOLDER:
        from hamgr.drivers.placeholder import PlaceholderDriver

        return PlaceholderDriver
    return load(name)


def describe_exception(name: str, activity: str, error: Exception) -> str:
    """Return the message for an exception that a driver raised while trying to do `activity`."""
    return f'driver "{name}" failed to {activity}: {error!r}; repair or upgrade its package'


def by_driver(
    services: Iterable[ServiceConfig[Any]],
) -> dict[str, list[ServiceConfig[Any]]]:
    """Group services by the name of their driver, keeping their order."""
    groups: dict[str, list[ServiceConfig[Any]]] = {}
    for service in services:
        groups.setdefault(service.driver, []).append(service)
    return groups


def builtin_with_key(key: str) -> str:
    """Return the name of the built-in driver that has this setting, or "" if none has."""
    return next((name for name in BUILTIN if key in setting_keys(load(name))), "")


def setting_keys(driver: "DriverClass") -> tuple[str, ...]:
    """Return the keys that a driver adds to the service table."""
    return driver.settings_type.__struct_encode_fields__


def plugin_errors() -> Iterator[str]:
    """Yield a message for each registered driver that cannot be used. Imports all of them."""
    for name, entry in {entry.name: entry for entry in _entry_points()}.items():
        if name in BUILTIN:
            yield (
                f'driver "{name}" of package {_package(entry)} is ignored, because a built-in '
                "driver has the same name"
            )
            continue
        try:
            load(name)
        except DriverLoadError as error:
            yield str(error)


def _load_entry_point(entry: "EntryPoint") -> "DriverClass":
    from inspect import isabstract

    from hamgr.drivers.base import Driver
    from hamgr.drivers.protocols import undeclared

    subject = f'driver "{entry.name}" of package {_package(entry)} ({entry.value})'
    remedy = "repair or upgrade the package"
    try:
        driver = entry.load()
    except Exception as error:  # third-party code can raise anything
        raise DriverLoadError(f"{subject} cannot be imported: {error!r}", f"{remedy}") from error
    if not (isinstance(driver, type) and issubclass(driver, Driver)):
        raise DriverLoadError(
            f"{subject} is not a subclass of hamgr.drivers.base.Driver", f"{remedy}"
        )
    if isabstract(driver):
        missing = ", ".join(sorted(driver.__abstractmethods__))
        raise DriverLoadError(f"{subject} does not implement {missing}", f"{remedy}")
    settings_type = getattr(driver, "settings_type", None)
    if not (isinstance(settings_type, type) and issubclass(settings_type, Struct)):
        raise DriverLoadError(f"{subject} does not set settings_type to a Struct", f"{remedy}")
    if missing_bases := undeclared(driver):
        # hamgr finds members such as `quiesce` by their base class, and would silently ignore them.
        names = ", ".join(base.__name__ for base in missing_bases)
        raise DriverLoadError(
            f"{subject} defines members of {names} without inheriting from that class "
            f"(docs/developer/write-a-driver.md)",
            f"{remedy}",
        )
    return driver


def _entry_points() -> "list[EntryPoint]":
    from importlib.metadata import entry_points  # slow to import, and rarely needed

    return list(entry_points(group=ENTRY_POINT_GROUP))


def _package(entry: "EntryPoint") -> str:
    return entry.dist.name if entry.dist is not None else "unknown"
