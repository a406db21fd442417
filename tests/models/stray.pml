/* When a heartbeat overrides the record of a stray instance: rules 31.6 and 31.8 of
   docs/developer/protocol.md.

   A stray instance appears on one node and may stop. A leader records it. The observer is the next
   holder or the next leader. Its heartbeats and those of the node can be late, repeated or lost,
   and it can miss the fragment that has the group's report.

   The assertion is that the observer never disregards the record while the instance runs. */

#ifndef BUG
#define BUG none
#endif

mtype = { none, incomplete_heartbeat_trusted, earlier_heartbeat_trusted };

bool has_appeared, runs, is_recorded;
bool has_read_record;

/* Each of these tells whether a heartbeat of the observer was sent after it had read the record. */
bool sent_later, echo_at_node, echo_in_flight, echo_at_observer;

bool report_in_flight;          /* The heartbeat of the node reports the instance. */
bool report_at_observer;        /* The same for the last one that arrived completely. */
bool is_complete = true;

active proctype cluster() {
  do
  :: d_step { !has_appeared -> has_appeared = true; runs = true }
  :: runs = false
  :: d_step { runs -> is_recorded = true }
  :: has_read_record = is_recorded
  :: sent_later = has_read_record
  :: echo_at_node = sent_later
  :: d_step { report_in_flight = runs; echo_in_flight = echo_at_node }
  :: d_step {
       echo_at_observer = echo_in_flight; report_at_observer = report_in_flight; is_complete = true
     }
  :: d_step { echo_at_observer = echo_in_flight; is_complete = false }
  :: d_step {
       has_read_record && !report_at_observer &&
       (is_complete || BUG == incomplete_heartbeat_trusted) &&
       (echo_at_observer || BUG == earlier_heartbeat_trusted) ->
       assert(!runs)
     }
  od
}
