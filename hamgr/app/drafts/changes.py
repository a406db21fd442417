"""Drafts, checks and stores the configuration of an application, for the `hamgr app` commands.

To install an application, a command calls `store` and then starts an operation. `configure` needs
an operation only if the application must restart. Otherwise it changes the configuration in one
revision, like `remove`, which the cluster keeps or rolls back by itself.
"""

import shutil
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import tomlkit
from msgspec import structs

from hamgr import programs
from hamgr.adapters import restic
from hamgr.adapters.announcements import announced
from hamgr.admin.changes.apply import ApplyOptions, ConfigDiff, apply_diff, compare, rehearse
from hamgr.admin.changes.configuration import ChangeRefused, ConfigClient, StateUnknown
from hamgr.admin.changes.proposal import absence, propose
from hamgr.admin.operations import tracking
from hamgr.admin.operations.database import RestartDatabase
from hamgr.admin.provision import files
from hamgr.app.cluster.setup import SETTLE_S, failed_groups, missing_group, problems_of
from hamgr.app.configure import ConfigureApp
from hamgr.app.databases import newest_version
from hamgr.app.drafts.certificate import with_certificate
from hamgr.app.edits import ALERTS_FILE, with_alerts, with_keys, with_release, with_stage
from hamgr.app.node import acme
from hamgr.app.node.repository import AppRepository, database_key, prepare_directory
from hamgr.app.secrets import (
    PASSPHRASE,
    AppError,
    AppSecrets,
    seal,
    sealed_key,
    secrets_key,
    unseal,
)
from hamgr.client.agent import AgentRefused, Progress
from hamgr.client.operator_requests import current_operator, new_request_id
from hamgr.config import sizing
from hamgr.config.apps.application import GROUP_SUFFIXES, OPTION_PREFIX, Application, backup_file
from hamgr.config.apps.stored import with_current_profiles, with_stored, without_stored
from hamgr.config.apps.table import (
    COPYING,
    PORTS,
    REMOVED,
    RUNNING,
    App,
    StoredApp,
    StoredRelease,
)
from hamgr.config.expansion import generated_names
from hamgr.config.load import parse
from hamgr.config.revisions import split_header
from hamgr.config.schema import Config
from hamgr.control import text_hash
from hamgr.model.operation import OperationState
from hamgr.model.records import Request, operation_in_progress
from hamgr.model.types import RequestKind
from hamgr.options.backup import SECRET_KEYS
from hamgr.status.inputs import StatusInputs
from hamgr.waiting import wait_while

FIRST_USER_ID = 60800
"""The Unix user ID of the first application; further applications get the following IDs. Neither
Debian nor systemd assigns the IDs from here to 61183 (see systemd's document UIDS-GIDS)."""
NODES_WAIT_S = 120.0
POLL_S = 1.0
BACKUP_FILE_KEYS = (*SECRET_KEYS, "ca_file")
_COPIED_KEYS = (*BACKUP_FILE_KEYS, "second_s3_key_file", "second_s3_secret_file", "second_ca_file")
PASSPHRASE_CHARS_MIN = 20
"""The minimum length of the backup passphrase. The key of the database's backups is a hash of the
passphrase. The database's Unix user can read that key, and could guess a short passphrase from
it."""


@dataclass(frozen=True)
class AppDraft:
    """A valid configuration with one application added or changed. Nothing has been applied."""

    name: str
    text: str
    config: Config
    secrets: AppSecrets
    revision: int
    """The number of the configuration's revision from which this draft was made."""
    adds_backup: bool = False
    """Whether the draft enables backups for a running database. The database must then restart to
    begin archiving its log."""
    has_new_repository: bool = False
    """Whether the draft changes backup settings or credentials. If so, the repository may not exist
    yet."""
    former_revision: int = 0
    """The revision before the one that `share_files` has stored, or 0 if it has stored none."""
    is_undo: bool = False
    """Whether the draft returns to earlier settings."""

    @property
    def app(self) -> Application:
        """The application as this draft configures it, at its present installation stage."""
        return self.config.application(self.name)

    def at_stage(self, stage: str) -> str:
        """Return the draft's text with the application's installation stage set to `stage`."""
        return with_stage(self.text, self.name, stage)

    @property
    def enables_alerts(self) -> bool:
        """Whether --alerts has given receivers, but `alerts.urls_file` has yet to be set."""
        return ALERTS_FILE in self.secrets.copies and not self.config.alerts.urls_file


