"""The metrics of one node, independent of the system that receives them.

docs/reference/metrics.md lists them. The names follow the conventions of Prometheus.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from enum import Enum
from itertools import accumulate
from typing import NamedTuple

from hamgr.control import AgentStatus, OutageCause
from hamgr.model.database import backups
from hamgr.model.jobs import RunState
from hamgr.model.traffic import BOUNDS_MS, ProxyTraffic
from hamgr.model.types import CheckState, InstanceState
from hamgr.ports import BackendState, BackendStatus
from hamgr.status.model import (
    ClusterStatus,
    Health,
    ProblemCode,
)
from hamgr.web.monitoring.anomalies import SIGNALS
from hamgr.web.monitoring.collector import Collector, PollResult
from hamgr.web.monitoring.event_log import is_in_contact
from hamgr.web.monitoring.links import link_counts, round_trips_s, zookeeper_latency_s

_GROUP = ("group",)
_LINK = ("peer", "ring")
_CHECK = ("check", "group", "service")
_SERVICE = ("group", "service")
_JOB = ("group", "name")  # Prometheus reserves the label "job".
_BACKEND = (*_SERVICE, "backend")


class Family(Enum):
    """A metric, with its description and its labels. A name that ends in _TOTAL is a counter."""

    AGENT_UP = "1 if the local agent responds.", ()
    IN_CONTACT = "1 if this node reaches a majority of the voters or has a lease.", ()
    HEALTH = "1 for the cluster's current health, and 0 for the other states.", ("state",)
    PROBLEMS = "The number of unplanned problems in `hamgr status`.", ("code", "severity")
    PLANNED_PROBLEMS = "The number of problems from planned work.", ("code",)
    MEMBER_PLANNED_DOWN = "1 while the member restarts in order.", ("member",)
    GROUP_PLANNED_DOWN = "1 during a planned outage of the group.", _GROUP
    LEADER = "1 if this node is the leader.", ()
    FAILURE_TOLERANCE = "The number of further voters that can fail.", ()
    MEMBER_ALIVE = "1 if this node considers the member alive.", ("member",)
    MEMBER_STANDBY = "1 if the member is in standby.", ("member",)
    ZOOKEEPER_CONNECTED = "1 if this node can use ZooKeeper.", ()
    ZOOKEEPER_LATENCY_SECONDS = "The time that ZooKeeper took to answer the latest ping.", ()
    LOOP_LATENESS_MAX_SECONDS = "The longest delay of the agent's event loop since its start.", ()
    HEARTBEATS_RECEIVED_TOTAL = "Heartbeats that arrived.", _LINK
    HEARTBEATS_LOST_TOTAL = "Heartbeats that are missing from the sequence.", _LINK
    HEARTBEAT_ROUND_TRIP_SECONDS = "The latest round-trip time of heartbeats.", _LINK
    GROUP_ACTIVE = "1 if the group is active on this node.", _GROUP
    GROUP_ACTIVE_NODES = "The number of nodes on which the group is active.", _GROUP
    GROUP_MAINTENANCE = "1 if the group is in maintenance.", _GROUP
    GROUP_EPOCH = "The epoch of the holder's grant.", _GROUP
    GROUP_FAILOVERS_TOTAL = "Outages of the group that this node saw end.", ("group", "cause")
    SERVICE_RUNNING = "1 if the service runs on this node, in any role.", _SERVICE
    REPLICATION_LAG_BYTES = "The log that the local replica has yet to replay.", _SERVICE
    DATABASE_TRANSACTIONS_TOTAL = "Transactions that the local database finished.", _SERVICE
    UNARCHIVED_BYTES = "The log that the local primary has yet to archive, if any.", _SERVICE
    RECOVERABLE_FROM_TIMESTAMP_SECONDS = "On a primary, the recoverable period's start.", _SERVICE
    RECOVERABLE_UNTIL_TIMESTAMP_SECONDS = "On a primary, the recoverable period's end.", _SERVICE
    LAST_BACKUP_TIMESTAMP_SECONDS = "On a primary, when the last usable backup ended.", _SERVICE
    LAST_PROVEN_RESTORE_TIMESTAMP_SECONDS = "On a primary, when a restore drill passed.", _SERVICE
    BACKEND_UP = "1 if the local load balancer sends traffic to the backend.", _BACKEND
    BACKEND_WEIGHT = "The weight of the backend.", _BACKEND
    BACKEND_CONNECTIONS = "The open connections to the backend.", _BACKEND
    BACKEND_REQUESTS_TOTAL = "Requests or TCP connections that went to the backend.", _BACKEND
    BACKEND_ERRORS_TOTAL = "Failed connections, and responses with a status from 500.", _BACKEND
    BACKEND_RESPONSE_TIME_SECONDS = "The backend's mean response time, recently.", _BACKEND
    REQUEST_DURATION_SECONDS_BUCKET = "The time until a user's response began.", (*_SERVICE, "le")
    REQUEST_DURATION_SECONDS_SUM = "The sum of these times.", _SERVICE
    REQUEST_DURATION_SECONDS_COUNT = "Users' requests that the local proxy finished.", _SERVICE
    REQUEST_ERRORS_TOTAL = "Users' requests that got a status from 500.", _SERVICE
    REQUESTS_REFUSED_TOTAL = "Users' requests that ended in the queue.", _SERVICE
    REQUESTS_QUEUED = "The requests that wait in the local proxy.", _SERVICE
    CHECK_PASSING = "1 if the health check passes on this node.", _CHECK
    CHECK_SAMPLES_TOTAL = "Samples of the health check.", _CHECK
    CHECK_FAILURES_TOTAL = "Failed samples of the health check.", _CHECK
    CHECK_DURATION_SECONDS_TOTAL = "The total duration of the health check's samples.", _CHECK
    JOB_RUNNING = "1 if the job runs on any node.", _JOB
    JOB_FAILED = "1 if a run of the job has failed since its last success.", _JOB
    JOB_LAST_SUCCESS_TIMESTAMP_SECONDS = "When the last successful run ended, or 0.", _JOB
    JOB_LAST_DURATION_SECONDS = "The duration of the last successful run.", _JOB
    ANOMALIES = "The number of anomalous series of a signal on this node.", ("signal",)
    BROKEN_INTEGRATIONS = "The number of configured integrations that could not start.", ()
    ALERT_FAILURES_TOTAL = "Failed attempts to deliver a notice.", ()

    def __init__(self, description: str, labels: tuple[str, ...]) -> None:
        self.description = description
        self.labels = labels

    @property
    def is_counter(self) -> bool:
        """Whether the value only increases, until the agent or the web process restarts."""
        return self.name.endswith("_TOTAL") or bool(self.histogram)

    @property
    def histogram(self) -> str:
        """The lowercase name of the histogram of which this is a part, or ""."""
        name, _, suffix = self.name.lower().rpartition("_")
        return name if suffix in ("bucket", "sum", "count") else ""


class Value(NamedTuple):
    """The current value of one series."""

    family: Family
    value: float
    labels: tuple[str, ...] = ()
    """The values of `family.labels`."""


def current_values(collector: Collector) -> Iterator[Value]:
    """Yield all series. Without the agent, unknown values are omitted instead of repeated."""
    observation = collector.latest
    status = observation.status
    agent = observation.agent
    yield Value(Family.AGENT_UP, agent is not None)
    yield Value(Family.IN_CONTACT, is_in_contact(agent, status))
    yield Value(Family.ALERT_FAILURES_TOTAL, collector.alert_failures)
    yield Value(Family.BROKEN_INTEGRATIONS, len(collector.broken_integrations))
    for health in Health:
        yield Value(Family.HEALTH, status.health is health, (health.value,))
    yield from _problem_values(status)
    if agent is None or agent.snapshot is None:
        return
    yield from _node_values(observation, agent)
    yield from _group_values(status)
    yield from _check_values(agent)
    yield from _job_values(status)
    for group in status.groups:
        for cause in OutageCause:
            if cause is not OutageCause.UNKNOWN:
                count = collector.failover_counts[group.name, cause]
                yield Value(Family.GROUP_FAILOVERS_TOTAL, count, (group.name, cause.value))
    anomalies = Counter(anomaly.signal for anomaly in agent.web.anomalies)
    for signal in SIGNALS:
        yield Value(Family.ANOMALIES, anomalies[signal.name], (signal.name,))


def _problem_values(status: ClusterStatus) -> Iterator[Value]:
    planned = [each for each in status.problems if each.is_planned]
    others = Counter((p.code.value, p.severity.value) for p in status.problems if not p.is_planned)
    for labels, count in others.items():
        yield Value(Family.PROBLEMS, count, labels)
    for code, count in Counter(each.code.value for each in planned).items():
        yield Value(Family.PLANNED_PROBLEMS, count, (code,))
    for node in {each.subject for each in planned if each.code is ProblemCode.NODE_OFFLINE}:
        yield Value(Family.MEMBER_PLANNED_DOWN, 1, (node,))
    for group in {each.about.group for each in planned if each.is_outage}:
        yield Value(Family.GROUP_PLANNED_DOWN, 1, (group,))


def _node_values(observation: PollResult, agent: AgentStatus) -> Iterator[Value]:
    status = observation.status
    yield Value(Family.LEADER, status.leader == agent.node)
    yield Value(Family.ZOOKEEPER_CONNECTED, bool(status.zookeeper_connected))
    yield Value(Family.LOOP_LATENESS_MAX_SECONDS, agent.process.worst_lateness_ms / 1000)
    if status.failure_tolerance is not None:
        yield Value(Family.FAILURE_TOLERANCE, status.failure_tolerance)
    if (latency_s := zookeeper_latency_s(agent)) is not None:
        yield Value(Family.ZOOKEEPER_LATENCY_SECONDS, latency_s)
    for node in status.nodes:
        yield Value(Family.MEMBER_ALIVE, node.alive, (node.name,))
        yield Value(Family.MEMBER_STANDBY, node.standby, (node.name,))
    for link, counts in link_counts(agent).items():
        yield Value(Family.HEARTBEATS_RECEIVED_TOTAL, counts.received, link)
        yield Value(Family.HEARTBEATS_LOST_TOTAL, counts.lost, link)
    for link, seconds in round_trips_s(agent, observation.peers).items():
        yield Value(Family.HEARTBEAT_ROUND_TRIP_SECONDS, seconds, link)


def _group_values(status: ClusterStatus) -> Iterator[Value]:
    details = {
        "lag_bytes": Family.REPLICATION_LAG_BYTES,
        "transactions": Family.DATABASE_TRANSACTIONS_TOTAL,
        backups.UNARCHIVED_BYTES: Family.UNARCHIVED_BYTES,
    }
    times = {
        backups.RECOVERABLE_FROM: Family.RECOVERABLE_FROM_TIMESTAMP_SECONDS,
        backups.RECOVERABLE_UNTIL: Family.RECOVERABLE_UNTIL_TIMESTAMP_SECONDS,
        backups.LAST_BACKUP: Family.LAST_BACKUP_TIMESTAMP_SECONDS,
        backups.LAST_PROVEN_RESTORE: Family.LAST_PROVEN_RESTORE_TIMESTAMP_SECONDS,
    }
    for group in status.groups:
        active = group.active or ()
        labels = (group.name,)
        yield Value(Family.GROUP_ACTIVE, status.node in active, labels)
        yield Value(Family.GROUP_ACTIVE_NODES, len(active), labels)
        yield Value(Family.GROUP_MAINTENANCE, group.in_maintenance, labels)
        if group.epoch:
            yield Value(Family.GROUP_EPOCH, group.epoch, labels)
        for service in (each for each in group.services if each.node == status.node):
            names = (group.name, service.name)
            yield Value(
                Family.SERVICE_RUNNING,
                service.state in (InstanceState.STARTED, InstanceState.PROMOTED),
                names,
            )
            for key, family in details.items():
                value = service.details.get(key)
                if isinstance(value, int | float):
                    yield Value(family, value, names)
            for key in times.keys() & service.details.keys():
                with suppress(ValueError):  # Another driver may use the name.
                    at = datetime.fromisoformat(str(service.details[key]))
                    yield Value(times[key], at.timestamp(), names)
            for backend in service.backends:
                yield from _backend_values(backend, (*names, backend.name))
            if service.traffic:
                yield from _traffic_values(service.traffic, names)


def _traffic_values(traffic: ProxyTraffic, labels: tuple[str, ...]) -> Iterator[Value]:
    total = traffic.total
    bounds = [*(str(each / 1000) for each in BOUNDS_MS), "+Inf"]
    for bound, count in zip(bounds, accumulate(total.buckets), strict=False):
        yield Value(Family.REQUEST_DURATION_SECONDS_BUCKET, count, (*labels, bound))
    yield Value(Family.REQUEST_DURATION_SECONDS_SUM, total.time_ms / 1000, labels)
    yield Value(Family.REQUEST_DURATION_SECONDS_COUNT, total.requests, labels)
    yield Value(Family.REQUEST_ERRORS_TOTAL, total.errors, labels)
    yield Value(Family.REQUESTS_REFUSED_TOTAL, total.refused, labels)
    yield Value(Family.REQUESTS_QUEUED, traffic.queued, labels)


def _backend_values(backend: BackendStatus, labels: tuple[str, ...]) -> Iterator[Value]:
    time_ms = backend.response_time_ms
    values = {
        Family.BACKEND_UP: backend.state == BackendState.UP,
        Family.BACKEND_WEIGHT: backend.weight,
        Family.BACKEND_CONNECTIONS: backend.connections,
        Family.BACKEND_REQUESTS_TOTAL: backend.requests,
        Family.BACKEND_ERRORS_TOTAL: backend.errors,
        Family.BACKEND_RESPONSE_TIME_SECONDS: None if time_ms is None else time_ms / 1000,
    }
    return (Value(family, value, labels) for family, value in values.items() if value is not None)


def _job_values(status: ClusterStatus) -> Iterator[Value]:
    for job in status.jobs:
        labels = (job.group, job.name)
        last = job.last_success
        is_running = any(run.state is RunState.RUNNING for run in job.runs)
        yield Value(Family.JOB_RUNNING, is_running, labels)
        yield Value(Family.JOB_FAILED, job.failure is not None, labels)
        yield Value(Family.JOB_LAST_SUCCESS_TIMESTAMP_SECONDS, last.ended_at if last else 0, labels)
        if last is not None:
            yield Value(Family.JOB_LAST_DURATION_SECONDS, last.ended_at - last.started_at, labels)


def _check_values(agent: AgentStatus) -> Iterator[Value]:
    for check in agent.checks:
        labels = (check.name, check.group, check.service)
        yield Value(Family.CHECK_PASSING, check.state == CheckState.PASSING, labels)
        yield Value(Family.CHECK_SAMPLES_TOTAL, check.samples, labels)
        yield Value(Family.CHECK_FAILURES_TOTAL, check.failed_samples, labels)
        yield Value(Family.CHECK_DURATION_SECONDS_TOTAL, check.latency_sum_ms / 1000, labels)
