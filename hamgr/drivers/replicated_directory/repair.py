"""The program that brings a node's part of a volume into the configured state.

It runs as a transient unit, because the agent may neither mount nor wait for a disk. Each step can
be repeated, so a power cut between any two is harmless. The argument names a file with a
`RepairRequest`, which the program replaces with the `RepairOutcome`.
"""

import os
import pwd
import sys
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamgr import files, systemctl
from hamgr.drivers.replicated_directory import (
    brick_format,
    bulk,
    copies,
    growth_state,
    local_copy,
    plain,
    seeding,
)
from hamgr.drivers.replicated_directory import volume as volumes
from hamgr.drivers.replicated_directory.copies import Copy, CopyReport, Reports, Rounds
from hamgr.drivers.replicated_directory.marking import has_marks, mark_changes, mark_empty, run
from hamgr.drivers.replicated_directory.volume import COPY_STATE, PLAIN, Volume
from hamgr.drivers.systemd import dropin
from hamgr.model.errors import Finding
from hamgr.model.types import NodeName
from hamgr.programs import ProgramError

_ROLES = ("growth", "check", "mount", "heal", "names", "brick")
"""The units that a plain directory does without, in the order in which they stop."""


class RepairRequest(Struct, frozen=True, kw_only=True):
    """The input of the program."""

    volume: Volume
    reports: dict[NodeName, CopyReport] = {}
    removes: bool = False
    """End the volume's processes on this node, and keep its files."""
    awaits_marks: bool = False
    """Leave a stopped brick stopped, because other nodes can still mark what it may lack."""
    marks: tuple[NodeName, int] | None = None
    """Only mark what has changed since this Unix time as missing on this node."""
    marks_all_names: bool = False
    """See `CopyReport.requests_all_names`."""
    serves_transfers: bool = False
    """Only do the copy's part in the transfers of `bulk`."""
    verifies: bool = False
    """Only fail unless the local copy has every acknowledged write."""
    has_grown: bool = False
    """`growth` has finished. Its change makes the agent run the program, which ignores it."""
    absent: NodeName = ""
    """For the arbiter: the server that is offline, or whose brick the other does not reach."""


class RepairOutcome(Struct, frozen=True, kw_only=True):
    """The state in which the program has left the node."""

    copy: Copy | None = None
    rounds: dict[str, int] = {}
    """The stored rounds. Only the agent changes them."""
    is_running: bool = False
    """The local brick has been started."""
    is_seeding: bool = False
    """The program `seeding` is going to start the brick, which needs no further marks."""
    may_mount: bool = False
    refusal: str = ""
    """Why the node cannot use the directory until the administrator acts."""
    warning: str = ""
    """Why the local copy does not work yet."""
    is_plain: bool = False
    """The files are in this node's plain directory."""
    is_elsewhere: bool = False
    """The files are still in another node's plain directory."""
    awaited: NodeName = ""
    """See `CopyReport.awaited`."""


def repair(volume: Volume, reports: Reports, awaits_marks: bool) -> RepairOutcome:
    """Take all possible steps. Raises OSError, ProgramError, or KeyError for an unknown user."""
    is_only_holder = volume.is_single or volume.source == volume.node
    if is_only_holder and (loss := plain.loss(volume)):
        return RepairOutcome(is_plain=True, refusal=loss)
    if volume.is_single:
        outcome = _repair_single(volume)
    elif plain.exists(volume):
        outcome = _repair_source(volume, reports)
    else:
        outcome = _repair_copy(volume, reports, awaits_marks)
    plain.start_cleanup(volume)
    return outcome


def _repair_single(volume: Volume) -> RepairOutcome:
    _remove_units(volume, _ROLES)
    volume.run_file(growth_state.PROGRESS).unlink(missing_ok=True)
    refusal = _lock_mount_point(volume.path)
    plain.establish(volume, _load(volume), pwd.getpwnam(volume.user))
    _install(volume)
    return RepairOutcome(is_plain=True, may_mount=not refusal, refusal=refusal)


