/* When node 0 may read its own copy: hamgr/drivers/replicated_directory/brick_client.py.

   One file is written once, to at least two running bricks. These mark its directory for a brick
   that has missed it. Healing first moves that mark to the file, and then copies the file. Bricks
   stop and start at any time. Once, node 1 gets an empty disk, or node 0 returns to a snapshot; the
   others mark that before the brick starts (copies.pml).

   The assertion is that an accepted copy has the file, if that was written before the question. */

#ifndef BUG
#define BUG none
#endif

/* A deliberate bug removes the condition that names it. */
#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = {
  none, others_not_asked, no_answer_accepted, single_pass, outdated_answer_accepted,
  stopped_copy_read
};

#define BIT(n) (1 << (n))
#define HAS(set, n) ((set) >> (n) & 1)

byte running = 7, has_file, on_directory[3], on_file[3];
bool is_written, is_damaged, awaits_marks, is_asking;

/* Healing is modelled only while all bricks run. Without the only brick that has the file, the
   mount would lack it too. */
#define HEAL(n) \
  :: atomic { running == 7 && HAS(on_directory[0] | on_directory[1] | on_directory[2], n) -> \
       for (i : 0 .. 2) { \
         on_file[i] = on_file[i] | on_directory[i] & BIT(n); \
         on_directory[i] = on_directory[i] & ~BIT(n) \
       } } \
  :: atomic { running == 7 && HAS(on_file[0] | on_file[1] | on_file[2], n) -> \
       has_file = has_file | (is_written -> BIT(n) : 0); \
       on_directory[n] = on_directory[n] | on_directory[2] & ~BIT(n); \
       on_file[n] = on_file[n] | on_file[2]; \
       for (i : 0 .. 2) { on_file[i] = on_file[i] & ~BIT(n) } }

active proctype volume() {
  byte i;
  do
  :: atomic { !awaits_marks -> running = running ^ 1 }
  :: running = running ^ 2
  :: running = running ^ 4
  :: atomic { !is_written && (running == 3 || running >= 5) ->
       is_written = true; has_file = running;
       for (i : 0 .. 2) {
         on_directory[i] = on_directory[i] | (HAS(running, i) -> 7 & ~running : 0)
       } }
  :: atomic { !is_damaged && !is_asking ->
       is_damaged = true; has_file = has_file & 5; on_directory[1] = 0; on_file[1] = 0;
       on_directory[0] = on_directory[0] | 2; on_directory[2] = on_directory[2] | 2 }
  :: atomic { !is_damaged && !is_asking ->
       is_damaged = true; has_file = has_file & 6; running = running & 6; awaits_marks = true }
  :: atomic { awaits_marks ->
       awaits_marks = false; on_file[1] = on_file[1] | 1; on_file[2] = on_file[2] | 1 }
  HEAL(0)
  HEAL(1)
  HEAL(2)
  od
}

/* Block unless the brick has no mark for the copy. Listing and reading are separate steps. */
inline require_unmarked(brick, copy) {
  is_known = false;
  do
  :: atomic { lists_directory = on_directory[brick] != 0; lists_file = on_file[brick] != 0 };
     !(lists_file && HAS(on_file[brick], copy));
     !(lists_directory && HAS(on_directory[brick], copy));
     if
     :: UNLESS(single_pass, is_known || !lists_directory) -> break
     :: else -> is_known = true
     fi
  od
}

active proctype reader() {
  bool was_written, is_known, lists_directory, lists_file;
  byte others, n;
  atomic { is_asking = true; was_written = is_written };
  UNLESS(stopped_copy_read, HAS(running, 0));
  others = running & 6;
  UNLESS(no_answer_accepted, others);
  for (n : 1 .. 2) {
    if
    :: UNLESS(outdated_answer_accepted, others != BIT(n))
    :: else -> require_unmarked(0, n)
    fi;
    if
    :: UNLESS(others_not_asked, !HAS(others, n))
    :: else -> require_unmarked(n, 0)
    fi
  };
  assert(!was_written || HAS(has_file, 0))
}
