"""States of a cluster, and what its agents report in them. The real evaluation judges them."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from msgspec.structs import replace

from hamgr.agent.status import encode_for_peers
from hamgr.config.apps.profile import MAIN_FILE
from hamgr.config.apps.stored import with_stored
from hamgr.config.apps.table import RUNNING, StoredApp, StoredTables
from hamgr.config.load import cluster_spec, parse
from hamgr.config.probes import probe_plan
from hamgr.config.schema import Config
from hamgr.control import AgentStatus, Timeline
from hamgr.drivers.checks.prober import jobs
from hamgr.drivers.checks.reachability import ProbedGroup
from hamgr.drivers.checks.settings import ProbePlan
from hamgr.model.database import backups
from hamgr.model.database.state import State
from hamgr.model.database.summary import LAST_FLUSH, MemberSummary, Summary
from hamgr.model.heartbeat import GroupReport
from hamgr.model.jobs import JobStatus, Run, RunState, Trigger
from hamgr.model.probes import ProbeStatus
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import Grant, GroupPlan, Leader, Plan, Request, Voters
from hamgr.model.snapshot import GroupView, PeerView, ServiceView
from hamgr.model.spec import ClusterSpec, GroupSpec
from hamgr.model.traffic import BOUNDS_MS, ProxyTraffic, RequestCounts
from hamgr.model.types import SECOND, InstanceState, MemberState, Phase
from hamgr.options.times import format_time
from hamgr.ports import BackendState, BackendStatus, DetailValue, KernelAddress, ServiceDetails
from tests.unit.status import cluster

VIEWER = "n2"
CRM = (Path(__file__).parents[2] / "integration/handwritten/crm.toml").read_text() + (
    '[group.crm.service.backup]\nrepository = "/mnt/backups"\n'
)
BACKUP = 'backup = { repository = "/mnt/backups", encryption_key_file = "/etc/hamgr/backup.key" }'
PROFILE = """
health = { path = "/health" }
directory.uploads = {}
server.web.command = "/usr/bin/crm-server {{listen}}"
scheduler.cron.command = "/usr/bin/crm-cron"
"""


def application_document(settings: str = BACKUP) -> str:
    """Return three nodes with an installed application that has a scheduler and files."""
    text = CRM[CRM.index("[cluster]") : CRM.index("# The primary database")].replace(
        '"crm"', '"acme"'
    )
    text += f"""[app.crm]
