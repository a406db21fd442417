"""Drafts the configuration with which `hamgr app adopt` takes over this node's installation."""

import pwd
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from msgspec import structs

from hamgr import systemctl
from hamgr.admin.provision import host
from hamgr.app.drafts import adoption_plan
from hamgr.app.drafts.changes import AppChanges, AppDraft, validated
from hamgr.app.drafts.old_options import read_options
from hamgr.app.inventory import InventoryItem
from hamgr.app.node import host_inventory, login_search, modules
from hamgr.app.node import old_installation as old
from hamgr.app.node.setup import NodeFiles
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import DATABASE_PASSWORD, Application
from hamgr.config.apps.table import (
    INITIALIZING,
    REMOVED,
    StoredAdoption,
    StoredApp,
)
from hamgr.config.schema import Config

Corrections = Callable[[Application], tuple[Mapping[str, object], Mapping[str, str]]]
"""A function that applies the operator's overrides to an adoption. Its argument is the application
with the options that were found on this machine. It returns (`[app]` keys to set, secrets to
set)."""


@dataclass(frozen=True)
class AdoptionPlan:
    """The configuration for an adoption, and a list of what is carried over, replaced or lost."""

    draft: AppDraft
    items: list[InventoryItem]
    missing_modules: tuple[str, ...]


@dataclass(frozen=True)
class AppAdoption(AppChanges):
    """Examines the existing installation on this node, and drafts a configuration to adopt it."""

    is_dry_run: bool = False

    def plan(
        self,
        name: str,
        keys: Mapping[str, object],
        alerts: str,
        adoption: StoredAdoption,
        given: old.OldFacts,
        *,
        corrections: Corrections,
    ) -> AdoptionPlan:
        """Examine the existing installation, and return the plan and configuration to adopt it.

        Neither that installation nor the cluster is changed. Unless `is_dry_run` is set, the
        installation's custom modules (plugins) are packed into an archive on this node.
        """
        examined = self.examine(name, keys, alerts, adoption, given)
        app = examined.app
        server = old.database_server(app)
        settings = _settings_files(app, given)
        options = read_options(app, settings)
        needed = adoption_plan.needed_modules(
            app, server, examined.secrets.value(DATABASE_PASSWORD)
        )
        listed = str(options.found.get(app.profile.adopt.modules_option, ""))
        own_modules = adoption_plan.find_modules(app, listed, needed)
        if own_modules.directories and not self.is_dry_run:
            options.keys["settings.modules_id"] = _pack_old_modules(app, own_modules.directories)

        ports = host_inventory.listeners()
        own_ports = [each for each in ports if each.unit in app.adoption.units]
        certificates = {each: host_inventory.served_certificate(app, each) for each in own_ports}
        found = structs.replace(
            app.adoption,
            keeps_privileges=given.keep_superuser,
            modules=own_modules.others,
            origin=host_inventory.healthy_origin(app, certificates),
        )
        found, database_items = server.inventory(found)

        # Discard the encrypted secrets that `examine` has generated. In a cluster without
        # applications, each call of `draft` generates its own encryption key, so the calls below
        # could not decrypt them.
        stored = self.applied()[1].stored.app.get(name, StoredApp())
        state = structs.replace(app.state, adoption=found, secrets=stored.secrets)
        keys = {**options.keys, **keys}
        values = {**examined.secrets.values, **options.secrets}
        carried = self.draft(name, keys, alerts, state=state, values=values)
        further_keys, further_values = corrections(carried.app)
        values |= further_values
        draft = self.draft(name, {**keys, **further_keys}, alerts, state=state, values=values)
        items = [
            *adoption_plan.configured_items(draft.app),
            *host_inventory.unshared_items(app),
            *options.items,
            *own_modules.items,
            *host_inventory.web_server_items(app, own_ports),
            *host_inventory.certificate_items(
                app, draft.secrets.certificate, certificates.values()
            ),
            *host_inventory.port_items(app, ports),
            *host_inventory.cron_items(),
            *database_items,
            *login_search.login_items(app, settings, options.found, own_modules.directories),
        ]
        return AdoptionPlan(draft, [*dict.fromkeys(items)], own_modules.missing)

    def examine(
        self,
        name: str,
        keys: Mapping[str, object],
        alerts: str,
        adoption: StoredAdoption,
        given: old.OldFacts,
    ) -> AppDraft:
        """Return a draft with the settings and secrets found on this machine. Change nothing."""
        _, config, _ = self.applied()
        state = config.stored.app.get(name) or StoredApp(adoption=adoption)
        app = self.draft(name, keys, alerts, state=state).app
        if adoption.node not in app.nodes:
            raise AppError(f"{name} needs this node", "correct its nodes")
        if len(app.nodes) == 1:
            _require_own_processes(app)
        if not adoption.product:
            app = replace(app, state=old.with_server(app))
        app = replace(app, state=old.with_facts(app, given))
        if not app.is_adopting:
            tuned = old.database_server(app).with_tuning(app.adoption)
            app = replace(app, state=structs.replace(app.state, adoption=tuned))
        settings = _settings_files(app, given)
        values = old.old_secrets(app, given, settings)
        # Discard the encrypted secrets that the call of `draft` above has generated. In a cluster
        # without applications, each call generates its own encryption key, so the call below could
        # not decrypt them.
        state = structs.replace(app.state, secrets=state.secrets)
        draft = self.draft(name, keys, alerts, state=state, values=values)
        for each in app.profile.adopt.secrets:
            if f"secret.{each}" not in draft.secrets.values:
                raise AppError(
                    f"the old installation's secret {each} was not found, or not only once, in "
                    f"{', '.join(settings) or 'any file'}",
                    f"name its configuration file with --config, or give --secret {each}=FILE",
                )
        if not app.is_adopting:
            server = old.database_server(app)
            old.verify_directories(app, server, values.get(DATABASE_PASSWORD, ""))
            for path in (Path(app.files, each) for each in app.profile.directory):
                if any(path.glob("*")):
                    raise AppError(f"{path} has files, which the copy would replace", "move them")
        return draft


