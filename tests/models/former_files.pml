/* The files that a restore combines with the database: rule 28.7 of docs/developer/protocol.md.

   Cluster 0 is the first, and each recovery creates the next. In each unit of time, a new cluster
   takes over the database's backups, or a cluster begins a snapshot of its files, or nothing
   happens. A cluster need not ever save its files. A restore can run at any time, to any time.

   In one run, either former clusters still save files, or a site number is later than its takeover,
   because a wrong clock has used the lower numbers.

   With MariaDB, the last cluster can also be lost after it has saved files, but before its first
   backup of the database. Only a restore of the latest data then finds a database.

   The assertion is that a restore which is not refused has the database and the files of one
   cluster. */

#ifndef BUG
#define BUG none
#endif

#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = { none, former_files_restored, later_files_accepted, only_last_takeover_known,
        late_snapshot_trusted, site_number_trusted, former_database_restored };

#define TIMES 8
#define CLUSTERS 4
#define NOBODY CLUSTERS

byte database[TIMES];           /* For each time, the cluster whose database a restore gets. */
byte files[TIMES];              /* For each time, the cluster that began a snapshot, or NOBODY. */
byte site[CLUSTERS];            /* The time of the takeover, as its number tells it. */
byte saved_at[CLUSTERS];        /* The time of the cluster's last snapshot. */
byte now, newest, files_site;
bool has_wrong_clock;

inline take_over(number) { newest++; site[newest] = number }
inline save(cluster) {
  files[now] = cluster; saved_at[cluster] = now;
  files_site = (files_site < cluster -> cluster : files_site)
}

#define NEXT_SITE(c) site[(BUG == only_last_takeover_known -> newest : c + 1)]
#define IS_LAST(c) (c == newest || BUG == later_files_accepted && files_site == newest)
#define MAY_RESTORE(time, c) UNLESS(former_files_restored, IS_LAST(c) || \
  UNLESS(late_snapshot_trusted, time < NEXT_SITE(c)) && \
  UNLESS(site_number_trusted, time <= saved_at[c]))

active proctype history() {
  byte target, base, former;
  if :: has_wrong_clock = true :: skip fi;
  do
  :: atomic { now < TIMES - 1 -> now++; files[now] = NOBODY;
       if
       :: skip
       :: newest < CLUSTERS - 1 && site[newest] < now -> take_over(now)
       :: newest < CLUSTERS - 1 && has_wrong_clock -> take_over(TIMES + newest)
       :: save(newest)
       :: newest && !has_wrong_clock -> select(former : 0 .. newest - 1); save(former); former = 0
       fi;
       database[now] = newest }
  :: break
  od;
  atomic {
    /* The order of snapshots depends on clocks, so the restore may begin with any earlier one. */
    select(target : 0 .. now);
    select(base : 0 .. target);
    if
    :: files[base] != NOBODY && MAY_RESTORE(target, files[base]) ->
       assert(files[base] == database[target])
    :: else
    fi;
    if
    :: files_site = newest + 1
    :: skip
    fi;
    if
    :: files_site >= newest && UNLESS(former_database_restored, files_site <= newest) ->
       assert(files_site == database[now])
    :: else
    fi
  }
}
