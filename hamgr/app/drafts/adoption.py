"""The steps of `hamgr app adopt`.

The old installation serves while the database's driver adopts its server, its files are copied, and
the new servers are tried without users. The cutover then stops it, copies the last changes, and
stores the stage RUNNING. Until that revision is stored, any failure returns to the old one.
Afterwards users can have written to the new one, so nothing is copied or resumed again.
"""

import fcntl
import http.client
import math
import os
import pwd
import re
import signal
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from msgspec import structs

from hamgr.adapters.announcements import announced
from hamgr.admin.provision import host
from hamgr.app.drafts.changes import SETTLE_S, AppChanges, AppDraft
from hamgr.app.node import old_installation as old
from hamgr.app.node.database import LocalServer, await_pooler
from hamgr.app.node.mirror import Mirror
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import DATABASE_PASSWORD, Application
from hamgr.config.apps.profile import MAIN_SERVER
from hamgr.config.apps.table import (
    COPYING,
    INITIALIZING,
    POSTGRESQL,
    REMOVED,
    RESTARTING,
    RUNNING,
    TESTING,
    StoredAdoption,
    StoredApp,
)
from hamgr.config.schema import Config
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.services import RUNNING_STATES

LOCK = Path("/run/hamgr-adopt.lock")
QUICK_PASS_S = 3.0
"""A pass over the files that is this short is not repeated before the cutover."""


@dataclass(frozen=True)
class AppAdoption(AppChanges):
    """Takes over an installation on this node. The methods also raise OSError."""

    def undo_cutover(self, name: str) -> None:
        """Let the old installation serve again, if a power cut has interrupted its cutover."""
        _, config, _ = self.applied()
        app = config.applications.get(name)
        if app and app.is_adopting and old.stop_files(app):
            self.progress("starting the old installation again")
            self._await(app, ("db",))
            if self._confirm_adopting(name):
                old.resume(app, old.database_server(app))

    def examine(
        self,
        name: str,
        keys: Mapping[str, object],
        alerts: str,
        adoption: StoredAdoption,
        given: old.OldFacts,
    ) -> AppDraft:
        """Return the draft with the old installation's facts and secrets. Nothing is changed."""
        _, config, _ = self.applied()
        state = config.stored.app.get(name) or StoredApp(adoption=adoption)
        app = self.draft(name, keys, alerts, state=state).app
        if len(app.nodes) < 2 or adoption.node not in app.nodes:
            raise AppError(f"{name} needs this node and at least one other; correct its nodes")
        if not adoption.product:
            app = replace(app, state=old.with_server(app))
        app = replace(app, state=old.with_facts(app, given))
        if not app.is_adopting:
            tuned = old.database_server(app).with_tuning(app.adoption)
            app = replace(app, state=structs.replace(app.state, adoption=tuned))
        values = old.old_secrets(app, given)
        # In a cluster without applications, each draft encrypts with another key.
        state = structs.replace(app.state, secrets=state.secrets)
        draft = self.draft(name, keys, alerts, state=state, values=values)
        for each in app.profile.adopt.secrets:
            if f"secret.{each}" not in draft.secrets.values:
                raise AppError(
                    f"the old installation's secret {each} was not found, or not only once; name "
                    f"its configuration file with --config, or give --secret {each}=FILE"
                )
        if not app.is_adopting:
            server = old.database_server(app)
            old.verify_directories(app, server, values.get(DATABASE_PASSWORD, ""))
            for path in (Path(app.files, each) for each in app.profile.directory):
                if any(path.glob("*")):
                    raise AppError(f"{path} has files, which the copy would replace; move them")
        return draft

    def take_over(self, draft: AppDraft) -> AppDraft:
        """Do all steps up to the revision that opens the new installation, and return that."""
        app = draft.app
        password = draft.secrets.value(DATABASE_PASSWORD)
        server = old.database_server(app)
        if app.state.stage not in (COPYING, TESTING):
            draft = self._restart_old_database(draft, server)
        self.progress("setting up the nodes and replicating the database")
        draft = self._apply(draft, draft.at_stage(COPYING), test=False)
        app = draft.app
        self._await(app, ("db",))
        # After a power cut, the old units can have started before the database, and failed.
        old.resume(app, server)
        old.add_login(app, server, password)
        self._await(app, ("data",))
        await_pooler(app, password)
        mirrors = [*_mirrors(app, draft.secrets.value("copy"))]
        self._copy(mirrors)
        self.progress("trying the new servers, without users")
        draft = self._apply(draft, draft.at_stage(TESTING), test=False)
        app = draft.app
        self._await(replace(app, nodes=app.server_nodes), ("services", "app"))
        if cause := self._poll(lambda _: _health_error(app), min(self.timeout_s, SETTLE_S)):
            raise AppError(f"{cause}; see `hamgr app logs`, correct the profile, and try again")
        if cause := self._poll(lambda inputs: _missing_replica(app, inputs), self.timeout_s):
            raise AppError(f"{cause}; repeat this command when `hamgr database status` lists it")
        self.check(draft)
        old.verify_directories(app, server, password)
        longer = (
            f", and about {seconds:.0f} s for files" if (seconds := self._copy(mirrors)) > 5 else ""
        )
        self.progress(f"switching over; users wait for the new proxy{longer}")
        with _uninterrupted():
            return self._cut_over(draft, server, mirrors)

    def _restart_old_database(self, draft: AppDraft, server: LocalServer) -> AppDraft:
        self.progress("restarting the database under hamgr; users wait for it")
        if draft.app.product == POSTGRESQL and not draft.app.is_adopting:
            # Write a checkpoint now, so that users do not wait for a long one during the restart.
            server.sql("CHECKPOINT;")
        with announced(draft.name, self.timeout_s, (draft.app.group("db"),)):
            draft = self._apply(draft, draft.at_stage(RESTARTING), test=False)
            self._await(draft.app, ("db",))
        old.resume(draft.app, server)
        return draft

    def _copy(self, mirrors: list[Mirror]) -> float:
        """Copy until the passes no longer get shorter, and return the seconds of the last one."""
        before = math.inf
        seconds = math.inf if mirrors else 0.0
        while QUICK_PASS_S < seconds <= 0.8 * before:
            self.progress("copying the files")
            before = seconds
            began = time.monotonic()
            for mirror in mirrors:
                mirror.update()
            seconds = time.monotonic() - began
        return seconds

    def _cut_over(self, draft: AppDraft, server: LocalServer, mirrors: list[Mirror]) -> AppDraft:
        app = draft.app
        try:
            old.stop(app, server)
            for mirror in mirrors:
                mirror.update(is_final=True)
            old.verify_directories(app, server, draft.secrets.value(DATABASE_PASSWORD))
            return self._apply(draft, draft.at_stage(RUNNING), test=False)
        except Exception:
            if self._confirm_adopting(app.name):
                old.resume(app, server)
            raise

    def _confirm_adopting(self, name: str) -> int:
        """Return the applied revision, or 0 if the new installation may have had users."""
        client = self._client()
        applied = client.read_from_agent()
        if not applied.parsed.config or applied.parsed.config.application(name).is_installed:
            return 0
        # Rewrite the record to settle an earlier write whose result is unknown. If that write has
        # succeeded, this one fails. Otherwise, that write can no longer succeed.
        return client.amend(applied.record, proposal=None).revision


