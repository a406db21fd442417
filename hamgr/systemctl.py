"""The blocking systemd client of commands and jobs: systemctl(1) and systemd-run(1).

The agent must not block, and uses D-Bus (`hamgr.drivers.units`) or its command runner instead.
"""

import os
from collections.abc import Iterable

from hamgr import programs
from hamgr.programs import Limit, ProgramResult, Unlimited

REQUEST_S = 120
"""The limit of a request that waits for no unit. systemd allows a reload's generators 90 s."""
_WAITING_VERBS = ("start", "stop", "restart", "try-restart", "reload", "reload-or-restart")


def attempt(verb: str, *arguments: str, limit_s: Limit | None = None) -> ProgramResult:
    """Run systemctl, and return its result as `programs.attempt` does.

    By default, only the unit's own timeouts limit a request that waits for a unit, because a large
    database can take long to start or stop. Other requests have REQUEST_S. A limit ends only the
    wait: systemd continues the job.
    """
    if limit_s is None:
        has_job = verb in _WAITING_VERBS or "--now" in arguments
        waits = has_job and "--no-block" not in arguments
        limit_s = Unlimited.LIMITED_ELSEWHERE if waits else REQUEST_S
    # Callers parse the output, which must not depend on the operator's language or colours.
    environment = {**os.environ, "LC_ALL": "C", "SYSTEMD_COLORS": "0"}
    command = ("systemctl", verb, *arguments)
    return programs.attempt(command, limit_s=limit_s, environment=environment)


def run(verb: str, *arguments: str, limit_s: Limit | None = None) -> str:
    """Like `attempt`, but return the standard output, or raise `programs.Failed`."""
    result = attempt(verb, *arguments, limit_s=limit_s)
    if not result.ok:
        command = " ".join(("systemctl", verb, *arguments))
        raise programs.Failed(f"`{command}` failed: {result.reason}", "see `journalctl -e`")
    return result.stdout


def show(unit: str, *names: str) -> dict[str, str]:
    """Return properties of a unit by name. Raises `programs.Failed`."""
    lines = run("show", f"--property={','.join(names)}", "--", unit).splitlines()
    return dict(line.partition("=")[::2] for line in lines)


def is_active(unit: str) -> bool:
    """Return whether systemd reports the unit as active. False does not prove that it stopped."""
    return attempt("is-active", unit).ok


def in_unit(argv: Iterable[str], *options: str, properties: Iterable[str] = ()) -> list[str]:
    """Return the command that runs `argv`, literally, in a transient unit.

    `options` are those of systemd-run, such as "--wait", and `properties` have the form NAME=VALUE.
    """
    settings = (f"--property={each}" for each in properties)
    command = (each.replace("$", "$$") for each in argv)  # systemd would expand a single $.
    return ["systemd-run", "--quiet", "--collect", *options, *settings, "--", *command]
