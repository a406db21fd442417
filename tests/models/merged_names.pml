/* Which file a name gets when GlusterFS merges the copies of a directory: `heal_volfile` in
   hamgr/drivers/replicated_directory/volume.py.

   Each replacement gives the name a new ID. It reaches any of the copies, and can be acknowledged
   only if it has reached two. The merge ignores the marks, and runs while all three copies answer.

   The merge must never choose a file that is older than the last acknowledged one. It must choose
   one if every replacement was acknowledged. */

#ifndef BUG
#define BUG none
#endif

mtype = { none, first_copy_chosen, nothing_chosen };

#define HAS_QUORUM(set) (set == 3 || set >= 5)
#define REPLACEMENTS 4

byte id[3], latest, acknowledged;
bool is_interrupted;

inline choose(copy) {
  assert(id[copy] >= acknowledged);
  id[0] = id[copy]; id[1] = id[copy]; id[2] = id[copy]
}

active proctype volume() {
  byte reached, n;
  do
  :: atomic { latest < REPLACEMENTS ->
       latest++;
       select (reached : 1 .. 7);
       for (n : 0 .. 2) { id[n] = (reached & (1 << n) -> latest : id[n]) };
       if
       :: HAS_QUORUM(reached) -> acknowledged = latest
       :: is_interrupted = true
       fi }
  :: atomic {
       if
       :: BUG == first_copy_chosen -> choose(0)
       :: BUG != nothing_chosen && (id[0] == id[1] || id[0] == id[2]) -> choose(0)
       :: BUG != nothing_chosen && id[1] == id[2] -> choose(1)
       :: else -> assert(is_interrupted)
       fi }
  :: break
  od
}
