"""Brings an application's software on this node to the configured release (rule 35.11).

Usage: python -m hamgr.app.node.software NAME

The agent starts this program with `lock_file` locked. The node's record of installed releases is
saved before each command, so the next run can finish or revert an interrupted change. The functions
raise HamgrError or OSError.
"""

import os
import sys
from collections.abc import Mapping
from contextlib import suppress

from hamgr import programs, systemctl
from hamgr.adapters.process import syscalls
from hamgr.app.node.applied import RUN_DIR, read_application
from hamgr.app.node.progress import show
from hamgr.app.secrets import AppError, explained
from hamgr.client import agent
from hamgr.config.apps.application import UNIT, Application
from hamgr.config.apps.software import NodeSoftware, named_paths, read_software, software_file
from hamgr.config.apps.table import StoredRelease
from hamgr.model.errors import Finding, HamgrError, abridged
from hamgr.options.permissions import anyone_can_create, unsafe_arguments, unsafe_path
from hamgr.programs import PATH, Unlimited
from hamgr.status.inputs import StatusInputs
from hamgr.waiting import wait_while

DRAIN_S = 300
COMMAND_S = 3600
PACKAGES_WAIT_S = 1800
PACKAGE_LOCKS = (
    "/var/lib/dpkg/lock-frontend",
    "/var/lib/dpkg/lock",
    "/var/lib/apt/lists/lock",
    "/var/cache/apt/archives/lock",
)
_ATTEMPTS = 5
_OUTPUT_BYTES_MAX = 1000
_SOFTWARE_DIRECTORIES = ("/", "/usr", "/usr/local", "/opt", "/srv", "/var/lib")


def require_trusted(command: str) -> None:
    """Refuse a shell command that names a file or a directory which another user controls."""
    problems = [unsafe_arguments(["/bin/sh", "-c", command])]
    for path in named_paths(command):
        problems.append(unsafe_path(path))
        if anyone_can_create(path):
            problems.append(Finding(f"any user can create {path}", "use another directory"))
    if problem := next(filter(None, problems), None):
        raise AppError(f"another user could have `{command}` run code as root: {problem}")


def await_package_manager() -> None:
    """Wait until no other program, such as unattended-upgrades, has a lock of dpkg or apt."""
    if lock := _held_lock():
        show(f"waiting for the program that has locked {lock}")
    if lock := wait_while(_held_lock, PACKAGES_WAIT_S):
        raise AppError(
            f"another program has locked {lock} for {PACKAGES_WAIT_S} s",
            "find it with `lslocks`, and let it finish",
        )


def _held_lock() -> str:
    for path in PACKAGE_LOCKS:
        with suppress(OSError), open(path, "rb") as file:
            try:
                # Only test the lock. Taking it could make the other program fail.
                os.lockf(file.fileno(), os.F_TEST, 0)
            except (BlockingIOError, PermissionError):
                return path
    return ""


def run_as_root(command: str) -> None:
    """Run a shell command, and sync the file systems so that its changes survive a power cut.

    If the command fails while another program holds a lock of dpkg or apt, it is repeated once the
    lock is free. The first attempt does not wait for the lock, because that would needlessly
    prolong the downtime if the command does not use dpkg.
    """
    if not command:
        return
    for remaining in reversed(range(_ATTEMPTS)):
        was_locked = _held_lock()
        try:
            _run_once(command)
            break
        except AppError:
            if not (remaining and (was_locked or _held_lock())):
                raise
        await_package_manager()
    sync = ["sync", "--file-system", *filter(os.path.isdir, _SOFTWARE_DIRECTORIES)]
    if not programs.attempt(sync, limit_s=COMMAND_S).ok:
        raise AppError("the software cannot be written to the disk")


