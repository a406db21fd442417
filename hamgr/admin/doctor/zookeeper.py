"""Checks of the ZooKeeper ensemble, based on its answers to four-letter commands.

A failover does not wait for ZooKeeper, but every plan change does, such as a switchover or the
choice of a new successor. A server answers only the commands in its 4lw.commands.whitelist, which
by default is just `srvr` (ZooKeeper Administrator's Guide).
"""

import re
from collections.abc import Iterator

from hamgr.admin.doctor.facts import EnsembleFacts, LocalNode, ZooKeeperServerFacts
from hamgr.admin.doctor.finding import DoctorFinding, fault, note, ok, warning
from hamgr.admin.doctor.heartbeats import reachable_peers
from hamgr.admin.provision.files import ZOO_CFG
from hamgr.admin.provision.zookeeper import UNIT, is_managed
from hamgr.control import AgentStatus
from hamgr.model.types import MILLISECOND

SLOW_MS = 100.0
"""Limit for connecting and receiving one answer. A healthy server needs a few milliseconds."""
AVERAGE_MS = 50.0
"""Limit for the average request latency. A plan change needs two or three sequential writes."""
FSYNC_MS = 20.0
"""Limit for the average fsync time. A dedicated disk needs 1 to 10 ms."""
FSYNC_MAX_MS = 1000.0
"""ZooKeeper's own limit for a warning in its log (fsync.warningthresholdms)."""
DEFECTS = (
    ("ZOOKEEPER-4785", (0, 0, 0), (3, 8, 4)),
    ("ZOOKEEPER-4785", (3, 9, 0), (3, 9, 2)),
    ("ZOOKEEPER-4925", (3, 9, 3), (3, 9, 4)),
)
"""Defects that lose acknowledged writes, with the first affected and the first fixed version.

Each occurs only if a server catches up from single transactions instead of a snapshot.
"""


def servers(ensemble: EnsembleFacts) -> Iterator[DoctorFinding]:
    """Check that every server is reachable and is serving requests."""
    for server in ensemble.servers:
        if server.fault:
            yield fault(
                server.name,
                f"cannot be reached from here: {server.fault}",
                "check that the server is running and that firewalls allow TCP from this node",
            )
        elif server.refusal:
            yield fault(
                server.name,
                server.refusal,
                "correct the certificate on this node or on the server; "
                "see docs/how-to/secure-zookeeper.md",
            )
        elif not server.serves:
            yield fault(
                server.name,
                "accepts connections but serves no requests, because it is not in a quorum",
                "start the missing servers, and check that they reach each other on the ports "
                "in their server.N lines (usually 2888 and 3888); if an election is in "
                "progress, run this command again",
            )
        elif "srvr" in server.answers:
            yield ok(server.name, f"answers, {_mode(server) or 'but reports no mode'}")
        elif "srvr" in server.forbidden:
            yield note(
                server.name,
                "accepts connections but does not allow `srvr`, so its state was not checked",
                "add srvr to its 4lw.commands.whitelist",
            )
        else:
            yield fault(
                server.name,
                "accepts connections but does not answer; it may be hung, or require TLS",
                "check its log, and ca_file in [zookeeper]",
            )
        if forbidden := [command for command in ("mntr", "conf") if command in server.forbidden]:
            yield note(
                server.name,
                f"does not allow {' and '.join(forbidden)}, so some checks were skipped",
                f"add {','.join(forbidden)} to its 4lw.commands.whitelist",
            )


def access_control(here: LocalNode, ensemble: EnsembleFacts) -> Iterator[DoctorFinding]:
    """Check that only the cluster can read or change its records, or join its managed servers."""
    settings = here.config.zookeeper
    findings = []
    guide = "see docs/how-to/secure-zookeeper.md"
    if settings.ca_file is None:
        text = "is used without TLS, so anyone on the network can take over the agents' sessions"
        findings.append(fault("ensemble", text, f"set ca_file in [zookeeper]; {guide}"))
    if not settings.set_acls:
        text = "is used without ACLs, so any client can delete or hide the cluster's records"
        findings.append(fault("ensemble", text, f"set user and set_acls in [zookeeper]; {guide}"))
    elif ensemble.open_znodes:
        findings.append(
            fault(
                "ensemble",
                f"the ACLs of {', '.join(ensemble.open_znodes)} admit any client",
                "restart an agent in maintenance mode, which makes it set the ACLs again",
            )
        )
    if ensemble.weak_settings:
        findings.append(
            fault(
                ZOO_CFG,
                f"admits strangers because of {', '.join(ensemble.weak_settings)}",
                "move the file away, run `hamgr init` without options to recreate it, and "
                "restart hamgr-zookeeper.service",
            )
        )
    if findings:
        yield from findings
    elif ensemble.open_znodes is None:
        yield note("ensemble", "is used with TLS and a login; its ACLs could not be read")
    else:
        yield ok("ensemble", "is used with TLS and a login, and its ACLs exclude other clients")