@dataclass(frozen=True)
class AppChanges:
    """Changes applications through the local agent.

    The methods raise HamgrError and OSError.
    """

    run_dir: Path
    timeout_s: float
    """How many seconds a method waits for each change in the cluster before it gives up."""
    progress: Progress

    def applied(self) -> tuple[str, Config, int]:
        """Return the applied configuration as text and in parsed form, and its revision number."""
        applied = self._client().read_from_agent()
        if applied.parsed.config is None:
            raise AppError("the applied configuration is invalid", "see `hamgr config diff`")
        text = split_header(applied.record.document).document
        return text, applied.parsed.config, applied.record.revision

    # ---- Before anything changes

    def await_leader(self) -> None:
        """Wait until the cluster has a leader. It may still be starting, as after a power cut."""

        def obstacle(inputs: StatusInputs) -> str:
            if inputs.agent is None or not tracking.has_leader(inputs.agent):
                return "this node has no contact with ZooKeeper and a leader"
            self.applied()
            return ""

        if cause := self._poll(obstacle, min(self.timeout_s, NODES_WAIT_S)):
            raise StateUnknown(cause)

    def require_no_operation(self) -> None:
        """Refuse while an operation runs, because the agent would then reject a new revision."""
        records = self._client().inputs().records
        if records and (refusal := operation_in_progress(records.requests)):
            raise ChangeRefused(str(refusal))

    def draft(
        self,
        name: str,
        keys: Mapping[str, object],
        alerts: str = "",
        *,
        renew: bool = False,
        state: StoredApp | None = None,
        values: Mapping[str, str] | None = None,
    ) -> AppDraft:
        """Return a draft with `keys` set in the application's table, and with its secrets.

        A key can be dotted, such as "backup.repository". `alerts` is the text of the file that
        lists the receivers of alerts. With `renew`, the certificate is replaced, and the profile
        and credential files are not read again.

        `state` replaces the application's stored state, and `values` adds secrets. An adoption uses
        both to pass on what it has found on this machine.
        """
        text, old, revision = self.applied()
        if name not in old.applications:
            _require_unused_groups(old, name)
        if name not in old.app:
            keys = {"profile": "", "nodes": hosts_of(old), **_free_ports(old), **keys}
        stored = structs.replace(old.stored, app=old.stored.app | ({name: state} if state else {}))
        text = with_stored(with_keys(text, ("app", name), keys), stored)
        if not renew:
            text, errors = with_current_profiles(text)
            if name in errors:
                raise AppError(errors[name])
        config = validated(text)
        app = config.application(name)
        key = secrets_key(old)
        if app.state.stage == REMOVED and app.state.profile not in ("", app.table.profile):
            raise AppError(
                f"the data of {name} belongs to {app.state.profile}", "choose another name"
            )
        before = unseal(app.state.secrets, key, name) if app.state.secrets else AppSecrets()
        secrets = with_certificate(app, before, renew=renew)
        secrets = structs.replace(secrets, values={**secrets.values, **(values or {})})
        _require_secret_options(app, secrets)
        if not renew:
            secrets = structs.replace(secrets, copies=_copies(app, secrets, alerts))
        state = structs.replace(
            app.state,
            user_id=app.state.user_id or FIRST_USER_ID + len(old.stored.app),
            database_version=app.state.database_version or newest_version(app),
            secrets=(secrets == before and app.state.secrets) or seal(secrets, key, name),
        )
        stored = structs.replace(
            config.stored, key=sealed_key(old, key), app=config.stored.app | {name: state}
        )
        text = with_stored(text, stored)
        former = old.applications.get(name)
        adds_backup = bool(app.database_backup and former and not former.backup)
        is_same = former and former.is_installed and former.backup == app.backup
        is_new = bool(app.backup) and not (is_same and secrets.copies == before.copies)
        # Refuse a backup repository that belongs to another installation. Skip this test if restic
        # is not installed; the method `check` reports that later.
        if is_new and app.backup and shutil.which(restic.PROGRAM):
            with suppress(restic.MissingRepository):
                AppRepository(app.backup, secrets.copies).require_owner(app, secrets)
        return AppDraft(name, text, validated(text), secrets, revision, adds_backup, is_new)

    def edit(
        self, name: str, keys: Mapping[str, object], values: Mapping[str, str] | None = None
    ) -> AppDraft:
        """Return a draft that sets `keys` and the secret `values` of an installed application.

        Unlike `draft`, this does not read the profile, the certificate or other files again.
        """
        text, old, revision = self.applied()
        state = old.stored.app[name]
        key = secrets_key(old)
        secrets = unseal(state.secrets, key, name)
        if values:
            secrets = structs.replace(secrets, values={**secrets.values, **values})
            state = structs.replace(state, secrets=seal(secrets, key, name))
        stored = structs.replace(old.stored, app=old.stored.app | {name: state})
        text = with_stored(with_keys(text, ("app", name), keys), stored)
        return AppDraft(name, text, validated(text), secrets, revision)

    def fit(self, draft: AppDraft) -> AppDraft:
        """Return the draft sized for the cores and memory of the smallest node."""
        app = draft.app
        if not app.is_installed:
            self._await_nodes(draft)
        agents = self._client().inputs().agents
        machines = {node: each.machine for node, each in agents.items() if each.machine}
        if unknown := ", ".join(node for node in app.nodes if node not in machines):
            if app.is_installed:
                # Keep the present sizing, because a node that has not reported may be the smallest.
                return draft
            raise AppError(f"the size of {unknown} is not known", "repeat this command")
        size = sizing.fitted(draft.config, app.name, machines)
        stored = draft.config.stored
        states = stored.app | {app.name: structs.replace(app.state, size=size)}
        text = with_stored(draft.text, structs.replace(stored, app=states))
        draft = replace(draft, text=text, config=validated(text))
        # `sizing.description` reads the settings of the database and the pooler. Until the
        # application is installed, they may be missing, so use the stage COPYING, which has both.
        started = draft.config if app.is_installed else validated(draft.at_stage(COPYING))
        values = sizing.description(started, app.name)
        self.progress(f"for {size.cores} cores and {size.memory_mib / 1024:.1f} GiB: {values}")
        return draft

    def share_files(self, draft: AppDraft) -> AppDraft:
        """Copy the operator's new files, such as backup credentials, to the application's nodes.

        The files travel in a configuration revision of their own, before the draft is applied. A
        node would refuse the draft if it named a file that the node lacks.
        """
        text, old, revision = self.applied()
        if (former := old.applications.get(draft.name)) is None or revision != draft.revision:
            return draft
        key = secrets_key(old)
        before = unseal(former.state.secrets, key, draft.name)
        if before.copies == draft.secrets.copies:
            return draft
        # Leave out new secret options, because nothing would undo this revision if they are wrong.
        shared = structs.replace(draft.secrets, values=before.values)
        is_complete = shared == draft.secrets
        sealed = draft.app.state.secrets if is_complete else seal(shared, key, draft.name)
        state = structs.replace(former.state, secrets=sealed)
        stored = structs.replace(old.stored, app=old.stored.app | {draft.name: state})
        self.progress("copying files to all nodes")
        applied = self._apply(draft, with_stored(text, stored))
        return replace(draft, revision=applied.revision, former_revision=revision)

    def check(self, draft: AppDraft) -> None:
        """Fail if a node lacks software, ports or addresses that the application will need."""
        self._await_nodes(draft)
        self.progress("checking the software, ports and addresses of all nodes")
        rehearse(self._client(), self._compare(draft.at_stage(RUNNING), draft.revision))
        prepare_directory(draft.app)

    def check_release(self, name: str, release: StoredRelease) -> tuple[str, ...]:
        """Validate an upgrade, and return warnings, such as a file that a node lacks.

        If the release has no install command, the programs and files that its settings name must
        already exist on the running nodes.
        """
        text, _, revision = self.applied()
        diff = self._compare(with_release(text, name, str(revision + 1), release), revision)
        # Check the release without its new settings, because they may name files that exist only
        # after its install command has run.
        if release.install and release.settings:
            return self.check_release(name, structs.replace(release, settings={}))
        return rehearse(self._client(), diff).adoption

    # ---- Methods that store a new revision

    def store(self, draft: AppDraft) -> None:
        """Apply a draft that has passed `check`. Nothing starts until an operation installs it."""
        self._apply(draft, draft.text, test=False)

    def configure(
        self, draft: AppDraft, *, names_backup: bool = False, restarts: bool = False
    ) -> list[str]:
        """Apply a draft of an installed application, and return the problems that remain.

        `names_backup` means that the operator gave --backup. If the database has a pending restart,
        it is then restarted: an interrupted command may have enabled backups without that restart.
        With `restarts`, the application restarts, and the change is undone if that fails.
        """
        app = draft.app
        # Announce the change as planned work, so that it raises no alerts. Allow one timeout for
        # applying the configuration, and one for the database's restart on each node.
        within_s = self.timeout_s * (1 + len(app.nodes))
        with announced(app.name, within_s, (app.group("backup"),)):
            if app.backup and draft.has_new_repository:
                # Create the repository only now that `share_files` has stored its passphrase in the
                # cluster. In the opposite order, an interruption could lose the passphrase, and
                # nobody could open the repository.
                AppRepository(app.backup, draft.secrets.copies, app).create()
            if restarts:
                applied = self._apply_with_restart(draft)
            else:
                self.progress("updating the nodes")
                applied = self._apply(draft, draft.text, rollback=True)
            self._await_groups(app)
            restart = RestartDatabase(app.group("db"), pending=not draft.adds_backup)
            if draft.adds_backup or (names_backup and restart.has_pending(self._client().inputs())):
                self._restart_database(restart)
            self.progress("verifying the result")
            problems = self.problems(app, min(self.timeout_s, SETTLE_S))
            if draft.enables_alerts:
                # Enable alerts last, or the receivers would be told about this command's restarts.
                self._apply(applied, with_alerts(applied.text), test=False)
        return problems

    def problems(self, app: Application, within_s: float = 0) -> list[str]:
        """Wait up to `within_s` for the application's problems to end. Return those that remain."""

        def present() -> list[str]:
            try:
                return problems_of(app, self._client().inputs())
            except (StateUnknown, AgentRefused) as error:  # The agent may be restarting.
                return [str(error)]

        return wait_while(present, within_s, POLL_S)

    def update(self, draft: AppDraft) -> None:
        """Apply a draft that needs no restart, such as one with a renewed certificate."""
        self._apply(draft, draft.text)

    def store_certificate(self, app: Application, before: AppSecrets, after: AppSecrets) -> bool:
        """Replace the secrets `before` with `after`, which has a renewed certificate.

        Return True on success. Return False, and store nothing, if the application's table or
        secrets have changed meanwhile, or if another change of the cluster is in progress.
        """
        text, config, revision = self.applied()
        key = secrets_key(config)
        state = config.stored.app[app.name]
        if config.app.get(app.name) != app.table or unseal(state.secrets, key, app.name) != before:
            return False
        state = structs.replace(state, secrets=seal(after, key, app.name))
        stored = structs.replace(config.stored, app=config.stored.app | {app.name: state})
        try:
            self.require_no_operation()
        except ChangeRefused:
            return False
        diff = self._compare(with_stored(text, stored), revision)
        record = diff.applied.record
        # The last change of the configuration may still be rolled back automatically. Store nothing
        # now, because a newer revision would prevent that rollback.
        if record.trial is not None:
            return False
        # Skip the nodes' test of the new configuration. An unrelated fault on one node could fail
        # that test and block the renewal, and the certificate would then expire on all nodes.
        options = ApplyOptions(
            test=False, rollback=False, is_external=record.is_external, note="certificate renewal"
        )
        self._commit(diff, options)
        return True

    def remove(self, name: str) -> None:
        """Remove an application from the configuration, with the tables that customize its groups.

        Its data and secrets are kept, so that it can be installed again.
        """
        text, config, revision = self.applied()
        tree: Any = tomlkit.parse(without_stored(text))
        if config.application(name).is_adopting:
            raise AppError(
                "the old installation needs the database that hamgr now runs",
                "repeat `hamgr app adopt`, or give it up as docs/how-to/adopt.md says",
            )
        own = generated_names(structs.replace(config, app={name: config.app[name]}))
        for kind, names in (*own.items(), ("app", {name})):
            for each in names & {*tree.get(kind, ())}:
                del tree[kind][each]
        text = with_stored(tomlkit.dumps(tree), config.stored)
        diff = compare(self._client(), Path("the new configuration"), parse(text))
        self._commit(_usable(diff, revision), ApplyOptions(rollback=False, note="hamgr app remove"))

    def _await_nodes(self, draft: AppDraft) -> None:
        def absent(inputs: StatusInputs) -> str:
            causes = ((node, absence(inputs.agents.get(node))) for node in draft.app.nodes)
            return "; ".join(f"{node} {cause}" for node, cause in causes if cause)

        if cause := self._poll(absent, min(self.timeout_s, NODES_WAIT_S)):
            raise AppError(f"nothing was changed, because {cause}", "bring all nodes online first")

    def _apply_with_restart(self, draft: AppDraft) -> AppDraft:
        """Have the nodes test a draft, and the cluster apply it, even if this process ends."""
        diff = self._compare(draft.text, draft.revision)
        if diff.result == "same":
            return draft
        if diff.applied.record.trial is not None:
            raise ChangeRefused(f"revision {draft.revision} is still on trial", "try again later")
        if diff.rollback_obstacle:
            raise ChangeRefused(
                f"a failed restart could not be undone, because {diff.rollback_obstacle}",
                "make that change with `hamgr config edit`",
            )
        self.progress("testing the change on all running nodes")
        client = self._client()
        record, _ = propose(client, diff.applied.record, diff.document, draft.config.node)
        former = draft.former_revision or draft.revision
        procedure = ConfigureApp(
            draft.name, text_hash(diff.document), draft.revision, former, draft.is_undo
        )
        began = int(time.time())
        last = first = tracking.begin(self.run_dir, procedure.as_operation(self.timeout_s))
        shown = 0
        for last in tracking.follow(self.run_dir, first):
            for line in last.log[shown:]:
                self.progress(line)
                shown += 1
        if last.state is OperationState.UNKNOWN:
            raise StateUnknown(last.reason, "run `hamgr operation wait`")
        if last.state is OperationState.DONE:
            self.progress(last.reason)
            return replace(draft, revision=draft.revision + 1)
        with suppress(ChangeRefused, StateUnknown, AgentRefused):
            present = client.read_from_agent().record
            if present.proposal == record.proposal:
                client.amend(present, proposal=None)
            for line in _last_output(draft.app, began, present.applied_at + 1):
                self.progress(f"log: {line}")
        raise AppError(last.reason, "see `hamgr app logs`, and correct the command")

    def _restart_database(self, restart: RestartDatabase) -> None:
        """Restart the database's servers, so that they begin to archive their log for backups.

        A failed restart is printed but raises no error; `hamgr status` goes on reporting it.
        """
        self.progress("restarting the database on one node at a time, which backups need")
        operation = restart.as_operation(self.timeout_s)
        *_, last = tracking.follow(self.run_dir, tracking.begin(self.run_dir, operation))
        self.progress(f"  {last.state}: {last.reason}")

    def _apply(
        self, draft: AppDraft, text: str, *, test: bool = True, rollback: bool = False
    ) -> AppDraft:
        diff = self._compare(text, draft.revision)
        if diff.result != "same":
            self._commit(diff, ApplyOptions(test=test, rollback=rollback, note="hamgr app"))
        revision = draft.revision + (not diff.is_stored)
        return replace(draft, text=text, config=validated(text), revision=revision)

    def _commit(self, diff: ConfigDiff, options: ApplyOptions) -> None:
        result = apply_diff(self._client(), diff, self.timeout_s, lambda step: None, options)
        if result.state != "done":
            error = ChangeRefused if result.state == "refused" else StateUnknown
            raise error(result.reason)

    def _compare(self, text: str, revision: int) -> ConfigDiff:
        file = Path("the new configuration")
        return _usable(compare(self._client(), file, parse(text), has_state=True), revision)

    def _await_groups(self, app: Application) -> None:
        """Wait until all groups of the application run, and users are served."""
        groups = [*map(app.group, GROUP_SUFFIXES)]
        client = self._client()
        for group in failed_groups(client.inputs(), groups):
            # The operator may be repeating the command after fixing a failure. Clear that failure,
            # so that the group starts again.
            request = Request(
                id=new_request_id(), kind=RequestKind.CLEAR, group=group, by=current_operator()
            )
            client.submit(request, lambda step: None, self.timeout_s)
        obstacle = partial(missing_group, app, groups, needs_all=False)
        if cause := self._poll(obstacle, self.timeout_s):
            raise StateUnknown(
                f"the change is not finished: {cause}",
                "see `hamgr status` and `hamgr app logs`, and repeat this command",
            )

    def _poll(self, obstacle: Callable[[StatusInputs], str], within_s: float) -> str:
        """Call `obstacle` until it returns "", for at most `within_s` seconds.

        Any other result is a reason to wait, and is shown to the operator once. Return "", or the
        last reason after a timeout.
        """
        shown = {""}

        def shown_cause() -> str:
            try:
                cause = obstacle(self._client().inputs())
            except (StateUnknown, AgentRefused) as error:  # The agent may be restarting.
                cause = str(error)
            if cause not in shown:
                shown.add(cause)
                self.progress(f"  waiting: {cause}")
            return cause

        return wait_while(shown_cause, within_s, POLL_S)

    def _client(self) -> ConfigClient:
        return ConfigClient(self.run_dir, Path(files.CONFIG))


