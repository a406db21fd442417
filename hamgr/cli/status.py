"""`hamgr status`: the whole cluster on one screen, and what is wrong with it."""

import contextlib
import signal
import sys
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from hamgr.cli import render, screen
from hamgr.cli.options import config_option, run_dir_option
from hamgr.client.addresses import probe_vips
from hamgr.client.agent import (
    RUN_DIR,
    AgentAccessDenied,
    AgentDown,
    AgentRefused,
    call,
    decode_status,
    stream,
)
from hamgr.config.schema import Config
from hamgr.control import ProcessStatus
from hamgr.model.types import SECOND, GroupName
from hamgr.status import build
from hamgr.status import build as from_records
from hamgr.status.model import EXIT, ClusterStatus

if TYPE_CHECKING:
    from hamgr.client import zookeeper


@click.command()
@click.option("--watch", is_flag=True, help="Show it again each second, until interrupted.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON (schema 1), one line each.")
@config_option()
@run_dir_option
def status(watch: bool, as_json: bool, config: Path, run_dir: Path) -> None:
    """Show nodes, groups and addresses: what the plan says, what the kernel has, what the wire
    answers.

    Asks the agent on this node; when it is down, ZooKeeper; and says which.

    Exit status: 0 healthy, 1 degraded, 2 a group has no owner or the truths disagree, 3 it cannot
    be told; 0 with --watch, which ends when it is interrupted.

    Environment, beside the options': HAMGR_NODE, which node this is where no agent says it; TERM,
    without which (or with dumb) lines are not folded, nor drawn over by --watch;
    CREDENTIALS_DIRECTORY, as systemd sets it, where no agent answers.
    """
    if not watch:
        cluster_status = take(run_dir, config)
        click.echo(shown(cluster_status, as_json), nl=False)
        sys.exit(EXIT[cluster_status.verdict])
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        if screen.drawable() and not as_json:
            _draw(_watched(run_dir, config))
        else:
            for seen in _watched(run_dir, config):
                if isinstance(seen, ClusterStatus):
                    click.echo(shown(seen, as_json), nl=False)


def take(run_dir: Path, config: Path) -> ClusterStatus:
    """Return the survey from whoever can be asked."""
    try:
        return _surveyed(call(run_dir, {"do": "status"}))
    except (AgentDown, AgentRefused) as error:
        return _instead(error, run_dir, config)


def shown(cluster_status: ClusterStatus, as_json: bool) -> str:
    """Return the survey as text or as one line of JSON."""
    if as_json:
        return msgspec.json.encode(cluster_status).decode() + "\n"
    return render.text(cluster_status, screen.width())


def _draw(watched: Iterable[ClusterStatus | str]) -> None:
    """Keep the terminal up to date, and say since when it is not."""
    at = text = ""
    with screen.Screen() as terminal:
        for seen in watched:
            if isinstance(seen, ClusterStatus):
                at, text = time.strftime("%H:%M:%S"), shown(seen, as_json=False)
                terminal.show(f"hamgr status at {at}; Ctrl-C ends", text)
            elif at:
                terminal.show(f"NO NEWS SINCE {at}, asking ZooKeeper: {seen}", text)


def _surveyed(answer: dict[str, object]) -> ClusterStatus:
    status = decode_status(answer)
    cluster_status = build.status_from_agent(status, probe_vips(status))
    return msgspec.structs.replace(
        cluster_status, notes=(*cluster_status.notes, *file_notes(status.process))
    )


def file_notes(agent: ProcessStatus) -> Iterator[str]:
    """Say whether this node's file is another than what its agent goes by."""
    from hamgr.config.load import digest, read

    if not agent.config:
        return
    document = read(agent.config).document
    if document is None:
        yield (
            f"{agent.config} cannot be used (hamgr config check says why); what is applied goes on"
        )
    elif digest(document) != agent.config_digest:
        yield f"{agent.config} differs from what is applied: hamgr config diff shows how"


def _watched(run_dir: Path, config: Path) -> Iterator[ClusterStatus | str]:
    """Yield a survey each second, also over restarts of the agent.

    When it stops to answer, that is yielded in words first, as ZooKeeper may take its time.
    """
    served = False
    while True:
        try:
            # The first answer of its own, since a connection that is closed without one is no news.
            yield _surveyed(call(run_dir, {"do": "status"}))
            served = True
            yield from map(_surveyed, stream(run_dir, {"do": "watch"}))
            time.sleep(0.1)  # it ended; maybe another begins
        except (AgentDown, AgentRefused) as error:
            if served:
                served = False
                yield str(error)
            yield _instead(error, run_dir, config)
            time.sleep(1)


def _instead(error: AgentDown | AgentRefused, run_dir: Path, config: Path) -> ClusterStatus:
    """Return what is known without the agent; if it is down, its last words too.

    They are looked for only if it is the machine's agent that is asked for: the journal is the
    machine's, and another agent, say of a lab, writes elsewhere.
    """
    known = isinstance(error, AgentDown) and not isinstance(error, AgentAccessDenied)
    cluster_status = _without_agent(str(error), config, deserted=known)
    if isinstance(error, AgentRefused) or run_dir != RUN_DIR:
        return cluster_status
    from hamgr.client.journal import recent_logs

    return msgspec.structs.replace(cluster_status, last_words=recent_logs())


def _without_agent(reason: str, config: Path, *, deserted: bool) -> ClusterStatus:
    from hamgr.config.load import cluster_spec, load, parse
    from hamgr.options.issues import ConfigError

    try:
        document = load(config)
    except ConfigError as error:
        return from_records.nothing("", [reason, f"ZooKeeper cannot be asked: {error}"])
    from hamgr.client import addresses, zookeeper

    try:
        records = zookeeper.read_records(document)
    except zookeeper.ZooKeeperUnavailable as error:
        return from_records.nothing(
            document.cluster.name,
            [reason, str(error)],
            _vips(document),
            addresses.look(document, deserted=deserted),
        )
    applied = parse(records.config.document).document if records.config is not None else None
    document = applied or document
    here = addresses.look(document, deserted=deserted)
    return from_records.status_from_records(
        cluster_spec(document),
        _vips(document),
        root=records.root,
        leader=records.leader,
        plan=records.plan,
        members=records.members,
        requests=records.requests,
        sessions=tuple(records.sessions),
        reason=reason,
        unreadable=records.unreadable,
        tests=_tests(document, records),
        here=here.told(zookeeper.owners(records.sessions)),
    )


def _tests(document: Config, records: "zookeeper.Records") -> from_records.Tests:
    """A record that there is and that cannot be read says nothing; none says never."""
    from hamgr.config.wiring import fence_device_digests

    found, devices = records.fence_tests, fence_device_digests(document)
    return from_records.Tests(
        last={
            name: (test := found.get(name)) and test.if_devices_match(devices.get(name, ""))
            for name in document.node
            if name not in found or found[name] is not None
        },
        every_s=int(document.fencing.test_interval) / SECOND,
        now=datetime.now(UTC).isoformat(timespec="seconds"),
    )


def _vips(document: Config) -> dict[GroupName, tuple[str, ...]]:
    return {
        name: tuple(str(vip.address) for vip in group.vips)
        for name, group in document.group.items()
    }
