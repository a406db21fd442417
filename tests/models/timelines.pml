/* The timeline numbers of last survivors: rule 28.7 of docs/developer/protocol.md.

   Site 0 is the former cluster. Sites 1 and 2 are nodes that have missed all of its promotions, and
   are recovered in turn. Every site keeps running. A promotion ends its permission to archive, and
   a round renews that unless a higher site has taken over the repository.

   The assertion is that no two sites archive the same number. The last two bugs instead remove an
   assumption, and show limitation L475. */

#ifndef BUG
#define BUG none
#endif

#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = {
  none, no_timeline_skipped, repository_not_asked, skip_recorded_early, site_not_tested,
  recovered_together, gap_exhausted
};

#define SKIPPED 2
#define PROMOTIONS 4            /* Of all sites together, without the first of each survivor. */
#define OTHERS(s) (7 & ~(1 << s))

byte timeline[3] = 1, answer[3];
bool has_skipped[3], is_primary[3], may_archive[3], has_archived[3];
byte writers[16];               /* For each number, one bit for each site that has archived it. */
byte repository_site, newest = 1, promotions;

/* Whether a number is beyond the gap of a survivor that has yet to take over. */
#define IS_RESERVED(s, number) (answer[s] && repository_site < s && number > answer[s] + SKIPPED)

active [3] proctype site() {
  atomic { is_primary[_pid] = !_pid }
  do
  :: atomic { _pid && !answer[_pid] &&
       UNLESS(recovered_together, _pid == 1 || has_archived[1]) -> answer[_pid] = newest }
  /* An attempt is interrupted before the server has chosen its timeline. */
  :: atomic { answer[_pid] && !is_primary[_pid] -> answer[_pid] = 0;
       has_skipped[_pid] = BUG == skip_recorded_early }
  :: atomic { answer[_pid] && !is_primary[_pid] ->
       if
       :: has_skipped[_pid] -> timeline[_pid]++
       :: else -> timeline[_pid] = (BUG == repository_not_asked -> 1 : answer[_pid]) +
                                   (BUG == no_timeline_skipped -> 0 : SKIPPED) + 1
       fi;
       has_skipped[_pid] = true; is_primary[_pid] = true }

  /* Until it is excluded, no site gets further than SKIPPED beyond what a survivor can learn. */
  :: atomic { is_primary[_pid] && promotions < PROMOTIONS &&
       UNLESS(gap_exhausted, repository_site > _pid || timeline[_pid] < newest + SKIPPED &&
         !IS_RESERVED(1, timeline[_pid] + 1) && !IS_RESERVED(2, timeline[_pid] + 1)) ->
       promotions++; timeline[_pid]++; may_archive[_pid] = false }
  :: atomic { is_primary[_pid] ->
       may_archive[_pid] = UNLESS(site_not_tested, repository_site <= _pid);
       repository_site = (repository_site < _pid -> _pid : repository_site) }
  :: atomic { may_archive[_pid] -> assert(!(writers[timeline[_pid]] & OTHERS(_pid)));
       writers[timeline[_pid]] = 1 << _pid; has_archived[_pid] = true;
       newest = (newest < timeline[_pid] -> timeline[_pid] : newest) }
  od
}