def server_certificates(ensemble: EnsembleFacts) -> Iterator[DoctorFinding]:
    """Check that no server presents a certificate that expires soon."""
    for server in ensemble.servers:
        if server.expires:
            yield warning(
                server.name,
                f"its certificate {server.expires}",
                "run `hamgr certificate renew` on that node; see docs/how-to/secrets.md",
            )
    if not any(server.expires for server in ensemble.servers):
        yield ok("ensemble", "no server presents a certificate that expires within 30 days")


def server_versions(here: LocalNode, ensemble: EnsembleFacts) -> Iterator[DoctorFinding]:
    """Check that no server is exposed to a known defect that loses acknowledged writes."""
    guide = "see docs/how-to/secure-zookeeper.md"
    if is_managed(here.config):
        remedy = f"upgrade hamgr on all nodes, then restart {UNIT} on one node at a time"
    else:
        remedy = (
            "upgrade to ZooKeeper 3.9.4 or later, or add forceSnapshotSync=true to every zoo.cfg, "
            "allow `mntr`, and restart one server at a time"
        )
    # The defects concern the synchronization of one server with another. A single server of hamgr
    # calls itself a leader, because it is ready to accept others.
    is_alone = all(_mode(server) == "standalone" for server in ensemble.servers)
    is_alone |= is_managed(here.config) and here.config.has_one_node
    names: dict[str, list[str]] = {}
    for server in ensemble.servers:
        if "srvr" in server.answers:
            found = re.match(r"\d{1,4}(\.\d{1,4}){2}", server.value("srvr", "Zookeeper version"))
            names.setdefault(found[0] if found else "", []).append(server.name)
    for version, members in names.items():
        where = ", ".join(members)
        if not version:
            yield note(where, "reports no version, so known defects were not checked", guide)
            continue
        number = tuple(map(int, version.split(".")))
        defects = ", ".join(name for name, first, fixed in DEFECTS if first <= number < fixed)
        text = f"ZooKeeper {version} has a defect that can lose acknowledged writes ({defects})"
        if not defects or is_alone:
            yield ok(where, f"ZooKeeper {version}")
        elif _sends_only_snapshots(ensemble):
            yield note(
                where,
                f"{text}, which the leader avoids by sending only snapshots",
                f"keep forceSnapshotSync=true on every server, as {UNIT} does; {guide}",
            )
        else:
            yield warning(where, text, f"{remedy}; {guide}")


def _sends_only_snapshots(ensemble: EnsembleFacts) -> bool:
    """Infer forceSnapshotSync from the counters of leaders, because no command reports it."""
    snapshots, differences = (
        any(server.number("mntr", counter) for server in ensemble.servers)
        for counter in ("zk_snap_count", "zk_diff_count")
    )
    return snapshots and not differences


def leader(ensemble: EnsembleFacts) -> Iterator[DoctorFinding]:
    """Check that the servers form one ensemble with exactly one leader."""
    modes = {server.name: _mode(server) for server in ensemble.servers if _mode(server)}
    leaders = [name for name, mode in modes.items() if mode == "leader"]
    if len(ensemble.servers) > 1:
        for name in (name for name, mode in modes.items() if mode == "standalone"):
            yield fault(
                name,
                "runs standalone although several servers are configured, so it does not "
                "share their data",
                "give every server the same server.N lines",
            )
    if len(leaders) > 1:
        yield fault(
            ", ".join(leaders),
            "more than one server is a leader, so there are separate ensembles and plans",
            "decide which ensemble has the correct data, then give every server the same "
            "server.N lines",
        )
    elif leaders:
        yield ok(leaders[0], "is the leader of the ensemble")
    elif "standalone" not in modes.values() and (
        modes or not all(server.serves for server in ensemble.servers)
    ):
        yield fault(
            "ensemble",
            "none of the servers that answer is the leader",
            "start the missing servers; the ensemble needs a majority",
        )


