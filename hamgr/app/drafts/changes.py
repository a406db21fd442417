"""The steps of `hamgr app install`, `configure` and `remove`.

Each step applies a revision or runs a job, so the nodes do the work, and the cluster is consistent
wherever the command ends. A repeated command finds its place from `StoredApp.stage`.
"""

import re
import shutil
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import tomlkit
from msgspec import structs

from hamgr.adapters import restic
from hamgr.adapters.announcements import announced
from hamgr.admin.changes.apply import ApplyOptions, ConfigDiff, apply_diff, compare, rehearse
from hamgr.admin.changes.configuration import ChangeRefused, ConfigClient, StateUnknown
from hamgr.admin.changes.proposal import absence
from hamgr.admin.operations import tracking
from hamgr.admin.operations.database import RestartDatabase
from hamgr.admin.provision import files
from hamgr.app.drafts.certificate import with_certificate
from hamgr.app.edits import with_keys, with_release
from hamgr.app.node.repository import AppRepository, database_key, prepare_directory
from hamgr.app.secrets import AppError, AppSecrets, seal, sealed_key, secrets_key, unseal
from hamgr.client import jobs
from hamgr.client.agent import AgentRefused, Progress
from hamgr.client.operator_requests import current_operator, new_request_id
from hamgr.config import sizing
from hamgr.config.apps import prerequisites
from hamgr.config.apps.application import GROUP_SUFFIXES, SETUP, Application, backup_file
from hamgr.config.apps.stored import with_current_profiles, with_stored, without_stored
from hamgr.config.apps.table import (
    COPYING,
    INITIALIZING,
    PORTS,
    POSTGRESQL,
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
from hamgr.model.jobs import RunState, job_unit_name
from hamgr.model.records import Request
from hamgr.model.types import GroupName, InstanceState, RequestKind
from hamgr.options.backup import SECRET_KEYS
from hamgr.options.secrets import WEB_DIRECTORY
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode

ALERTS_FILE = f"{WEB_DIRECTORY}/alerts"
FIRST_USER_ID = 60800
"""Neither Debian nor systemd assigns the IDs from here to 61183 (systemd's UIDS-GIDS)."""
NODES_WAIT_S = 120.0
SETTLE_S = 60.0
POLL_S = 1.0
PROGRESS_S = 5.0
FAILURES_MAX = 3
FIRST_INSTALLATION_S = 6 * 3600.0
"""An installation or adoption that takes longer raises an alert. It may have to copy all data."""
_UNFINISHED = (
    "the installation is not finished: {}\n"
    "see `hamgr status` and `hamgr app logs`, remove the cause, and repeat this command"
)
BACKUP_FILE_KEYS = (*SECRET_KEYS, "ca_file")
PASSPHRASE_CHARS_MIN = 20
"""The database's user has a hash of the passphrase, and must be unable to guess it."""


@dataclass(frozen=True)
class AppDraft:
    """A valid configuration with one application added or changed. Nothing has been applied."""

    name: str
    text: str
    config: Config
    secrets: AppSecrets
    revision: int
    """The revision on which it is based."""
    adds_backup: bool = False
    """The database already runs, without archiving its changes."""
    has_new_repository: bool = False
    """The application has not used the repository with these credentials before."""

    @property
    def app(self) -> Application:
        """The application, at the stage that the cluster has reached."""
        return self.config.application(self.name)

    def at_stage(self, stage: str) -> str:
        """Return the text in which the application has this stage."""
        stored = self.config.stored
        state = structs.replace(self.app.state, stage=stage)
        if stage == RUNNING:
            state = structs.replace(state, profile=self.app.table.profile)
        return with_stored(self.text, structs.replace(stored, app=stored.app | {self.name: state}))


@dataclass(frozen=True)
class AppChanges:
    """Changes applications through the local agent.

    The methods raise AppError, ChangeRefused, StateUnknown, AgentDown and AgentRefused.
    """

    run_dir: Path
    timeout_s: float
    """The limit of each step except the initialization."""
    progress: Progress

    def applied(self) -> tuple[str, Config, int]:
        """Return the text, the value and the revision of the applied configuration."""
        applied = self._client().read_from_agent()
        if applied.parsed.config is None:
            raise AppError("the applied configuration is invalid; see `hamgr config diff`")
        text = split_header(applied.record.document).document
        return text, applied.parsed.config, applied.record.revision

    # ---- Before anything changes

    def await_leader(self) -> None:
        """Wait for a cluster that is still starting, as it is after a power cut."""

        def obstacle(inputs: StatusInputs) -> str:
            if inputs.agent is None or not tracking.has_leader(inputs.agent):
                return "this node has no contact with ZooKeeper and a leader"
            self.applied()
            return ""

        if cause := self._poll(obstacle, min(self.timeout_s, NODES_WAIT_S)):
            raise StateUnknown(cause)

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
        """Set keys of an application's table, given as "backup.repository", and store its secrets.

        `alerts` is the text of the file of receivers. `renew` replaces only the certificate.
        `state` and the secret `values` are those of an adoption.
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
                f"the data of {name} belongs to {app.state.profile}; choose another name"
            )
        before = unseal(app.state.secrets, key, name) if app.state.secrets else AppSecrets()
        secrets = with_certificate(app, before, renew=renew)
        secrets = structs.replace(secrets, values={**secrets.values, **(values or {})})
        if not renew:
            secrets = structs.replace(secrets, copies=_copies(app, secrets, alerts))
        versions = prerequisites.postgresql_versions() if app.product == POSTGRESQL else []
        state = structs.replace(
            app.state,
            user_id=app.state.user_id or FIRST_USER_ID + len(old.stored.app),
            database_version=app.state.database_version or max(versions, default=0),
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
        # Skip this test if restic is missing; `check` reports that later.
        if is_new and app.backup and shutil.which(restic.PROGRAM):
            with suppress(restic.MissingRepository):
                AppRepository(app.backup, secrets.copies).require_owner(app, secrets)
        return AppDraft(name, text, validated(text), secrets, revision, adds_backup, is_new)

    def fit(self, draft: AppDraft) -> AppDraft:
        """Store the size that suits the application's smallest node, and show the result."""
        app = draft.app
        if not app.is_installed:
            self._await_nodes(draft)
        agents = self._client().inputs().agents
        machines = {node: each.machine for node, each in agents.items() if each.machine}
        if unknown := ", ".join(node for node in app.nodes if node not in machines):
            if app.is_installed:
                # Keep the present size: the absent node may be the smallest.
                return draft
            raise AppError(f"the size of {unknown} is not known; repeat this command")
        size = sizing.fitted(draft.config, app.name, machines)
        stored = draft.config.stored
        states = stored.app | {app.name: structs.replace(app.state, size=size)}
        text = with_stored(draft.text, structs.replace(stored, app=states))
        draft = replace(draft, text=text, config=validated(text))
        # Describe a new application as at the stage COPYING, because the description needs the
        # groups of the database and the pooler.
        started = draft.config if app.is_installed else validated(draft.at_stage(COPYING))
        values = sizing.description(started, app.name)
        self.progress(f"for {size.cores} cores and {size.memory_mib / 1024:.1f} GiB: {values}")
        return draft

    def share_files(self, draft: AppDraft) -> AppDraft:
        """Give the nodes of a known application the operator's new files.

        They would refuse a revision that names a file before they have it.
        """
        text, old, revision = self.applied()
        if (former := old.applications.get(draft.name)) is None or revision != draft.revision:
            return draft
        if (
            unseal(former.state.secrets, secrets_key(old), draft.name).copies
            == draft.secrets.copies
        ):
            return draft
        state = structs.replace(former.state, secrets=draft.app.state.secrets)
        stored = structs.replace(old.stored, app=old.stored.app | {draft.name: state})
        self.progress("copying files to all nodes")
        return replace(draft, revision=self._apply(draft, with_stored(text, stored)).revision)

    def check(self, draft: AppDraft) -> None:
        """Have the application's nodes report what they lack for the finished installation."""
        self._await_nodes(draft)
        self.progress("checking the software, ports and addresses of all nodes")
        try:
            rehearse(self._client(), self._compare(draft.at_stage(RUNNING), draft.revision))
        except ChangeRefused as error:
            raise ChangeRefused(_one_per_line(str(error))) from None
        prepare_directory(draft.app)

    def check_release(self, name: str, release: StoredRelease) -> tuple[str, ...]:
        """Validate an upgrade, and return warnings, such as a file that a node lacks.

        Unless it installs anything, the running nodes must have all that its settings name.
        """
        text, _, revision = self.applied()
        diff = self._compare(with_release(text, name, str(revision + 1), release), revision)
        # Rehearse without the new settings: they may name files that exist only after the release's
        # install command has run.
        if release.install and release.settings:
            return self.check_release(name, structs.replace(release, settings={}))
        return rehearse(self._client(), diff).adoption

    # ---- The installation

    def announced(self, draft: AppDraft) -> AbstractContextManager[None]:
        """Have the status call the effects of the block planned. What has users must serve them."""
        app = draft.app
        if app.is_installed:
            # The limit allows for the revision, and for the restart of each database member.
            within_s = self.timeout_s * (1 + len(app.nodes))
            return announced(app.name, within_s, (app.group("backup"),))
        in_use = ("db",) if app.adoption.node and not app.is_recovering else ()
        stopped = tuple(app.group(each) for each in GROUP_SUFFIXES if each not in in_use)
        return announced(app.name, FIRST_INSTALLATION_S, stopped)

    def prepare(self, draft: AppDraft) -> AppDraft:
        """Have the nodes generate their files, and start all that the application builds on."""
        self.progress("setting up the nodes and starting the database")
        draft = self._apply(draft, draft.at_stage(INITIALIZING), test=False)
        self._await(draft.app, ("db", "data"))
        return draft

    def initialize(self, draft: AppDraft) -> None:
        """Create and fill the database, unless that has been done."""
        if not draft.app.state.profile:
            _require_same_shipped_files(draft.app, self._client().inputs())
        self.progress("initializing the application")
        group = draft.app.group("db")
        shown = ""
        shown_at = time.monotonic()

        def progress(line: str) -> None:
            nonlocal shown, shown_at
            if time.monotonic() >= shown_at + PROGRESS_S:
                shown = line
                shown_at = time.monotonic()
                self.progress(f"  {line}")

        run = jobs.run(self.run_dir, group, SETUP, (), progress)
        run = jobs.repeat_if_interrupted(self.run_dir, group, SETUP, run, (), progress)
        if run.state is not RunState.SUCCEEDED:
            raise AppError(
                f"the initialization failed on {run.node}: {run.text}\nread `journalctl -u "
                f"{job_unit_name(group, SETUP)}` there, remove the cause, and repeat this command"
            )
        if run.text != shown:
            self.progress(run.text)

    def open(self, draft: AppDraft) -> list[str]:
        """Start or update the servers, wait until users are served, and return what is amiss."""
        app = draft.app
        if app.backup and draft.has_new_repository:
            # Create the repository only now that a revision stores its passphrase. Otherwise a
            # repeated command would generate another passphrase, and could not open it.
            AppRepository(app.backup, draft.secrets.copies, app).create()
        self.progress("updating the nodes" if app.is_installed else "starting the servers")
        opened = self._apply(draft, draft.at_stage(RUNNING), rollback=app.is_installed)
        self._await(app, GROUP_SUFFIXES)
        if draft.adds_backup:
            self._restart_database(app)
        self.progress("verifying the result")

        def problems(inputs: StatusInputs) -> str:
            own = (app.name, *map(app.group, GROUP_SUFFIXES))
            found = build_status(inputs).problems
            return "\n".join(each.message for each in found if each.about.group in own)

        amiss = self._poll(problems, min(self.timeout_s, SETTLE_S), quiet=True).splitlines()
        if ALERTS_FILE in draft.secrets.copies and not draft.config.alerts.urls_file:
            # Enable alerts last, or the first start of the servers would be reported as an outage.
            text = with_keys(opened.text, ("alerts",), {"urls_file": ALERTS_FILE})
            self._apply(opened, with_stored(text, opened.config.stored), test=False)
        return amiss

    def update(self, draft: AppDraft) -> None:
        """Apply a draft without changing the stage."""
        self._apply(draft, draft.text)

    def remove(self, name: str) -> None:
        """Remove an application's table and overrides. Its data and secrets stay."""
        text, config, revision = self.applied()
        tree: Any = tomlkit.parse(without_stored(text))
        if config.application(name).is_adopting:
            raise AppError(
                "the old installation needs the database that hamgr now runs; repeat `hamgr app "
                "adopt`, or give it up as docs/how-to/application.md says"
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
            raise AppError(f"nothing was changed, because {cause}; bring all nodes online first")

    def _restart_database(self, app: Application) -> None:
        """Turn archiving on. If that fails, the status asks for the restart."""
        self.progress("restarting the database on one node at a time, which backups need")
        operation = RestartDatabase(app.group("db")).as_operation(self.timeout_s)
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
            raise error(_one_per_line(result.reason))

    def _compare(self, text: str, revision: int) -> ConfigDiff:
        file = Path("the new configuration")
        return _usable(compare(self._client(), file, parse(text), has_state=True), revision)

    def _await(self, app: Application, suffixes: tuple[str, ...]) -> None:
        """Wait until these groups run, and users are served if that includes the proxies."""
        groups = [*map(app.group, suffixes)]
        client = self._client()
        for row in build_status(client.inputs()).groups:
            if row.name in groups and any(each.last_error for each in row.services):
                # Clear the failure of an earlier attempt, so that the group starts again: the
                # operator repeats the command after removing the cause.
                request = Request(
                    id=new_request_id(),
                    kind=RequestKind.CLEAR,
                    group=row.name,
                    by=current_operator(),
                )
                client.submit(request, lambda step: None, self.timeout_s)
        if cause := self._poll(partial(_obstacle, app, groups), self.timeout_s):
            raise StateUnknown(_UNFINISHED.format(cause))

    def _poll(
        self, obstacle: Callable[[StatusInputs], str], within_s: float, *, quiet: bool = False
    ) -> str:
        """Wait until `obstacle` returns "". Return its last result."""
        deadline = time.monotonic() + within_s
        shown = {""}
        while True:
            try:
                cause = obstacle(self._client().inputs())
            except (StateUnknown, AgentRefused) as error:  # The agent may be restarting.
                cause = str(error)
            if not cause or time.monotonic() > deadline:
                return cause
            if cause not in shown and not quiet:
                shown.add(cause)
                self.progress(f"  waiting: {cause}")
            time.sleep(POLL_S)

    def _client(self) -> ConfigClient:
        return ConfigClient(self.run_dir, Path(files.CONFIG))


def _obstacle(app: Application, groups: list[GroupName], inputs: StatusInputs) -> str:
    """Return what the groups wait for, or "". Raises AppError if a service keeps failing.

    The first installation needs all nodes. Afterwards, some may be down or in standby.
    """
    status = build_status(inputs)
    rows = [row for row in status.groups if row.name in groups]
    if app.is_installed and any(inputs.group_plan(row.name).stop for row in rows):
        return ""
    for row in rows:
        if len(row.active or ()) >= (len(app.nodes) if row.clone and not app.is_installed else 1):
            continue
        for each in row.services:
            if each.state is InstanceState.BLOCKED or (each.failures or 0) >= FAILURES_MAX:
                cause = f"{row.name}/{each.name} fails on {each.node}: {each.last_error}"
                raise AppError(_UNFINISHED.format(cause))
        reports = ((node, agent.apps.get(app.name)) for node, agent in inputs.agents.items())
        problems = (
            f"{node}: {each.problems[0]}" for node, each in reports if each and each.problems
        )
        return next(problems, f"{row.name} is starting")
    served = (
        each.about.group for each in status.met if each.code is ProblemCode.END_TO_END_FAILING
    )
    if app.group("proxy") in groups and {*served}.isdisjoint(groups):
        return f"{app.url} does not pass the profile's health check yet"
    return ""


def _require_same_shipped_files(app: Application, inputs: StatusInputs) -> None:
    """Only one node's files are copied, so the application would lack those of the others."""
    nodes: dict[str, list[str]] = {}
    for node, agent in sorted(inputs.agents.items()):
        report = agent.apps.get(app.name)
        if report and report.shipped:
            nodes.setdefault(report.shipped, []).append(node)
    if len(nodes) > 1:
        sides = " than on ".join(", ".join(each) for each in nodes.values())
        raise AppError(
            f"{' or '.join(app.shipped_paths.values())} has other files on {sides}; give all nodes "
            "the files with which the application is to start, run `systemctl start hamgr-apps` on "
            "each, and repeat this command"
        )


def _copies(app: Application, secrets: AppSecrets, alerts: str) -> dict[str, str]:
    """Return the operator's files as they are on this node, or else as they were stored."""
    generated = {backup_file(app.name, "encryption_key_file"): f"{secrets.value('backup')}\n"}
    known = generated | secrets.copies
    for path in (str(app.table.backup[k]) for k in BACKUP_FILE_KEYS if k in app.table.backup):
        with suppress(OSError, UnicodeError):
            known[path] = Path(path).read_text()
    # After a site recovery, keep all stored files: those of the lost site exist nowhere else.
    copies = secrets.copies if app.state.site else {}
    copies = copies | {ALERTS_FILE: alerts or known.get(ALERTS_FILE, "")}
    return {path: text for path, text in (copies | backup_copies(app, known)).items() if text}


def backup_copies(app: Application, texts: Mapping[str, str]) -> dict[str, str]:
    """Return those of `texts` that the `backup` table names, and the database's key, by path."""
    copies = {}
    for path in (str(app.table.backup[k]) for k in BACKUP_FILE_KEYS if k in app.table.backup):
        if not texts.get(path, "").strip():
            raise AppError(f"{path} is empty or cannot be read; create it on this node")
        copies[path] = texts[path]
    if app.backup:
        passphrase = copies[app.backup.encryption_key_file].strip()
        if len(passphrase) < PASSPHRASE_CHARS_MIN:
            raise AppError(
                f"the passphrase in {app.backup.encryption_key_file} is too short; write at least "
                f"{PASSPHRASE_CHARS_MIN} random characters"
            )
        copies[backup_file(app.name, "database_key")] = f"{database_key(passphrase)}\n"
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
                f"{name} needs the name of the existing group {group}; give another --name"
            )


def validated(text: str) -> Config:
    """Return the configuration in a text. Raises AppError with all of its errors."""
    parsed = parse(text)
    if parsed.config is None:
        raise AppError("\n".join(map(str, parsed.errors)))
    return parsed.config


def _usable(diff: ConfigDiff, revision: int) -> ConfigDiff:
    if diff.applied.record.revision != revision:
        raise ChangeRefused("the configuration has just changed; repeat this command")
    if diff.errors:
        raise ChangeRefused("\n".join(diff.errors))
    return diff


def _one_per_line(message: str) -> str:
    """Break the message about a failed test into lines, since it lists all that is missing."""
    lines = re.sub(r";? (on [\w., -]+:) ", r"\n\1\n  ", message)
    return lines.replace(" / ", "\n  ")
