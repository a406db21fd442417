/* The changes between a plain directory and copies: growth.py, plain.py and copies.py in
   hamgr/drivers/replicated_directory.

   Node 0 begins alone, and node 1 stands for the added nodes. The files are a version number. The
   volume is one value, because copies.pml covers its copies, except that the copy of node 0 can lag.
   After the way back, node 1 keeps its outdated copy. Node 0 can lose power at any time, and return
   to a snapshot from before the switch once the growth has finished.

   The assertion is that each mount shows the last write. */

#ifndef BUG
#define BUG none
#endif
#define WRITES 3

#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = {
  none, switched_while_mounted, switched_without_last_pass, switch_not_withdrawn, unfilled_mounted,
  former_origin_kept, lagging_copy_kept, verified_while_used, restored_plain_mounted,
  restored_plain_followed
};
mtype = { single, copy_only, grown };

mtype config = single;
byte written, plain, volume, brick;     /* `brick` is the copy of node 0. */
bool has_plain = true, is_restored;
bool is_mounted[2];
bool is_requested, has_seen_request, has_copied, is_verified;
bool is_foreign, is_filled;             /* The copy of node 1. */
byte foreign;

#define SEEN(n) (n == 0 -> (has_plain -> plain : volume) : (is_foreign -> foreign : volume))

inline use(n) {
  is_mounted[n] -> assert(SEEN(n) == written);
  if
  :: written < WRITES && n == 0 && has_plain -> written++; plain = written
  :: written < WRITES && !(n == 0 && has_plain) -> written++; volume = written
  :: skip
  fi
}

inline end_pass() { has_seen_request = false; has_copied = false }

active proctype cluster() {
  do
  :: atomic { use(0) }
  :: atomic { use(1) }
  :: atomic { is_mounted[0] = false }
  :: atomic { is_mounted[1] = false }
  :: atomic { UNLESS(restored_plain_mounted, !(has_plain && config == grown && is_filled && !is_foreign)) ->
       is_requested = is_requested && BUG == switch_not_withdrawn;
       has_seen_request = has_seen_request && is_requested;
       is_mounted[0] = true; is_verified = false }
  :: atomic { config == grown && UNLESS(unfilled_mounted, is_filled) ->
       is_mounted[1] = true; is_verified = false }
  :: atomic { is_mounted[0] = false; is_requested = false; end_pass() }     /* A power cut. */

  :: atomic { config == single -> config = copy_only; volume = 0 }
  :: atomic { has_plain && is_filled && UNLESS(restored_plain_followed, config == copy_only) ->
       is_foreign = false; is_filled = false; volume = 0 }
  :: atomic { config == copy_only && UNLESS(former_origin_kept, !is_foreign) -> config = grown }
  :: atomic { config == grown && has_plain && UNLESS(switched_while_mounted, !is_mounted[0]) ->
       is_requested = true }
  :: atomic { has_seen_request = is_requested; has_copied = false }
  :: atomic { config != single && has_plain && !is_filled -> volume = plain; has_copied = true }
  :: atomic { has_copied && is_requested && UNLESS(switched_without_last_pass, has_seen_request) ->
       has_plain = false; is_requested = false; end_pass() }
  :: atomic { !has_plain -> is_filled = true }
  :: atomic { config != single && has_plain && !is_restored ->              /* It is cancelled. */
       config = single; is_requested = false; end_pass() }

  :: atomic { !has_plain -> brick = volume }
  :: atomic { !has_plain && UNLESS(verified_while_used, !is_mounted[0] && !is_mounted[1]) &&
              UNLESS(lagging_copy_kept, brick == volume) -> is_verified = true }
  :: atomic { is_verified && !is_mounted[0] && !is_mounted[1] ->
       config = single; has_plain = true; plain = brick; is_verified = false;
       is_foreign = is_filled; foreign = volume }

  :: atomic { !has_plain && is_filled ->
       has_plain = true; is_restored = true; is_mounted[0] = false; is_verified = false }
  :: atomic { is_restored && is_filled ->
       has_plain = false; is_restored = false; is_requested = false; brick = 0; end_pass() }
  od
}
