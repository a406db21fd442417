"""Lists what an adoption keeps, replaces or loses. The functions change nothing."""

import glob
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from hamgr.app.databases import LocalServer
from hamgr.app.inventory import InventoryItem, ItemOutcome, ItemTopic
from hamgr.app.node.comparison import absent_modules
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import POSTGRESQL


@dataclass(frozen=True)
class OldModules:
    """Where the installation being adopted keeps its modules (plugins)."""

    directories: list[Path]
    """The directories of modules that hamgr copies to all nodes."""
    others: tuple[str, ...]
    """The names of the required modules outside `directories`. hamgr does not copy them."""
    missing: tuple[str, ...]
    """The modules in `others` that the application would not find under hamgr on this node."""
    items: list[InventoryItem]


def find_modules(app: Application, listed: str, needed: Sequence[str]) -> OldModules:
    """Locate the modules named in `needed`, and decide which directories hamgr copies to all nodes.

    `listed` is the comma-separated list of module directories from the installation being adopted.
    """
    patterns = map(app.render, app.profile.adopt.module_directories)
    standard = [os.path.realpath(path) for each in patterns for path in glob.glob(each)]
    directories = []
    items = []
    for path in (os.path.realpath(each.strip()) for each in listed.split(",") if each.strip()):
        names = [each.name for each in Path(path).glob("[!._]*") if each.is_dir()]
        if path in standard or not names:
            continue
        if 2 * len(absent_modules(names, standard)) < len(names):
            text = f"{path}, because the installed software has most of its modules"
            remedy = "move your own and your changed modules to another directory"
            items.append(InventoryItem(ItemTopic.MODULES, ItemOutcome.NOT_CARRIED, text, remedy))
        else:
            directories.append(Path(path))
            text = f"{path} ({', '.join(sorted(names))})"
            remedy = "install the libraries that they need on each node"
            items.append(InventoryItem(ItemTopic.MODULES, ItemOutcome.CARRIED, text, remedy))
    others = absent_modules(needed, map(str, directories))
    missing = absent_modules(others, (*standard, *app.adoption.directories.values()))
    if missing:
        text = f"{', '.join(missing)}, which the database needs, but hamgr does not find"
        items.append(InventoryItem(ItemTopic.MODULES, ItemOutcome.NOT_CARRIED, text))
    packaged = [path for path in standard if not path.startswith("/usr/local/")]
    unpackaged = absent_modules(others, (*packaged, *app.adoption.directories.values()))
    if local := ", ".join(name for name in unpackaged if name not in missing):
        text = f"{local} in /usr/local"
        items.append(
            InventoryItem(ItemTopic.MODULES, ItemOutcome.NOT_CARRIED, text, "install on each node")
        )
    return OldModules(directories, others, missing, items)


def needed_modules(app: Application, server: LocalServer, password: str) -> list[str]:
    """Query the application's database for the names of the modules it needs. Raises AppError."""
    query = app.render(app.profile.adopt.modules_query)
    return sorted(filter(None, server.query(query, password).splitlines())) if query else []


def configured_items(app: Application) -> Iterator[InventoryItem]:
    """Yield the entries of an adoption's plan that can be read from the configuration of `app`."""
    found = app.adoption
    table = app.table
    for path in found.directories.values():
        yield InventoryItem(ItemTopic.FILES, ItemOutcome.CARRIED, path)
    if names := (*table.options, *(f"{name} (secret)" for name in table.secret_options)):
        yield InventoryItem(ItemTopic.OPTIONS, ItemOutcome.CARRIED, ", ".join(names))
    if secrets := ", ".join(app.profile.adopt.secrets):
        yield InventoryItem(ItemTopic.OPTIONS, ItemOutcome.CARRIED, f"the secrets {secrets}")
    text = f"the longest request, by {app.response_timeout} (response_timeout)"
    yield InventoryItem(ItemTopic.OPTIONS, ItemOutcome.REPLACED, text)
    units = ", ".join(sorted({*found.units, *app.replaced_units}))
    yield InventoryItem(ItemTopic.UNITS, ItemOutcome.REPLACED, f"{units}, disabled for good")
    text = "access to the machine, by a sandbox: read-only code, no sudo, D-Bus or cloud metadata"
    remedy = "if the application needs more, set local_paths or cloud_metadata"
    yield InventoryItem(ItemTopic.UNITS, ItemOutcome.REPLACED, text, remedy)
    if app.profile.user and not table.cloud_metadata:
        text = f"cloud metadata for all processes of {app.user}, by a refusal from now on"
        remedy = "if the old installation uses the machine's role, give --set cloud_metadata=true"
        yield InventoryItem(ItemTopic.UNITS, ItemOutcome.REPLACED, text, remedy)
    for path, networks in table.restrict.items():
        text = f"the rules for {path}, which admits {', '.join(networks) or 'nobody'}"
        yield InventoryItem(ItemTopic.WEB_SERVER, ItemOutcome.REPLACED, text)
    if not found.origin:
        text = f"the old answers, because no old port passes the health check for {app.hostname}"
        remedy = "check --hostname, and name a web server in front of the application with --unit"
        yield InventoryItem(ItemTopic.COMPARISON, ItemOutcome.NOT_CARRIED, text, remedy)
    yield from _database_items(app)


def _database_items(app: Application) -> Iterator[InventoryItem]:
    found = app.adoption
    yield InventoryItem(
        ItemTopic.DATABASE, ItemOutcome.CARRIED, f"{found.database}, with its whole server"
    )
    if found.parameters:
        text = ", ".join(f"{name}={value}" for name, value in found.parameters.items())
        yield InventoryItem(ItemTopic.DATABASE, ItemOutcome.CARRIED, text)
    text = f"the login {found.login}, which is locked, by {found.user}"
    yield InventoryItem(ItemTopic.DATABASE, ItemOutcome.REPLACED, text)
    if app.product == POSTGRESQL and app.database_name in app.session_databases:
        text = "sessions: each connection of the application keeps its own"
        yield InventoryItem(ItemTopic.DATABASE, ItemOutcome.CARRIED, text)
    elif app.product == POSTGRESQL:
        remedy = (
            "if a module keeps LISTEN, SET, advisory locks or temporary tables beyond a "
            "transaction, give --set database.pooling=session"
        )
        text = "sessions, by pooled transactions"
        yield InventoryItem(ItemTopic.DATABASE, ItemOutcome.REPLACED, text, remedy)
    if names := ", ".join((*found.privileges, *found.privileged_roles)):
        text = f"the rights of {found.login} over the whole server ({names})"
        if found.keeps_privileges:
            remedy = "whoever breaks into the application gets them too"
            yield InventoryItem(ItemTopic.PRIVILEGES, ItemOutcome.CARRIED, text, remedy)
        else:
            remedy = "give --keep-superuser only if the application needs them"
            yield InventoryItem(ItemTopic.PRIVILEGES, ItemOutcome.NOT_CARRIED, text, remedy)
