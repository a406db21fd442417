"""Drafts the configuration of `hamgr init --from-backup` from what a lost site has saved."""

import time
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import tomlkit
from msgspec import structs

from hamgr.admin.provision import files
from hamgr.app.drafts.certificate import with_certificate
from hamgr.app.drafts.changes import (
    BACKUP_FILE_KEYS,
    AppChanges,
    AppDraft,
    backup_copies,
    hosts_of,
    validated,
)
from hamgr.app.edits import ALERTS_FILE, with_keys
from hamgr.app.node.repository import AppRepository, SavedConfiguration
from hamgr.app.secrets import AppError, seal, sealed_key, secrets_key, unseal
from hamgr.config.apps.application import backup_file
from hamgr.config.apps.stored import with_stored, without_stored
from hamgr.config.apps.table import REMOVED, SECOND_PREFIX, AppBackup, StoredAdoption, StoredApp
from hamgr.config.expansion import generated_names
from hamgr.config.load import parse
from hamgr.config.schema import Config
from hamgr.files import write_file
from hamgr.options.backup import validate
from hamgr.options.convert import convert
from hamgr.options.issues import Issues

OLD_CONFIGURATION = Path(f"{files.CONFIG}.lost-site")
_PORTABLE_TABLES = ("alerts", "log", "upgrades")
"""The configuration tables that are copied from the lost site. Other tables can name addresses,
devices or programs that only the old machines had."""
_SITE_TABLES = ("cluster", "node", "zookeeper", "heartbeat", "address")
"""The tables that describe the machines. `hamgr init` writes them anew for the new site."""


@dataclass(frozen=True)
class LostSite:
    """The configuration and the secrets of a lost cluster, as read from its backup repository."""

    access: Mapping[str, Any]
    """The keys of the `backup` table by which the new nodes reach the repository."""
    texts: Mapping[str, str]
    """The text of each file that the `backup` table names, by path."""
    saved: SavedConfiguration
    config: Config
    saved_at: float
    site: int
    """The number of the new site, which is higher than the lost site's. Only the site with the
    highest number may write backups, so the lost site cannot write any if it comes back."""

    @classmethod
    def read(cls, access: Mapping[str, Any], texts: Mapping[str, str]) -> "LostSite":
        """Read the repository without changing it. Raises AppError or OSError."""
        issues = Issues({})
        if backup := convert(AppBackup, dict(access), issues, ("backup",)):
            validate(backup, ("backup",), issues)
        if backup is None or issues.errors:
            raise AppError("\n".join(f"{each.key}: {each.text}" for each in issues.errors))
        repository = AppRepository(backup, texts)
        saved = repository.configuration()
        if (config := parse(saved.document, placeholders=True).config) is None:
            version = saved.packages.get("hamgr")
            raise AppError("the saved configuration is not valid here", f"install hamgr {version}")
        site = max(int(time.time()), repository.site + 1)
        return cls(access, texts, saved, config, repository.saved_at, site)

    @cached_property
    def tree(self) -> dict[str, Any]:
        """The lost site's configuration as parsed TOML, without the `stored` section."""
        return tomllib.loads(without_stored(self.saved.document))

    def tables(self, hosts: list[str]) -> dict[tuple[str, ...], dict[str, Any]]:
        """Return the tables that the new cluster takes over, by path, without fence devices."""
        name = self.saved.app
        tree = self.tree
        app = self.config.application(name)
        own = {key: value for key, value in tree["app"][name].items() if key != "nodes"}
        policy = {
            key: value
            for key, value in own["backup"].items()
            if key not in BACKUP_FILE_KEYS and not key.startswith(("s3_", SECOND_PREFIX))
        }
        paths = {key: backup_file(name, key) for key in BACKUP_FILE_KEYS if key in self.access}
        own |= {"nodes": hosts, "backup": {**policy, **self.access, **paths}}
        if app.adoption.port and isinstance(own.get("database"), dict):
            own["database"] = {k: v for k, v in own["database"].items() if k != "port"}
        tables: dict[tuple[str, ...], dict[str, Any]] = {("app", name): own}
        tables |= {(key,): tree[key] for key in _PORTABLE_TABLES if key in tree}
        # Omit `urls_file` for now. The recovery's last step adds it, once the nodes have that file.
        alerts = {k: v for k, v in tables.pop(("alerts",), {}).items() if k != "urls_file"}
        if "alerts" in tree and "command" not in alerts:
            tables["alerts",] = alerts
        generated = generated_names(structs.replace(self.config, app={name: app.table}))
        # Copy the operator's overrides of the application's groups and checks. Leave out `fencing`,
        # or a group would wait for fence devices that only the lost site had. If the node names
        # have changed, also leave out the keys that name nodes.
        dropped = {"fencing", *(() if hosts == [*app.nodes] else ("nodes", "prefer"))}
        for kind, names in generated.items():
            for each in sorted(names & tree.get(kind, {}).keys()):
                tables[kind, each] = {k: v for k, v in tree[kind][each].items() if k not in dropped}
        return tables

    def omitted(self, hosts: list[str]) -> list[str]:
        """Return the names of the lost site's tables that the new cluster does not take over."""
        paths = (
            path
            for key, table in self.tree.items()
            if key not in _SITE_TABLES
            for path in (
                [(key, each) for each in table]
                if key in ("app", "group", "check", "fence")
                else [(key,)]
            )
        )
        taken = self.tables(hosts)
        return [".".join(path) for path in paths if path not in taken]

    def keep_configuration(self) -> None:
        """Write the old site's tables to OLD_CONFIGURATION, for the operator. Raises OSError."""
        write_file(OLD_CONFIGURATION, without_stored(self.saved.document).encode())

    def state(self) -> StoredApp:
        """Return the application's initial state at the new site.

        An adopted application keeps the names of its database, user and directories. The facts
        about the server from which it was adopted are dropped, because that server is gone.
        """
        app = self.config.application(self.saved.app)
        old = app.adoption
        adoption = StoredAdoption(
            product=old.product, database=old.database, user=old.user, directories=old.directories
        )
        return StoredApp(
            stage=REMOVED,
            user_id=app.state.user_id,
            database_version=app.state.database_version,
            site=self.site,
            adoption=adoption,
        )


