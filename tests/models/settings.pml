/* `app configure`, with and without --undo: rule 35.15 of docs/developer/protocol.md.

   Two servers have the former settings. Either version of the settings works, crashes now and then,
   or never passes the health check. A server can also crash for another reason, and then reads the
   stored settings. A new leader repeats a step from its beginning.

   The assertions are that an application that has served does so afterwards, with the stored
   settings; that a sound one is not interrupted; and that the former settings do not defeat an undo
   of failing servers. */

#ifndef BUG
#define BUG none
#endif

#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = { none, serving_undo_kept, failing_undo_judged, failing_servers_rolled,
          sound_servers_stopped, useless_settings_return, changed_server_kept };

#define WORKS 0
#define CRASHES 1
#define BROKEN 2
#define SERVES(n) (!is_stopped && quality[loaded[n]] != BROKEN)
#define LEAVES_FAILING (is_undo && is_failing)
#define IS_TOGETHER (BUG != failing_servers_rolled && UNLESS(sound_servers_stopped, is_failing))
#define IS_OPTIONAL (BUG != useless_settings_return && LEAVES_FAILING && \
                     UNLESS(serving_undo_kept, !was_healthy))
#define CAN_FAIL(n) (quality[loaded[n]] != WORKS)
/* The health check counts only if it passed before. */
#define CAN_PASS(n) (SERVES(n) || !was_healthy)

byte quality[2];                /* Of the former settings and of the proposal. */
bit stored, loaded[2], crashed[2];
bool is_undo, was_healthy, is_failing, is_stopped, has_begun;

active proctype operation() {
  byte n;
  atomic {
    select(n : 0 .. 8); quality[0] = n / 3; quality[1] = n % 3; n = 0;
    if :: is_undo = true :: skip fi
  }
  atomic {
    was_healthy = SERVES(0) || SERVES(1); has_begun = true;
    is_failing = crashed[0] && crashed[1] || is_undo && (crashed[0] || crashed[1] || !was_healthy)
  }
store:
  stored = 1;
  if
  :: UNLESS(failing_undo_judged, !LEAVES_FAILING) && (CAN_FAIL(0) || CAN_FAIL(1)) -> goto withdraw
  :: skip -> goto store
  :: skip
  fi;
restart:
  if
  :: IS_TOGETHER ->
     is_stopped = true;
     assert(!was_healthy || crashed[0] || crashed[1]);
     if :: skip -> goto restart :: skip fi;
     atomic { is_stopped = false; loaded[0] = stored; loaded[1] = stored }
     if :: CAN_FAIL(0) -> goto failed :: CAN_PASS(0) :: skip -> goto restart fi
  :: else ->
     for (n : 0 .. 1) {
       loaded[n] = stored;
       /* A rolling restart also fails if the server that should take the users does. */
       if :: CAN_FAIL(0) || CAN_FAIL(1) -> goto failed :: CAN_PASS(n) :: skip -> goto restart fi
     }
  fi;
  goto finished;
failed:
  if :: IS_OPTIONAL -> goto finished :: else fi;
withdraw:
  stored = 0;
  assert(!LEAVES_FAILING || was_healthy && quality[1] != WORKS);
  for (n : 0 .. 1) {
    if :: !SERVES(n) || BUG != changed_server_kept -> loaded[n] = stored :: else fi;
    if :: skip -> goto withdraw :: skip fi
  }
finished:
  assert(loaded[0] == stored && loaded[1] == stored);
  assert(!was_healthy || SERVES(0) && SERVES(1))
}

active [2] proctype server() {
  do
  :: d_step { crashed[_pid - 1] = crashed[_pid - 1] || !has_begun; loaded[_pid - 1] = stored }
  od
}
