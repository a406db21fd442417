"""Schedules, make-up runs and the rules J1 to J3, on nodes with simulated clocks and processes."""

import asyncio
from datetime import datetime
from itertools import pairwise
from random import Random

import pytest
from msgspec.structs import replace

from hamgr.agent.jobs import job as job_module
from hamgr.agent.jobs.job import LocalJob, Now
from hamgr.agent.jobs.records import JobRecords
from hamgr.agent.jobs.supervisor import STOP_S
from hamgr.drivers.settings import JobConfig
from hamgr.model.jobs import RunState
from hamgr.model.types import SECOND
from hamgr.options.schedule import next_time
from hamgr.status.model import ProblemCode
from tests.unit.status import cluster as statuses

pytestmark = pytest.mark.quick


MIDNIGHT = 20000 * 86400


class Process:
    """A command that ignores SIGTERM, under its supervisor."""

    def __init__(self, world, run):
        self.world, self.run, self.began = world, run, world.now
        self.done_at, self.result = world.now + world.duration_s, world.result
        self.until, self.stopped = 0, None

    @property
    def end(self):
        return min(self.done_at, self.until + STOP_S)

    def permit(self, until):
        if not self.stopped and (not self.until or self.world.now < self.until):
            self.until = until

    def stop(self, state, reason):
        self.stopped, self.until = self.stopped or state, min(self.until, self.world.now)

    def poll(self):
        if self.world.now < self.end:
            return self.run
        is_done = self.done_at <= self.until
        return replace(self.run, state=self.result if is_done else self.stopped or RunState.FAILED)


class World:
    def __init__(self, duration_s=1, **keys):
        config = JobConfig(group="crm", name="j", command=(), **{"schedule": "every 1m"} | keys)
        self.records = {node: JobRecords() for node in ("n1", "n2")}
        self.jobs = {n: LocalJob(config, n, records, self) for n, records in self.records.items()}
        for records in self.records.values():
            records.configure([config])
        self.duration_s, self.result = duration_s, RunState.SUCCEEDED
        self.now, self.offset, self.epoch, self.holder = 1.0, MIDNIGHT, 0, ""
        self.processes, self.znode = [], None

    def launch(self, config, run, arguments, epoch):
        self.processes.append(Process(self, replace(run, output="canary", values={"a": "canary"})))
        return self.processes[-1]

    @property
    def clock(self):
        return Now(self.now, self.now + self.offset)

    @property
    def runs(self):
        return [(each.run.node, each.run.trigger) for each in self.processes]

    def hold(self, holder, seconds, frozen="", zookeeper=True, is_paused=False, is_up=True):
        self.epoch, self.holder = self.epoch + (holder != self.holder), holder
        for _ in range(seconds * 2):
            self.now += 0.5
            for node, records in self.records.items():
                if node != frozen:
                    epoch = self.epoch * (node == holder and is_up)
                    self.jobs[node].advance(epoch, self.clock, is_paused=is_paused)
                if node != frozen and zookeeper:
                    records.read("crm:j", self.znode)
                    self.znode = records.merged("crm:j", self.znode) or self.znode

    def problems(self):
        agent = statuses.status(jobs=(self.jobs["n2"].status(self.clock),))
        return statuses.codes(statuses.from_agent(agent))


def overlaps():
    dice, world = Random(1), World(40, schedule="every 1s", catch_up=True)
    for _ in range(100):
        holder, other = dice.sample(["n1", "n2"], 2)
        world.offset += dice.choice([0, 0, 3600, -3600])
        frozen, zookeeper = dice.choice(["", other]), dice.random() < 0.5
        world.hold(holder, dice.randrange(1, 30), frozen, zookeeper)
        world.hold(holder, dice.choice([0, 0, 2]), frozen, zookeeper, is_up=False)
    assert len(world.processes) > 30
    return sum(later.began < earlier.end for earlier, later in pairwise(world.processes))


def test_runs_never_overlap():
    assert not overlaps()


def test_a_holder_that_does_not_wait_for_the_permit_causes_an_overlap(monkeypatch):
    monkeypatch.setattr(job_module, "TAKEOVER_S", STOP_S)
    assert overlaps()


def test_a_holder_that_waits_only_under_its_first_epoch_causes_an_overlap(monkeypatch):
    advance = LocalJob.advance

    def mutant(job, epoch, *arguments, **keys):
        job._held_epoch = epoch if epoch and job._held_epoch else job._held_epoch
        advance(job, epoch, *arguments, **keys)

    monkeypatch.setattr(LocalJob, "advance", mutant)
    assert overlaps()


def test_a_holder_that_keeps_its_epoch_through_a_restart_does_not_wait_again():
    world = World(schedule="")
    world.hold("n1", 15)
    world.hold("n1", 5, is_up=False)
    world.hold("n1", 1)
    world.jobs["n1"].request((), world.clock)
    world.hold("n1", 1)
    assert world.runs == [("n1", "request")]


@pytest.mark.parametrize("catch_up", [False, True])
def test_a_switchover_neither_repeats_nor_skips_a_run(catch_up):
    world = World(catch_up=catch_up)
    world.hold("n1", 65)
    world.hold("n2", 50)
    world.hold("n1", 30)  # The scheduled time falls into the wait.
    assert world.runs == [("n1", "schedule")] * 2


