/* A member that has lost its state: rules R4 and R8 of docs/developer/replication.md.

   Its data may have been rewound just before, and then never finishes its recovery. The member has
   the grant. One other member may have a position; promotion.pml checks the election itself.

   The assertions are that no promotion is refused which an operator has chosen or which is the only
   one possible, that no used data is deleted, and that every run ends with a working member. */

#ifndef BUG
#define BUG none
#endif

#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = {
  none, unknown_candidate_awaited, only_candidate_refused, chosen_candidate_refused,
  unknown_replica_awaited, unexamined_data_deleted
};
mtype = { candidate, replica, primary, streaming };

mtype role = candidate;
bool is_consistent, is_used, has_peer, is_forced;
bool is_recovered, is_stalled, peer_has_position, peer_is_primary;

inline choose(value) {
  if
  :: value = true
  :: value = false
  fi
}

active proctype member() {
  atomic {
    choose(is_consistent); choose(is_used); choose(has_peer);
    /* A loss is accepted only on a server that has recovered. It may have restarted since. */
    choose(is_forced); is_forced = is_forced && is_consistent
  }
  do
  :: atomic { is_consistent && !is_recovered -> is_recovered = true }
  /* Time proves nothing: a recovery that has stalled can still finish. */
  :: atomic { !is_recovered && !is_stalled -> is_stalled = true }
  :: atomic { has_peer && !peer_has_position -> peer_has_position = true }

  :: atomic { role == candidate && is_recovered ->
       role = (is_forced || !has_peer -> primary : replica) }
  :: atomic { role == candidate && !is_recovered && BUG != unknown_candidate_awaited &&
       UNLESS(only_candidate_refused, peer_has_position) &&
       UNLESS(chosen_candidate_refused, !is_forced) -> role = replica }
  :: atomic { role == replica && peer_has_position && !peer_is_primary -> peer_is_primary = true }

  :: atomic { role == replica && peer_is_primary &&
       (is_recovered || is_stalled && BUG != unknown_replica_awaited) -> role = streaming;
       if
       :: (is_recovered -> !is_used : BUG == unexamined_data_deleted) -> assert(!is_used)
       :: else /* The replaced data is kept. */
       fi }
  :: timeout -> break
  od;
  if
  :: is_forced || is_consistent && !has_peer -> assert(role == primary)
  :: else -> assert(!has_peer || role == streaming)
  fi
}
