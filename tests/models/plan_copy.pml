/* The automatic repair of a single node's records: rule 28.11 of docs/developer/protocol.md.

   An operation orders or ends a stop, or adds nodes. The agent's disk lags, and a power cut discards
   its queue. ZooKeeper can lose its data at any time.

   The assertion is that a repair forgets no stop order, no begun operation and no other node. */

#ifndef BUG
#define BUG none
#endif

#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = { none, worker_before_removal, copied_during_operation, copied_with_peers };

#define ABSENT 2

bool is_open, has_begun, is_stopped, has_peers, is_lost, may_exist;
byte copy = ABSENT, job;
chan disk = [2] of { byte };

active proctype node() {
  do
  :: atomic { !is_lost -> is_open = true }
  :: atomic { !is_lost && is_open && UNLESS(worker_before_removal, !may_exist) -> has_begun = true }
  :: atomic { !is_lost && has_begun -> is_stopped = !is_stopped }
  :: atomic { !is_lost && has_begun -> has_peers = !has_peers }
  :: atomic { !is_lost -> is_open = false; has_begun = false }

  :: atomic { !is_lost && len(disk) == 0 && UNLESS(copied_during_operation, !is_open) &&
       UNLESS(copied_with_peers, !has_peers) -> may_exist = true; disk!is_stopped }
  :: atomic { !is_lost && len(disk) == 0 && (is_open || has_peers) -> disk!ABSENT }
  :: atomic { disk?copy -> may_exist = copy != ABSENT }
  :: atomic { disk?job -> job = 0; may_exist = copy != ABSENT }

  :: is_lost = true
  :: atomic { is_lost && copy != ABSENT -> assert(copy == is_stopped && !has_begun && !has_peers);
       is_lost = false; is_open = false }
  od
}
