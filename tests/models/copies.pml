/* The copies of a replicated directory: hamgr/drivers/replicated_directory/copies.py.

   Three copies have joined. There is one file, which is written once. GlusterFS writes it to at
   least two running bricks, records there which brick has missed it, and heals from these records.
   Node 2 loses its disk or returns to a snapshot. Only nodes 1 and 2 count rounds, which suffices
   to notice the snapshot, and each acts on a report of the other that can be outdated.

   A new copy can be seeded from node 0 before its brick first starts (bulk.py). GlusterFS then takes
   the file for present, so the mark of the empty copy no longer covers it.

   The assertions are that a brick which no other one blames has the file, and that only a restored
   copy is dropped. After a snapshot that node 1 is not two rounds ahead of, the other bricks run
   until that of node 2 has started (assumption S15). The round of node 1 serves as its clock. */

#ifndef BUG
#define BUG none
#endif
#ifndef ARBITER
#define ARBITER false   /* Node 1 keeps marks, but no content. */
#endif
#define ROUNDS 5

/* A deliberate bug removes the condition that names it. */
#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = {
  none, joined_unrecorded, recorded_by_one, recorded_without_mark, snapshot_ignored,
  round_skipped, round_published_unstored, one_round_behind_dropped, started_unmarked,
  round_while_stopped, seeded_from_outdated, partial_seed_started, seeded_from_arbiter,
  arbiter_as_source
};

#define BIT(n) (1 << (n))
#define HAS(set, n) ((set) >> (n) & 1)

byte running = 7, has_file, blames[3];
bool is_written, is_damaged, is_restored, is_new, has_joined = true;
byte recorded;                  /* The nodes that have recorded the new copy of node 2. */
byte stored[3], published[3], seen[3];  /* `seen` is the other node's round. */
bool has_snapshot, snapshot_file;
byte snapshot_round, snapshot_blames, snapshot_time;
byte changed_at, stored_time;   /* Times of node 1: of the last change, and as node 2 has stored it. */
bool is_recent, is_marked;
bool is_single;                 /* The loss of the disk has left the file on one copy. */
bool is_fresh;                  /* The brick of the new copy has never run. */
bool may_seed, is_placing, is_missed;   /* `is_missed`: the file itself has a mark for node 2. */
byte checked;                   /* The nodes that have found no mark for each other. */

#define IS_BEHIND(n) (!is_new && seen[n] > stored[n] + (BUG == one_round_behind_dropped -> 0 : 1))
#define IS_BLAMED(n, by) (HAS(running, by) && HAS(blames[by], n))
#define IS_ARBITER(n) (ARBITER && n == 1)
#define HAS_FILE(n) (HAS(has_file, n) && !IS_ARBITER(n))
#define IS_SOURCE(n) (HAS(running, n) && UNLESS(arbiter_as_source, !IS_ARBITER(n)) && \
  !IS_BLAMED(n, 0) && !IS_BLAMED(n, 1) && !IS_BLAMED(n, 2))
#define HAS_QUORUM (running == 3 || running >= 5)

inline replace_copy() {
  running = running & 3; has_file = has_file & 3; blames[2] = 0; is_new = true; has_joined = false;
  may_seed = true; is_fresh = true
}

inline heal(n, sink) {
  IS_SOURCE(n) && HAS(running, sink) && HAS(blames[n], sink) ->
    changed_at = stored[1]; is_missed = is_missed && sink != 2;
    has_file = has_file & ~BIT(sink) | HAS_FILE(n) << sink;
    blames[0] = blames[0] & ~(HAS(running, 0) << sink);
    blames[1] = blames[1] & ~(HAS(running, 1) << sink);
    blames[2] = blames[2] & ~(HAS(running, 2) << sink)
}

inline count(n, other) {
  if
  :: seen[n] = published[other]
  :: stored[n] < ROUNDS && !IS_BEHIND(n) && UNLESS(round_skipped, seen[n] >= stored[n]) &&
     UNLESS(round_while_stopped, HAS(running, n)) ->
       stored[n]++; stored_time = (n == 2 -> seen[2] : stored_time)
  :: published[n] = stored[n] + (BUG == round_published_unstored && stored[n] < ROUNDS)
  fi
}

inline record(n) {
  !has_joined && HAS(running, n) && !HAS(recorded, n) ->
    blames[n] = blames[n] | (BUG != recorded_without_mark) << 2; recorded = recorded | BIT(n)
}