def _repair_source(volume: Volume, reports: Reports) -> RepairOutcome:
    """Repair a node that has a plain directory, although its group has several nodes."""
    own = _load(volume)
    others = copies.other_copies(volume, reports).values()
    is_named = volume.source == volume.node
    is_superseded = any(each.has_joined and not each.is_unfilled for each in others)
    if not is_named and (volume.source or is_superseded):
        _remove_units(volume, ("plain", *_ROLES))
        # Remove the copy first. Without its plain directory, it would count as filled.
        if own and own.is_source:
            plain.discard(volume, volume.directory / "brick")
        plain.set_aside(volume, volume.directory / PLAIN)
        return _repair_copy(volume, reports, awaits_marks=False)
    if not is_named and not (own and own.is_source):
        return RepairOutcome(
            refusal=f"{volume.node} has files of {volume.path} from its time as the only node; "
            f"start with that node alone and add the others, or move {volume.directory} away"
        )
    refusal = _lock_mount_point(volume.path)
    # No fault of the new copies may keep the users from the plain directory.
    try:
        outcome = _repair_copy(volume, reports, awaits_marks=False)
        if outcome.is_running:
            systemctl.run("start", "--no-block", volume.unit("growth"))
    except (OSError, ProgramError) as error:
        outcome = RepairOutcome(copy=own, warning=f"the copies cannot be created: {error}")
    return replace(
        outcome,
        is_plain=True,
        is_elsewhere=False,
        # Another copy must confirm that this disk has not returned to a time before the switch.
        may_mount=not refusal and (is_named or bool(others)),
        refusal=refusal,
        warning=outcome.refusal or outcome.warning,
    )


def _owner(volume: Volume, reports: Reports) -> tuple[int, int]:
    """Return the IDs of the directory's user and group. The arbiter takes those of a server."""
    if volume.is_arbiter:
        others = copies.other_copies(volume, reports).values()
        return next(((each.owner, each.group) for each in others if each.has_joined), (0, 0))
    account = pwd.getpwnam(volume.user)
    return account.pw_uid, account.pw_gid


def _repair_copy(volume: Volume, reports: Reports, awaits_marks: bool) -> RepairOutcome:
    user, group = _owner(volume, reports)
    refusal = "" if volume.is_arbiter else _lock_mount_point(volume.path)
    warning = ""
    own = _load(volume)
    rounds = _load_rounds(volume)
    is_host = volume.node in volume.hosts
    try:
        if is_host:
            own = _prepare_copy(volume, reports, own, rounds)
            reports = copies.of_origin(own.origin, reports)
    except (OSError, ProgramError) as error:
        # Only warn if the local copy fails: the node can still mount the other copies.
        warning = f"the copy on {volume.node} does not work: {error}"
        is_host = False
    _install(volume)
    owners = {} if volume.is_arbiter else copies.owners(own, volume, reports)
    for node, owner in owners.items():
        if owner != user:
            refusal = (
                f"user {volume.user} has the ID {user} on {volume.node} and {owner} on "
                f"{node}; give it one ID on all nodes with `usermod --uid`, and chown its files"
            )
    is_seeding = is_host and seeding.is_unfinished(volume)
    awaits_marks = awaits_marks and is_host and bool(own and own.has_joined) and _is_stopped(volume)
    if is_seeding:
        warning = seeding.progress(volume)
    elif awaits_marks:
        warning = f"the copy on {volume.node} starts when the others have listed their changes"
    elif own is not None and is_host:
        own = _record(volume, reports, own)
        if not own.has_joined:
            warning = refusal or copies.join_obstacle(own, volume, reports)
            if not warning:
                os.chown(volume.directory / "brick", user, group)
                own, is_seeding = _join(volume, reports, own)
                warning = seeding.progress(volume) if is_seeding else ""
    elif volume.node not in volume.hosts:
        seeding.stop(volume)
        systemctl.run("stop", volume.unit("heal"), volume.unit("brick"))
    known = [each for each in (own, *(report.copy for report in reports.values())) if each]
    exists = any(each.has_joined and not each.is_unfilled for each in known)
    is_elsewhere = volume.source not in ("", volume.node)
    is_elsewhere |= not exists and any(each.is_unfilled for each in known)
    return RepairOutcome(
        copy=own,
        rounds=rounds,
        is_running=not _is_stopped(volume),
        is_seeding=is_seeding,
        may_mount=exists and not (refusal or is_elsewhere),
        is_elsewhere=is_elsewhere,
        refusal=refusal,
        warning=warning,
    )


def remove(volume: Volume) -> None:
    """Unmount the directory and remove its units. Raises OSError."""
    volumes.description_file(Path(volume.run_dir), volume.path).unlink(missing_ok=True)
    _remove_units(volume, ("plain", *_ROLES))
    plain.creation_record(volume).unlink(missing_ok=True)
    dropin.DropIns(dropin.DIRECTORY).remove(_mount_unit(volume))
    systemctl.run("daemon-reload")
    if not _mounted_source(volume.path) and not mount_point_error(volume.path):
        with suppress(OSError):
            run("chattr", "-i", volume.path)


