/* The promotion of a database: rules R1 to R5, R7, R14 and R15 of docs/developer/replication.md.

   There are three nodes. Any member may begin a promotion at any time, and the former primary is
   not told. Each step lets one node see the state of one other, and a candidate keeps what it has
   seen, so reports can be lost or late. A log is a set of writes.

   The assertions are in `acknowledge` and `promote`. test_models.py lists the configurations. */

#ifndef MEMBERS
#define MEMBERS 2       /* The first nodes have data. The others are witnesses. */
#endif
#ifndef VOTERS
#define VOTERS 7        /* The initial voters. A set of nodes has one bit for each. */
#endif
#ifndef BALLOTS
#define BALLOTS 3       /* Node 0 begins as the primary of ballot 1. */
#endif
#ifndef VERSIONS
#define VERSIONS 2      /* How often each primary may change the record. */
#endif
#ifndef WRITES
#define WRITES 1
#endif
#ifndef FORGETFUL
#define FORGETFUL 0     /* The nodes of which one may lose its state, once. */
#endif
#ifndef VOTERS_MIN
#define VOTERS_MIN 4    /* The voters may change to any set of at least this size. */
#endif
#ifndef RESTORES
#define RESTORES 0
#endif
#ifndef UPGRADE
#define UPGRADE false   /* The restores are upgrades, which must keep every commit. */
#endif
#ifndef ABSENT
#define ABSENT true     /* After a restore, the primary may take all replicas for absent. */
#endif
#ifndef SETUP
#define SETUP false     /* Node 0 has just set up the database, and only it has a record. */
#endif
#ifndef BUG
#define BUG none
#endif

/* A deliberate bug removes the condition that names it. */
#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = {
  none, old_primary_followed, read_from_minority, too_few_positions, promoted_before_commit,
  barrier_skipped, setting_before_commit, empty_voter_counted, first_record_from_candidate,
  first_record_from_minority, followed_without_record, two_voters_changed, replaced_data_counted,
  installed_without_mark, members_before_voters, replaced_primary_upgraded, commit_before_copy,
  wait_ended_before_commit, former_data_returns_late
};
mtype = { replica, reading, writing, primary, restoring, installing };

#define BIT(n) (1 << (n))
#define HAS(set, n) ((set) >> (n) & 1)
#define COUNT(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2))
#define IS_MAJORITY(set, all) (2 * COUNT((set) & (all)) > COUNT(all))
#define IS_SUBSET(set, all) (((set) & ~(all)) == 0)
#define ALL_MEMBERS (BIT(MEMBERS) - 1)

/* Ballot 0: none. `former` has the members before an upgrade, whose data has origin 0. */
typedef Record { byte ballot, version, author, members, voters, origin, former; bool awaits_copy };
#define ORDER(r) (r.ballot * 8 + r.version)
#define POSITION(ballot, writes) ((ballot) * 4 + COUNT(writes))

/* What a node has on disk. */
byte promised[3];
Record record[3];
byte log[3], origin[3];
byte wrote[3];          /* The ballot that wrote the end of the log. 0: no position (R3). */

/* What a node has learned from the reports of the others. */
mtype role[3] = replica;
Record newest[3];
byte informed[3];       /* The nodes that have reported a record. */
byte heard[3];          /* For a node without a record, the nodes that have reported at all. */
byte final[3];          /* The members that have reported a final position. */
byte best_log[3], best_wrote[3];
byte stored[3];         /* The nodes that have stored this node's record. */
byte setting[3];        /* The synchronous replicas. With none, the primary commits alone. */
bool waits[3];          /* Commits wait although `setting` is empty (R14). */

/* The history of the run, by ballot. No node reads it. */
byte acknowledged[BALLOTS + 1], began_with[BALLOTS + 1], began_from[BALLOTS + 1];
byte promoted = BIT(1), has_committed, ballots = 1, writes, restores;
bool has_lost_state, is_replicated;
hidden byte i;

#define IS_COMMITTED(n) IS_MAJORITY(stored[n], record[n].voters)
#define REPLICAS(n) (record[n].members & ~BIT(n))
#define MAY_CHANGE(n) (role[n] == primary && IS_COMMITTED(n) && record[n].version < VERSIONS)
/* R7: after a setup, the voters come first. A change that one disk has stored is lost with it. */
#define MAY_CHANGE_MEMBERS(n) (MAY_CHANGE(n) && !record[n].awaits_copy && \
  UNLESS(members_before_voters, !SETUP || COUNT(record[n].voters) > 1))

