"""Decides what a recovery will do, and whether it may begin (rule 28.1).

The functions raise HamgrError or OSError.
"""

import secrets
import socket
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.recovery_state import Recovery, RecoveryStage, load_recovery
from hamgr.adapters.store import load_configuration, load_seen_revision
from hamgr.admin.provision import files, host, zookeeper
from hamgr.admin.provision.bundle import saved_cluster_id
from hamgr.admin.provision.config_text import validated
from hamgr.admin.provision.files import PRIVATE, Changes, File
from hamgr.admin.recovery import configuration
from hamgr.client import agent
from hamgr.client.addresses import inspect_local_node
from hamgr.client.zookeeper import ZooKeeperUnavailable, read_applied, read_remains
from hamgr.config.load import local_node_addresses
from hamgr.config.schema import Config
from hamgr.drivers.replicated_directory.plain import possible_loss
from hamgr.model.errors import HamgrError
from hamgr.model.types import SECOND, NodeName
from hamgr.status.peers import is_reachable

DRAFT_FILE = f"{files.CONFIG}.alone"
_ELSEWHERE = "use another node, or recover the site with `hamgr init --from-backup`"
_LOST_ORDERS = (
    "If ZooKeeper's data is lost, all groups will start, even those that you or an unfinished "
    "upgrade had stopped."
)
_ANSWER_S = 2.0
_PROBES = 3
"""How often each VIP is probed, because a probe or its reply can be lost."""


def prepare(root: Path, down: Collection[NodeName], given: Path | None = None) -> Recovery:
    """Return the recovery that an earlier command has begun, or else a new, unsaved one.

    `given` is a file that replaces the derived configuration.
    """
    machine = Changes(root)
    state_dir = machine.locate(files.APPLIED).parent
    last = load_recovery(state_dir)
    if last is not None and last.stage is RecoveryStage.CONVERTING:
        return last
    if not (former_id := saved_cluster_id(machine)):
        raise HamgrError("this node has never joined its cluster", _ELSEWHERE)
    saved = load_configuration(state_dir)
    text = saved.document or machine.require(files.CONFIG)
    config = validated(text, "the applied configuration")
    address = ""
    if config.has_one_node:
        (node,) = config.node
        if config.node[node].addresses[0] not in local_node_addresses(config):
            address = host.main_address()
        elif last is not None and (down or _has_records(config, state_dir)):
            return last
        elif _has_records(config, state_dir):
            raise HamgrError("the only node has its address and its records", "see `hamgr status`")
        losses = [_LOST_ORDERS]
    else:
        node = host.local_node(config, None)
        _check_nodes(config, node, down)
        losses = [*_possible_losses(config, node)]
    site = configuration.next_site(config, node, int(time.time()))
    draft = configuration.draft(
        text, config, node, site, keeps_ensemble=_has_ensemble(config), address=address
    )
    if given is not None:
        draft = draft._replace(text=files.read_text(given))
    document = configuration.with_state(draft.text, config, site)
    _check_draft(machine, document, draft, config, node)
    return Recovery(
        node=node,
        former_document=text,
        document=document,
        revision=saved.revision + 1,
        cluster_id=secrets.token_hex(8),
        notes=(*losses, *draft.notes),
        replaced_ids=(*(last.replaced_ids if last else ()), former_id),
        notices=last.notices if last else (),
    )


def require_alone(recovery: Recovery, run_dir: Path) -> None:
    """Watch for one failure timeout, and raise HamgrError at any sign of another node."""
    config = validated(recovery.former_document, None)
    for signs in (_heartbeats(config, recovery.node, run_dir), _answers(config, recovery.node)):
        for sign in signs:
            raise HamgrError(
                f"{sign}, so the groups could run twice",
                "power that machine off, and repeat this command",
            )


def _check_nodes(config: Config, node: NodeName, down: Collection[NodeName]) -> None:
    others = [name for name in config.node if name != node]
    # A node that is idle during a growth is in no group, so it would drop every application.
    is_idle = config.stored.pinned_to and not config.node[node].voter
    if config.node[node].witness or node in config.stored.copy_only or is_idle:
        raise HamgrError(f"{node} has no complete copy of the data", _ELSEWHERE)
    if {*down} != {*others}:
        options = " ".join(f"--down {name}" for name in others)
        raise HamgrError(
            "--down must name all other nodes", f"verify that they are off, and give {options}"
        )


