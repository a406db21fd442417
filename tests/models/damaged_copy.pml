/* When a backup of node 0's copy counts: hamgr/drivers/replicated_directory/entry_check.py.

   One file has a version on each copy. A write reaches the copies in any order, and ends within the
   pause between the two readings. One disk damages the file at most once, before the backup. With
   WITNESS, node 2 stores no content, so its file is always empty, as is a damaged one.

   A backup with damaged content must not count without a report, and not at all if two other copies
   have the content. An intact copy must never be outvoted. */

#ifndef BUG
#define BUG none
#endif

/* A deliberate bug removes the condition that names it. */
#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = { none, contents_not_compared, witness_votes, difference_read_once, one_copy_outvotes };

#define EMPTY 0
#define NOBODY 3

byte content[3], version = 1, unwritten, damaged = NOBODY;
bool has_witness, is_begun;

active proctype users() {
  is_begun;
  do
  :: atomic { !unwritten && version < 4 && damaged != 0 ->
       version++; unwritten = (has_witness -> 3 : 7) }
  :: atomic { unwritten & 1 -> content[0] = version; unwritten = unwritten & 6 }
  :: atomic { unwritten & 2 -> content[1] = version; unwritten = unwritten & 5 }
  :: atomic { unwritten & 4 -> content[2] = version; unwritten = unwritten & 3 }
  :: !unwritten -> break
  od
}

#define VOTES(n) (n == 1 || UNLESS(witness_votes, !has_witness))
#define IS_CONFIRMED (seen[1] == seen[0] || VOTES(2) && seen[2] == seen[0])

active proctype backup() {
  byte seen[3], n, awaited;
  bool is_reported, is_outvoted;
  atomic {
    if :: has_witness = true :: skip fi;
    content[0] = 1; content[1] = 1; content[2] = (has_witness -> EMPTY : 1);
    select (damaged : 0 .. NOBODY);
    if :: damaged != NOBODY -> content[damaged] = EMPTY :: else fi;
    is_begun = true
  };
  for (n : 0 .. 2) { seen[n] = content[n] };
  is_reported = BUG != contents_not_compared && !IS_CONFIRMED;
  if
  :: BUG != difference_read_once ->
       awaited = version;
       !unwritten || version > awaited;
       for (n : 0 .. 2) { is_reported = is_reported && (!VOTES(n) && n || seen[n] == content[n]) }
  :: else
  fi;
  is_outvoted = is_reported && UNLESS(one_copy_outvotes, VOTES(2) && seen[1] == seen[2]);
  assert(damaged != 0 || (has_witness -> is_reported : is_outvoted));
  assert(damaged == 0 || !is_outvoted)
}
