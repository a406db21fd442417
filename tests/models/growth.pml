/* The order of the steps between one node and three: rules 23.7 to 23.9 of
   docs/developer/protocol.md, R7 of replication.md and M30 of self-electing.md.

   Node 0 serves and never fails. Each variable that names a set of nodes is a quorum of its own.
   grants.pml and promotion.pml prove that each change is safe; this model adds their order. The
   operator can turn back at any step.

   The assertion is that users are served without either other node in every state, and without
   both while the data is being copied. */

#ifndef BUG
#define BUG none
#endif

/* A deliberate bug removes the condition that names it. */
#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = {
  none, votes_given_singly, votes_before_copy, members_before_weight, replica_before_record_voters,
  record_voters_before_replica, removed_while_needed
};

#define COUNT(set) (((set) & 1) + ((set) >> 1 & 1) + ((set) >> 2 & 1))
#define HAS_MAJORITY(set, up) (2 * COUNT((set) & (up)) > COUNT(set))

/* The configuration */
bool is_pinned = true, has_members;
bool is_copying;

byte servers = 1, voters = 1, copies = 1;       /* ZooKeeper, the plan and the files */
byte component = 1, weight = 1;                 /* Galera, and the votes of node 0 in it */
byte record_voters = 1;                         /* PostgreSQL */
bool awaits_replica;

/* Only a committed record ends the wait for a failed replica (R7). */
#define SERVES(up) (HAS_MAJORITY(servers, up) && HAS_MAJORITY(voters, up) && \
  HAS_MAJORITY(copies, up) && (!awaits_replica || HAS_MAJORITY(record_voters, up)) && \
  2 * (weight - 1 + COUNT(component & (up))) > weight - 1 + COUNT(component))
#define STANDS_ALONE (weight == 3 && record_voters == 1 && !awaits_replica)

inline give_votes(set) {
  set = (BUG == votes_given_singly && set == 1 -> 3 : 7)
}

inline operate() {
  if
  :: !has_members && servers == 1 && voters == 1 && UNLESS(members_before_weight, STANDS_ALONE) ->
       has_members = true; is_copying = true
  :: is_copying && component == 7 -> is_copying = false
  :: has_members && UNLESS(votes_before_copy, !is_copying) -> give_votes(servers)
  :: has_members && servers == 7 -> give_votes(voters)
  :: has_members && voters == 7 -> copies = 7
  :: copies == 7 -> is_pinned = false

  :: is_pinned = true
  :: is_pinned && UNLESS(removed_while_needed, STANDS_ALONE) ->
       has_members = false; is_copying = false; copies = 1
  :: !has_members -> voters = 1
  :: !has_members && voters == 1 -> servers = 1
  fi
}

/* The databases follow the configuration by themselves, one member at a time. */
inline follow() {
  if
  :: weight = (is_pinned -> 3 : 1)
  :: component = (has_members -> (component << 1 | 1) & 7 : component >> 1 | 1)
  :: !is_pinned -> record_voters = (record_voters << 1 | 1) & 7
  :: !is_pinned && UNLESS(replica_before_record_voters, record_voters == 7) -> awaits_replica = true
  :: is_pinned -> awaits_replica = false
  :: is_pinned && UNLESS(record_voters_before_replica, !awaits_replica) ->
       record_voters = record_voters >> 1 | 1
  fi
}

active proctype cluster() {
  do
  :: atomic {
       if :: operate() :: follow() fi;
       assert(SERVES(3) && SERVES(5) && (!is_copying || SERVES(1)))
     }
  od
}