@pytest.mark.parametrize("catch_up", [False, True])
@pytest.mark.parametrize("holder", ["", "n2"], ids=["down", "maintenance"])
def test_missed_times_are_made_up_once_if_configured(catch_up, holder):
    world = World(catch_up=catch_up)
    world.hold("n1", 20)
    world.hold(holder, 180, is_paused=True)
    world.hold("n2", 30)
    assert world.runs == [("n2", "catch-up")] * catch_up


@pytest.mark.parametrize("catch_up", [False, True])
def test_the_run_of_a_lost_node_is_repeated_if_configured(catch_up):
    world = World(20, catch_up=catch_up)
    world.hold("n1", 62)
    world.hold("n2", 50, frozen="n1")
    assert world.runs[1:] == [("n2", "catch-up")] * catch_up
    assert world.jobs["n2"].status(world.clock).runs[0].state is RunState.INTERRUPTED


def test_a_clock_that_was_ahead_does_not_suspend_the_job():
    world = World()
    world.offset += 86400
    world.hold("n1", 70)
    world.offset -= 86400
    world.hold("n1", 120)
    assert len(world.runs) == 3


def test_a_failure_is_a_problem_until_a_retry_succeeds():
    world = World(schedule="@daily", runs_at_once=True, retry_after=30 * SECOND)
    world.result = RunState.FAILED
    world.hold("n1", 30)
    assert world.problems() == [ProblemCode.JOB_FAILED]
    world.result, world.znode = RunState.SUCCEEDED, None
    world.hold("n2", 90)
    assert world.runs == [("n1", "schedule"), ("n2", "retry")] and not world.problems()


@pytest.mark.parametrize(("timeout_s", "code"), [(0, "job_overdue"), (30, "job_failed")])
def test_a_hung_run_is_reported(timeout_s, code):
    world = World(10**6, timeout=timeout_s * SECOND)
    world.hold("n1", 430)
    assert world.problems() == [code]


def test_requests_wait_and_are_limited_and_a_cancelled_run_is_not_repeated():
    world = World(20, schedule="@daily", catch_up=True)
    world.hold("n1", 1)
    assert world.jobs["n2"].request((), world.clock).refusal
    replies = [world.jobs["n1"].request(each, world.clock) for each in ((), (), ("a",), ("b",))]
    assert replies[0] == replies[1] and replies[2].run and replies[3].refusal
    world.hold("n1", 15)
    world.jobs["n1"].stop(RunState.CANCELLED, "", world.clock)
    world.hold("n1", 60)
    assert world.runs == [("n1", "request")]


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        ("2026-03-29T00:00+01:00", "2026-03-29T03:00+02:00"),
        ("2026-10-25T02:10+01:00", "2026-10-26T02:30+01:00"),
    ],
)
def test_a_daily_job_runs_once_when_daylight_saving_time_changes(after, expected):
    after, expected = (datetime.fromisoformat(each).timestamp() for each in (after, expected))
    assert next_time("30 2 * * *", "Europe/Berlin", after) == expected


def test_runs_with_arguments_end_neither_a_failure_nor_its_retries():
    world = World(schedule="@daily", runs_at_once=True, retry_after=60 * SECOND)
    world.result = RunState.FAILED
    world.hold("n1", 15)
    world.result = RunState.SUCCEEDED
    for _ in range(7):
        world.jobs["n1"].request(("--dry-run",), world.clock)
        world.hold("n1", 3)
    assert world.problems() == [ProblemCode.JOB_FAILED]
    world.hold("n1", 60)
    assert world.runs[8:] == [("n1", "retry")] and not world.problems()


def test_a_full_backup_on_request_counts_as_a_success():
    world = World(is_from_driver=True)
    world.hold("n1", 1)
    world.jobs["n1"].request(("full",), world.clock)
    world.hold("n1", 15)
    assert world.jobs["n2"].status(world.clock).last_success


def test_only_the_requester_sees_the_output(caplog):
    world = World(10)
    world.result, job = RunState.FAILED, world.jobs["n1"]
    world.hold("n1", 15)
    run = job.request((), world.clock).run
    for state in (RunState.RUNNING, RunState.FAILED):
        world.hold("n1", 7)
        assert (job.find(run.id).state, job.find(run.id).output) == (state, "canary")
        assert "canary" not in f"{job.status(world.clock)} {world.znode} {caplog.text}"


def test_record_of_a_job_that_was_removed_before_the_start_is_deleted(monkeypatch):
    monkeypatch.setattr("hamgr.agent.jobs.records.KEPT_S", 0)
    records, names = JobRecords(), ("crm:kept", "crm:removed")

    async def run():
        for name in names:
            records.read(name, b"{}")
        records.configure([JobConfig(group="crm", name="kept", command=())])
        await asyncio.sleep(0.001)

    asyncio.run(run())
    assert [records.merged(name, b"{}") for name in names] == [None, b""]


def test_a_drivers_job_is_repeated_soon_and_then_rarely():
    keys = {"schedule": "@daily", "runs_at_once": True, "retry_after": 3600 * SECOND}
    world = World(is_from_driver=True, **keys)
    world.result = RunState.FAILED
    world.hold("n1", 45)
    assert len(world.runs) == 2
    world.hold("n1", 600)
    assert len(world.runs) == 4