inline copy(to, from) {
  to.ballot = from.ballot; to.version = from.version; to.author = from.author;
  to.members = from.members; to.voters = from.voters; to.origin = from.origin;
  to.former = from.former; to.awaits_copy = from.awaits_copy
}

inline clear(r) {
  r.ballot = 0; r.version = 0; r.author = 0; r.members = 0; r.voters = 0; r.origin = 0;
  r.former = 0; r.awaits_copy = false
}

inline forget_positions(n) { final[n] = 0; best_log[n] = 0; best_wrote[n] = 0 }

inline forget_reports(n) { clear(newest[n]); informed[n] = 0; heard[n] = 0; forget_positions(n) }

/* R1, R2: a node that promises a higher ballot detaches, and ends its own attempt or term. */
inline promise(n, b) {
  promised[n] = b; role[n] = replica; stored[n] = 0; setting[n] = 0; waits[n] = false;
  if :: record[n].ballot -> forget_reports(n) :: else fi
}

inline read_record(n, p) { d_step {
  if
  /* R4: a node without a record may have lost a newer one, so it is no part of a majority. */
  :: UNLESS(empty_voter_counted, record[p].ballot) -> informed[n] = informed[n] | BIT(p)
  :: else
  fi;
  if
  :: ORDER(record[p]) > ORDER(newest[n]) ->
       i = newest[n].origin; copy(newest[n], record[p]);
       /* R15: until the upgraded data may have a commit, the former data still has them all. */
       if
       :: role[n] == reading && newest[n].former && origin[n] == 0 ->
            newest[n].members = newest[n].former; newest[n].origin = 0;
            newest[n].former = 0; newest[n].awaits_copy = false
       :: else
       fi;
       if :: i != newest[n].origin -> forget_positions(n) :: else fi
  :: else
  fi
} }

/* R14: data of another origin has none of the commits that the record describes. */
#define HAS_POSITION(n, p) (wrote[p] && UNLESS(replaced_data_counted, origin[p] == newest[n].origin))

inline read_position(n, p) {
  if
  :: HAS_POSITION(n, p) ->
       final[n] = final[n] | BIT(p);
       if
       :: POSITION(wrote[p], log[p]) > POSITION(best_wrote[n], best_log[n]) ->
            best_log[n] = log[p]; best_wrote[n] = wrote[p]
       :: else
       fi
  :: else
  fi
}

/* R4: a minority can have missed the record with which a primary began to commit alone. */
#define HAS_READ_RECORD(n) UNLESS(read_from_minority, IS_MAJORITY(informed[n], newest[n].voters))

/* R5: each commit is on the author and one other member. Two absent members could hide it, and
   could acknowledge further commits. */
#define HAS_EVERY_COMMIT(n) (HAS(final[n], newest[n].author) || \
  (final[n] & newest[n].members) && UNLESS(too_few_positions, COUNT(newest[n].members & ~final[n]) <= 1))

/* R4: a voter that has lost its state has also lost its promise. Any one of the other voters can
   be the only node that knows of the newest record or ballot. Other nodes need only a majority,
   because they were no part of one. */
#define MAY_BEGIN_WITH_NEWEST(n) (newest[n].ballot && (HAS(newest[n].voters, n) -> \
  IS_SUBSET((newest[n].voters == BIT(n) -> VOTERS : newest[n].voters), heard[n] | BIT(n)) : \
  UNLESS(first_record_from_minority, IS_MAJORITY(informed[n], newest[n].voters))))

inline write_record(n, new_members, new_origin) {
  record[n].ballot = promised[n]; record[n].version = 0; record[n].author = n;
  record[n].members = new_members; record[n].voters = newest[n].voters;
  record[n].origin = new_origin; record[n].former = newest[n].former;
  record[n].awaits_copy = newest[n].awaits_copy; forget_reports(n)
}

inline next_version(n) { record[n].version++; stored[n] = BIT(n) }

inline end_wait(n) {
  record[n].awaits_copy = false; next_version(n);
  record[n].former = (BUG == former_data_returns_late -> record[n].former : 0)
}

/* A new primary has every commit of the earlier ones, unless a restore has discarded it. No
   primary returns to the data that a restore has replaced, or an upgrade that has a commit. */
inline promote(n) {
  waits[n] = record[n].awaits_copy && BUG != commit_before_copy;
  role[n] = primary; setting[n] = REPLICAS(n); wrote[n] = promised[n];
  promoted = promoted | BIT(promised[n]);
  began_with[promised[n]] = log[n]; began_from[promised[n]] = origin[n];
  for (i : 1 .. promised[n] - 1) {
    assert(!UPGRADE && began_from[i] < origin[n] ||
           (began_from[i] <= origin[n] || UPGRADE && !HAS(has_committed, i)) &&
           IS_SUBSET(acknowledged[i], log[n]))
  }
}

