"""Replaces the survivor's configuration and records with those of a new cluster (28.2, 28.3).

Every step can be repeated, and the agent refuses to start between the first and the last.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from msgspec.structs import replace

from hamgr.adapters.recovery_state import (
    RETIRED_FILE,
    Recovery,
    RecoveryStage,
    RetirementNotice,
    remove_plan_copy,
)
from hamgr.adapters.store import DirectoryStore, StoredConfiguration
from hamgr.admin.provision import files, host, zookeeper
from hamgr.admin.provision.config_text import validated
from hamgr.admin.provision.files import PRIVATE, PUBLIC, Changes
from hamgr.admin.provision.node import become_only_server
from hamgr.client import zookeeper as records
from hamgr.client.agent import Progress
from hamgr.config.apps.application import NEXT_REVISION
from hamgr.config.keys import parse_keys
from hamgr.config.revisions import with_header
from hamgr.config.schema import Config
from hamgr.files import sync_directory
from hamgr.model.codec import NOTICES, DatagramCodec
from hamgr.model.errors import HamgrError
from hamgr.model.records import (
    EPOCHS_SKIPPED,
    UNPLANNED,
    ConfigRecord,
    GroupPlan,
    Plan,
    Root,
    Voters,
)
from hamgr.model.restarts import AGENT
from hamgr.model.types import NodeName
from hamgr.waiting import attempts

FORMER_FILE = f"{files.CONFIG}.before-recovery"
_SERVER_START_S = 180.0
_IDS_PER_NOTICE = 30
"""That many cluster IDs fit into one datagram."""
T = TypeVar("T")


def convert(recovery: Recovery, root: Path, progress: Progress) -> Recovery:
    """Leave a stopped agent that can start alone, and return the saved recovery.

    Raises HamgrError or OSError.
    """
    state_dir = Changes(root).locate(files.APPLIED).parent
    config = validated(recovery.document, None)
    recovery.save(state_dir)
    progress("stopping the agent")
    host.stop(AGENT)
    progress("removing the other nodes")
    store = DirectoryStore(state_dir)
    (state_dir / RETIRED_FILE).unlink(missing_ok=True)
    remove_plan_copy(state_dir)
    for group in store.maintenance():
        store.save_maintenance(group, 0, on=False)
    store.save_configuration(StoredConfiguration(recovery.revision, recovery.document))
    _replace_files(Changes(root), recovery, config)
    progress("replacing the records in ZooKeeper")
    plan = recovery.plan
    if plan is None:
        former_root, former_plan = _former_records(Changes(root), recovery, config, progress)
        plan = first_plan(config, recovery.node, former_plan, store.revision()[1])
        stored_ids = (*former_root.follows, former_root.cluster_id) if former_root else ()
        ids = tuple(dict.fromkeys((*recovery.replaced_ids, *stored_ids)))
        notices = (*recovery.notices, *_notices(Changes(root), recovery, ids))
        # The next step deletes the former records, so a repeated command could not read them.
        recovery = replace(recovery, plan=plan, replaced_ids=ids, notices=notices)
        recovery.save(state_dir)
    # Unlike that of a rebuild, this root follows no earlier one, so no former node can join.
    when_serving(partial(records.replace_all, config, Root(cluster_id=recovery.cluster_id), plan))
    store.save_revision(recovery.cluster_id, plan.revision)
    recovery = replace(recovery, stage=RecoveryStage.STARTING)
    recovery.save(state_dir)
    return recovery


def _replace_files(machine: Changes, recovery: Recovery, config: Config) -> None:
    applied = ConfigRecord(revision=recovery.revision, document=recovery.document)
    machine.locate(str(NEXT_REVISION)).unlink(missing_ok=True)
    machine.replace(FORMER_FILE, recovery.former_document, PRIVATE)
    machine.replace(files.CONFIG, with_header(applied), PUBLIC)
    if zookeeper.is_managed(config):
        host.stop(zookeeper.UNIT)
        become_only_server(machine, recovery.node, config)
    list(machine.write())
    host.load_filter()
    if zookeeper.is_managed(config):
        host.start([zookeeper.UNIT])


def _former_records(
    machine: Changes, recovery: Recovery, config: Config, progress: Progress
) -> tuple[Root | None, Plan | None]:
    """Read the records. The repair of a single node gives up those with which no server starts."""
    read = partial(when_serving, partial(records.read_remains, config))
    if validated(recovery.former_document, None).has_one_node and zookeeper.is_managed(config):
        with suppress(HamgrError):
            return read()
        data = machine.locate(f"{zookeeper.DATA_DIRECTORY}/version-2")
        kept = data.with_name(f"damaged-{recovery.cluster_id}")
        if data.exists() and not kept.exists():
            progress(f"ZooKeeper does not start; moving its data to {kept}")
            host.stop(zookeeper.UNIT)
            data.rename(kept)
            sync_directory(data.parent)
            host.start([zookeeper.UNIT])
    return read()


def first_plan(config: Config, node: NodeName, former: Plan | None, known_revision: int) -> Plan:
    """Return a plan without grants, whose epochs exceed those that the former nodes can have used.

    The stop orders remain, because one may protect data that an upgrade has migrated in part.
    """
    revision = max(known_revision, former.revision if former else 0) + EPOCHS_SKIPPED
    groups = {}
    for name, group in config.group.items():
        before = former.groups.get(name, UNPLANNED) if former else UNPLANNED
        if group.mode != "clone" or before.lasting_stop:
            max_epoch = max(revision, before.max_epoch + EPOCHS_SKIPPED)
            groups[name] = GroupPlan(max_epoch=max_epoch, stop=before.lasting_stop)
    return Plan(
        revision=revision,
        by=node,
        voters=Voters(number=revision, names=(node,)),
        times=config.timing,
        groups=groups,
        reason=f"{node} continues without the other nodes",
    )


def _notices(
    machine: Changes, recovery: Recovery, ids: Sequence[str]
) -> Iterator[RetirementNotice]:
    former = validated(recovery.former_document, None)
    key_file = former.cluster.key_file
    body = " ".join(ids[-_IDS_PER_NOTICE:]).encode()
    sources = former.node[recovery.node].addresses
    # During a rotation, a former node may have only one of the two keys.
    for key in parse_keys(key_file, machine.require(key_file)):
        codec = DatagramCodec(former.cluster.name, [key])
        for other in sorted(former.node.keys() - {recovery.node}):
            for source, address in zip(sources, former.node[other].addresses, strict=False):
                yield RetirementNotice(
                    source=str(source),
                    address=str(address),
                    port=former.heartbeat.port,
                    datagram=codec.sign(body, other, NOTICES),
                )


def when_serving(call: Callable[[], T]) -> T:
    """Repeat `call` while ZooKeeper starts, and return its result. Raises HamgrError."""
    cause = ""
    for _ in attempts(_SERVER_START_S):
        try:
            return call()
        except records.ZooKeeperUnavailable as error:
            cause = error.cause
    raise HamgrError(
        cause,
        f"see `journalctl -u {zookeeper.UNIT}`; if the server's data is damaged, move "
        f"{zookeeper.DATA_DIRECTORY}/version-2 away; then repeat this command",
    )
