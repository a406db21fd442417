/* The recovery of the last node: rule 28 of docs/developer/protocol.md.

   The command can stop after any step, and the survivor can then boot. The former nodes return as a
   majority at any time, and can reboot. A notice can be lost, late, or reach a new node.

   The assertions are that the survivor never runs on the former plan with its own ZooKeeper, that a
   former node never serves after a notice or begins a backup after the command, and that no notice
   stops a node of the new cluster. */

#ifndef BUG
#define BUG none
#endif

#define UNLESS(bug, condition) (BUG == bug || (condition))
mtype = {
  none, agent_starts_midway, notice_not_saved, cluster_id_kept, backups_not_claimed,
  late_backup_is_latest
};

#define OLD 1
#define NEW 2

bool is_converting, has_own_server, has_new_plan, is_finished;
byte cluster_id = OLD, repository_site = OLD;
bool agent_runs, is_notice_sent;
bool former_serves, was_notified, is_retired;
bool former_saves;
byte latest_backup = OLD;

active proctype command() {
  is_converting = true;
  agent_runs = false;
  has_own_server = true;
  has_new_plan = true;
  cluster_id = (BUG == cluster_id_kept -> OLD : NEW);
  is_converting = false;
  UNLESS(backups_not_claimed, repository_site == NEW) -> is_finished = true
}

active proctype nodes() {
  do
  :: atomic { UNLESS(agent_starts_midway, !is_converting) -> agent_runs = true }
  :: agent_runs = false
  :: atomic { agent_runs && has_own_server -> assert(has_new_plan); is_notice_sent = true }
  :: atomic { agent_runs && has_new_plan -> repository_site = NEW; latest_backup = NEW }
  :: atomic { !is_retired -> former_serves = true; assert(!was_notified) }
  :: atomic {
       is_notice_sent -> was_notified = true; former_serves = false;
       is_retired = BUG != notice_not_saved
     }
  :: atomic { former_serves && repository_site <= OLD -> assert(!is_finished); former_saves = true }
  /* A backup that has begun can end at any time, but a restore orders the backups by their site. */
  :: atomic {
       former_saves -> former_saves = false;
       latest_backup = (BUG == late_backup_is_latest -> OLD : repository_site)
     }
  :: atomic { is_finished -> assert(latest_backup == NEW) }
  /* A new node has the name and the address of a former one, and the survivor's cluster ID. */
  :: atomic { is_finished && is_notice_sent -> assert(cluster_id != OLD) }
  od
}