profile = "sample"
address = "10.0.0.100/24"
hostname = "crm.example.com"
{settings}
"""
    state = StoredApp(stage=RUNNING, profile="sample")
    return with_stored(
        text, StoredTables(app={"crm": state}, profile={"sample": {MAIN_FILE: PROFILE}})
    )


def large_document() -> str:
    """Return the CRM example, extended to 32 nodes and 100 groups."""
    nodes = (
        f'[node.n{n}]\naddresses = ["10.0.0.{n + 10}", "10.1.0.{n + 10}"]\n'
        f"voter = {str(n < 6).lower()}\n"
        for n in range(4, 33)
    )
    groups = (
        f'[group.tenant-{n + 1:02}]\nvips = ["10.0.0.{n + 110}/24"]\n'
        f"nodes = {[f'n{(n * 5 + step) % 29 + 4}' for step in (0, 1 + n % 3, 9)]}\n"
        for n in range(96)
    )
    return "".join((CRM, *nodes, *groups))


def request_counts(by_time_ms: dict[int, int], **counts: int) -> RequestCounts:
    """Return a histogram. The keys must be among BOUNDS_MS."""
    return RequestCounts(buckets=(*(by_time_ms.get(each, 0) for each in BOUNDS_MS), 0), **counts)


USUAL = ProxyTraffic(recent=request_counts({50: 256, 250: 116}, errors=1), gets_answers=True)
CONGESTED = ProxyTraffic(
    recent=request_counts({20_000: 600, 30_000: 200}, errors=200, refused=200),
    queued=40,
    is_congested=True,
    gets_answers=True,
)
TIMED_OUT = "no answer in 10 s"


@dataclass(frozen=True, kw_only=True)
class Scene:
    """A cluster with faults. Each group runs on the first of its nodes that is up."""

    document: str = CRM
    down: tuple[str, ...] = ()
    silent: tuple[str, ...] = ()
    """The nodes that send heartbeats, but no status."""
    probe_errors: dict[str, str] = field(default_factory=dict)
    """By the name of the probe. An empty error means that the probe has no result."""
    crashed: dict[str, str] = field(default_factory=dict)
    """The error of each clone group whose services have failed on all nodes."""
    waiting: dict[str, Reason] = field(default_factory=dict)
    """Why a group does not start."""
    traffic: dict[str, ProxyTraffic] = field(default_factory=dict)
    """What the proxies on each node report. The default is USUAL."""
    lagging: tuple[str, ...] = ()
    commit_error: str = ""
    """The fault of a storage system that all members use."""
    backup_error: str = ""
    has_common_period: bool = True
    files_interval_s: int = 0
    files_age_s: float = 130
    lacks_files_period: bool = False
    files_error: str = ""
    """The age of an application's last backup of its files, and the failure of the next."""
    requests: tuple[Request, ...] = ()

    @cached_property
    def config(self) -> Config:
        parsed = parse(self.document)
        assert parsed.config, parsed
        return parsed.config

    @cached_property
    def spec(self) -> ClusterSpec:
        return cluster_spec(self.config)

    @cached_property
    def up(self) -> tuple[str, ...]:
        return tuple(name for name in self.config.node if name not in self.down)

    @cached_property
    def plan(self) -> Plan:
        groups = {}
        for spec in (each for each in self.spec.groups if not each.clone):
            grants = (
                Grant(node=node, incarnation=4, generation=1, epoch=7 + at)
                for at, node in enumerate(spec.nodes)
                if node in self.up
            )
            groups[spec.name] = GroupPlan(
                holder=next(grants, None), successor=next(grants, None), max_epoch=10
            )
        voters = Voters(number=1, names=self._probes.voters)
        return replace(cluster.plan(), groups=groups, voters=voters)

    @cached_property
    def placed(self) -> dict[str, ProbedGroup]:
        placed = {}
        for spec in self.spec.groups:
            nodes = tuple(each for each in spec.nodes if each in self.up)
            if spec.name in (*self.crashed, *self.waiting):
                placed[spec.name] = ProbedGroup("", 0, nodes)
            elif not spec.clone and (grant := self.plan.groups[spec.name].holder):
                placed[spec.name] = ProbedGroup(grant.node, grant.epoch, nodes[1:], nodes[:1])
            else:
                placed[spec.name] = ProbedGroup("", 0, nodes, nodes)
        return placed

    def status(self, now: float, lasted_s: float, timeline: Timeline) -> AgentStatus:
        """Return the status of VIEWER, including its peers, after the faults have lasted a time."""
        peers = {
            node: encode_for_peers(self._agent(node, now, lasted_s)).decode()
            for node in self.up
            if node not in (VIEWER, *self.silent)
        }
        return replace(self._agent(VIEWER, now, lasted_s), peer_statuses=peers, timeline=timeline)

    @cached_property
    def _probes(self) -> ProbePlan:
        return probe_plan(self.config)

    @cached_property
    def database(self) -> str:
        """The group of the database, whose service is named db."""
        return self._probes.expected.databases[0][0]

    def _agent(self, node: str, now: float, lasted_s: float) -> AgentStatus:
        names, [(proxy, balancer)] = self.config.node, self._probes.expected.balancers
        snapshot = cluster.snapshot(
            node=node,
            plan=self.plan,
            voters=self.plan.voters.names,
            leader=Leader(term=3, node=VIEWER),
            lease_left=SECOND // 4 if len(self.up) > 1 else 0,
            zookeeper=len(self.up) > 1,
            members={
                n: cluster.member(MemberState.DEAD if n in self.down else MemberState.ONLINE)
                for n in names
            },
            peers=tuple(self._peer(n, lasted_s) for n in names if n != node == VIEWER),
            groups=self._views(node),
            requests=self.requests,
        )
        run = Run(
            id=1,
            node="n1",
            trigger=Trigger.SCHEDULE,
            state=RunState.SUCCEEDED,
            ended_at=now - 19000,
        )
        return cluster.status(
            snapshot,
            node=node,
            spec=self.spec,
            rings=self._probes.rings,
            expected=self._probes.expected,
            wall_clock=format_time(now),
            layers=dict.fromkeys(self.plan.groups, ("deadman",)),
            addresses=tuple(
                KernelAddress(
                    group=name, address=vip.label, interface="eth0", present=node == at.holder
                )
                for name, at in self.placed.items()
                if node in (VIEWER, at.holder)
                for vip in self.config.group[name].vips
            ),
            probes=tuple(self._results(node, lasted_s)),
            jobs=(
                JobStatus(group=self.database, name="db-backup", runs=(run,), last_success=run),
                *self._file_backups(now),
            ),
            databases={
                self.database: {
                    "db": Summary(
                        members=tuple(map(self._member, self.config.group[self.database].nodes))
                    )
                }
            },
            service_details={
                self.database: {"db": self._database(node, now, lasted_s)},
                proxy: {balancer: self._pool(node, self._probes.expected.needs[proxy][0])},
            },
        )

    def _file_backups(self, now: float) -> Iterator[JobStatus]:
        began = now - self.files_age_s
        period = {
            backups.RECOVERABLE_FROM: format_time(int(now - 12 * 86400)),
            backups.RECOVERABLE_UNTIL: format_time(int(began)),
        }
        run = Run(id=1, node="n2", trigger=Trigger.SCHEDULE, started_at=began, ended_at=began + 3)
        if self.files_interval_s:
            period[backups.FILES_INTERVAL_S] = str(self.files_interval_s)
        last = replace(
            run, state=RunState.SUCCEEDED, details={} if self.lacks_files_period else period
        )
        failure = replace(run, id=2, state=RunState.FAILED, message=self.files_error)
        for each in self._probes.expected.applications:
            if each.backup_group:
                yield JobStatus(
                    group=each.backup_group,
                    name=each.backup_job,
                    schedule="every 150s",
                    last_success=last,
                    failure=failure if self.files_error else None,
                )

    def _views(self, node: str) -> tuple[GroupView, ...]:
        return tuple(self._view(each, node) for each in self.spec.groups if node in each.nodes)

    def _view(self, spec: GroupSpec, node: str) -> GroupView:
        at, error = self.placed[spec.name], self.crashed.get(spec.name, "")
        holds = node == at.holder
        state = InstanceState("failed" if error else "promoted" if holds else "started")
        cause = self.waiting.get(spec.name)
        return cluster.group(
            name=spec.name,
            phase=Phase.ACTIVE if holds else Phase.INACTIVE,
            up=node in at.active,
            epoch=at.epoch * holds,
            problem=Code.WAITS(cause=cause) if cause else None,
            services=tuple(
                ServiceView(
                    name=each.name,
                    state=state,
                    failures=3 * bool(error),
                    reason=error,
                    last_error=error,
                )
                for each in spec.services
            ),
        )

    def _peer(self, node: str, lasted_s: float) -> PeerView:
        if node in self.down:
            ago = int((lasted_s + 1) * SECOND)
            return cluster.peer(node, last_seen_ago=ago, suspected=True, evicted=True, reports=())
        reports = (
            GroupReport(v.name, v.epoch, 0, True, bool(v.epoch), up=v.up) for v in self._views(node)
        )
        return cluster.peer(node, reports=tuple(reports), ackers=self.up)

    def _results(self, node: str, lasted_s: float) -> Iterator[ProbeStatus]:
        lost = {f"zookeeper {self._probes.rings[n][0]}:2181": "no route to host" for n in self.down}
        for job in jobs(node, self._probes, self.placed, self.up):
            for target, epoch, _ in job:
                result = ProbeStatus(name=target.name, group=target.group, epoch=epoch)
                if (error := (lost | self.probe_errors).get(target.name)) is None:
                    yield replace(result, passed_ago_s=1.0)
                elif error:
                    yield replace(
                        result,
                        failures=9,
                        failing_for_s=lasted_s,
                        error=error,
                        is_busy=error == TIMED_OUT,
                    )

    def _member(self, node: str) -> MemberSummary:
        if node in self.down:
            return MemberSummary(node=node, state=None)
        if node == self.placed[self.database].holder:
            return MemberSummary(node=node, state=State.PRIMARY, problem=self.commit_error)
        if self.database in self.waiting:
            return MemberSummary(node=node, state=State.WAITING, in_sync_set=True)
        member = MemberSummary(node=node, state=State.STREAMING, lag=0, in_sync_set=True)
        if node not in self.lagging:
            return replace(member, problem=self.commit_error)
        problem = (
            "the replay lags (812.0 MB of the log left), which can delay a failover; check the "
            "node's disk, load and long queries"
        )
        return replace(member, lag=812 << 20, is_candidate=False, problem=problem)

    def _database(self, node: str, now: float, lasted_s: float) -> ServiceDetails:
        member = self._member(node)
        values: dict[str, DetailValue] = {"timeline": 5, "lag_bytes": member.lag}
        if member.state is State.PRIMARY:
            values |= {
                LAST_FLUSH: int(now - (lasted_s + 9 if self.commit_error else 0)),
                backups.RECOVERABLE_FROM: format_time(now - 13.2 * 86400),
                backups.RECOVERABLE_UNTIL: format_time(now - (900 if self.backup_error else 21)),
                backups.LAST_BACKUP: format_time(now - 19000),
                backups.LAST_PROVEN_RESTORE: format_time(now - 3 * 86400),
            }
            if not self.has_common_period:
                values[backups.RECOVERABLE_FROM] = format_time(now - 30)
            values |= {backups.BACKUP_ERROR: self.backup_error} if self.backup_error else {}
        return ServiceDetails(values=values, problem=member.problem)

    def _pool(self, node: str, servers: str) -> ServiceDetails:
        active = self.placed[servers].active
        backends = (
            BackendStatus(
                name=n,
                address=f"{n}:8000",
                state=BackendState("up" if n in active else "down"),
                weight=100,
            )
            for n in self.config.group[servers].nodes
        )
        return ServiceDetails(backends=tuple(backends), traffic=self.traffic.get(node, USUAL))