def latency(ensemble: EnsembleFacts) -> Iterator[DoctorFinding]:
    """Check the current and the average response time of each server."""
    for server in ensemble.servers:
        if "srvr" not in server.answers:
            continue
        average = _average(server)
        if server.answer_ms > SLOW_MS:
            yield warning(
                server.name,
                f"took {server.answer_ms:.0f} ms to connect and answer",
                "check the network path and the load on that machine",
            )
        elif average is not None and average > AVERAGE_MS:
            yield warning(
                server.name,
                f"requests take {average:.0f} ms on average",
                "check its disk and load; the `srst` command resets the average",
            )
        else:
            yield ok(
                server.name,
                f"answered in {server.answer_ms:.1f} ms"
                + ("" if average is None else f"; {average:.1f} ms on average"),
            )


def fsync(ensemble: EnsembleFacts) -> Iterator[DoctorFinding]:
    """Check that each server syncs its transaction log, and does so quickly."""
    remedy = (
        "keep databases and logs off the disk with ZooKeeper's data, which is in "
        "/var/lib/hamgr-zookeeper by default, or use a faster disk"
    )
    for server in ensemble.servers:
        if "mntr" not in server.answers:
            continue
        count, average, worst = (
            server.number("mntr", f"zk_{what}_fsynctime") or 0.0 for what in ("cnt", "avg", "max")
        )
        exceeded = server.number("mntr", "zk_fsync_threshold_exceed_count") or 0.0
        if exceeded or worst > FSYNC_MAX_MS:
            yield warning(
                server.name,
                f"its slowest fsync took {worst:.0f} ms"
                + (f", and {exceeded:.0f} exceeded its warning threshold" if exceeded else ""),
                remedy,
            )
        elif average > FSYNC_MS:
            yield warning(server.name, f"an fsync takes {average:.0f} ms on average", remedy)
        elif not count and server.number("mntr", "zk_cnt_sync_process_time"):
            yield warning(
                server.name,
                "never calls fsync (forceSync=no), so a power failure can lose acknowledged "
                "writes and revert the plan",
                "remove forceSync=no from its configuration",
            )
        elif count:
            yield ok(server.name, f"fsync: {average:.1f} ms on average, {worst:.0f} at worst")


def session(here: LocalNode, ensemble: EnsembleFacts) -> Iterator[DoctorFinding]:
    """Check that each server would grant the configured session timeout."""
    requested = here.config.zookeeper.session_timeout / MILLISECOND
    for server in ensemble.servers:
        least, most = (server.number("conf", f"{end}SessionTimeout") for end in ("min", "max"))
        if least is not None and most is not None and not least <= requested <= most:
            yield note(
                server.name,
                f"grants session timeouts of {least:g} to {most:g} ms, but {requested:g} is "
                "requested",
                "change minSessionTimeout and maxSessionTimeout, or session_timeout in [zookeeper]",
            )


def connected(agent: AgentStatus) -> Iterator[DoctorFinding]:
    """Check that a connected agent has the current plan (rule 25)."""
    if agent.snapshot is None:
        return
    known = agent.snapshot.plan.revision if agent.snapshot.plan else 0
    newer = {
        peer.node: peer.revision
        for peer in agent.snapshot.peers
        if peer.node in reachable_peers(agent) and peer.revision > known
    }
    if agent.snapshot.zookeeper and newer:
        yield fault(
            agent.node,
            f"the agent has plan {known}, but "
            + ", ".join(f"{node} has plan {number}" for node, number in newer.items()),
            "run this command again, because a new plan takes a moment to arrive; if the "
            "difference remains, the journal shows why this node cannot read the plan",
        )
    elif agent.snapshot.zookeeper:
        yield ok(agent.node, "the agent is connected and has the current plan")


def _mode(server: ZooKeeperServerFacts) -> str:
    return server.value("srvr", "Mode")


def _average(server: ZooKeeperServerFacts) -> float | None:
    """Return the average latency of "Latency min/avg/max: 0/13.15/68", in ms."""
    parts = server.value("srvr", "Latency min/avg/max").split("/")
    try:
        return float(parts[1])
    except (IndexError, ValueError):
        return None
