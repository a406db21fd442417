"""Delays an application's start after a move, until its schedulers on the previous node exit.

This concerns applications that run on one node at a time. The web server and the schedulers are
separate groups, and move independently. A scheduler that is slow to stop could change data that the
web server has already cached on its new node. Each scheduler therefore holds a shared lock on a
file that all nodes see, and the web server waits for its release. If locking fails, both start
anyway.
"""

from hamgr.config.apps.application import SCHEDULER_VARIABLE, Application
from hamgr.model.jobs import job_unit_name

_POLL_S = 0.2
_POLLS = 30
"""How many times to try the lock before the application starts anyway. The attempts take six
seconds, which is enough because a stopping scheduler job is killed after five. Without a limit, a
dead node's lock would delay the failover."""
_BUSY = 75


def lock_file(app: Application) -> str:
    """Return the file to lock. Only the application's user may open it."""
    return f"{app.files}/.hamgr-schedulers"


def holding_script(file: str) -> str:
    """Return shell code that takes a shared lock on `file` if the process is a scheduler.

    The lock is held until the process and all its children have exited.
    """
    lock = f"command exec 9<>{file} && flock --shared --nonblock 9"
    return f'[ -z "${SCHEDULER_VARIABLE}" ] || {{ {lock}; }} || true'


def waiting_script(file: str) -> str:
    """Return shell code that waits a limited time until nobody holds the lock."""
    attempt = f"flock --nonblock -E{_BUSY} 9 9<>{file}; [ $? = {_BUSY} ] || break"
    return f"for _ in $(seq {_POLLS}); do {attempt}; sleep {_POLL_S}; done"


def scheduler_units(app: Application) -> list[str]:
    """Return the names of the systemd units of the application's schedulers.

    All schedulers run on the same node, so if one is active here, none runs on another node.
    """
    return [
        job_unit_name(app.group("jobs"), name) if each.schedule else app.units[name]
        for name, each in app.profile.scheduler.items()
    ]