def _remove_units(volume: Volume, roles: tuple[str, ...]) -> None:
    seeding.stop(volume)
    systemctl.attempt("stop", volume.unit("transfer"))
    for unit in map(volume.unit, roles):
        if (dropin.DIRECTORY / unit).exists():
            systemctl.run("stop", unit)
            (dropin.DIRECTORY / unit).unlink()


def awaited_server(volume: Volume, absent: NodeName) -> NodeName:
    """Return `absent` if the arbiter's marks show that the other server lacks changes, or ""."""
    (remaining,) = {*volume.data_hosts} - {absent}
    with suppress(FileNotFoundError):  # The brick has never run.
        return absent if has_marks(volume, remaining) else ""
    return ""


def mount_point_error(path: str) -> Finding | None:
    """Return why a path cannot become the mount point, or None. Raises OSError."""
    if source := _mounted_source(path):
        is_ours = source == volumes.SOURCE
        return (
            None
            if is_ours
            else Finding(f"{source} is mounted at {path}", "use the driver shared-mount")
        )
    if os.path.realpath(path) != path:
        return Finding(f"{path} contains a symbolic link", f"write {os.path.realpath(path)}")
    for parent in filter(Path.exists, Path(path).parents):
        # Refuse a parent that another user can change: with a symbolic link there, that user could
        # have root mount the user's files anywhere.
        if parent.stat().st_uid != 0 or parent.stat().st_mode & 0o022:
            return Finding(
                f"users other than root can change {parent}", "choose a path such as /srv/files"
            )
    if os.path.exists(path) and os.listdir(path):
        return Finding(
            f"{path} is not empty", "move its files away, and copy them back once it is mounted"
        )
    return None


def _lock_mount_point(path: str) -> str:
    """Keep all users, including root, from writing below the mount. Return a refusal, or ""."""
    error = mount_point_error(path)
    if not error and not _mounted_source(path):
        files.make_directory(Path(path), 0o555)
        run("chattr", "+i", path)
    return str(error or "")


def _mounted_source(path: str) -> str:
    """Return what is mounted at a path, or "". This does not touch a file system that may hang."""
    own = f"/{volumes.directory_of(path).name}/{PLAIN}"
    for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
        _, _, _, root, target, *_, source, _ = line.split(" ")
        if target == path:
            return volumes.SOURCE if root.endswith(own) or root == f"/{PLAIN}" else source
    return ""


def _load(volume: Volume) -> Copy | None:
    with suppress(FileNotFoundError):
        return msgspec.json.decode(
            (volume.directory / "brick" / COPY_STATE).read_bytes(), type=Copy
        )
    return None


def _load_rounds(volume: Volume) -> dict[str, int]:
    with suppress(FileNotFoundError):
        text = (volume.directory / volumes.ROUNDS).read_bytes()
        return msgspec.json.decode(text, type=dict[str, int])
    return {}


def _save(volume: Volume, copy: Copy) -> Copy:
    if copy != _load(volume):
        files.write_file(volume.directory / "brick" / COPY_STATE, msgspec.json.encode(copy))
    return copy


def _prepare_copy(volume: Volume, reports: Reports, own: Copy | None, rounds: Rounds) -> Copy:
    """Return the local copy, after creating it or replacing one that was dropped."""
    brick = volume.directory / "brick"
    user, group = _owner(volume, reports)
    has_plain = plain.exists(volume)
    origin = copies.required_origin(own, volume, reports)
    is_usable = False
    if own is not None:
        own = copies.with_dropped(own, rounds, volume, copies.of_origin(own.origin, reports))
        is_usable = own.is_source if has_plain else own.origin == origin
        is_usable &= own.id not in own.dropped and own.is_arbiter == volume.is_arbiter
    if own is None or not is_usable or seeding.is_interrupted(volume):
        seeding.stop(volume)
        if (dropin.DIRECTORY / volume.unit("brick")).exists():
            systemctl.run("stop", volume.unit("heal"), volume.unit("brick"))
        if own is not None and (not own.has_joined or (own.is_unfilled and volume.source)):
            plain.discard(volume, brick)
        elif own is not None:
            plain.set_aside(volume, brick)
        elif brick.exists() and {*os.listdir(brick)} - {".glusterfs"}:
            raise OSError(f"{brick} has files, but no {COPY_STATE}; move that directory away")
        files.make_directory(volume.directory)
        seeding.discard(volume)
        for name in ("indices", volumes.GROWTH):
            plain.discard(volume, volume.directory / name)
        volume.run_file(growth_state.PROGRESS).unlink(missing_ok=True)
        # With this attribute, which new files inherit, the kernel flushes every change at once.
        run("chattr", "+S", str(volume.directory))
        for directory in (volume.directory / "indices", brick, (brick / COPY_STATE).parent):
            files.make_directory(directory)
        own = Copy(id=os.urandom(4).hex(), owner=user, is_arbiter=volume.is_arbiter)
        own = replace(own, origin=own.id if has_plain else origin, is_unfilled=True)
    if not has_plain and (own.is_source or copies.is_filled(own.origin, volume, reports)):
        own = replace(own, is_unfilled=False)
    if "S" not in run("lsattr", "-d", str((brick / COPY_STATE).parent)).split()[0]:
        raise OSError(
            f"{brick} is not written synchronously; it needs ext4 or XFS, and `chattr -Rf +S`"
        )
    return _save(volume, replace(own, owner=own.owner if own.has_joined else user, group=group))


