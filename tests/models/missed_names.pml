/* The names of one directory on a returning copy: `missed_names`, `missed_links` and
   `unhealed_names` in hamgr/drivers/replicated_directory.

   The two other copies are one here, and keep running (assumption S15). The returning copy begins
   with any files under two names, as after a snapshot, and nothing has recorded the difference.
   Users change the names, and the owner of a link, at any time. GlusterFS records that while the
   brick is stopped, and heals a directory only if its entries are marked.

   The assertion is that a running copy without any mark equals the others. */

#ifndef RESERVED
#define RESERVED false          /* GlusterFS skips the second name when it reads an index. */
#endif
#ifndef PARTITION
#define PARTITION false         /* The copy begins current, and returns without a comparison. */
#endif
#ifndef BUG
#define BUG none
#endif

/* A deliberate bug removes the condition that names it. */
#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = {
  none, compared_before_marks, started_uncompared, ids_ignored, deleted_names_ignored,
  listed_without_mark, failed_comparison_ignored, present_link_unmarked, unanswered_link_unmarked,
  link_unmarked_without_directory, reserved_name_listed, reserved_name_ignored,
  returned_before_search
};

#define LINK 2                  /* The IDs are 0 for no file, 1 for a file, and this. */
#define IS_RESERVED(n) (RESERVED && n == 1)
#define HAS_LINK(copy) (copy[0] == LINK || copy[1] == LINK)

byte theirs[2], own[2];
bool listed[2];                 /* The name is in the index of some brick. */
bool differs[2];
bool is_missed;                 /* The others have the reserved name in their index. */
bool is_searched = true;        /* They have begun a search since the last change. */
bool is_extending;              /* The search has found the name, and has yet to mark all names. */
bool metadata_mark, entry_mark, full_mark;
bool is_answered, is_running;
byte step;                      /* Of the comparison, which has finished at 4. */
bool link_mark, has_old_owner;
bool is_unmarking;              /* The copy has answered that it lacks the link. */
bool is_lost;                   /* Damage has removed the link, and only its own mark shows that. */

inline choose(id) {
  if
  :: id = 0
  :: id = 1
  :: id = LINK
  fi
}

inline change(n) {
  !is_running -> choose(theirs[n]); listed[n] = true; entry_mark = true;
    is_missed = is_missed || IS_RESERVED(n); is_searched = !RESERVED
}

inline compare(n) {
  differs[n] = theirs[n] != own[n] && (BUG != ids_ignored || !theirs[n] || !own[n]) &&
               (BUG != deleted_names_ignored || theirs[n]);
  step++
}

/* GlusterFS cannot create a marked link. It marks one that it creates, which has the wrong owner. */
#define NEEDS_HEALING(n) ((listed[n] && !IS_RESERVED(n) || full_mark) && own[n] != theirs[n])
#define CREATES_LINK(n) (theirs[n] == LINK && !HAS_LINK(own))
inline heal(n) {
  is_running && entry_mark && NEEDS_HEALING(n) && !(CREATES_LINK(n) && link_mark) ->
    if
    :: CREATES_LINK(n) -> link_mark = true; has_old_owner = true
    :: else
    fi;
    own[n] = theirs[n]
}

active proctype directory() {
  atomic { choose(theirs[0]); choose(theirs[1]); choose(own[0]); choose(own[1]);
    if
    :: PARTITION -> own[0] = theirs[0]; own[1] = theirs[1]; is_answered = true; step = 4
    :: else
    fi }
  do
  :: atomic { change(0) }
  :: atomic { change(1) }
  :: atomic { !is_running && HAS_LINK(theirs) -> link_mark = true; has_old_owner = true }

  :: atomic { !is_answered -> is_answered = true; metadata_mark = true }
  :: atomic { step == 0 && UNLESS(compared_before_marks, is_answered) ->
       step = (metadata_mark -> 1 : 4) }
  :: atomic { step == 1 -> compare(0) }
  :: atomic { step == 2 -> compare(1) }
  :: atomic { step == 3 -> step = 4;
       if
       :: UNLESS(listed_without_mark, entry_mark) &&
          UNLESS(reserved_name_listed, !(RESERVED && differs[1])) ->
            listed[0] = listed[0] || differs[0]; listed[1] = listed[1] || differs[1]
       :: differs[0] || differs[1] -> entry_mark = true; full_mark = true
       :: else
       fi }
  /* The comparison fails, and the others answer a second request. */
  :: atomic { is_answered && step < 4 -> step = 4;
       full_mark = BUG != failed_comparison_ignored; entry_mark = entry_mark || full_mark }

  :: atomic { !is_searched && !is_extending -> is_searched = true;
       is_extending = is_missed && entry_mark && !full_mark && BUG != reserved_name_ignored }
  :: atomic { is_extending -> is_extending = false; entry_mark = true; full_mark = true }
  /* No code makes the copy wait for the search: `returned_before_search` is limitation L455. */
  :: atomic { is_answered && UNLESS(started_uncompared, step == 4) &&
       UNLESS(returned_before_search, is_searched && !is_extending) -> is_running = true }

  :: atomic { heal(0) }
  :: atomic { heal(1) }
  :: atomic { is_running && !NEEDS_HEALING(0) && !NEEDS_HEALING(1) && !is_lost ->
       entry_mark = false; full_mark = false }
  :: atomic { is_running -> metadata_mark = false }
  :: atomic { is_running && link_mark && HAS_LINK(own) -> link_mark = false; has_old_owner = false }

  :: atomic { is_running && link_mark && !entry_mark && own[0] == LINK && own[1] != LINK ->
       own[0] = 0; is_lost = true }
  :: atomic { link_mark && HAS_LINK(theirs) && UNLESS(link_unmarked_without_directory, entry_mark) &&
       (is_running -> UNLESS(present_link_unmarked, !HAS_LINK(own)) :
                      BUG == unanswered_link_unmarked) -> is_unmarking = true }
  :: atomic { is_unmarking -> is_unmarking = false; link_mark = false }

  :: atomic { is_running && !metadata_mark && !entry_mark && !link_mark ->
       assert(own[0] == theirs[0] && own[1] == theirs[1] && !(HAS_LINK(own) && has_old_owner)) }
  od
}
