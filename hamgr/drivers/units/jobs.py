"""Starts and reloads a server's unit. This needs root, and imports dbus-fast.

Sources: org.freedesktop.systemd1(5), systemd.exec(5), systemd.service(5).
"""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from dbus_fast import Variant

from hamgr.adapters.process.cgroup import AGENT_UNIT
from hamgr.adapters.store import write_copy
from hamgr.drivers.systemd.errors import CallFailedError, ConnectionLostError
from hamgr.drivers.systemd.manager import SystemdClient
from hamgr.drivers.units.definition import NO_SYSTEMD, SLICE, Unit, UnitError
from hamgr.files import make_room_for_start

JOB_TIMEOUT_S = 20.0
JOURNAL_DELAY_S = 0.2
"""The time that the journal gets to store the last lines of a process that has exited."""
_MODE = "ignore-dependencies"
"""While systemd stops the agent, any other job would wait for the agent, which waits for it."""
_UNIT_EXISTS = "org.freedesktop.systemd1.UnitExists"
_STOP_QUEUED = "org.freedesktop.systemd1.TransactionIsDestructive"
_OPEN_FILES_HARD = 524288
"""systemd's default. MySQL and the proxies raise their soft limit as their settings require."""
_RETRY_S = 0.01
_PROGRAM = re.compile(r"/[\w /.,:=+@~-]+")


async def start(unit: Unit, argv: Sequence[str], reload_argv: Sequence[str] = ()) -> None:
    """Run a command as the unit, in place of a previous one. Raises OSError.

    The unit can start only while this call lasts. Neither a systemd that answers late, nor
    `systemctl restart`, nor a drop-in can therefore start a server that hamgr considers stopped.
    """
    if not unit.cgroup:
        raise UnitError("; ".join(NO_SYSTEMD).replace("server", unit.kind))
    permit = Path(unit.run_dir, f"start-{os.urandom(8).hex()}")
    properties = _properties(unit, permit) | {"ExecStart": _command(argv)}
    if reload_argv:
        properties["ExecReload"] = _command(reload_argv)
    permit.parent.mkdir(exist_ok=True)
    permit.touch()  # noqa: ASYNC240 - the directory is in memory
    if unit.settings_hash:
        write_copy(unit.hash_file, unit.settings_hash.encode())
    try:
        async with _connected(unit.name, f"start the {unit.kind}") as client:
            while True:
                make_room_for_start(permit.parent)  # systemd stores the unit in /run.
                try:
                    return await _run(client, "StartTransientUnit", unit, properties)
                except CallFailedError as error:
                    if error.name != _UNIT_EXISTS:
                        raise
                with suppress(CallFailedError):  # systemd has removed the unit meanwhile.
                    await _run(client, "StopUnit", unit)
                await asyncio.sleep(_RETRY_S)
    finally:
        permit.unlink(missing_ok=True)  # noqa: ASYNC240


async def reload(unit: Unit) -> bool:
    """Run the `reload_argv` of `start` in the unit. Raises UnitError.

    Return False if systemd refuses because it is about to stop the unit, as during a shutdown.
    """
    async with _connected(unit.name, f"reload the {unit.kind}") as client:
        try:
            await _run(client, "ReloadUnit", unit)
        except CallFailedError as error:
            if error.name != _STOP_QUEUED:
                raise
            return False
    return True


async def restart(name: str) -> None:
    """Queue the restart of a running unit, unless it is being stopped. Raises UnitError."""
    async with _connected(name, f"restart {name}") as client:
        await client.bus.call("TryRestartUnit", "ss", name, "fail")


def journal_command(unit: Unit, since: float) -> list[str]:
    """Return the command that prints a unit's log from the Unix time `since` on."""
    selection = (f"--unit={unit.name}", f"--since=@{since:.6f}")
    return ["journalctl", "--merge", "--quiet", "--all", "--output=cat", *selection]


