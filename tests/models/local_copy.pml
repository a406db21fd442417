/* When node 0 may read its own copy: hamgr/drivers/replicated_directory/brick_client.py.

   One file in a new subdirectory is written once, to at least two running bricks. These mark the
   top directory for a brick that has missed it. Healing a directory creates its entry and moves the
   mark there. Healing the file copies it. Bricks stop and start at any time. Once, node 1 gets an
   empty disk, or node 0 returns to a snapshot; the others mark that before the brick starts
   (copies.pml).

   The assertion is that an accepted copy has the file, if that was written before the question. */

#ifndef BUG
#define BUG none
#endif

/* A deliberate bug removes the condition that names it. */
#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = {
  none, others_not_asked, no_answer_accepted, single_pass, outdated_answer_accepted,
  stopped_copy_read, absent_entry_settled, presence_read_late
};

#define BIT(n) (1 << (n))
#define HAS(set, n) ((set) >> (n) & 1)
/* The levels of the tree. */
#define TOP 0
#define SUBDIRECTORY 1
#define FILE 2
/* The copies that a brick has marked at a level. */
#define MARKS(brick, level) marks[3 * (brick) + (level)]
#define IS_MARKED(level, n) HAS(MARKS(0, level) | MARKS(1, level) | MARKS(2, level), n)

byte running = 7, has_file, marks[9];
byte exists[3] = 7; /* The bricks that have the entry of a level, whatever its content. */
bool is_written, is_damaged, awaits_marks, is_asking;

/* Healing is modelled only while all bricks run. Without the only brick that has the file, the
   mount would lack it too. */
#define CAN_HEAL(level, n) (running == 7 && IS_MARKED(level, n) && HAS(exists[level], n))
#define HEAL_DIRECTORY(level, n) \
  :: d_step { CAN_HEAL(level, n) -> \
       for (i : 0 .. 2) { \
         MARKS(i, level + 1) = MARKS(i, level + 1) | MARKS(i, level) & ~exists[level + 1] & BIT(n); \
         MARKS(i, level) = MARKS(i, level) & ~BIT(n) \
       }; \
       exists[level + 1] = exists[level + 1] | BIT(n) }
#define HEAL(n) \
  HEAL_DIRECTORY(TOP, n) \
  HEAL_DIRECTORY(SUBDIRECTORY, n) \
  :: d_step { CAN_HEAL(FILE, n) -> \
       has_file = has_file | (is_written -> BIT(n) : 0); \
       for (i : TOP .. FILE) { MARKS(n, i) = MARKS(n, i) | MARKS(2, i) & ~BIT(n) }; \
       for (i : 0 .. 2) { MARKS(i, FILE) = MARKS(i, FILE) & ~BIT(n) } }

active proctype volume() {
  byte i;
  do
  :: atomic { !awaits_marks -> running = running ^ 1 }
  :: running = running ^ 2
  :: running = running ^ 4
  :: d_step { !is_written && (running == 3 || running >= 5) ->
       is_written = true; has_file = running;
       exists[SUBDIRECTORY] = running; exists[FILE] = running;
       for (i : 0 .. 2) { MARKS(i, TOP) = MARKS(i, TOP) | (HAS(running, i) -> 7 & ~running : 0) } }
  :: d_step { !is_damaged && !is_asking ->
       is_damaged = true; has_file = has_file & 5;
       exists[SUBDIRECTORY] = exists[SUBDIRECTORY] & 5; exists[FILE] = exists[FILE] & 5;
       for (i : TOP .. FILE) { MARKS(1, i) = 0 };
       MARKS(0, TOP) = MARKS(0, TOP) | 2; MARKS(2, TOP) = MARKS(2, TOP) | 2 }
  :: atomic { !is_damaged && !is_asking ->
       is_damaged = true; has_file = has_file & 6; running = running & 6; awaits_marks = true }
  :: atomic { awaits_marks ->
       awaits_marks = false; MARKS(1, FILE) = MARKS(1, FILE) | 1; MARKS(2, FILE) = MARKS(2, FILE) | 1 }
  HEAL(0)
  HEAL(1)
  HEAL(2)
  od
}

/* Block if a listed entry is marked. If the copy had the entry before, it is not read again. */
#define READ(brick, copy, level) \
  :: atomic { HAS(listed, level) -> is_present = HAS(exists[level], copy) }; \
     !HAS(MARKS(brick, level), copy); \
     atomic { \
       is_present = is_present || BUG == presence_read_late && HAS(exists[level], copy); \
       settled = settled | (UNLESS(absent_entry_settled, is_present) -> BIT(level) : 0); \
       listed = listed & ~BIT(level); \
       is_present = false }

/* Block unless the brick has no mark for the copy. Listing and reading are separate steps. */
inline require_unmarked(brick, copy) {
  settled = 0;
  do
  :: d_step {
       listed = (MARKS(brick, TOP) != 0) | (MARKS(brick, SUBDIRECTORY) != 0) << SUBDIRECTORY;
       lists_directory = (listed & ~settled) != 0;
       listed = (listed | (MARKS(brick, FILE) != 0) << FILE) & ~settled };
     do
     READ(brick, copy, TOP)
     READ(brick, copy, SUBDIRECTORY)
     READ(brick, copy, FILE)
     :: !listed -> break
     od;
     if
     :: UNLESS(single_pass, !lists_directory) -> break
     :: else
     fi
  od
}

active proctype reader() {
  bool was_written, is_present, lists_directory;
  byte others, n, listed, settled;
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
