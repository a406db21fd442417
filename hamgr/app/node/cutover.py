"""The tasks of `hamgr app adopt`, which run on the machine that is being adopted.

The *old installation* is the application as it ran before hamgr. The *new installation* is the one
that hamgr runs. The tasks raise HamgrError or OSError.

All tasks refuse to run once the adoption has reached the stage RUNNING, because users may then have
written to the new installation. Copying the old files again would delete their uploads, and
resuming the old installation would let two installations write to the database.
"""

import math
import os
import pwd
import time
from pathlib import Path
from typing import Any

from hamgr.admin.changes.configuration import ConfigClient
from hamgr.admin.provision import files
from hamgr.app import tasks
from hamgr.app.node import modules, preview
from hamgr.app.node import old_installation as old
from hamgr.app.node.applied import RUN_DIR, await_mount
from hamgr.app.node.database_client import await_pooler
from hamgr.app.node.mirror import Mirror
from hamgr.app.node.orders import TaskContext
from hamgr.app.node.progress import show
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import CUTOVER_STAGES

STALL_S = 90.0
"""The task that stops the old installation fails after this many seconds without progress, because
users have no service while it runs. Stopping the systemd units alone can take 40 seconds."""
QUICK_PASS_S = 3.0
"""Changed files are copied in repeated passes while the old installation runs. The passes end once
one takes at most this many seconds."""


def execute(request: tasks.NodeTask[Any], context: TaskContext) -> None:
    """Do the work of one of the adoption's requests."""
    app = context.app
    _require_adopting(app)
    # Replace the job's umask of 077, so that a web server running as another user can read the
    # directories that this task creates.
    os.umask(0o022)
    match request:
        case tasks.ResumeOldInstallation():
            old.resume(app, old.database_server(app))
        case tasks.AddLogin():
            server = old.database_server(app)
            with server.changing_schema():
                old.add_login(app, server, context.password)
            await_pooler(app, context.password)
        case tasks.CopyOldFiles():
            _copy(_mirrors(context), context)
        case tasks.StopOldInstallation():
            _stop(context)


def _require_adopting(app: Application) -> None:
    if os.environ["HAMGR_NODE"] != app.old_server:
        raise AppError("the database's primary is not on the old server", "see `hamgr status`")
    client = ConfigClient(RUN_DIR, Path(files.CONFIG))
    applied = client.read_from_agent()
    config = applied.parsed.config
    if not (config and config.application(app.name).is_adopting):
        raise AppError(f"the new installation of {app.name} may have had users already")
    if old.stop_files(app):
        # The old installation is stopped, so the leader may be finishing the adoption right now by
        # storing the stage RUNNING. Rewrite the configuration record with a compare-and-set, so
        # that only one of the two writes succeeds. If the leader wins, this call raises and ends
        # the task.
        client.amend(applied.record, proposal=None)


def _stop(context: TaskContext) -> None:
    app = context.app
    # Refuse if this node's configuration still shows an earlier stage of the adoption. The periodic
    # run of `setup` would then restart the old units that this function stops.
    if app.state.stage not in CUTOVER_STAGES:
        raise AppError("this node does not use the latest revision", "see `hamgr status`")
    server = old.database_server(app)
    old.resume(app, server)
    mirrors = _mirrors(context)
    old.verify_directories(app, server, context.password)
    pass_s = _copy(mirrors, context)
    # Extend the time allowed without progress by twice the duration of the last copy pass. The
    # final pass reports nothing while it compares the files, which is slow if there are many.
    context.limit_stall(STALL_S + 2 * pass_s)
    show("stopping the old installation")
    old.stop(app, server)
    for mirror in mirrors:
        mirror.update(is_final=True, progress=context.progress)
    old.verify_directories(app, server, context.password)


def _mirrors(context: TaskContext) -> list[Mirror]:
    app = context.app
    await_mount(app)
    modules.provide(app, app.modules_id)
    preview.keep_files(app)
    owner = pwd.getpwnam(app.user)
    token = context.secrets.value("copy")
    return [
        Mirror(
            Path(path),
            Path(app.files, name),
            owner,
            token,
            is_replicated=app.has_replicated_files,
            excluded=_caches_in(app, name),
        )
        for name, path in app.adoption.directories.items()
        if name not in app.shared_caches
    ]


def _caches_in(app: Application, name: str) -> list[str]:
    caches = map(Path, app.shared_caches)
    return [str(each.relative_to(name)) for each in caches if each.is_relative_to(name)]


def _copy(mirrors: list[Mirror], context: TaskContext) -> float:
    """Copy the changed files repeatedly, until a pass is quick or hardly faster than the last.

    Returns the duration of the last pass in seconds.
    """
    previous_s = math.inf
    while mirrors:
        show("copying the files")
        began = time.monotonic()
        for mirror in mirrors:
            mirror.update(progress=context.progress)
        seconds = time.monotonic() - began
        if seconds <= QUICK_PASS_S or seconds > 0.8 * previous_s:
            return seconds
        previous_s = seconds
    return 0