def starting_point(config: Config, name: str) -> tuple[StoredAdoption, dict[str, object]]:
    """Return what is known before the profile is read, and defaults for the table.

    Raises AppError or ProvisionError.
    """
    node = host.local_node(config, None)
    if (state := config.stored.app.get(name)) is None:
        return StoredAdoption(node=node), {"all_addresses": True}
    if not state.adoption.node or state.stage in (REMOVED, INITIALIZING):
        raise AppError(f"the name {name} has data of its own; give another --name")
    if state.adoption.node != node:
        raise AppError(f"the adoption has begun on {state.adoption.node}; run this command there")
    return state.adoption, {}


@contextmanager
def exclusive() -> Iterator[None]:
    """Keep a second command from copying or resuming after the cutover. Raises AppError."""
    with open(os.open(LOCK, os.O_CREAT, 0o600)) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise AppError("`hamgr app adopt` is running already; wait for its end") from None
        yield


@contextmanager
def _uninterrupted() -> Iterator[None]:
    """Keep a lost terminal from leaving users without either installation."""
    numbers = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
    handlers = {number: signal.signal(number, lambda *_: None) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def _mirrors(app: Application, token: str) -> Iterator[Mirror]:
    for name, path in app.adoption.directories.items():
        if not os.path.ismount(app.files):
            raise AppError(f"{app.files} is not mounted; see `hamgr status`, and try again")
        yield Mirror(Path(path), Path(app.files, name), pwd.getpwnam(app.user), token)


def _missing_replica(app: Application, inputs: StatusInputs) -> str:
    groups = (each for each in build_status(inputs).groups if each.name == app.group("db"))
    rows = (row for group in groups for row in group.services if row.role)
    late = sorted({row.node for row in rows if row.problem or row.state not in RUNNING_STATES})
    return f"the database has no copy on {', '.join(late)} yet" if late else ""


def _health_error(app: Application) -> str:
    """Request the profile's `health` from each new server as the proxy would."""
    health = app.profile.health
    port = app.ports[MAIN_SERVER]
    headers = {"Host": app.url.removeprefix("https://"), "X-Forwarded-Proto": "https"}
    for node, addresses in app.server_nodes.items():
        with closing(http.client.HTTPConnection(str(addresses[0]), port, timeout=10)) as server:
            try:
                server.request("GET", app.render(health.path), headers=headers)
                response = server.getresponse()
                body = response.read().decode(errors="replace")
            except (OSError, http.client.HTTPException) as error:
                return f"the new server on {node} does not answer: {error}"
        if not (
            response.status in (health.status or range(200, 300)) and re.search(health.body, body)
        ):
            return f"the new server on {node} fails the health check with status {response.status}"
    return ""