/* A replaced primary acknowledges nothing that a later one lacks. Restored data gets its first
   commit only when a majority has stored that a second member has had it. */
inline acknowledge(n, commits) {
  assert(ABSENT || !origin[n] || is_replicated);
  has_committed = has_committed | (origin[n] -> BIT(promised[n]) : 0);
  acknowledged[promised[n]] = acknowledged[promised[n]] | commits;
  for (i : promised[n] + 1 .. BALLOTS) {
    assert(!HAS(promoted, i) || !UPGRADE && began_from[i] > origin[n] ||
           IS_SUBSET(acknowledged[promised[n]], began_with[i]))
  }
}

inline lose_state(n) {
  has_lost_state = true; promise(n, 0); forget_reports(n); clear(record[n]);
  log[n] = 0; wrote[n] = 0; origin[n] = 0;
  /* R4 assumes that a member outside the voters no longer counts the node's earlier reports. */
  for (i : 0 .. MEMBERS - 1) {
    if
    :: VOTERS != 7 || VOTERS_MIN <= 3 ->
         informed[i] = informed[i] & ~BIT(n); final[i] = final[i] & ~BIT(n);
         stored[i] = (IS_COMMITTED(i) -> stored[i] : stored[i] & ~BIT(n))
    :: else
    fi
  }
}

/* The steps in which node n receives something from node p. */
inline receive(n, p) {
  if
  :: record[n].ballot && promised[p] > promised[n] -> promise(n, promised[p])
  /* R1: a record of a lower ballot could be committed after a candidate has read the record. */
  :: record[n].ballot && ORDER(record[p]) > ORDER(record[n]) &&
     record[p].ballot >= promised[n] && promised[p] <= promised[n] -> copy(record[n], record[p])

  :: !record[n].ballot ->
       if :: promised[p] > promised[n] -> promise(n, promised[p]) :: else fi;
       heard[n] = heard[n] | BIT(p); read_record(n, p);
       if
       :: MAY_BEGIN_WITH_NEWEST(n) -> copy(record[n], newest[n]); forget_reports(n)
       :: BUG == first_record_from_candidate && role[p] == writing && promised[p] == promised[n] ->
            copy(record[n], record[p]); forget_reports(n)
       :: else
       fi

  :: role[n] == reading && promised[p] == promised[n] ->
       read_record(n, p); read_position(n, p); read_position(n, n)
  :: role[n] == restoring && promised[p] == promised[n] -> read_record(n, p)
  /* A report with a higher promise ends the attempt or term instead (R1). */
  :: (role[n] == writing || role[n] == primary) && promised[p] == promised[n] &&
     ORDER(record[p]) == ORDER(record[n]) ->
       stored[n] = stored[n] | BIT(p);
       is_replicated = is_replicated || !ABSENT && origin[n] && !record[n].awaits_copy && IS_COMMITTED(n)

  /* R1: a member that has reported its final position must acknowledge no further commit.
     R4: without a record, it may have forgotten that it did so. */
  :: n < MEMBERS && role[n] == replica && role[p] == primary &&
     (promised[n] == promised[p] || BUG == old_primary_followed && promised[n] > promised[p]) &&
     UNLESS(followed_without_record, record[n].ballot) ->
       log[n] = log[p]; wrote[n] = promised[p]; origin[n] = origin[p]
  :: role[n] == primary && HAS(setting[n], p) && wrote[p] == promised[n] ->
       acknowledge(n, log[n] & log[p])

  /* R7: setting, barrier, record. The new record says that p has the earlier commits too. */
  :: MAY_CHANGE_MEMBERS(n) && p < MEMBERS && COUNT(record[n].members) != 2 -> setting[n] = BIT(p)
  :: MAY_CHANGE_MEMBERS(n) && setting[n] == BIT(p) && COUNT(record[n].members) != 2 &&
     UNLESS(barrier_skipped, wrote[p] == promised[n] && IS_SUBSET(log[n], log[p])) ->
       record[n].members = BIT(n) | BIT(p); next_version(n)
  /* R14: record, commit, setting. No barrier is needed, because all commits have waited. */
  :: MAY_CHANGE(n) && record[n].awaits_copy && p < MEMBERS && wrote[p] == promised[n] ->
       record[n].members = BIT(n) | BIT(p); end_wait(n)
  fi
}