def _run_once(command: str) -> None:
    require_trusted(command)
    # Collect the output in a file. If the command started a daemon, a pipe would stay open, and
    # reading it would never end.
    with open(syscalls.memfd_create("output"), "w+", errors="replace") as output:
        # Limit the time with timeout(1), because it also ends the command's children. Set the umask
        # to 022, so that the application's user can read the installed files.
        limited = ("timeout", "--verbose", "--kill-after=60", str(COMMAND_S))
        status = programs.run(
            [*limited, "/bin/sh", "-ec", f"umask 022; {command}"],
            limit_s=Unlimited.LIMITED_ELSEWHERE,
            stdout=output,
            stderr=output,
            environment={
                "PATH": PATH,
                "HOME": "/root",
                "LANG": "C.UTF-8",
                "DEBIAN_FRONTEND": "noninteractive",
                # Have dpkg keep an edited configuration file without asking, as nobody could
                # answer. Setting this variable replaces dpkg's default flags, so the first two
                # flags repeat those defaults (dpkg(1)).
                "DPKG_FORCE": "security-mac,downgrade,confdef,confold",
            },
            cwd="/",
        ).status
        output.seek(0)
        text = output.read()
        sys.stderr.write(text)
    if status:
        # Quote several lines, because dpkg and apt print the cause before their last line.
        last = " ".join(" ".join(text.strip().splitlines()[-15:]).split())
        failure = f"`{abridged(command, 200)}` exited with status {status}"
        raise AppError(f"{failure}: {abridged(last, _OUTPUT_BYTES_MAX)}".removesuffix(": "))


class SoftwareSwitch:
    """Changes the software of one application. The caller must hold `lock_file`."""

    def __init__(self, app: Application) -> None:
        self._app = app
        self.state = read_software(software_file(app)) or NodeSoftware(releases=app.stored_releases)

    def drain(self) -> None:
        """Have the agent stop the application on this node, and wait until it has stopped."""
        app = self._app
        self.state.is_ready = False
        self.state.save(app)

        def remaining() -> str:
            status = agent.status(RUN_DIR)
            inputs = StatusInputs.from_agent(status)
            running = [group for group in app.process_groups if inputs.nodes_running(group)]
            if status.snapshot and status.apps[app.name].is_outdated and not running:
                return ""
            return ", ".join(running) or app.name

        if groups := wait_while(remaining, DRAIN_S):
            raise AppError(f"no other node has taken over {groups}")

    def switch_to(self, wanted: Mapping[str, StoredRelease]) -> None:
        """Revert the installed releases that are not in `wanted`, and install the missing releases.

        The caller must first stop the application on this node with `drain`.
        """
        state = self.state
        for number in [each for each in reversed(state.releases) if each not in wanted]:
            self._run(state.releases[number].revert)
            del state.releases[number]
            self._finish()
        if state.is_unfinished:
            state.releases.popitem()
        for number in [each for each in wanted if each not in state.releases]:
            state.releases[number] = wanted[number]
            self._run(wanted[number].install)
            self._finish()

    def verify(self) -> None:
        """Run this node's setup again, and raise AppError if it reports a problem.

        Also raises AppError if the application's version here differs from its version on the nodes
        that are up to date.
        """
        name = self._app.name
        systemctl.run("restart", UNIT)
        status = agent.status(RUN_DIR, peers=True)
        inputs = StatusInputs.from_agent(status)
        own = status.apps[name]
        # If an earlier install or revert has failed, the first problem only reports that failure.
        # Ignore it, or no retry could succeed.
        problems = own.problems[1:] if own.has_failed else own.problems
        if problems:
            raise AppError(problems[0].cause, problems[0].remedy)
        if (required := self.state.required_version) not in ("", own.version):
            raise AppError(
                f"--revert has left version {own.version}, but the data needs {required}",
                f"install {required}, and run `hamgr app start`",
            )
        versions = {
            report.version
            for peer in inputs.agents.values()
            if peer.process.config_digest == status.process.config_digest
            if (report := peer.apps.get(name)) and report.version and not report.is_outdated
        }
        if versions and own.version not in versions:
            raise AppError(f"this node has version {own.version}, but others have {min(versions)}")

    def _run(self, command: str) -> None:
        self.state.is_unfinished = True
        self.state.save(self._app)
        run_as_root(command)

    def _finish(self) -> None:
        self.state.is_unfinished = False
        self.state.save(self._app)


def main(name: str) -> None:
    """Bring this node up to date, and record the result. Exit with status 1 on failure."""
    _, app, _ = read_application(name)
    switch = SoftwareSwitch(app)
    state = switch.state
    try:
        switch.drain()
        switch.switch_to(app.stored_releases)
        switch.verify()
        state.is_ready = True
        state.required_version = ""
        state.failure = None
    except (HamgrError, OSError) as error:
        found = explained("its software cannot be changed", error)
        by_hand = f"install the right version by hand and delete {software_file(app)}"
        state.failure = Finding(found.cause, f"{found.remedy or 'remove the cause'}, or {by_hand}")
    state.save(app)
    sys.exit(str(state.failure) if state.failure else 0)


if __name__ == "__main__":
    main(sys.argv[1])
