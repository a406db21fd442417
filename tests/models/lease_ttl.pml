/* ZooKeeper leases in time, while `lease_ttl` changes: rules 6.2, 17.2 and 24.9 of
   docs/developer/protocol.md.

   The holder and the leader each switch between two values at any time. That covers a node that
   misses a change, and a change that a power failure interrupts. A write can take any time, and its
   response can be lost. The leader can be replaced.

   The assertion is that the leader never declares the holder dead while its lease is valid. */

#ifndef BUG
#define BUG none
#endif

mtype = { none, own_ttl_awaited, earlier_renewal_uncovered, ttl_of_response_used };

#define SHORT 2
#define LONG 5
#define MAX(a, b) (a > b -> a : b)

byte holder_ttl = SHORT, leader_ttl = SHORT;
byte remaining;                 /* The time until the holder's lease expires. */

bool is_sent, is_stored;        /* The write in flight. */
byte age, sent_ttl, announced;

byte recorded;                  /* `lease_ttl` in the member record. */
byte observed;                  /* How long the leader has known this version of the record. */
bool is_dead;

active proctype cluster() {
  do
  :: holder_ttl = SHORT + LONG - holder_ttl
  :: leader_ttl = SHORT + LONG - leader_ttl
  :: observed = 0
  /* 24.9: a shorter renewal does not end the longer one before it. */
  :: d_step {
       !is_sent -> is_sent = true; age = 0; sent_ttl = holder_ttl;
       announced = (BUG == earlier_renewal_uncovered -> holder_ttl : MAX(holder_ttl, remaining))
     }
  :: d_step { is_sent && !is_stored && !is_dead -> is_stored = true; recorded = announced; observed = 0 }
  :: d_step {
       is_stored -> is_sent = false; is_stored = false;
       sent_ttl = (BUG == ttl_of_response_used -> holder_ttl : sent_ttl);
       remaining = MAX(remaining, sent_ttl - age)
     }
  :: d_step { is_sent = false; is_stored = false }
  :: d_step {
       observed >= (BUG == own_ttl_awaited -> leader_ttl : MAX(leader_ttl, recorded)) ->
       is_dead = true
     }
  :: d_step {
       remaining = MAX(remaining - 1, 0);
       age = (age < LONG -> age + 1 : LONG);
       observed = (observed < LONG -> observed + 1 : LONG)
     }
  :: assert(!is_dead || remaining == 0)
  od
}