@asynccontextmanager
async def _connected(name: str, action: str) -> AsyncIterator[SystemdClient]:
    client: SystemdClient = SystemdClient(
        "", on_properties=lambda *_: None, on_connect=lambda: client.subscribe_jobs(name)
    )
    try:
        async with asyncio.timeout(JOB_TIMEOUT_S):
            await client.bus.start()
            await client.bus.wait_connected()
            yield client
    except (CallFailedError, ConnectionLostError, TimeoutError) as error:
        cause = str(error) or client.bus.error or f"no answer in {JOB_TIMEOUT_S:g} s"
        raise UnitError(f"systemd did not {action}: {cause} (see `journalctl -u {name}`)") from None
    finally:
        await client.bus.close()


async def _run(
    client: SystemdClient, method: str, unit: Unit, properties: dict[str, Variant] | None = None
) -> None:
    result = await client.run_job(method, unit.name, lambda job: None, _MODE, properties)
    if result != "done":
        raise CallFailedError(f"the result of the job is {result!r}")


def _command(argv: Sequence[str]) -> Variant:
    # A daemon-reload parses the command again from a unit file, where "+sh" means sh as root.
    if not _PROGRAM.fullmatch(argv[0]):
        raise UnitError(
            f"cannot run {argv[0]!r} as a unit; use an absolute path without special characters"
        )
    # ExecStartEx would need no escaping, but systemd 252 loses it at a daemon-reload.
    return Variant("a(sasb)", [(argv[0], [each.replace("$", "$$") for each in argv], False)])


def _properties(unit: Unit, permit: Path) -> dict[str, Variant]:
    profile = unit.profile
    limits = unit.profile.limits
    values: dict[str, tuple[str, object]] = {
        "Description": ("s", f"{unit.kind.capitalize()} managed by hamgr"),
        "Asserts": ("a(sbbs)", [("AssertPathExists", False, False, str(permit))]),
        # At shutdown, the server runs until the agent has handed it over.
        "Before": ("as", [AGENT_UNIT]),
        "After": ("as", ["network.target", "remote-fs.target"]),
        "CollectMode": ("s", "inactive-or-failed"),
        "Slice": ("s", SLICE),
        "Type": ("s", "forking" if profile.is_forking else "exec"),
        # A reload replaces HAProxy's process, so a daemon's unit lasts as long as any process.
        "GuessMainPID": ("b", False),
        "Restart": ("s", "no"),
        "KillMode": ("s", "control-group" if profile.is_forking else "mixed"),
        "KillSignal": ("i", int(profile.stop_signal)),
        "OOMPolicy": ("s", "continue"),
        "OOMScoreAdjust": ("i", profile.oom_score_adjust),
        "User": ("s", profile.user),
        "UMask": ("u", 0o077),
        "WorkingDirectory": ("s", profile.working_directory),
        "Environment": ("as", ["LANG=C.UTF-8", *profile.environment]),
        "StandardOutput": ("s", "journal"),
        "LimitRTPRIO": ("t", 0),
    }
    if "open_files" in limits:
        values["LimitNOFILE"] = ("t", max(limits["open_files"], _OPEN_FILES_HARD))
        values["LimitNOFILESoft"] = ("t", limits["open_files"])
    for key, name in (("tasks", "TasksMax"), ("locked_memory", "LimitMEMLOCK")):
        if key in limits:
            values[name] = ("t", limits[key])
    if profile.log_name:
        values["SyslogIdentifier"] = ("s", profile.log_name)
    # systemd would change the owner of an existing directory, which other programs may use.
    below_run = (re.fullmatch(r"(?:/var)?/run/(.+)", path) for path in profile.runtime_directories)
    if missing := [each[1] for each in below_run if each and not os.path.exists(f"/run/{each[1]}")]:
        values["RuntimeDirectory"] = ("as", missing)
        values["RuntimeDirectoryPreserve"] = ("s", "yes")
    return {name: Variant(*value) for name, value in values.items()}
