"""Checks the Promela models with spin. See docs/developer/models.md.

A configuration is a model's name followed by its preprocessor definitions.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.ci

MODELS = Path(__file__).parent
MEMORY_MB = 2500

SMALL = [
    "authorities",
    "settings",
    "copies",
    "galera",
    "growth",
    "grants VOTERS=1 CHANGES=2",
    "lease",
    "lease_ttl",
    "stray",
    "survivor",
    "timelines",
    "former_files",
    "plan_copy",
    "unknown_data",
    "local_copy",
    "damaged_copy",
    "merged_names",
    "missed_names",
    "missed_names RESERVED=true",
    "missed_names RESERVED=true PARTITION=true",
    "plain_directory",
    "copies ARBITER=true",
    "grants BUMPS=1 CHANGES=1 FALLBACKS=1",
    "promotion FORGETFUL=4 VERSIONS=1",
    "promotion RESTORES=1 VERSIONS=0",
    "promotion RESTORES=1 UPGRADE=true BALLOTS=4 VERSIONS=0",
    "promotion RESTORES=1 VERSIONS=1 ABSENT=false",
]
LARGE = [
    "promotion VOTERS_MIN=1 BALLOTS=2",
    "grants BUMPS=2",
    "grants CHANGES=2",
    "grants FALLBACKS=2",
    "promotion FORGETFUL=7",
    "promotion MEMBERS=3 BALLOTS=2 FORGETFUL=7",
    "promotion MEMBERS=3 BALLOTS=2 VOTERS=2 FORGETFUL=4",
    "promotion SETUP=true VOTERS_MIN=2 FORGETFUL=7 BALLOTS=2 VERSIONS=3",
    "promotion VOTERS_MIN=1 VERSIONS=1",
    "promotion RESTORES=1 BALLOTS=4 VERSIONS=0 FORGETFUL=4",
    "promotion RESTORES=1 MEMBERS=3 VERSIONS=0",
    "promotion RESTORES=1 UPGRADE=true BALLOTS=4 VERSIONS=1",
    "promotion RESTORES=1 BALLOTS=4 VERSIONS=1 ABSENT=false",
]
BUGS = {
    "lease_too_long": "lease",
    "ack_after_suspicion": "lease",
    "ack_after_restart": "lease",
    "old_suspicion_believed": "lease",
    "own_ttl_awaited": "lease_ttl",
    "earlier_renewal_uncovered": "lease_ttl",
    "ttl_of_response_used": "lease_ttl",
    "incomplete_heartbeat_trusted": "stray",
    "earlier_heartbeat_trusted": "stray",
    "agent_starts_midway": "survivor",
    "notice_not_saved": "survivor",
    "cluster_id_kept": "survivor",
    "backups_not_claimed": "survivor",
    "late_backup_is_latest": "survivor",
    "used_number_claimed": "timelines",
    "sites_equal": "timelines",
    "claim_not_tested_again": "timelines",
    "site_not_tested_again": "timelines",
    "files_before_database": "timelines",
    "former_files_restored": "former_files",
    "later_files_accepted": "former_files",
    "only_last_takeover_known": "former_files",
    "late_snapshot_trusted": "former_files",
    "site_number_trusted": "former_files",
    "former_database_restored": "former_files",
    "key_file_first": "authorities",
    "restart_judged_by_identity": "authorities",
    "late_start_ignored": "authorities",
    "tls_not_tried": "authorities",
    "majority_not_tested": "authorities",
    "step_without_lock": "authorities",
    "timer_without_lock": "authorities",
    "files_not_locked": "authorities",
    "serving_undo_kept": "settings",
    "failing_undo_judged": "settings",
    "failing_servers_rolled": "settings",
    "sound_servers_stopped": "settings",
    "useless_settings_return": "settings",
    "changed_server_kept": "settings",
    "worker_before_removal": "plan_copy",
    "copied_during_operation": "plan_copy",
    "copied_with_peers": "plan_copy",
    "online_before_drop": "grants BUMPS=1",
    "late_renewal_counted": "grants BUMPS=1",
    "zk_lease_ignored": "grants BUMPS=1",
    "old_generation_evicts": "grants BUMPS=1",
    "bump_beside_successor": "grants BUMPS=1",
    "plan_version_unchecked": "grants BUMPS=1",
    "successor_beside_zk_lease": "grants BUMPS=1",
    "revoked_grant_ignored": "grants BUMPS=1",
    "change_beside_successor": "grants CHANGES=1",
    "outgoing_voters_ignored": "grants CHANGES=1",
    "change_finished_unread": "grants CHANGES=1",
    "only_voter_outvoted": "grants VOTERS=1 CHANGES=1",
    "votes_given_singly": "growth",
    "votes_before_copy": "growth",
    "members_before_weight": "growth",
    "replica_before_record_voters": "growth",
    "record_voters_before_replica": "growth",
    "removed_while_needed": "growth",
    "fallback_unconfirmed": "grants FALLBACKS=1",
    "fallback_ended_unchecked": "grants FALLBACKS=1",
    "old_primary_followed": "promotion MEMBERS=3 BALLOTS=2 VERSIONS=0",
    "read_from_minority": "promotion BALLOTS=2",
    "too_few_positions": "promotion MEMBERS=3 BALLOTS=2 VERSIONS=0 VOTERS=2",
    "promoted_before_commit": "promotion",
    "barrier_skipped": "promotion BALLOTS=2",
    "setting_before_commit": "promotion BALLOTS=2",
    "empty_voter_counted": "promotion BALLOTS=2 FORGETFUL=4",
    "first_record_from_candidate": "promotion VERSIONS=0 FORGETFUL=4",
    "first_record_from_minority": "promotion MEMBERS=3 BALLOTS=2 VERSIONS=0 VOTERS=2 FORGETFUL=4",
    "followed_without_record": "promotion MEMBERS=3 BALLOTS=2 VERSIONS=0 FORGETFUL=4",
    "members_before_voters": "promotion SETUP=true VOTERS_MIN=2 BALLOTS=2 FORGETFUL=1",
    "two_voters_changed": "promotion VOTERS_MIN=1 BALLOTS=2",
    "replaced_data_counted": "promotion RESTORES=1 BALLOTS=4 VERSIONS=0",
    "installed_without_mark": "promotion RESTORES=1 VERSIONS=0",
    "replaced_primary_upgraded": "promotion RESTORES=1 UPGRADE=true BALLOTS=4 VERSIONS=0",
    "commit_before_copy": "promotion RESTORES=1 VERSIONS=1 ABSENT=false",
    "wait_ended_before_commit": "promotion RESTORES=1 UPGRADE=true BALLOTS=4 VERSIONS=1",
    "former_data_returns_late": "promotion RESTORES=1 UPGRADE=true BALLOTS=4 VERSIONS=1",
    "unknown_candidate_awaited": "unknown_data",
    "only_candidate_refused": "unknown_data",
    "chosen_candidate_refused": "unknown_data",
    "unknown_replica_awaited": "unknown_data",
    "unexamined_data_deleted": "unknown_data",
    "restored_without_founding": "galera",
    "last_component_ignored": "galera",
    "restore_not_counted": "galera",
    "ancestors_dropped": "galera",
    "request_outlives_join": "galera",
    "writer_before_copy": "galera",
    "wait_ends_with_worker": "galera",
    "others_not_asked": "local_copy",
    "no_answer_accepted": "local_copy",
    "single_pass": "local_copy",
    "outdated_answer_accepted": "local_copy",
    "stopped_copy_read": "local_copy",
    "absent_entry_settled": "local_copy",
    "presence_read_late": "local_copy",
    "contents_not_compared": "damaged_copy",
    "witness_votes": "damaged_copy",
    "difference_read_once": "damaged_copy",
    "one_copy_outvotes": "damaged_copy",
    "first_copy_chosen": "merged_names",
    "nothing_chosen": "merged_names",
    "compared_before_marks": "missed_names",
    "started_uncompared": "missed_names",
    "ids_ignored": "missed_names",
    "deleted_names_ignored": "missed_names",
    "listed_without_mark": "missed_names",
    "failed_comparison_ignored": "missed_names",
    "present_link_unmarked": "missed_names",
    "unanswered_link_unmarked": "missed_names",
    "link_unmarked_without_directory": "missed_names",
    "reserved_name_listed": "missed_names RESERVED=true",
    "reserved_name_ignored": "missed_names RESERVED=true PARTITION=true",
    "returned_before_search": "missed_names RESERVED=true PARTITION=true",
    "switched_while_mounted": "plain_directory",
    "switched_without_last_pass": "plain_directory",
    "switch_not_withdrawn": "plain_directory",
    "unfilled_mounted": "plain_directory",
    "former_origin_kept": "plain_directory",
    "lagging_copy_kept": "plain_directory",
    "verified_while_used": "plain_directory",
    "restored_plain_mounted": "plain_directory",
    "restored_plain_followed": "plain_directory",
    "seeded_from_arbiter": "copies ARBITER=true",
    "arbiter_as_source": "copies ARBITER=true",
    "joined_unrecorded": "copies",
    "recorded_by_one": "copies",
    "recorded_without_mark": "copies",
    "snapshot_ignored": "copies",
    "round_skipped": "copies",
    "round_published_unstored": "copies",
    "one_round_behind_dropped": "copies",
    "started_unmarked": "copies",
    "round_while_stopped": "copies",
    "seeded_from_outdated": "copies",
    "partial_seed_started": "copies",
}
SLOW_BUGS = {
    "old_primary_followed",
    "too_few_positions",
    "first_record_from_minority",
    "members_before_voters",
    "two_voters_changed",
    "replaced_data_counted",
    "installed_without_mark",
    "replaced_primary_upgraded",
    "wait_ended_before_commit",
    "former_data_returns_late",
}


def nightly(value: str) -> object:
    return pytest.param(value, marks=pytest.mark.nightly)


def search(configuration: str, directory: Path, optimization: str = "-O0") -> str:
    """Search the states of a configuration until the first error, and return the report."""
    name, *definitions = configuration.split()
    shutil.copy(MODELS / f"{name}.pml", directory)
    commands = (
        ["spin", *(f"-D{each}" for each in definitions), "-a", f"{name}.pml"],
        ["cc", optimization, "-DSAFETY", "-DNOREDUCE", f"-DMEMLIM={MEMORY_MB}", "-opan", "pan.c"],
        ["./pan", "-E", "-n", "-m200000", "-w20"],
    )
    for command in commands:
        result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.timeout(900)
@pytest.mark.parametrize("configuration", [*SMALL, *map(nightly, LARGE)])
def test_rules_are_safe(configuration: str, tmp_path: Path) -> None:
    report = search(configuration, tmp_path, "-O1" if configuration in LARGE else "-O0")
    assert "errors: 0" in report, report
    # The verifier also reports no errors if it has reached its limit of depth or memory.
    assert not re.search("too small|not completed|MEMLIM|out of memory", report), report


@pytest.mark.timeout(900)
@pytest.mark.parametrize("bug", [nightly(bug) if bug in SLOW_BUGS else bug for bug in BUGS])
def test_bug_is_found(bug: str, tmp_path: Path) -> None:
    report = search(f"{BUGS[bug]} BUG={bug}", tmp_path)
    assert "assertion violated" in report, report
    assert "invalid array index" not in report, report


def test_every_bug_is_checked() -> None:
    text = "".join(model.read_text() for model in MODELS.glob("*.pml"))
    lists = re.findall(r"mtype = \{\s*none,(.*?)\}", text, re.DOTALL)
    assert set(re.findall(r"\w+", " ".join(lists))) == set(BUGS)