def _last_output(app: Application, since: int, until: int) -> list[str]:
    """Return the last lines that the processes on this node have logged between two Unix times."""
    argv = ["journalctl", "--quiet", "--output=cat", f"--since=@{since}", f"--until=@{until}"]
    argv += (f"_SYSTEMD_UNIT={unit}" for unit in app.units.values())
    return programs.attempt(argv, limit_s=10).stdout.splitlines()[-10:]


def _require_secret_options(app: Application, secrets: AppSecrets) -> None:
    for name in app.table.secret_options:
        value = secrets.value(OPTION_PREFIX + name)
        if not (value.strip() and value.isprintable()):
            raise AppError(f"the secret option {name} is not one line of text", "correct it")


def _copies(app: Application, secrets: AppSecrets, alerts: str) -> dict[str, str]:
    """Return {path: contents} for the secret files that hamgr copies to all nodes.

    These files hold the backup credentials, the ACME credentials and the receivers of alerts.

    A file that the `backup` table names is read from this node if possible. Otherwise, the contents
    that `secrets` has from an earlier command are used.
    """
    generated = {backup_file(app.name, "encryption_key_file"): f"{secrets.value(PASSPHRASE)}\n"}
    known = generated | secrets.copies
    for path in (str(app.table.backup[k]) for k in _COPIED_KEYS if k in app.table.backup):
        with suppress(OSError, UnicodeError):
            known[path] = Path(path).read_text()
    # If the application was recovered from a lost cluster's backup, keep all stored files. The
    # files that came from that cluster exist nowhere else.
    copies = secrets.copies if app.state.site else {}
    copies = copies | {ALERTS_FILE: alerts or known.get(ALERTS_FILE, "")}
    if app.uses_acme:
        copies |= acme.read_files(app, known)
    return {path: text for path, text in (copies | backup_copies(app, known)).items() if text}


