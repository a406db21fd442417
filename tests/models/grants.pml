/* Eviction while the plan changes: rules 4, 6, 7, 9.1, 10.2, 17 to 20 and 23 of
   docs/developer/protocol.md.

   Node 0 is the holder and node 1 the successor. Nodes 2 and 3 can only vote. The model has no
   time. It takes from lease.pml that a voter's acks have expired when it suspects, and from rule
   17.2 that the leader can wait until a ZooKeeper lease has expired. A ZooKeeper transaction is
   one step. The holder and the successor act on their copies of the plan, which can be outdated.

   The assertion is that neither the successor nor a new holder starts while the holder is active.
   A run ends when the holder's lease expires, because expiry is final (rule 4.4). */

#ifndef BUMPS
#define BUMPS 0         /* How often the leader may bump the holder's generation. */
#endif
#ifndef CHANGES
#define CHANGES 0       /* How often it may change the voters. */
#endif
#ifndef FALLBACKS
#define FALLBACKS 0     /* How often it may allow the fallback. */
#endif
#ifndef VOTERS
#define VOTERS 7        /* The first voters, as a bit mask. */
#endif
#ifndef BUG
#define BUG none
#endif

/* A deliberate bug removes the condition that names it. */
#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = {
  none, online_before_drop, late_renewal_counted, zk_lease_ignored, old_generation_evicts,
  bump_beside_successor, plan_version_unchecked, successor_beside_zk_lease, revoked_grant_ignored,
  change_beside_successor, outgoing_voters_ignored, change_finished_unread, fallback_unconfirmed,
  fallback_ended_unchecked, only_voter_outvoted
};
mtype = { online, zk_lease, settling, nobody, granted, revoked };

#define BIT(n) (1 << (n))
#define HAS(set, n) ((set) >> (n) & 1)
#define COUNT(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3))
#define MAJORITY(set) (COUNT(set) / 2 + 1)

typedef Plan {
  byte generation = 1;  /* In the holder's grant. */
  mtype successor = granted;
  byte voters = VOTERS, outgoing;
  bool allows_bump;
  byte fallback         /* The number of rule 20.3, or 0. */
};

/* ZooKeeper */
Plan plan;
mtype record_state = online;    /* The holder's member record. */
byte record_generation = 1;
bool is_renewed;                /* The holder has renewed it within `lease_ttl`. */
byte bumps, changes, fallbacks;

/* The holder */
bool is_active = true;
mtype state = online;
byte generation = 1, acks = 6;  /* The voters whose acks for this generation have not expired. */
bool has_zk_lease;
byte own_voters = VOTERS;
bool may_reacquire;             /* Its copy of the plan permits a ZooKeeper lease. */
bool has_current_plan = true;

/* The successor */
Plan copy;
bool has_released;
byte repeated_fallback;         /* The number in its newest heartbeat at the holder. */

/* The voters: the highest generation of the holder that each suspects (rule 8.3), or 0. */
byte suspected[4];

#define SUSPECTS(v, g) (suspected[v] >= (BUG == old_generation_evicts -> 1 : g) -> BIT(v) : 0)
#define SUSPECTING(g) (SUSPECTS(1, g) | SUSPECTS(2, g) | SUSPECTS(3, g))
#define EVICTS(set, g) (COUNT(SUSPECTING(g) & (set)) >= COUNT(set) - MAJORITY(set) + 1)
/* 9.1. 23.5: the holder may still count the acks of the outgoing voters. */
#define IS_EVICTED(p) (EVICTS(p.voters, p.generation) && \
  UNLESS(outgoing_voters_ignored, !p.outgoing || EVICTS(p.outgoing, p.generation) || \
    BUG == only_voter_outvoted && p.outgoing == 1))

/* 19.4, 23.4: a successor may use a revoked grant until it has read the plan. */
#define HAS_NO_SUCCESSOR (plan.successor != granted && \
  UNLESS(revoked_grant_ignored, plan.successor != revoked))

inline check_lease() {  /* 4.1 */
  is_active = has_zk_lease || COUNT((acks | BIT(0)) & own_voters) >= MAJORITY(own_voters)
}

inline vote(v) {
  if
  :: suspected[v] < generation -> acks = acks | BIT(v)  /* 2.1 */
  :: HAS(acks, v) -> acks = acks & ~BIT(v); check_lease()
  :: !HAS(acks, v) && suspected[v] < record_generation -> suspected[v]++  /* 8.1 */
  fi
}