active proctype cluster() {
  do
  :: atomic { !is_written && HAS_QUORUM ->
       is_written = true; has_file = running; is_missed = !HAS(running, 2); changed_at = stored[1];
       blames[0] = blames[0] | HAS(running, 0) * (7 - running);
       blames[1] = blames[1] | HAS(running, 1) * (7 - running);
       blames[2] = blames[2] | HAS(running, 2) * (7 - running) }
  /* One of the other bricks misses the write, and then node 2 loses its disk. */
  :: atomic { !is_written && !is_damaged && running == 7 ->
       if
       :: has_file = 1; blames[0] = 2
       :: has_file = 2; blames[1] = 1
       fi;
       is_written = true; is_damaged = true; is_single = true; replace_copy() }
  /* Otherwise, the other nodes fail only after the damage. */
  :: atomic { is_damaged && has_joined && !is_recent && !is_single -> running = running ^ 1 }
  :: atomic { is_damaged && has_joined && !is_recent && !is_single -> running = running ^ 2 }
  :: atomic { running = running & 3 }
  :: atomic { heal(0, 2) }
  :: atomic { heal(1, 2) }
  :: atomic { heal(0, 1) }
  :: atomic { heal(1, 0) }
  :: atomic { heal(2, 0) }
  :: atomic { heal(2, 1) }
  :: atomic { !is_new -> count(1, 2) }
  :: atomic { !is_new -> count(2, 1) }

  :: atomic { !is_damaged -> is_damaged = true; replace_copy() }
  :: atomic { !has_snapshot && !is_damaged ->
       has_snapshot = true; snapshot_file = HAS(has_file, 2); snapshot_round = stored[2];
       snapshot_blames = blames[2]; snapshot_time = stored_time }
  :: atomic { has_snapshot && !is_damaged ->
       is_recent = published[1] < snapshot_round + 2; is_marked = false; stored_time = snapshot_time;
       is_damaged = true; is_restored = true; running = running & 3;
       has_file = has_file & 3 | snapshot_file << 2; blames[2] = snapshot_blames;
       stored[2] = snapshot_round; published[2] = snapshot_round; seen[2] = published[1] }

  :: atomic { IS_BEHIND(1) -> assert(false) }
  :: atomic { IS_BEHIND(2) && BUG != snapshot_ignored -> assert(is_restored); replace_copy() }
  :: atomic { record(0) }
  :: atomic { record(1) }
  :: atomic { !has_joined && UNLESS(joined_unrecorded,
       recorded == 3 || BUG == recorded_by_one && recorded) -> has_joined = true }
  :: atomic { may_seed && has_joined && running == 3 && !HAS(blames[0], 1) -> checked = checked | 1 }
  :: atomic { may_seed && has_joined && running == 3 &&
              UNLESS(seeded_from_outdated, !HAS(blames[1], 0)) -> checked = checked | 2 }
  :: atomic { may_seed && checked == 3 -> may_seed = false; checked = 0; is_placing = true;
       blames[0] = blames[0] & (is_missed -> 7 : 3); blames[1] = blames[1] & (is_missed -> 7 : 3) }
  :: atomic { is_placing -> is_placing = false;
       has_file = has_file | (BUG == seeded_from_arbiter -> HAS_FILE(1) : HAS_FILE(0)) << 2 }
  :: atomic { is_placing -> is_placing = false; recorded = 0; replace_copy() }  /* A power cut. */
  /* The request and its answer are in the same reports as the rounds. */
  :: atomic { has_joined && running == 3 && !is_marked -> is_marked = true;
       seen[1] = published[2]; published[1] = stored[1]; seen[2] = published[1];
       blames[0] = blames[0] | (is_written && changed_at >= stored_time) << 2;
       blames[1] = blames[1] | (is_written && changed_at >= stored_time) << 2 }
  :: atomic { has_joined && UNLESS(snapshot_ignored, !IS_BEHIND(2)) &&
              UNLESS(partial_seed_started, !is_placing) &&
              UNLESS(started_unmarked, running != 3 || is_marked || is_fresh) ->
       may_seed = false; is_fresh = false; checked = 0;
       running = running | 4; is_marked = false; is_recent = false }

  :: atomic { is_written && HAS_QUORUM ->
       assert((!IS_SOURCE(0) || HAS(has_file, 0)) && (!IS_SOURCE(1) || HAS_FILE(1)) &&
              (!IS_SOURCE(2) || HAS(has_file, 2))) }
  od
}
