"""Recreates the lost ZooKeeper records of a single node from its copy of the plan (rule 28.11).

hamgr-repair.service runs this module. Unlike `hamgr recover`, it needs no confirmation, because it
keeps the configuration, accepts no loss in a database, and does not take over the backups.
"""

import secrets
import shutil
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

from hamgr import systemctl
from hamgr.adapters.recovery_state import check_start, load_plan_copy, only_recovery
from hamgr.adapters.store import DirectoryStore
from hamgr.admin.provision import files, host, zookeeper
from hamgr.admin.provision.files import Changes
from hamgr.admin.provision.node import in_use
from hamgr.admin.recovery.conversion import first_plan, when_serving
from hamgr.admin.recovery.preparation import has_current_records
from hamgr.client import zookeeper as records
from hamgr.client.agent import Progress
from hamgr.config.schema import Config
from hamgr.files import sync_directory
from hamgr.model.errors import HamgrError
from hamgr.model.records import Root
from hamgr.model.restarts import AGENT

_FAILED_STARTS = 2
"""The first failure may be that of a start from before the node had its address."""


def repair(root: Path, progress: Progress) -> None:
    """Replace the records if they are lost. This can be repeated. Raises HamgrError or OSError."""
    machine = Changes(root)
    state_dir = machine.locate(files.APPLIED).parent
    config = in_use(machine)
    # An external ensemble may have the records of another machine, such as this one's original.
    if not (config.has_one_node and zookeeper.is_managed(config) and load_plan_copy(state_dir)):
        return
    (node,) = config.node
    host.check_addresses(config, node)
    is_failing = _keeps_failing(config)
    with only_recovery(state_dir):
        check_start(state_dir)
        if in_use(Changes(root)).cluster != config.cluster:
            return  # `hamgr recover` has replaced the server meanwhile.
        if is_failing:
            _start_without_data(machine, config, progress)
        if has_current_records(config, state_dir) or not host.is_active(AGENT):
            return
        try:
            host.stop(AGENT)
            _replace_records(config, state_dir, progress)
        finally:
            systemctl.run("start", "--no-block", AGENT)


def _keeps_failing(config: Config) -> bool:
    """Wait until the server answers, or has exited repeatedly. A slow start is no damage."""
    before = _restarts()

    def attempt() -> bool:
        try:
            records.read_remains(config)
        except records.ZooKeeperUnavailable:
            if _restarts() < before + _FAILED_STARTS:
                raise
            return True
        return False

    return when_serving(attempt)


def _restarts() -> int:
    return int(systemctl.show(zookeeper.UNIT, "NRestarts").get("NRestarts", 0))


def _start_without_data(machine: Changes, config: Config, progress: Progress) -> None:
    """Set the data aside. Put it back if the server also fails without it, as on a full disk."""
    data = machine.locate(f"{zookeeper.DATA_DIRECTORY}/version-2")
    kept = data.with_name(f"damaged-{secrets.token_hex(8)}")
    _move_data(data, kept)
    if _keeps_failing(config):
        _move_data(kept, data)
        raise HamgrError(
            "ZooKeeper does not start, even without its data",
            f"see `journalctl -u {zookeeper.UNIT}`",
        )
    progress(f"ZooKeeper did not start with its data, which is now in {kept}")


def _move_data(source: Path, target: Path) -> None:
    try:
        host.stop(zookeeper.UNIT)
        with suppress(FileNotFoundError):
            shutil.rmtree(target)
        source.rename(target)
        sync_directory(target.parent)
    finally:
        systemctl.attempt("start", zookeeper.UNIT)  # The unit repeats a start that fails.


def _replace_records(config: Config, state_dir: Path, progress: Progress) -> None:
    if (copy := load_plan_copy(state_dir)) is None:
        return
    (node,) = config.node
    store = DirectoryStore(state_dir)
    plan = first_plan(config, node, copy, store.revision()[1])
    root = Root(cluster_id=secrets.token_hex(8))
    when_serving(partial(records.replace_all, config, root, plan))
    # Until the ID is saved, the agent ignores the new records, and asks for another repair.
    store.save_revision(root.cluster_id, plan.revision)
    progress("recreated the records that ZooKeeper had lost; check this machine's disk")


if __name__ == "__main__":
    try:
        repair(Path("/"), print)
    except (HamgrError, OSError) as error:
        sys.exit(f"cannot repair ZooKeeper's data: {error}")