inline hold() {
  if
  :: has_current_plan = true; own_voters = plan.voters; check_lease();
     /* 20.5: a successor that has not read this fallback would start on an eviction. */
     may_reacquire = plan.allows_bump || plan.fallback &&
       UNLESS(fallback_unconfirmed, plan.successor == nobody || repeated_fallback == plan.fallback)
  /* 19.4, 20.5: a later plan may have a successor that knows of no ZooKeeper lease. */
  :: state == online && may_reacquire && UNLESS(plan_version_unchecked, has_current_plan) ->
       record_state = zk_lease; is_renewed = true;
       if :: state = zk_lease :: state = settling fi  /* The response can be lost. */
  :: state == zk_lease || state == settling && record_generation > generation ->
       state = zk_lease; is_renewed = true  /* 6.1, 19.4 */
  /* 7.3: the record may be `online` by now. */
  :: is_renewed && UNLESS(late_renewal_counted, state == zk_lease) -> has_zk_lease = true
  :: is_renewed -> is_renewed = false; has_zk_lease = false; check_lease()
  /* 7.2: once the record is `online`, an eviction alone lets another node start. */
  :: state == zk_lease ->
       state = settling; has_zk_lease = has_zk_lease && BUG == online_before_drop; check_lease()
  :: state == settling && record_generation == generation -> state = online; record_state = online
  :: state == zk_lease && record_generation == generation + 1 ->
       generation++; acks = 0; check_lease()  /* 19.4, 3.3 */
  fi
}

inline succeed() {
  if
  :: copy.generation = plan.generation; copy.successor = plan.successor;
     copy.voters = plan.voters; copy.outgoing = plan.outgoing; copy.fallback = plan.fallback;
     has_released = plan.successor == revoked  /* 11.3 */
  :: repeated_fallback = copy.fallback
  :: copy.successor == granted && !copy.fallback && IS_EVICTED(copy) -> assert(false)  /* 10.2, 20.4 */
  fi
}

/* 23.4: a successor would count the suspicions of the voters that it has last read. */
inline change_voters(new) {
  changes < CHANGES && !plan.outgoing && plan.voters != new &&
  UNLESS(change_beside_successor, HAS_NO_SUCCESSOR) ->
    changes++; plan.outgoing = plan.voters; plan.voters = new
}

inline lead() {
  if
  /* 17.1, 18.4. 17.2: suspicions do not end a ZooKeeper lease. */
  :: IS_EVICTED(plan) && UNLESS(zk_lease_ignored, record_state == online || !is_renewed) ->
       assert(false)
  /* 18.6, 23.5: a successor cannot see a ZooKeeper lease. */
  :: plan.successor == nobody && !plan.outgoing && !plan.allows_bump &&
     UNLESS(successor_beside_zk_lease, record_state == online) -> plan.successor = granted
  :: plan.successor == granted -> plan.successor = revoked
  :: plan.successor == revoked && has_released -> plan.successor = nobody; has_released = false

  /* 19.4: a successor would start on the eviction of the old generation. */
  :: bumps < BUMPS && record_state == online && UNLESS(bump_beside_successor, HAS_NO_SUCCESSOR) ->
       plan.allows_bump = true
  :: bumps < BUMPS && record_state == zk_lease && HAS_NO_SUCCESSOR ->
       bumps++; record_generation++; plan.generation++; plan.allows_bump = false
  :: plan.allows_bump -> plan.allows_bump = false

  :: change_voters(7)   /* Nodes 0, 1 and 2. The holder remains a voter (rule 23.6). */
  :: change_voters(11)  /* Nodes 0, 1 and 3. */
  :: change_voters(15)
  :: change_voters(9)   /* Nodes 0 and 3. */
  :: change_voters(1)   /* The holder alone, which then needs no acks (rule 23.7). */
  /* 23.5: the holder counts the outgoing voters until it has read the new ones. */
  :: plan.outgoing && UNLESS(change_finished_unread, own_voters == plan.voters) -> plan.outgoing = 0

  :: fallbacks < FALLBACKS && !plan.fallback -> fallbacks++; plan.fallback = fallbacks  /* 20.3 */
  /* 20.6: the successor starts on an eviction again. */
  :: plan.fallback &&
     UNLESS(fallback_ended_unchecked, plan.successor != granted || record_state == online) ->
       plan.fallback = 0
  fi;
  has_current_plan = false
}

active proctype cluster() {
  do
  :: atomic { is_active -> if :: vote(1) :: vote(2) :: else fi }
  :: atomic { is_active && CHANGES -> if :: vote(3) :: else fi }
  :: atomic { is_active -> hold() }
  :: atomic { is_active -> succeed() }
  :: atomic { is_active -> if :: lead() :: else fi }
  od
}
