"""The files in which a survivor and the former nodes remember `hamgr recover` (rule 28)."""

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum, auto
from pathlib import Path

from msgspec import Struct, json

from hamgr.adapters.store import read_state
from hamgr.files import sync_directory, write_file
from hamgr.model.errors import HamgrError
from hamgr.model.records import Plan
from hamgr.model.types import NodeName

SURVIVOR_FILE = "survivor.json"
PLAN_FILE = "plan.json"
RETIRED_FILE = "retired"
"""Exists on a node that has received a notice. hamgr-zookeeper.service tests for it too."""
GUIDE = "docs/how-to/recover-last-node.md"


class StartForbiddenError(HamgrError):
    """The agent must not run, because of an unfinished recovery or that of another node."""


class RecoveryStage(StrEnum):
    """How far `hamgr recover` has come."""

    CONVERTING = auto()
    """The node's files and ZooKeeper's records may belong to either cluster."""
    STARTING = auto()
    FINISHED = auto()


class RetirementNotice(Struct, frozen=True, kw_only=True):
    """A datagram that tells a former node that its cluster has been replaced.

    It is signed during the recovery, because the former node never gets a later cluster key.
    """

    source: str
    """The survivor's address on the ring of `address`."""
    address: str
    port: int
    datagram: bytes


class Recovery(Struct, frozen=True, kw_only=True):
    """The decisions of the last `hamgr recover`, which a repeated command keeps."""

    stage: RecoveryStage = RecoveryStage.CONVERTING
    node: NodeName
    former_document: str
    document: str
    revision: int
    """The revision of `document`, the configuration of one node."""
    cluster_id: str
    notes: tuple[str, ...]
    """What may be missing, and what the new configuration lacks, for the operator."""
    plan: Plan | None = None
    """The first plan of the new cluster, once the former one has been read."""
    replaced_ids: tuple[str, ...] = ()
    notices: tuple[RetirementNotice, ...] = ()
    """These two include the values of earlier recoveries."""

    def save(self, state_dir: Path) -> None:
        """Write the file durably. Raises OSError."""
        write_file(state_dir / SURVIVOR_FILE, json.encode(self))


def load_recovery(state_dir: Path) -> Recovery | None:
    """Return the last recovery of this node, if any. Raises StoreError."""
    return read_state(state_dir / SURVIVOR_FILE, Recovery, None)


def check_start(state_dir: Path) -> None:
    """Raise StartForbiddenError if the agent must not run (28.2, 28.5). Raises StoreError."""
    recovery = load_recovery(state_dir)
    if recovery is not None and recovery.stage is RecoveryStage.CONVERTING:
        raise StartForbiddenError("`hamgr recover` has not finished", "repeat that command")
    if (state_dir / RETIRED_FILE).exists():
        raise StartForbiddenError(
            "another node has continued without this one, after `hamgr recover`",
            f"to use this machine again, see {GUIDE}",
        )


@contextmanager
def only_recovery(state_dir: Path) -> Iterator[None]:
    """Exclude a second recovery, which would choose another cluster ID. Raises HamgrError."""
    try:
        lock = (state_dir / "recover.lock").open("w")
    except OSError as error:
        raise HamgrError(str(error), "run this command as root on the surviving node") from None
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise HamgrError(
                "`hamgr recover` or hamgr-repair.service is running", "wait for it"
            ) from None
        yield


def load_plan_copy(state_dir: Path) -> Plan | None:
    """Return the plan from which a single node may be repaired (28.11). Raises StoreError."""
    return read_state(state_dir / PLAN_FILE, Plan, None)


def save_plan_copy(state_dir: Path, plan: Plan) -> None:
    """Write that plan durably. Raises OSError."""
    write_file(state_dir / PLAN_FILE, json.encode(plan))


def remove_plan_copy(state_dir: Path) -> None:
    """Remove that plan durably, which needs no free space. Raises OSError."""
    (state_dir / PLAN_FILE).unlink(missing_ok=True)
    sync_directory(state_dir)
