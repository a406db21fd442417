"""Mistakes planted on purpose: a simulator that does not find them does not test their rule.

Each patches the core (or, where the mistake is the shell's, the modelled agent) from outside; the
engine itself has no switches. The letters are those of the protocol's list.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import NamedTuple

from hamgr.simulation.invariants import RunResult
from hamgr.simulation.world import World
from tests.simulator import mutants_lease
from tests.simulator import mutants_plan as plans
from tests.simulator import mutants_service as services
from tests.simulator.generators import scenario_for

Say = Callable[[str], None]
Plant = Callable[[ExitStack], None]


class Mistake(NamedTuple):
    """One mistake: what is wrong, how it is planted, and where to look for it."""

    what: str
    plant: Plant
    incidents: tuple[str, ...] = ()
    """Incidents that are aimed at it; empty: schedules of all generators."""
    seeds: int = 60
    """So many schedules must be enough."""
    breaks: tuple[str, ...] = (
        "two active",
        "lease",
        "epoch twice",
        "epoch order",
        "fence",
        "false release",
    )
    """The kinds of violation that count as finding it: safety, or else what it costs."""

    def found_in(self, verdict: RunResult) -> bool:
        """Tell whether a run shows the mistake."""
        return any(violation.kind in self.breaks for violation in verdict.violations)


SAFETY: dict[str, Mistake] = {
    "a": Mistake("an heir acts on its own accusation alone", mutants_lease.acts_on_own_accusation),
    "b": Mistake("one accusation less than the blocking set", mutants_lease.one_accusation_less),
    "c": Mistake("the leader forgets an heir that may have acted", mutants_lease.forgets_the_heir),
    "d": Mistake(
        "a node is declared dead while its claim is good", mutants_lease.good_claim_overruled
    ),
    "e": Mistake(
        "the next heir is named while the healthy one before it has not said done",
        plans.next_heir_beside_a_leaving_one,
        ("successor-misses-its-replacement",),
    ),
    "f": Mistake(
        "rights that are leaving are forgotten",
        plans.leaving_rights_forgotten,
        ("successor-misses-its-replacement",),
    ),
    "g": Mistake("detection below the lease", mutants_lease.detection_below_lease),
    "h": Mistake(
        "credits from a node whose own lease has lapsed",
        mutants_lease.credits_after_lapse,
        ("dead-voter-acks",),
    ),
    "i": Mistake(
        "accusations withdrawn when the node is heard again",
        mutants_lease.accusations_withdrawn,
        ("suspected-holder-reachable-again",),
        seeds=200,
    ),
    "j": Mistake(
        "a restarted voter credits at once",
        mutants_lease.restarted_voter_credits,
        ("voter-restarts",),
        seeds=400,
    ),
    "k": Mistake(
        "accusations counted without freshness",
        mutants_lease.stale_accusations,
        ("voter-restarts-later", "voter-restarts"),
        seeds=200,
    ),
    "l": Mistake(
        "dead and left voters count at once",
        mutants_lease.dead_voters_at_once,
        ("successor-cut-from-three", "successor-isolated-with-dead-voters"),
        seeds=400,
    ),
    "l-seats": Mistake(
        "a node is declared dead without checking its accusers' seats",
        plans.seats_unchecked,
        ("leader-misses-a-return",),
        seeds=200,
    ),
    "m": Mistake(
        "the switch's deadline is never lowered",
        mutants_lease.switch_told_too_late,
        ("stall-after-going-online", "agents-stall-after-going-online"),
    ),
    "n": Mistake(
        "a lapsed round is revived by new credits",
        mutants_lease.lapse_is_not_final,
        ("late-acks",),
    ),
    "o": Mistake(
        "a claim dated from its answer",
        mutants_lease.claim_dated_from_answer,
        ("zk-lease-renewals-delayed", "late-replies-to-zk-lease-writes"),
        seeds=200,
    ),
    "p": Mistake(
        "an heir named while the holder lives on a claim",
        mutants_lease.heir_beside_a_claim,
        ("all-on-zk-leases",),
        seeds=200,
    ),
    "q": Mistake(
        "a claim renewed by reading",
        mutants_lease.claim_renewed_by_reading,
        ("zk-lease-through-stale-server",),
        seeds=100,
    ),
    "r": Mistake(
        "done said when stopping begins",
        mutants_lease.done_when_stopping_begins,
        ("switchover-with-slow-stop",),
    ),
    "s": Mistake(
        "a round renewed for one group only",
        mutants_lease.renewed_for_one_group,
        ("stale-suspicion-with-two-groups",),
    ),
    "t": Mistake(
        "an accusation does not cover earlier rounds",
        mutants_lease.accuses_one_round_only,
        ("holder-misses-generation-bump",),
        seeds=200,
    ),
    "u": Mistake(
        "a life begins before leftovers are gone", mutants_lease.leftovers_stay, ("leftovers",)
    ),
    "v": Mistake(
        "no room for clocks that drift by 8 %", plans.no_room_for_drift, ("maximum-clock-drift",)
    ),
    "w": Mistake("a paused machine goes on when it wakes", plans.woken_goes_on, ("holder-paused",)),
    "aa": Mistake(
        "an heir that has claimed acts on its old round",
        mutants_lease.acts_on_its_old_round,
        ("successor-rejoins-as-holder-fails",),
        seeds=200,
    ),
    "bb": Mistake(
        "a restarted voter credits whom it has just met",
        mutants_lease.credits_whom_it_just_met,
        ("holder-resumes-as-voter-restarts",),
    ),
    "credit": Mistake(
        "a lease dated from the credit's arrival", mutants_lease.credits_from_their_arrival
    ),
    "epoch": Mistake("an epoch given twice", mutants_lease.epochs_given_twice, seeds=5),
    "stop": Mistake(
        "a stop that failed is taken for done",
        plans.failed_stop_taken_for_done,
        ("stop-fails-in-a-handover",),
    ),
    "within": Mistake(
        "the next owner does not wait for stop_within",
        plans.stop_within_not_awaited,
        ("holder-stalls-with-service",),
    ),
    "fence": Mistake(
        "the next owner does not wait for the fence",
        plans.fence_not_awaited,
        ("holder-stalls-until-fenced",),
    ),
    "race": Mistake(
        "all who wait for a fence begin it",
        plans.fenced_by_all,
        ("two-wait-for-one-fence",),
        seeds=100,
        breaks=("fence race",),
    ),
    "shootout": Mistake(
        "who has no lease fences the others",
        plans.fenced_without_a_lease,
        ("device-hangs", "two-wait-for-one-fence"),
        breaks=("fence",),
    ),
    "duel": Mistake(
        "of two that are to be cut off each cuts off the other",
        plans.fenced_in_a_duel,
        ("two-failed-stops",),
        seeds=100,
        breaks=("mutual fencing",),
    ),
    "called": Mistake(
        "a fence that nobody wants any more is not called off",
        plans.fence_not_called_off,
        ("back-before-it-is-fenced",),
        breaks=("fence",),
    ),
    "fences": Mistake(
        "a node is fenced on one accusation",
        plans.fenced_on_own_accusation,
        ("successor-cut-from-holder",),
    ),
    "file": Mistake(
        "a group is forgotten with its file while it runs",
        plans.group_forgotten_with_its_file,
        ("group-removed-and-added",),
        breaks=("two active", "lease", "false release", "leftover"),
    ),
    "renamed": Mistake(
        "a service is forgotten with its lines in the file",
        services.forgotten_with_its_lines,
        ("replica-is-renamed",),
        breaks=("leftover",),
    ),
    "voters": Mistake(
        "voters change without the former ones",
        plans.voters_change_at_once,
        ("voters-change-as-holder-is-isolated",),
        seeds=200,
    ),
    "times": Mistake(
        "times change at once", plans.times_change_at_once, ("timing-change-not-read",)
    ),
    "down": Mistake(
        "a replica is started on the way down",
        services.started_on_the_way_down,
        ("replica-does-not-demote",),
    ),
}
COSTS: dict[str, Mistake] = {
    "x": Mistake(
        "a stalled node accuses everybody when it wakes",
        plans.lateness_not_forgiven,
        ("stalled-nodes-resume",),
        breaks=("premature suspicion",),
    ),
    "y": Mistake(
        "nobody accuses what it never heard",
        mutants_lease.never_heard_never_accused,
        ("voter-restarts-as-holder-crashes",),
        breaks=("downtime",),
    ),
    "z-lead": Mistake(
        "the lead is taken on one accuser's view",
        plans.one_accuser_takes_the_lead,
        ("leader-behind-one-cut-link",),
        breaks=("leader replaced",),
    ),
    "z-deaf": Mistake(
        "a leader that is deaf stays",
        plans.deaf_leader_stays,
        ("leader-drops-inbound-for-long",),
        breaks=("downtime",),
    ),
    "z-scars": Mistake(
        "scars are never healed",
        mutants_lease.scars_stay,
        ("stale-suspicion-with-two-groups", "links-fail-in-turn"),
        breaks=("downtime", "stale suspicion"),
    ),
    "z-member": Mistake(
        "a lost answer to `member` is not asked for again",
        plans.lost_answer_to_member,
        ("lost-reply-to-online-write",),
        breaks=("downtime", "leftover"),
    ),
    "standby": Mistake(
        "a group is given to a node in standby",
        plans.standby_overlooked,
        ("drained-and-drained-again",),
        breaks=("misplaced",),
    ),
    "fields": Mistake(
        "what a newer version wrote is dropped",
        plans.unknown_fields_dropped,
        ("rolling-upgrade",),
        breaks=("plan",),
    ),
    "paused": Mistake(
        "a lapse stops what is in maintenance",
        plans.lapse_stops_what_is_maintained,
        ("isolated-in-maintenance",),
        breaks=("maintenance",),
    ),
    "kept": Mistake(
        "maintenance counts before it is on disk",
        plans.maintenance_before_it_is_kept,
        ("disk-full-in-maintenance",),
        breaks=("maintenance",),
    ),
    "armed": Mistake(
        "the switch is armed before it knows of the lease",
        mutants_lease.armed_before_the_deadline,
        ("starts-as-maintenance-ends",),
        breaks=("assertion",),
    ),
    "order": Mistake(
        "services start in reverse",
        services.started_in_reverse,
        ("service-exits",),
        breaks=("service order",),
    ),
    "reverse": Mistake(
        "services stop in the order of their start",
        services.stopped_in_order,
        ("service-exits",),
        breaks=("service order",),
    ),
    "alone": Mistake(
        "what runs everywhere is mended out of order",
        services.mended_alone,
        ("expiry-with-replicas-and-clone",),
        breaks=("service order",),
    ),
    "replica": Mistake(
        "a node whose replica is broken is heir",
        services.broken_replica_inherits,
        ("replica-breaks",),
        breaks=("misplaced",),
    ),
    "rests": Mistake(
        "a lapse stops what runs everywhere",
        services.lapse_stops_what_rests,
        ("expiry-with-replicas-and-clone",),
        breaks=("needless action",),
    ),
    "requires": Mistake(
        "a group starts before what it requires",
        services.required_not_awaited,
        ("prerequisite-fails-over",),
        breaks=("start_after",),
    ),
    "apart": Mistake(
        "an heir starts what must be apart from what it has",
        services.apart_not_looked_at,
        ("one-successor-for-anti-colocated-groups",),
        breaks=("anti-colocation",),
    ),
    "probe": Mistake(
        "a new agent starts what runs already",
        services.nothing_is_probed,
        ("expiry-with-replicas-and-clone",),
        breaks=("needless action",),
    ),
}
"""Mistakes that break no safety: what they cost is found all the same."""
MISTAKES: dict[str, Mistake] = {**SAFETY, **COSTS}


def hunt(mistake: Mistake, first: int = 0) -> Iterator[RunResult]:
    """Run schedules with the mistake planted, until one breaks an invariant."""
    with ExitStack() as stack:
        mistake.plant(stack)
        for seed in range(first, first + mistake.seeds):
            names = mistake.incidents
            incident = names[seed % len(names)] if names else ""
            verdict = World(scenario_for(seed, incident=incident)).run()
            stale = [one.text for one in verdict.violations if "(planted" in one.text]
            assert not stale, f"what is planted does not fit the core any more: {stale}"
            yield verdict
            if mistake.found_in(verdict):
                return


def report_mistakes(say: Say, only: str = "") -> int:
    """Plant each mistake and say after how many schedules it was found; 1 if one was not."""
    missed = 0
    for letter, mistake in MISTAKES.items():
        if only and letter not in only.split(","):
            continue
        verdicts = list(hunt(mistake))
        last = verdicts[-1]
        what = f"({letter}) {mistake.what}"
        if mistake.found_in(last):
            say(
                f"found after {len(verdicts):3}  {what}: {last.violations[0].kind} at seed "
                f"{last.seed} ({last.name})"
            )
        else:
            missed += 1
            say(f"MISSED in {len(verdicts)}  {what}")
    return 1 if missed else 0
