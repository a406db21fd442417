/* The CAs of three ZooKeeper servers during a key rotation: rule 29.8 of docs/developer/protocol.md.

   The operator runs each node's next step at any time, and so can skip a step on another node. The
   test of the heartbeats is omitted, because agents can be down. A command can be killed between
   any two actions, and a server can stop and start by itself. Node 0 has those faults, and a timer
   that finds its first certificates due.

   The assertions are that a finished step is in effect in the files and in the server, that a step
   separates no servers, and that neither a step nor the timer stops a second server. */

#ifndef BUG
#define BUG none
#endif

#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = { none, key_file_first, restart_judged_by_identity, late_start_ignored, tls_not_tried,
          majority_not_tested, step_without_lock, timer_without_lock, files_not_locked };

#define OLD 1
#define NEW 2
#define TIMER 4
/* A phase is the number of steps that a key file shows: add, use and drop. */
#define TRUST(phase) (phase == 0 -> OLD : (phase == 3 -> NEW : OLD | NEW))
#define ISSUER(phase) (phase < 2 -> OLD : NEW)
#define HAS_FILES(n, phase) (trust[n] == TRUST(phase) && issuer[n] == ISSUER(phase))
#define HAS_LOADED(n, phase) (used_trust[n] == TRUST(phase) && used_issuer[n] == ISSUER(phase))
#define ACCEPTS(n) (!up[n] || (used_trust[n] & ISSUER(next)) && (used_issuer[n] & TRUST(next)))
#define ALL_ACCEPT (ACCEPTS(0) && ACCEPTS(1) && ACCEPTS(2))
#define ALL_UP (up[0] && up[1] && up[2])

byte phase[3], trust[3] = OLD, issuer[3] = OLD, used_trust[3] = OLD, used_issuer[3] = OLD;
bool up[3] = true, has_unused_identity[3], is_locked[3], is_unfinished[3], is_restarting[3];
bool is_due = true, was_killed, has_stopped;
byte lock;                      /* In ZooKeeper: 0, TIMER, or a node's number plus 1. */

inline start(n) {
  up[n] = true; has_unused_identity[n] = false; used_trust[n] = trust[n]; used_issuer[n] = issuer[n]
}

inline restart(n) {
  assert(!is_restarting[(n + 1) % 3] && !is_restarting[(n + 2) % 3]);
  up[n] = false; is_restarting[n] = true
}

inline leave() {
  lock = (lock == _pid + 1 -> 0 : lock); is_locked[_pid] = false; is_restarting[_pid] = false;
  at = 0; next = 0; writes = false; restarts = false
}

active [3] proctype command() {
  byte at, next;
  bool writes, restarts;
  do
  :: d_step { at == 0 && phase[_pid] < 3 && !is_locked[_pid] ->
       is_locked[_pid] = true; next = phase[_pid] + 1; writes = !HAS_FILES(_pid, next);
       if :: BUG == key_file_first -> phase[_pid] = next :: else fi;
       if
       :: !up[_pid] -> at = 2
       :: up[_pid] && BUG == restart_judged_by_identity && !writes && !has_unused_identity[_pid] ->
          at = 7
       :: else -> at = 1
       fi }
  :: d_step { at == 1 && UNLESS(step_without_lock, !lock) ->
       if
       :: UNLESS(majority_not_tested, ALL_UP || !up[_pid]) ->
          assert(!up[_pid] || up[0] + up[1] + up[2] - 1 >= 2);
          lock = _pid + 1; restarts = true; at = 2
       :: else -> leave()
       fi }
  :: d_step { at == 2 -> if :: UNLESS(tls_not_tried, ALL_ACCEPT) -> at = 3 :: else -> leave() fi }
  :: d_step { at == 3 -> is_unfinished[_pid] = true; is_due = is_due && _pid; at = 4;
       if :: writes -> issuer[_pid] = ISSUER(next); has_unused_identity[_pid] = true :: else fi }
  :: d_step { at == 4 -> trust[_pid] = (writes -> TRUST(next) : trust[_pid]); at = 5 }
  :: d_step { at == 5 && !restarts -> at = (UNLESS(late_start_ignored, !up[_pid]) -> 7 : 1) }
  :: d_step { at == 5 && restarts -> restart(_pid); at = 6 }
  :: d_step { at == 6 && up[_pid] -> assert(has_stopped || ALL_ACCEPT);
       is_restarting[_pid] = false; lock = 0; at = 7 }
  :: d_step { at == 7 -> phase[_pid] = next; is_unfinished[_pid] = false; leave() }
  :: d_step { at && !_pid && !was_killed -> was_killed = true; leave() }
  :: d_step { !up[_pid] -> start(_pid) }
  :: d_step { !_pid && !has_stopped -> has_stopped = true; up[0] = false }
  :: d_step { !at && !is_unfinished[_pid] ->
       assert(HAS_FILES(_pid, phase[_pid]) && (!up[_pid] || HAS_LOADED(_pid, phase[_pid]))) }
  od
}

active proctype timer() {
  d_step { is_due && !is_locked[0] -> is_locked[0] = BUG != files_not_locked }
  d_step { issuer[0] = OLD; has_unused_identity[0] = true }
  trust[0] = OLD;
  d_step { UNLESS(timer_without_lock, !lock) -> lock = TIMER; restart(0) }
  d_step { up[0] -> is_restarting[0] = false; lock = 0; is_locked[0] = false }
}
