"""Mutation tests for the simulator: deliberate bugs that the invariant checks must detect.

An undetected mutant shows that the simulator does not test the rule that the mutant breaks. Each
mutant patches the engine or the simulated agent at run time, so production code has no test hooks.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import NamedTuple

from tests.simulator import mutants_lease, mutants_plan, mutants_service, mutants_stop
from tests.simulator.checks.invariants import RunResult
from tests.simulator.generators import scenario_for
from tests.simulator.world import World

SAFETY_VIOLATIONS = ("two active", "lease", "epoch twice", "epoch order", "fence", "false release")


class Mutant(NamedTuple):
    """A deliberate bug and the scenarios that are expected to expose it."""

    apply: Callable[[ExitStack], None]
    """Installs the bug until the stack is closed. Its docstring describes the bug."""
    incidents: tuple[str, ...] = ()
    """The incidents to run. If empty, all generators are used."""
    seeds: int = 60
    """The number of runs within which the mutant must be detected."""
    detected_by: tuple[str, ...] = SAFETY_VIOLATIONS
    """The kinds of violation that count as detection."""

    @property
    def name(self) -> str:
        """The name used on the command line and in test ids."""
        return self.apply.__name__.replace("_", "-")

    def is_detected(self, result: RunResult) -> bool:
        """Return whether a run has exposed the mutant."""
        return any(violation.kind in self.detected_by for violation in result.violations)


SAFETY = (
    Mutant(mutants_lease.evicts_on_own_suspicion),
    Mutant(mutants_lease.eviction_threshold_too_low),
    Mutant(mutants_lease.successor_dropped_with_holder, ("suspected-holder-reachable-again",)),
    Mutant(mutants_lease.valid_zk_lease_ignored),
    Mutant(mutants_plan.successor_before_release, ("successor-misses-its-replacement",)),
    Mutant(mutants_plan.revoked_grants_dropped, ("successor-misses-its-replacement",)),
    Mutant(mutants_lease.failure_timeout_below_lease),
    Mutant(mutants_lease.acks_after_expiry, ("dead-voter-acks",)),
    Mutant(mutants_lease.suspicion_withdrawn, ("suspected-holder-reachable-again",), seeds=200),
    Mutant(mutants_lease.restarted_voter_acks_at_once, ("voter-restarts",), seeds=400),
    Mutant(
        mutants_lease.old_suspicions_counted, ("voter-restarts-later", "voter-restarts"), seeds=200
    ),
    Mutant(
        mutants_lease.dead_voters_counted_at_once,
        ("successor-cut-from-three", "successor-isolated-with-dead-voters"),
        seeds=400,
    ),
    Mutant(mutants_plan.member_records_unchecked, ("leader-misses-a-return",), seeds=200),
    Mutant(
        mutants_lease.deadman_deadline_not_lowered,
        ("stall-after-going-online", "agents-stall-after-going-online"),
    ),
    Mutant(mutants_lease.expiry_not_final, ("late-acks",)),
    Mutant(
        mutants_lease.zk_lease_dated_from_reply,
        ("zk-lease-renewals-delayed", "late-replies-to-zk-lease-writes"),
        seeds=200,
    ),
    Mutant(mutants_lease.successor_during_zk_lease, ("all-on-zk-leases",), seeds=200),
    Mutant(mutants_lease.zk_lease_renewed_by_read, ("zk-lease-through-stale-server",), seeds=100),
    Mutant(mutants_lease.released_before_stopped, ("switchover-with-slow-stop",)),
    Mutant(mutants_lease.generation_bump_for_first_group, ("stale-suspicion-with-two-groups",)),
    Mutant(
        mutants_lease.suspicion_skips_older_generations,
        ("holder-misses-generation-bump",),
        seeds=200,
    ),
    Mutant(mutants_lease.startup_cleanup_skipped, ("leftovers",)),
    Mutant(mutants_plan.no_margin_for_clock_drift, ("maximum-clock-drift",)),
    Mutant(mutants_plan.higher_epoch_ignored, ("holder-paused",)),
    Mutant(
        mutants_lease.old_generation_still_used, ("successor-rejoins-as-holder-fails",), seeds=200
    ),
    Mutant(mutants_lease.ack_delay_counted_from_startup, ("holder-resumes-as-voter-restarts",)),
    Mutant(mutants_lease.ack_delay_ended_without_all_peers, ("voter-restarts",), seeds=400),
    Mutant(mutants_lease.lease_dated_from_ack_arrival),
    Mutant(mutants_lease.epoch_reused, seeds=5),
    Mutant(
        mutants_lease.duplicate_joins_at_once, ("nodes-are-cloned",), detected_by=("displaced",)
    ),
    Mutant(mutants_lease.claims_not_refused, ("nodes-are-cloned",), detected_by=("displaced",)),
    Mutant(mutants_lease.other_boot_confirms_stop, ("partitioned-holder-is-replaced",)),
    Mutant(mutants_lease.other_boot_releases, ("partitioned-holder-is-replaced",)),
    Mutant(mutants_stop.only_deadman_kills, ("deadman-stalls-with-service",)),
    Mutant(mutants_stop.same_hardware_confirms_stop, ("partitioned-holder-is-copied",)),
    Mutant(
        mutants_stop.rejoined_nodes_fence_at_once,
        ("site-returns-with-new-hardware",),
        seeds=20,
        detected_by=("mutual fencing",),
    ),
    Mutant(mutants_stop.late_ring_changes_identity, ("site-returns-with-late-links",)),
    Mutant(mutants_stop.failed_probe_confirms_stop, ("manual-start-with-failing-probe",)),
    Mutant(mutants_stop.hooks_assumed_stopped, ("manual-start-of-hook",)),
    Mutant(mutants_stop.silent_node_confirms_stop, ("manual-start-on-isolated-node",)),
    Mutant(mutants_stop.stray_instance_ignored, ("stray-instance-does-not-stop",)),
    Mutant(mutants_stop.stray_instance_not_recorded, ("stray-instance-is-partitioned",)),
    Mutant(mutants_stop.unrecorded_stray_forgotten, ("stray-instance-is-partitioned-unrecorded",)),
    Mutant(mutants_stop.stop_order_drops_grants, ("holder-misses-stop-order",)),
    Mutant(mutants_stop.stopped_group_fails_over, ("stop-orders",), detected_by=("stop order",)),
    Mutant(
        mutants_stop.replicas_stop_before_primary, ("stop-orders",), detected_by=("stop order",)
    ),
    Mutant(mutants_plan.failed_stop_ignored, ("stop-fails-in-a-handover",)),
    Mutant(mutants_plan.stop_within_not_awaited, ("holder-stalls-with-service",)),
    Mutant(mutants_plan.fence_not_awaited, ("holder-stalls-until-fenced",)),
    Mutant(
        mutants_plan.all_waiting_nodes_fence,
        ("two-wait-for-one-fence",),
        seeds=100,
        detected_by=("fence race",),
    ),
    Mutant(
        mutants_plan.fences_without_lease,
        ("device-hangs", "two-wait-for-one-fence"),
        detected_by=("fence",),
    ),
    Mutant(
        mutants_plan.mutual_fencing,
        ("two-failed-stops",),
        seeds=100,
        detected_by=("mutual fencing",),
    ),
    Mutant(mutants_plan.fence_not_cancelled, ("back-before-it-is-fenced",), detected_by=("fence",)),
    Mutant(mutants_plan.fences_on_own_suspicion, ("successor-cut-from-holder",)),
    Mutant(
        mutants_plan.removed_group_not_stopped,
        ("group-removed-and-added",),
        detected_by=("two active", "lease", "false release", "leftover"),
    ),
    Mutant(
        mutants_service.removed_service_not_stopped,
        ("replica-is-renamed",),
        detected_by=("leftover",),
    ),
    Mutant(mutants_plan.voters_change_at_once, ("voter-removal-not-read",)),
    Mutant(mutants_plan.timing_changes_at_once, ("timing-change-not-read",)),
    Mutant(mutants_service.replica_restarted_during_stop, ("replica-does-not-demote",)),
)
"""Mutants that break mutual exclusion or the fencing rules."""
CORRECTNESS = (
    Mutant(
        mutants_plan.loop_delay_not_compensated,
        ("stalled-nodes-resume",),
        detected_by=("premature suspicion",),
    ),
    Mutant(
        mutants_lease.unseen_peer_never_suspected,
        ("voter-restarts-as-holder-crashes",),
        detected_by=("downtime",),
    ),
    Mutant(
        mutants_plan.leader_replaced_on_own_suspicion,
        ("leader-behind-one-cut-link",),
        detected_by=("leader replaced",),
    ),
    Mutant(
        mutants_plan.isolated_leader_does_not_resign,
        ("leader-drops-inbound-for-long",),
        detected_by=("downtime",),
    ),
    Mutant(
        mutants_lease.stale_suspicions_not_reported,
        ("stale-suspicion-with-two-groups", "links-fail-in-turn"),
        detected_by=("downtime", "stale suspicion"),
    ),
    Mutant(
        mutants_plan.online_write_not_retried,
        ("lost-reply-to-online-write",),
        detected_by=("downtime", "leftover"),
    ),
    Mutant(
        mutants_plan.standby_ignored, ("drained-and-drained-again",), detected_by=("misplaced",)
    ),
    Mutant(mutants_plan.unknown_fields_dropped, ("rolling-upgrade",), detected_by=("plan",)),
    Mutant(
        mutants_plan.expiry_stops_maintained_group,
        ("isolated-in-maintenance",),
        detected_by=("maintenance",),
    ),
    Mutant(
        mutants_plan.maintenance_before_stored,
        ("disk-full-in-maintenance",),
        detected_by=("maintenance",),
    ),
    Mutant(
        mutants_lease.deadman_armed_before_deadline,
        ("starts-as-maintenance-ends",),
        detected_by=("assertion",),
    ),
    Mutant(
        mutants_service.services_start_in_reverse,
        ("service-exits",),
        detected_by=("service order",),
    ),
    Mutant(
        mutants_service.services_stop_in_start_order,
        ("service-exits",),
        detected_by=("service order",),
    ),
    Mutant(
        mutants_service.clone_recovered_out_of_order,
        ("expiry-with-replicas-and-clone",),
        detected_by=("service order",),
    ),
    Mutant(
        mutants_service.broken_replica_is_eligible, ("replica-breaks",), detected_by=("misplaced",)
    ),
    Mutant(
        mutants_service.expiry_stops_clones,
        ("expiry-with-replicas-and-clone",),
        detected_by=("needless action",),
    ),
    Mutant(
        mutants_service.start_after_ignored,
        ("prerequisite-fails-over",),
        detected_by=("start_after",),
    ),
    Mutant(
        mutants_service.anti_colocation_ignored,
        ("one-successor-for-anti-colocated-groups",),
        detected_by=("anti-colocation",),
    ),
    Mutant(
        mutants_service.services_not_probed,
        ("expiry-with-replicas-and-clone",),
        detected_by=("needless action",),
    ),
    Mutant(
        mutants_service.address_failure_ignored,
        ("address-operations-fail",),
        detected_by=("eligibility", "downtime"),
    ),
    Mutant(mutants_service.clients_held_too_early, detected_by=("quiescing",)),
    Mutant(mutants_service.clients_not_released, detected_by=("quiescing",)),
)
"""Mutants that cause downtime, wrong placement or needless actions."""
MUTANTS = {mutant.name: mutant for mutant in (*SAFETY, *CORRECTNESS)}


def run_mutant(mutant: Mutant, first: int = 0) -> Iterator[RunResult]:
    """Yield the results of seeds from `first` until the mutant is detected or the seeds run out.

    Raises AssertionError if a run raises an exception, because the patch is then out of date.
    """
    with ExitStack() as stack:
        mutant.apply(stack)
        for seed in range(first, first + mutant.seeds):
            names = mutant.incidents
            incident = names[seed % len(names)] if names else ""
            result = World(scenario_for(seed, incident=incident)).run()
            errors = [v.text for v in result.violations if v.kind == "exception"]
            assert not errors, f"mutant {mutant.name} no longer fits the engine: {errors}"
            yield result
            if mutant.is_detected(result):
                return


def check_mutants(output: Callable[[str], None], only: str = "") -> int:
    """Run all mutants, or those in the comma-separated list `only`, and report on each.

    Return 0 if all were detected, 1 if any was missed, and 2 if a name is unknown.
    """
    names = only.split(",") if only else list(MUTANTS)
    unknown = [name for name in names if name not in MUTANTS]
    if unknown:
        output(f"unknown mutants: {', '.join(unknown)}; choose from: {', '.join(MUTANTS)}")
        return 2
    missed = 0
    for name in names:
        results = list(run_mutant(MUTANTS[name]))
        last = results[-1]
        if MUTANTS[name].is_detected(last):
            output(
                f"detected after {len(results):3} runs  {name}: {last.violations[0].kind} "
                f"at seed {last.seed} ({last.name})"
            )
        else:
            missed += 1
            output(f"MISSED in {len(results)} runs  {name}: {MUTANTS[name].apply.__doc__}")
    return 1 if missed else 0