def backup_copies(app: Application, texts: Mapping[str, str]) -> dict[str, str]:
    """Return the text of each file that the backups need on all nodes, by path.

    `texts` supplies the files that the `backup` table names. The result also has a file with the
    encryption key of the database's backups, which is derived from the passphrase.
    """
    copies = {}
    for path in (str(app.table.backup[k]) for k in _COPIED_KEYS if k in app.table.backup):
        if not texts.get(path, "").strip():
            raise AppError(f"{path} is empty or cannot be read", "create it on this node")
        copies[path] = texts[path]
    if app.backup:
        passphrase = copies[app.backup.encryption_key_file].strip()
        if len(passphrase) < PASSPHRASE_CHARS_MIN:
            raise AppError(
                f"the passphrase in {app.backup.encryption_key_file} is too short",
                f"write at least {PASSPHRASE_CHARS_MIN} random characters",
            )
        copies[app.database_key_file] = f"{database_key(passphrase)}\n"
    return copies


def hosts_of(config: Config) -> list[str]:
    """Return the nodes that can run an application."""
    return [name for name, node in config.node.items() if not node.witness]


def _free_ports(config: Config) -> dict[str, int]:
    used = [table.first_port for table in config.app.values()]
    port = default = App(profile="").first_port
    while any(abs(port - other) < PORTS for other in used):
        port += PORTS
    return {} if port == default else {"first_port": port}


def _require_unused_groups(config: Config, name: str) -> None:
    for group in (f"{name}-{suffix}" for suffix in GROUP_SUFFIXES):
        if group in config.group:
            raise AppError(
                f"{name} needs the name of the existing group {group}", "give another --name"
            )


def validated(text: str) -> Config:
    """Return the configuration in a text. Raises AppError with all of its errors."""
    parsed = parse(text)
    if parsed.config is None:
        raise AppError("\n".join(map(str, parsed.errors)))
    return parsed.config


def _usable(diff: ConfigDiff, revision: int) -> ConfigDiff:
    if diff.applied.record.revision != revision:
        raise ChangeRefused("the configuration has just changed", "repeat this command")
    if diff.errors:
        raise ChangeRefused("\n".join(diff.errors))
    return diff
