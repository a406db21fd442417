"""The program that seeds a new copy (see `bulk`), and then starts its brick.

It runs as a transient unit of its own, because it can take hours. Its directory beside the brick
exists from before the copy joins until the brick is either complete or certainly empty. A copy with
that directory and without the program may have a part of the files, so `repair` replaces it.
"""

import os
import sys
from contextlib import suppress

from msgspec import json

from hamgr import files, programs, systemctl
from hamgr.drivers.replicated_directory import bulk
from hamgr.drivers.replicated_directory.volume import DATA, INCOMING, Volume

DIRECTORY = "seed"
_COUNT = "seeded"
"""The run file with the number of received files. It remains if the program has crashed."""


def prepare(volume: Volume) -> bool:
    """Create the program's directory. Return False if it has crashed since the boot."""
    if volume.run_file(_COUNT).exists():
        return False
    volume.run_file(_COUNT).write_text("0")
    files.make_directory(volume.directory / DIRECTORY)
    return True


def start(volume: Volume) -> None:
    """Start the program. Raises OSError or ProgramError."""
    command = systemctl.in_unit(
        (sys.executable, "-I", "-m", __name__, json.encode(volume).decode()),
        f"--unit={volume.unit('seed')}",
        f"--description=Filling of the new copy of {volume.path}",
        properties=("PrivateMounts=yes", f"RequiresMountsFor={DATA}"),
    )
    programs.run(command, limit_s=systemctl.REQUEST_S).check()


def is_running(volume: Volume) -> bool:
    """Return whether the program runs. Raises ProgramError."""
    state = systemctl.show(volume.unit("seed"), "ActiveState").get("ActiveState")
    return state in ("activating", "active", "deactivating")


def is_unfinished(volume: Volume) -> bool:
    """Return whether only the program may start the brick. Raises ProgramError."""
    return (volume.directory / DIRECTORY).exists() or is_running(volume)


def is_interrupted(volume: Volume) -> bool:
    """Return whether the brick must never start. Raises ProgramError."""
    directory = volume.directory / DIRECTORY
    # Look twice, because the program can finish while systemd is being asked.
    return directory.exists() and not is_running(volume) and directory.exists()


def stop(volume: Volume) -> None:
    """End the program, if it runs. Raises ProgramError."""
    if is_running(volume):
        systemctl.run("stop", volume.unit("seed"))
        volume.run_file(_COUNT).unlink(missing_ok=True)


def discard(volume: Volume) -> None:
    """Leave the program's directory to `bulk.serve`, because deleting its files can take long."""
    directory = volume.directory / DIRECTORY
    if directory.exists():
        incoming = volume.directory / INCOMING
        try:
            directory.rename(incoming)
        except OSError:
            directory.rename(incoming / os.urandom(4).hex())
        files.sync_directory(volume.directory)


def progress(volume: Volume) -> str:
    """Return the warning for the time in which the program runs."""
    count = "all"
    with suppress(FileNotFoundError):
        count = volume.run_file(_COUNT).read_text()
    return f"the new copy on {volume.node} has received {count} files so far; wait for the rest"


def seed(volume: Volume) -> None:
    """Give the brick all files, or else leave it empty. After an OSError, it must not start."""

    def report(count: int) -> None:
        files.write_file(volume.run_file(_COUNT), str(count).encode(), durable=False)

    try:
        staged = bulk.stage_seed(volume, volume.directory / DIRECTORY, report)
    except OSError as error:
        sys.stderr.write(f"the copy will be healed file by file, which takes longer: {error}\n")
    else:
        brick = volume.directory / "brick"
        staged.place(brick, brick)
    discard(volume)
    volume.run_file(_COUNT).unlink(missing_ok=True)


def main(argument: str) -> None:
    """Run the program for a `Volume` in JSON."""
    volume = json.decode(argument, type=Volume)
    seed(volume)
    systemctl.run("start", volume.unit("brick"), volume.unit("heal"))


if __name__ == "__main__":
    main(sys.argv[1])