class AppRecovery(AppChanges):
    """Adds the application of a lost site to the local cluster."""

    def recovery_draft(self, lost: LostSite, keys: Mapping[str, object]) -> AppDraft:
        """Return a configuration with the lost site's application, and `keys` set in its table.

        If the application is installed here already, return the present configuration.
        """
        text, old, revision = self.applied()
        name = lost.saved.app
        key = secrets_key(old)
        state = lost.state()
        if present := old.stored.app.get(name):
            known = unseal(present.secrets, key, name)
            if known.identity != lost.saved.secrets.identity:
                raise AppError(f"this cluster has another application {name}", "use fresh nodes")
            if name in old.app and old.application(name).is_installed:
                return AppDraft(name, text, old, known, revision)
            state = structs.replace(state, stage=present.stage)
        tree: Any = tomlkit.parse(without_stored(text))
        for path, table in lost.tables(hosts_of(old)).items():
            parent = (
                tree.setdefault(path[0], tomlkit.table(is_super_table=True)) if path[1:] else tree
            )
            if path[1:] or path[0] not in tree:
                parent[path[-1]] = table
        text = with_keys(tomlkit.dumps(tree), ("app", name), keys)
        profile = lost.config.app[name].profile
        stored = structs.replace(
            old.stored,
            key=sealed_key(old, key),
            app=old.stored.app | {name: state},
            profile=old.stored.profile | {profile: lost.config.stored.profile[profile]},
        )
        app = validated(with_stored(text, stored)).application(name)
        paths = ((k, lost.access[k]) for k in BACKUP_FILE_KEYS if k in lost.access)
        given = {backup_file(name, k): lost.texts[path] for k, path in paths}
        secrets = lost.saved.secrets
        # Leave out the lost site's backup credentials, because the operator has given new ones.
        unused = lost.config.app[name].backup.values()
        copies = {path: text for path, text in secrets.copies.items() if path not in unused}
        copies |= lost.saved.files
        # Prefer the files at this site to the saved copies: the operator may have put new
        # credentials at the old paths.
        for file in lost.saved.files:
            with suppress(OSError, UnicodeError):
                copies[file] = Path(file).read_text()
        copies |= given
        if receivers := lost.saved.files.get(lost.config.alerts.urls_file):
            copies[ALERTS_FILE] = receivers
        secrets = structs.replace(secrets, copies=copies | backup_copies(app, copies))
        try:
            secrets = with_certificate(app, secrets, renew=False)
        except AppError as error:
            # The saved certificate has expired, or the host name has changed.
            self.progress(f"hamgr issues a certificate, because the old one is unusable ({error})")
            app = replace(app, table=structs.replace(app.table, certificate=""))
            secrets = with_certificate(app, secrets, renew=True)
        state = structs.replace(state, secrets=seal(secrets, key, name))
        text = with_stored(text, structs.replace(stored, app=stored.app | {name: state}))
        return AppDraft(name, text, validated(text), secrets, revision)
