/* The restore of a Galera cluster: rules M2, M17, M27 and M29 of docs/developer/self-electing.md.

   Three members commit to one log. `at` is how much of it a member has, and `component` names the
   members at that commit. A member can leave at any time, so the order in which M27 has them leave
   is one of many. The members that consent to a bootstrap are outside the group (M3, M4); the
   absent ones may be anywhere.

   The assertions are that there is one group, that its founder has every commit, that the replaced
   data never returns, that a restore discards no commit that was made without its member, and that
   no client commits while the restored data has never been copied. */

#ifndef BUG
#define BUG none
#endif
#define COMMITS 6
#define NOBODY 3

/* A deliberate bug removes the condition that names it. */
#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = {
  none, restored_without_founding, last_component_ignored, restore_not_counted, ancestors_dropped,
  request_outlives_join, writer_before_copy, wait_ends_with_worker
};

#define BIT(n) (1 << (n))
#define HAS(set, n) ((set) >> (n) & 1)

byte group = 7, last, at[3], component[3] = 7;
byte restoring = NOBODY;
byte has_restored_data;
bool is_installed, was_passed_over, awaits_copy;

#define COVERS(n, present, m) (!HAS(present, m) || at[n] >= at[m])
#define IS_MOST_COMPLETE(n, present) \
  (COVERS(n, present, 0) && COVERS(n, present, 1) && COVERS(n, present, 2))
#define HAS_LAST_GROUP(n, present) (HAS(component[n], n) && !(component[n] & ~(present)))
#define IS_FOUNDER(n, present) (!(group & (present)) && IS_MOST_COMPLETE(n, present) && \
  ((present) == 7 || UNLESS(last_component_ignored, HAS_LAST_GROUP(n, present))))

inline apply(n) {
  at[n] = last; component[n] = group;
  has_restored_data = has_restored_data & ~BIT(n) | is_installed << n
}

inline commit(n) {
  last++; apply(n);
  was_passed_over = was_passed_over || restoring != NOBODY && !HAS(group, restoring)
}

/* The installation is one step, and the member can fail before it has formed the group. Until
   then, the data names no component. */
inline install(n) {
  assert(!group && !was_passed_over);
  is_installed = true; awaits_copy = true; has_restored_data = BIT(n); restoring = NOBODY; component[n] = 0;
  last = at[n] + (BUG != restore_not_counted);
  at[n] = (BUG == ancestors_dropped -> 0 : last)
}

inline bootstrap(n, present) {
  last < COMMITS && (IS_FOUNDER(n, present) ||
                     BUG == restored_without_founding && restoring == n && !HAS(group, n)) ->
    if
    :: restoring == n -> install(n)
    :: else -> skip
    fi;
    if
    :: assert(!group && HAS(has_restored_data, n) == is_installed && at[n] == last);
       group = BIT(n); commit(n)
    :: skip
    fi
}

/* The donor commits the new component first. */
inline join(n, donor) {
  last < COMMITS && !HAS(group, n) && HAS(group, donor) ->
    group = group | BIT(n); commit(donor); apply(n); awaits_copy = false;
    if
    :: restoring == n && BUG != request_outlives_join -> restoring = NOBODY; was_passed_over = false
    :: else -> skip
    fi
}

/* The request is in the worker's memory, and can also expire. The wait is stored with the data. */
inline restart_worker(n) {
  if
  :: restoring == n -> restoring = NOBODY; was_passed_over = false
  :: HAS(has_restored_data, n) -> awaits_copy = awaits_copy && BUG != wait_ends_with_worker
  fi
}

inline member(n, a, b) {
  if
  :: last < COMMITS && HAS(group, n) && UNLESS(writer_before_copy, !awaits_copy) ->
       assert(!is_installed || has_restored_data != BIT(n)); commit(n)
  :: HAS(group, n) && at[n] < last -> at[n] = last;
       component[n] = (at[a] == last -> component[a] : component[b])
  :: HAS(group, n) -> group = group & ~BIT(n)
  :: HAS(group, n) && restoring == NOBODY && !is_installed -> restoring = n
  :: restart_worker(n)
  :: join(n, a)
  :: join(n, b)
  :: bootstrap(n, BIT(n))
  :: bootstrap(n, BIT(n) | BIT(a))
  :: bootstrap(n, BIT(n) | BIT(b))
  :: bootstrap(n, 7)
  fi
}

active proctype cluster() {
  do
  :: atomic { member(0, 1, 2) }
  :: atomic { member(1, 0, 2) }
  :: atomic { member(2, 0, 1) }
  od
}
