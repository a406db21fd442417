/* Leases and eviction in time: rules 2.1, 2.3, 4.1, 4.4, 8, 9 and 10.2 of
   docs/developer/protocol.md.

   The three voters are the holder, the successor S, and V, which may restart at any time. Time
   advances in steps. Each timestamp is kept as an age, which stops growing at OLD. A message stays
   in its variable until it is overwritten, so it can be lost, late or repeated.

   The assertion is that the successor never starts while the holder is active. */

#ifndef BUG
#define BUG none
#endif

/* A deliberate bug removes the condition that names it. */
#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = { none, lease_too_long, ack_after_suspicion, ack_after_restart, old_suspicion_believed };

#define FAILURE_TIMEOUT 3
/* A voter's acks must have expired when it begins to suspect. */
#define LEASE (BUG == lease_too_long -> FAILURE_TIMEOUT + 1 : FAILURE_TIMEOUT - 1)
#define RESTART_WAIT 7  /* 2.3: 2.2 * failure_timeout */
#define OLD 4
#define S 0
#define V 1
#define GROW(age, limit) age = (age < limit -> age + 1 : limit)

/* The age of a heartbeat of the holder, for each voter. */
byte sent[2], received[2], acknowledged[2];
byte lease_age;                 /* The newest one whose ack the holder has. */
bool is_holder_active = true;

byte silence[2];
bool suspects[2];
bool knows_holder = true;       /* V has received the holder since its start. */
byte known_for = RESTART_WAIT;

/* The age of a heartbeat of S. */
byte echo = OLD;                /* The newest one that V has received. */
byte suspicion_echo = OLD;      /* The one that V's newest suspicion echoes. */
bool has_suspicion;             /* S has received a suspicion from V. */

inline exchange(v, may_acknowledge) {
  if
  :: sent[v] = 0
  :: sent[v] < received[v] ->
       received[v] = sent[v]; silence[v] = 0; knows_holder = knows_holder || v == V
  /* 2.1: the successor may already count this voter's suspicion. */
  :: UNLESS(ack_after_suspicion, !suspects[v]) && may_acknowledge -> acknowledged[v] = received[v]
  /* 4.1: the holder and one other voter are a majority. 4.4: an expired lease stays expired. */
  :: is_holder_active && acknowledged[v] < lease_age -> lease_age = acknowledged[v]
  :: silence[v] >= FAILURE_TIMEOUT -> suspects[v] = true  /* 8.1 */
  fi
}

active proctype cluster() {
  do
  :: atomic { exchange(S, true) }
  /* 2.3: the successor may still count a suspicion that V has forgotten in a restart. */
  :: atomic { exchange(V, knows_holder && UNLESS(ack_after_restart, known_for >= RESTART_WAIT)) }
  :: echo = 0
  :: atomic { suspects[V] -> has_suspicion = true; suspicion_echo = echo }
  :: d_step {
       suspects[V] = false; knows_holder = false; known_for = 0;
       silence[V] = 0; received[V] = OLD; echo = OLD
     }
  /* 9.1, 10.2. 9.2: since an older suspicion, V may have restarted and ended its wait. */
  :: atomic {
       suspects[S] && has_suspicion &&
       UNLESS(old_suspicion_believed, suspicion_echo <= FAILURE_TIMEOUT) ->
         assert(!is_holder_active)
     }
  :: d_step {
       is_holder_active ->
       GROW(sent[S], OLD); GROW(received[S], OLD); GROW(acknowledged[S], OLD);
       GROW(sent[V], OLD); GROW(received[V], OLD); GROW(acknowledged[V], OLD);
       GROW(silence[S], FAILURE_TIMEOUT); GROW(silence[V], FAILURE_TIMEOUT);
       GROW(echo, OLD); GROW(suspicion_echo, OLD); GROW(lease_age, OLD);
       if :: knows_holder -> GROW(known_for, RESTART_WAIT) :: else fi;
       is_holder_active = lease_age < LEASE
     }
  od
}
