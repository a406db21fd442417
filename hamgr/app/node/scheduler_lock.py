"""Keeps the one active server from starting while a scheduler still runs on its former node.

The two are separate groups, which stop at the same time in a step-down. A scheduler that is slow to
stop could change data that the new server has already cached. Each scheduler therefore holds a
shared lock in the shared files, for which the server waits. A failure to lock prevents no start.
"""

from hamgr.config.apps.application import SCHEDULER_VARIABLE, Application
from hamgr.model.jobs import job_unit_name

_POLL_S = 0.2
_POLLS = 30
"""They outlast the five seconds after which a job is killed. A dead node's lock can last longer."""
_BUSY = 75


def lock_file(app: Application) -> str:
    """Return the file to lock. Only the application's user may open it."""
    return f"{app.files}/.hamgr-schedulers"


def holding_script(file: str) -> str:
    """Return shell code after which a scheduler and its children hold the lock."""
    lock = f"command exec 9<>{file} && flock --shared --nonblock 9"
    return f'[ -z "${SCHEDULER_VARIABLE}" ] || {{ {lock}; }} || true'


def waiting_script(file: str) -> str:
    """Return shell code that waits a limited time until nobody holds the lock."""
    attempt = f"flock --nonblock -E{_BUSY} 9 9<>{file}; [ $? = {_BUSY} ] || break"
    return f"for _ in $(seq {_POLLS}); do {attempt}; sleep {_POLL_S}; done"


def scheduler_units(app: Application) -> list[str]:
    """Return the units of the schedulers. While one is active here, no other node runs any."""
    return [
        job_unit_name(app.group("jobs"), name) if each.schedule else app.units[name]
        for name, each in app.profile.scheduler.items()
    ]