def _check_draft(
    machine: Changes,
    document: str,
    draft: configuration.SurvivorDraft,
    former: Config,
    node: NodeName,
) -> None:
    try:
        config = validated(document, DRAFT_FILE)
    except HamgrError as error:
        files.write_file(machine.locate(DRAFT_FILE), File(draft.text, PRIVATE))
        raise HamgrError(
            f"the configuration is not valid for one node:\n{error}",
            f"correct it, and repeat this command with --from-file {DRAFT_FILE}",
        ) from None
    number = zookeeper.server_id(config, node)
    if [*config.node] != [node] or number in former.cluster.servers:
        raise HamgrError(
            "the file has other nodes, or the ID of a former ZooKeeper server",
            f"omit --from-file, or keep the tables [cluster] and [node] of {DRAFT_FILE}",
        )
    host.check(config, node)


def _possible_losses(config: Config, node: NodeName) -> Iterator[str]:
    for name, group in config.group.items():
        for service in group.service if node in group.nodes else ():
            if service.driver == "replicated-directory":
                yield from filter(None, [possible_loss(service.settings.path)])
            elif service.promotable or service.driver_class.offer(service.settings).is_database:
                yield (
                    f"The database {name}/{service.name} lacks the commits that had not reached "
                    f"{node}: the last few, or all since {node} stopped replicating. In the second "
                    "case, the backups may be newer."
                )


def has_current_records(config: Config, state_dir: Path) -> bool:
    """Return whether ZooKeeper has the plan that this node knows. Raises ZooKeeperUnavailable."""
    seen = load_seen_revision(state_dir)
    root, plan = read_remains(config)
    if root is None or plan is None:
        return False
    # A damaged log can leave older records, which the agent refuses.
    return root.cluster_id == seen.cluster_id and plan.revision >= seen.revision


def _has_records(config: Config, state_dir: Path) -> bool:
    with suppress(ZooKeeperUnavailable):
        return has_current_records(config, state_dir)
    return False


def _has_ensemble(config: Config) -> bool:
    """Return whether ZooKeeper runs on other machines than the nodes, and still works."""
    if zookeeper.is_managed(config):
        return False
    try:
        read_applied(config)
    except ZooKeeperUnavailable:
        return False
    return True


def _heartbeats(config: Config, node: NodeName, run_dir: Path) -> Iterator[str]:
    if config.has_one_node:
        return
    watch_s = config.timing.failure_timeout / SECOND + _ANSWER_S
    try:
        before = agent.status(run_dir)
    except agent.AgentDown:
        yield from _datagrams(config, node, watch_s)
        return
    time.sleep(watch_s)
    status = agent.status(run_dir)
    if before.snapshot is None or status.snapshot is None:
        raise HamgrError(
            "the agent is starting, so it does not know whether other nodes run",
            "run `systemctl stop hamgr`, and repeat this command",
        )
    for peer in status.snapshot.peers:
        if peer.unjoined or is_reachable(peer, config.timing):
            yield f"{peer.node} sends heartbeats"
    for key in status.counters.get("dropped_last_minute", {}):
        if sender := key.partition(".")[2]:
            yield f"{sender} has sent unusable datagrams in the last minute"


def _datagrams(config: Config, node: NodeName, watch_s: float) -> Iterator[str]:
    """Listen on the heartbeat port of each ring, in place of a stopped agent."""
    for address in config.node[node].addresses:
        family = socket.AF_INET6 if ":" in str(address) else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as sock, suppress(TimeoutError):
            sock.bind((str(address), config.heartbeat.port))
            sock.settimeout(watch_s)
            _, source = sock.recvfrom(1)
            yield f"{source[0]} sends to the heartbeat port"


def _answers(config: Config, node: NodeName) -> Iterator[str]:
    # A machine that lacks its node's address may be a clone, whose original still runs.
    has_address = config.node[node].addresses[0] in local_node_addresses(config)
    for other in config.node.keys() - ({node} if has_address else set()):
        if number := zookeeper.server_id(config, other):
            server = config.cluster.servers[number]
            with suppress(OSError):
                socket.create_connection((server.host, server.port), _ANSWER_S).close()
                yield f"the ZooKeeper server of {other} runs"
    for _ in range(_PROBES if has_address else 0):
        if (vips := inspect_local_node(config, {})) is None:
            raise HamgrError("cannot list the addresses of this node", "see `hamgr doctor`")
        for vip in vips.addresses:
            probe = vips.probes[vip.address]
            if vip.interface and not probe.sent:
                raise HamgrError(f"cannot probe the VIP {vip.address}: {probe.reason}")
            for reply in probe.replies:
                if reply.node != node or not vip.present:
                    yield f"{reply.node or reply.mac} answers for the VIP {vip.address}"