_UNFENCED = Code.UNFENCED(node="n1", cause=Code.TEXT(detail="ipmi1: connection timed out"))
_APP = application_document()
SCENES = {
    "healthy": Scene(),
    "failover": Scene(down=("n1",)),
    "application": Scene(
        crashed={"tryton": "tryton.service exited with status 1"},
        probe_errors={"check users": "HTTP status 503"},
    ),
    "disk": Scene(
        commit_error="the database cannot flush its log: a write to the data disk does not "
        "complete; check the storage"
    ),
    "lag": Scene(lagging=("n2", "n3")),
    "backup": Scene(
        backup_error="the backups in /mnt/backups have disappeared; mount the repository, or run "
        "`hamgr database backup` to begin a new one"
    ),
    "firewall": Scene(
        probe_errors=dict.fromkeys(("port 10.0.0.101:80", "check users"), "timed out")
    ),
    "fencing": Scene(
        down=("n1",), waiting={"crm": _UNFENCED}, probe_errors={"check users": "HTTP status 500"}
    ),
    "isolated": Scene(down=("n1", "n3"), waiting=dict.fromkeys(("crm", "web"), Code.PLAN_MISSED())),
    "app": Scene(document=_APP),
    "app-failover": Scene(document=_APP, down=("n1",)),
    "app-crashed": Scene(
        document=_APP,
        crashed={"crm-app": "the unit exited with status 1"},
        probe_errors={"check crm-users": "HTTP status 503"},
    ),
    "app-saturated": Scene(
        document=_APP, traffic={"n1": CONGESTED}, probe_errors={"check crm-users": TIMED_OUT}
    ),
    "large": Scene(document=large_document(), down=("n17",)),
}
