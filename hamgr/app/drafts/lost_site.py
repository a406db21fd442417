"""Drafts the configuration for `hamgr init --from-backup`.

The *lost site* is the cluster that wrote the backups. The *new site* is the cluster replacing it.
"""

import ssl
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
from hamgr.app.drafts.certificate import is_for_host, with_certificate
from hamgr.app.drafts.changes import (
    BACKUP_FILE_KEYS,
    AppChanges,
    AppDraft,
    backup_copies,
    hosts_of,
    validated,
)
from hamgr.app.drafts.old_repository import backup_settings, require_matching_files
from hamgr.app.edits import ALERTS_FILE, with_keys
from hamgr.app.health import check_health
from hamgr.app.node.repository import AppRepository, SavedConfiguration, database_key
from hamgr.app.secrets import (
    PASSPHRASE,
    AppError,
    AppSecrets,
    rotated,
    seal,
    sealed_key,
    secrets_key,
    unseal,
)
from hamgr.config.apps.application import ADMIN_PASSWORD, backup_file, bracketed
from hamgr.config.apps.stored import with_stored, without_stored
from hamgr.config.apps.table import REMOVED, SECOND_PREFIX, StoredAdoption, StoredApp
from hamgr.config.expansion import generated_names
from hamgr.config.load import parse
from hamgr.config.schema import Config
from hamgr.files import write_file

OLD_CONFIGURATION = Path(f"{files.CONFIG}.lost-site")
_CONNECT_S = 3
_PORTABLE_TABLES = ("alerts", "log", "upgrades")
"""The configuration tables that are copied from the lost cluster. Other tables can name addresses,
devices or programs that only its machines had."""
_SITE_TABLES = ("cluster", "node", "zookeeper", "heartbeat", "address")
"""The tables that describe the machines. `hamgr init` writes them anew for the new site."""


