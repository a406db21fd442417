/* The timeline numbers of last survivors: rules 28.7 and 28.10 of docs/developer/protocol.md.

   Cluster 0 is the former one. Clusters 1 and 2 are survivors, which are recovered at any time. A
   survivor begins with any timeline, because the repository may not have answered. Every cluster
   keeps running. A round can fail, or end in a promotion, at any step.

   The assertions are that no two clusters archive the same number, and that the latest backup of
   the files is from a cluster whose database is in the repository. */

#ifndef BUG
#define BUG none
#endif

#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = { none, used_number_claimed, sites_equal, claim_not_tested_again, site_not_tested_again,
        files_before_database };

#define PROMOTIONS 2            /* Of all clusters together, without the first of each survivor. */
#define SITE(c) (BUG == sites_equal && c == 2 -> 1 : c)
#define MAX(a, b) (a < b -> b : a)
#define IS_FREE UNLESS(used_number_claimed, newest < first)

byte writers[6];                /* For each number, one bit for each cluster that has archived it. */
byte archivers;                 /* One bit for each cluster that has archived any. */
byte files_site, repository_site, newest = 1, promotions;

active [3] proctype cluster() {
  byte first = 1, timeline, step;
  bool has_claimed = !_pid;
  atomic { if :: _pid -> first = 2 :: _pid -> first = 3 :: else fi; timeline = first }
  do
  :: step = 0
  :: atomic { promotions < PROMOTIONS -> promotions++; timeline++; step = 0 }
  :: atomic { step == 0 && repository_site <= SITE(_pid) -> step = (has_claimed -> 4 : 1) }
  :: atomic { step == 1 && IS_FREE -> step++ }
  :: atomic { step == 2 -> repository_site = MAX(repository_site, SITE(_pid)); step++ }
  :: atomic { step == 3 && UNLESS(claim_not_tested_again, IS_FREE) -> has_claimed = true; step++ }
  :: atomic { step == 4 -> newest = MAX(newest, timeline); step++ }
  :: atomic { step == 5 && UNLESS(site_not_tested_again, repository_site <= SITE(_pid)) -> step++ }
  :: atomic { step == 6 -> assert(!(writers[timeline] & ~(1 << _pid)));
       writers[timeline] = 1 << _pid; archivers = archivers | 1 << _pid; step++ }
  :: atomic { files_site < SITE(_pid) && UNLESS(files_before_database, step == 7) ->
       files_site = SITE(_pid); assert(archivers & 1 << _pid) }
  od
}