def _record(volume: Volume, reports: Reports, own: Copy) -> Copy:
    """Start a joined copy's brick, and record the new copies of the other hosts."""
    # Start the brick only once another host has reported: only that host can tell whether this copy
    # was dropped or restored while its node was down.
    if own.has_joined and copies.other_copies(volume, reports):
        _start_brick(volume)
    for node, identity in copies.unrecorded(own, volume, reports).items():
        if own.has_joined:
            mark_empty(volume, node)
            if brick_format.has_entries(volume.directory / "brick", bulk.FILES_MIN):
                own = replace(own, offers_seed=identity)
        own = _save(volume, replace(own, recorded=own.recorded | {node: identity}))
    return own


def _join(volume: Volume, reports: Reports, own: Copy) -> tuple[Copy, bool]:
    """Return the copy after it has joined, and whether it is being seeded."""
    is_seeding = copies.is_seed_offered(own, volume, reports) and seeding.prepare(volume)
    own = _save(volume, replace(own, has_joined=True))
    if is_seeding:
        seeding.start(volume)
    else:
        _start_brick(volume)
    return own, is_seeding


def _is_stopped(volume: Volume) -> bool:
    state = systemctl.run("show", "--value", "--property=ActiveState", volume.unit("brick"))
    return state.strip() in ("inactive", "deactivating", "failed")


def _start_brick(volume: Volume) -> None:
    systemctl.run("start", volume.unit("brick"), volume.unit("heal"))


def _install(volume: Volume) -> None:
    """Write the volume files and units, and let the running processes follow them."""
    description = volumes.description_file(Path(volume.run_dir), volume.path)
    _write(description, msgspec.json.encode(volume).decode())
    _write(volume.run_file("brick.vol"), volumes.brick_volfile(volume))
    _write(volume.run_file("mount.vol"), volumes.mount_volfile(volume))
    _write(volume.run_file("heal.vol"), volumes.heal_volfile(volume))
    dropin.DropIns(dropin.DIRECTORY).install(_mount_unit(volume))
    texts = volumes.units(volume)
    changed = [role for role in texts if _write(dropin.DIRECTORY / volume.unit(role), texts[role])]
    if changed:
        systemctl.run("daemon-reload")
    for role in {*changed} - {"mount", "plain"}:
        systemctl.run("try-restart", volume.unit(role))
    # GlusterFS cannot connect without these files, so it must not start before a node has them.
    for file in (volume.cert_file, volume.ca_file):
        if file and not (volume.is_single or os.path.exists(file)):
            raise OSError(f"{file} does not exist")


def _write(file: Path, text: str) -> bool:
    """Write a file in memory, and return whether it has changed."""
    if file.exists() and file.read_text() == text:
        return False
    files.write_file(file, text.encode(), 0o644, durable=False)
    return True


def _mount_unit(volume: Volume) -> str:
    return run("systemd-escape", "--path", "--suffix=mount", volume.path).strip()


def main(file: Path) -> None:
    """Execute the request in a file, and replace it with the outcome. Exit with 1 on failure."""
    request = msgspec.json.decode(file.read_bytes(), type=RepairRequest)
    try:
        outcome = RepairOutcome()
        if request.removes:
            remove(request.volume)
        elif request.serves_transfers:
            bulk.serve(request.volume)
        elif request.verifies:
            if not (found := local_copy.current_files_of(request.volume)).is_local:
                raise OSError(found.obstacle)
        elif request.marks:
            mark_changes(request.volume, *request.marks, request.marks_all_names)
        else:
            outcome = repair(request.volume, request.reports, request.awaits_marks)
            if request.absent:
                outcome = replace(outcome, awaited=awaited_server(request.volume, request.absent))
        files.write_file(file, msgspec.json.encode(outcome), durable=False)
    except (OSError, ProgramError, KeyError, msgspec.DecodeError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