def _settings_files(app: Application, given: old.OldFacts) -> list[str]:
    return old.settings_files(app, given, NodeFiles(app.name).written)


def _pack_old_modules(app: Application, directories: list[Path]) -> str:
    """Pack the modules in `directories` into an archive, and return the archive's ID.

    Read the files as the application's Unix user, not as root. That user can often edit the list of
    module directories, and could otherwise obtain files that only root may read.
    """
    units = sorted(app.adoption.units, key=lambda each: each not in app.profile.replaces)
    users = (systemctl.show(unit, "User").get("User", "") for unit in units)
    user = next(filter(None, users), "")
    if user.isdecimal():
        user = pwd.getpwuid(int(user)).pw_name
    try:
        return modules.pack(app, directories, user)
    except PermissionError as error:
        raise AppError(
            f"{user} cannot read {error.filename} in the directories of modules",
            "if it belongs to a module, make it readable; otherwise, move it",
        ) from None


def _require_own_processes(app: Application) -> None:
    """Refuse a profile in which a process has a fixed systemd unit or port.

    In a one-node cluster, hamgr tests its processes while the installation being adopted still runs
    on the same machine. The two cannot share a unit or a port.
    """
    shared = [name for name, each in app.processes.items() if each.unit]
    shared += (name for name, each in app.profile.server.items() if each.port)
    if shared:
        raise AppError(
            f"{shared[0]} has a fixed unit or port, so one node cannot try it beside the old one",
            "give it a `command` and no `port` in the profile, or adopt with three nodes",
        )


@dataclass(frozen=True, kw_only=True)
class AdoptionWithoutCluster(AppAdoption):
    """Plans an adoption on a machine without a cluster. The plan can be shown, but not applied."""

    text: str
    """The configuration that the cluster would get."""

    def applied(self) -> tuple[str, Config, int]:
        """Return `self.text`, its parsed form and revision 1, as if a cluster had applied it."""
        return self.text, validated(self.text), 1


def starting_point(config: Config, name: str) -> tuple[StoredAdoption, dict[str, object]]:
    """Return the initial state of an adoption, and default keys for its `[app]` table.

    If an earlier attempt has stored a state, the adoption continues with that state. Raises
    AppError or ProvisionError.
    """
    node = host.local_node(config, None)
    if (state := config.stored.app.get(name)) is None:
        return StoredAdoption(node=node), {"all_addresses": True}
    # Refuse the stage REMOVED if a removed application has left its data under this name. An
    # adoption that was interrupted right after storing its `[app]` table also has this stage. Let
    # that adoption continue, because it has no data yet.
    is_only_stored = name in config.app and not state.profile
    is_removed = state.stage == REMOVED and not is_only_stored
    if not state.adoption.node or state.stage == INITIALIZING or is_removed:
        raise AppError(f"the name {name} has data of its own", "give another --name")
    if state.adoption.node != node:
        raise AppError(f"the adoption has begun on {state.adoption.node}", "run this command there")
    return state.adoption, {}