@dataclass(frozen=True)
class LostSite:
    """The configuration and the secrets of a lost cluster, as read from its backup repository."""

    access: Mapping[str, Any]
    """The settings for reaching the backup repository, as keys and values of a `backup` table."""
    texts: Mapping[str, str]
    """The text of each file that the `backup` table names, by path."""
    saved: SavedConfiguration
    config: Config
    saved_at: float
    site: int
    """A number for the replacement cluster, higher than the lost cluster's. Only the cluster with
    the highest number may write backups, so the lost cluster cannot write any if it returns."""
    next_repository: str = ""
    """After a break-in, the repository for future backups; otherwise "". If it is set, the secrets
    are replaced too, because the intruder may know them."""
    is_rehearsal: bool = False
    revokes_passwords: bool = False
    """Whether the recovery runs the profile's `revoke` commands."""

    @classmethod
    def read(
        cls, access: Mapping[str, Any], texts: Mapping[str, str], at: float | None = None
    ) -> "LostSite":
        """Read the lost site's configuration from its backups. Raises HamgrError or OSError.

        `at` selects the configuration as of that Unix time, and None selects the latest one.
        """
        repository = AppRepository(backup_settings(access), texts)
        saved = repository.configuration() if at is None else repository.configuration(at)
        if (config := parse(saved.document, placeholders=True).config) is None:
            version = saved.packages.get("hamgr")
            raise AppError("the saved configuration is not valid here", f"install hamgr {version}")
        site = max(int(time.time()), repository.site + 1)
        return cls(access, texts, saved, config, repository.saved_at, site)

    @cached_property
    def tree(self) -> dict[str, Any]:
        """The lost site's configuration as parsed TOML, without the `stored` section."""
        return tomllib.loads(without_stored(self.saved.document))

    @property
    def access_files(self) -> dict[str, str]:
        """{key in the `backup` table: path on the new nodes} for each file of credentials."""
        name = self.saved.app
        paths = {key: backup_file(name, key) for key in BACKUP_FILE_KEYS if key in self.access}
        if self.next_repository:
            paths["encryption_key_file"] = backup_file(name, "former_passphrase")
        return paths

    @property
    def carried_files(self) -> dict[str, str]:
        """{path: contents} for the files from the backup that root writes on the new nodes."""
        app = self.config.application(self.saved.app)
        # Leave out the lost site's backup credentials, because the operator has given new ones.
        unused = (*app.table.backup.values(), app.database_key_file)
        copies = {k: v for k, v in self.saved.secrets.copies.items() if k not in unused}
        copies |= self.saved.files
        if receivers := self.saved.files.get(self.config.alerts.urls_file):
            copies[ALERTS_FILE] = receivers
        return {} if self.is_rehearsal else copies

    def new_secrets(self) -> AppSecrets:
        """Return the secrets for the new site, which are normally those of the lost site.

        After a break-in (`next_repository` is set), the replaceable secrets are generated at
        random, so each call returns different values.
        """
        if not self.next_repository:
            return self.saved.secrets
        app = self.config.application(self.saved.app)
        fresh = rotated(app, self.saved.secrets, keeps_accounts=False)
        return AppSecrets(seed=fresh.seed, values=fresh.values)

    def with_admin_password(self, secrets: AppSecrets) -> AppSecrets:
        """Return `new_secrets` with the administrator's password that this attempt leaves."""
        values = {name: value for name, value in secrets.values.items() if name != ADMIN_PASSWORD}
        if not self.revokes_passwords:
            values[ADMIN_PASSWORD] = self.saved.secrets.value(ADMIN_PASSWORD)
        return structs.replace(secrets, values=values)

    def require_matching_files(self, at: float | None) -> None:
        """Apply `old_repository.require_matching_files` to a recovery to the Unix time `at`."""
        app = self.config.application(self.saved.app)
        require_matching_files(app, backup_settings(self.access), self.texts, at)

    def require_revocable(self) -> None:
        """Raise AppError if the users' passwords should be revoked, and the profile cannot."""
        profile = self.config.application(self.saved.app).profile
        if self.revokes_passwords and not profile.commands.revoke:
            raise AppError(
                "stolen passwords and API keys of users would still work, because the saved "
                "profile has no commands.revoke",
                "add --keep-passwords, and reset them all before the new site can be reached",
            )

    def require_new_access(self) -> None:
        """Raise AppError if new backups would use the lost site's S3 key or passphrase."""
        app = self.config.application(self.saved.app)
        old = {text.strip() for text in self.saved.secrets.copies.values()}
        if (path := self.access.get("s3_secret_file")) and self.texts[path].strip() in old:
            raise AppError("the old nodes had this S3 key", "revoke it, and give a new one")
        file = self.access["encryption_key_file"]
        if file == backup_file(app.name, "encryption_key_file"):
            raise AppError(f"{file} is needed for the new passphrase", "move the file elsewhere")

    def require_not_serving(self) -> None:
        """Raise AppError if the lost site still serves users at its name or one of its addresses.

        Watching the repository for new backups is not enough, because a site can run while its
        backups fail. Only a web server with a certificate for the application's host name counts,
        because an unrelated machine may have taken over an address. It need not be the saved
        certificate, which the site can have replaced since its last backup.
        """
        app = self.config.application(self.saved.app)
        if not self.saved.secrets.certificate:
            return
        name = app.hostname.strip("[]")
        port = app.table.https_port
        addresses = (str(each[0]) for each in app.nodes.values() if each)
        for host in filter(None, dict.fromkeys((app.vip, *addresses, name))):
            try:
                presented = ssl.get_server_certificate((host, port), timeout=_CONNECT_S)
            except OSError:
                continue
            origin = f"https://{bracketed(host)}:{port}"
            if is_for_host(presented, name) and not check_health(app, origin):
                raise AppError(
                    f"the old site still serves users at {origin}",
                    "switch its nodes off, or add --rehearse to only try the recovery; if that is "
                    "only a notice of the outage, let it answer with status 503",
                )

    def tables(self, hosts: list[str]) -> dict[tuple[str, ...], dict[str, Any]]:
        """Return the lost site's configuration tables that the new cluster takes over.

        Each key is a table's path, such as ("app", "crm"). `hosts` are the new nodes that will run
        the application. Fence devices are left out, because they belong to the old machines.
        """
        name = self.saved.app
        tree = self.tree
        app = self.config.application(name)
        own = {key: value for key, value in tree["app"][name].items() if key != "nodes"}
        policy = {
            key: value
            for key, value in own["backup"].items()
            if key not in BACKUP_FILE_KEYS and not key.startswith(("s3_", SECOND_PREFIX))
        }
        own |= {"nodes": hosts, "backup": {**policy, **self.access, **self.access_files}}
        if app.adoption.port and isinstance(own.get("database"), dict):
            own["database"] = {k: v for k, v in own["database"].items() if k != "port"}
        if self.is_rehearsal:
            # This is only a test of the recovery, so do not disturb the original cluster, which
            # still runs. Return only the `[app]` table, without that cluster's address, shared
            # mount and certificate. Other tables could send alerts, or start jobs that reach live
            # systems.
            shared = ("address", "files", "certificate", "certificate_key", "acme")
            own = {key: value for key, value in own.items() if key not in shared}
            hostname = "rehearsal.invalid" if ":" in app.hostname else app.hostname
            return {("app", name): own | {"hostname": hostname}}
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
        """Save the lost cluster's configuration for the operator to read. Raises OSError."""
        write_file(OLD_CONFIGURATION, without_stored(self.saved.document).encode())

    def state(self) -> StoredApp:
        """Return the application's initial state at the new site.

        If the application was once adopted, keep its directories and its database's name, logins
        and settings. Drop the other facts about the adopted machine, which is gone.
        """
        app = self.config.application(self.saved.app)
        old = app.adoption
        adoption = StoredAdoption(
            product=old.product,
            database=old.database,
            user=old.user,
            directories=old.directories,
            login=old.login,
            parameters=old.parameters,
            max_connections=old.max_connections,
            uses_sessions=old.uses_sessions,
        )
        return StoredApp(
            stage=REMOVED,
            user_id=app.state.user_id,
            database_version=app.state.database_version,
            site=self.site,
            next_repository=self.next_repository,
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
        secrets = lost.new_secrets()
        if present := old.stored.app.get(name):
            known = unseal(present.secrets, key, name)
            if known.identity != lost.saved.secrets.identity:
                raise AppError(f"this cluster has another application {name}", "use fresh nodes")
            if name in old.app and old.application(name).is_installed:
                return AppDraft(name, text, old, known, revision)
            state = structs.replace(state, stage=present.stage)
            if bool(present.next_repository) != bool(lost.next_repository):
                raise AppError(
                    "another kind of recovery has begun here", "repeat that, or use fresh nodes"
                )
            # When a recovery after a break-in is repeated, keep the first attempt's secrets. The
            # new backup repository may already be encrypted with the passphrase among them.
            secrets = known if lost.next_repository else secrets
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
        given = {path: lost.texts[lost.access[k]] for k, path in lost.access_files.items()}
        copies = lost.carried_files
        # If a file from the backup also exists on this machine, use the local file. The operator
        # may have put new credentials in it.
        for file in copies.keys() & lost.saved.files.keys() - {ALERTS_FILE}:
            with suppress(OSError, UnicodeError):
                copies[file] = Path(file).read_text()
        copies |= given
        if lost.next_repository:
            secrets = lost.with_admin_password(secrets)
            passphrase = secrets.value(PASSPHRASE)
            copies[backup_file(name, "encryption_key_file")] = f"{passphrase}\n"
            copies[backup_file(name, "database_key")] = f"{database_key(passphrase)}\n"
        secrets = structs.replace(secrets, copies=copies | backup_copies(app, copies))
        try:
            secrets = with_certificate(app, secrets, renew=False)
        except AppError as error:
            # The saved certificate has expired, or is for another host name. Issue a new one
            # instead of failing the recovery.
            self.progress(f"hamgr issues a certificate, because the old one is unusable ({error})")
            app = replace(app, table=structs.replace(app.table, certificate=""))
            secrets = with_certificate(app, secrets, renew=True)
        state = structs.replace(state, secrets=seal(secrets, key, name))
        text = with_stored(text, structs.replace(stored, app=stored.app | {name: state}))
        return AppDraft(name, text, validated(text), secrets, revision)