/* R7: majorities of two sets of voters overlap if the sets differ by one node. */
inline change_voter(n, p) {
  MAY_CHANGE(n) && record[p].ballot && COUNT(record[n].voters ^ BIT(p)) >= VOTERS_MIN ->
    record[n].voters = record[n].voters ^ BIT(p); next_version(n)
}

/* The steps that node n takes alone. */
inline decide(n) {
  if
  :: wrote[n] && ballots < BALLOTS ->
       ballots++; promise(n, ballots); role[n] = reading; read_record(n, n); read_position(n, n)
  /* R4, R5: catch up, and write the record with or without the other members. */
  :: role[n] == reading && HAS(final[n], n) && HAS_READ_RECORD(n) && HAS_EVERY_COMMIT(n) ->
       log[n] = best_log[n]; wrote[n] = best_wrote[n]; role[n] = writing; stored[n] = BIT(n);
       if
       :: write_record(n, BIT(n), newest[n].origin)
       :: !newest[n].awaits_copy -> write_record(n, newest[n].members | BIT(n), newest[n].origin)
       fi
  /* R4: the next candidate must find the record that says where the new commits are. */
  :: role[n] == writing && UNLESS(promoted_before_commit, IS_COMMITTED(n)) -> promote(n)

  :: role[n] == primary && writes < WRITES -> log[n] = log[n] | BIT(writes); writes++
  :: role[n] == primary && !setting[n] && !waits[n] -> acknowledge(n, log[n])

  /* R7: record, commit, setting. A candidate must not rely on the former, stricter record. */
  :: MAY_CHANGE_MEMBERS(n) && REPLICAS(n) && setting[n] == REPLICAS(n) ->
       record[n].members = BIT(n); next_version(n)
  :: MAY_CHANGE_MEMBERS(n) && REPLICAS(n) && setting[n] == REPLICAS(n) && record[n].members != ALL_MEMBERS ->
       record[n].members = ALL_MEMBERS; next_version(n)
  :: role[n] == primary && UNLESS(setting_before_commit, IS_COMMITTED(n)) ->
       setting[n] = REPLICAS(n); waits[n] = waits[n] && record[n].awaits_copy
  :: ABSENT && MAY_CHANGE(n) && record[n].awaits_copy ->
       end_wait(n); waits[n] = BUG != wait_ended_before_commit

  :: change_voter(n, 0)
  :: change_voter(n, 1)
  :: change_voter(n, 2)
  :: BUG == two_voters_changed && MAY_CHANGE(n) -> record[n].voters = BIT(n); next_version(n)

  /* R14. The backup has none of the writes. A promise of a higher ballot interrupts each step. */
  :: n < MEMBERS && record[n].ballot && restores < RESTORES && ballots < BALLOTS &&
     (!UPGRADE || role[n] == primary) ->
       restores++; ballots++; promise(n, ballots); role[n] = restoring; read_record(n, n)
  /* Without the mark, the member would offer the backup as its copy of the commits. */
  :: role[n] == restoring && HAS_READ_RECORD(n) &&
     /* R15: only the author of the newest record has every commit. */
     (!UPGRADE || UNLESS(replaced_primary_upgraded, newest[n].author == n)) ->
       role[n] = installing; log[n] = (UPGRADE -> log[n] : 0);
       wrote[n] = (BUG == installed_without_mark -> wrote[n] : 0)
  :: role[n] == installing ->
       role[n] = replica; wrote[n] = promised[n]; origin[n] = promised[n];
       newest[n].awaits_copy = true; newest[n].former = (UPGRADE -> newest[n].members : 0);
       write_record(n, BIT(n), promised[n])

  :: HAS(FORGETFUL, n) && !has_lost_state -> lose_state(n)
  fi
}

proctype node(byte self) { do :: atomic { decide(self) } od }

proctype link(byte self, peer) { do :: atomic { receive(self, peer) } od }

init {
  d_step {
    for (i : 0 .. (SETUP -> 0 : 2)) {
      promised[i] = 1; wrote[i] = i < MEMBERS; stored[0] = stored[0] | BIT(i);
      record[i].ballot = 1;
      record[i].members = (SETUP -> 1 : ALL_MEMBERS); record[i].voters = (SETUP -> 1 : VOTERS)
    };
    role[0] = primary; setting[0] = REPLICAS(0)
  };
  atomic {
    run node(0); run node(1); run node(2);
    run link(0, 1); run link(0, 2); run link(1, 0); run link(1, 2); run link(2, 0); run link(2, 1)
  }
}
