"""Why: every change of state has one reason, and every reason one sentence.

Where an error of ours was raised, in a few words: for logs and findings.
"""

from enum import Enum


class Code(str, Enum):
    """A kind of change; its value is the sentence, with the facts of the Report filled in."""

    ZK_LEASE_ACQUIRED = "claimed its seat in round {generation}"
    ONLINE = "lives on credits in round {generation}"
    LEASE_EXPIRED = "lease ran out in round {generation}: {reason}"
    NEW_INCARNATION = "this incarnation is over: {reason}"
    LEFT = "left the cluster: {reason}"

    PEER_REACHABLE = "{peer} is heard (incarnation {incarnation})"
    SUSPECTED = "accused {peer} (life {incarnation}.{generation}): silent for {silence_ms} ms"
    PEER_SUSPECTS = "{peer} accuses {accused} (life {incarnation}.{generation})"
    LOOP_LATE = "own loop was {late_ms} ms late"

    ZOOKEEPER_UP = "connected to ZooKeeper"
    ZOOKEEPER_DOWN = "lost ZooKeeper; nothing moves or stops for that alone"
    ZOOKEEPER_DATA_UNUSABLE = "ZooKeeper's data is not this cluster's: {reason}"
    CONFIGURED = "goes by configuration {digest} from now on"
    ELECTED = "took the lead in term {term}: {reason}"
    PLAN_WRITTEN = "plan {revision}: {reason}"
    PLANNING_FAILED = "leads no more for a minute, and stops nothing: a bug of hamgr: {reason}"

    STARTING = "starts under epoch {epoch}: {reason}"
    ACTIVE = "active under epoch {epoch}"
    STOPPING = "stops epoch {epoch}: {reason}"
    STOPPED = "stopped epoch {epoch}, verified"
    STOP_FAILED = "could not stop {what}: {reason}; not started elsewhere"
    STOP_RETRIED = "could not stop {what}: {reason}; that is tried again"
    START_FAILED = "could not start {what}: {reason}"
    SERVICE_FAILED = "{what} failed: {reason} (failure {count}; {limit} are mended here)"
    BLOCKED = "{what} is left as it is: it failed beyond its limit, and `hamgr clear` ends that"
    SERVICE_STATE = "{what} is {state} here"
    UNEXPECTED_INSTANCE = "{what} runs here without a right, and is stopped: {reason}"
    ADDRESS_CONFLICT = "another machine answers for an address of ours: {reason}"
    ADDRESS_RESTORED = "an address was removed by something else and put back: {reason}"
    INELIGIBLE = "cannot run here: {reason}"
    ELIGIBLE = "can run here again"
    STEPPING_DOWN = "released of its own accord: {reason}"
    WAITING_FOR_FENCING = "waits until {peer} is fenced"
    FENCE_NO_DEVICE = "waits until somebody has seen to {peer}: no device can fence it, and \
`hamgr fence --confirm {peer}` says that it is down"
    FENCING = "fences {peer} by {devices}: {reason}"
    FENCED = "{peer} is cut off: {devices} confirmed it"
    FENCE_FAILED = "fencing {peer} failed: {reason}; what waits for that stays down"
    FENCE_DEFERRED = "does not fence {peer} yet: the majority of the voters would go with it"
    FENCE_LIMIT_REACHED = (
        "does not fence {peer}: it was fenced {limit} times within an hour, which looks \
like a loop; see what is wrong there, then say `hamgr fence {peer}`"
    )
    POWERING_ON = "switches {peer} on by {devices}: {by} did not come to it"
    POWER_ON_FAILED = "{device} did not switch {peer} on again: {reason}"
    WAITING_FOR_STOP = "waits {wait_ms} ms until {peer} is certainly down"
    START_DELAYED = "waits before it starts here: {reason}"
    MAINTENANCE_ON = "in maintenance: nothing moves, the switch is disarmed"
    MAINTENANCE_OFF = "out of maintenance: guarded again"
    PRIORITY_DELAY = "leaves {peer} {wait_ms} ms to stop and to go on: it has more to lose"
    REFUTING = "accused by {accusers}, but heard: ends its round and claims anew"

    def sentence(self, facts: dict[str, str | int]) -> str:
        """Return the reason in words; a fact that is missing stands there as a dash."""
        return self.value.format_map(_Dashes(facts))


class _Dashes(dict[str, str | int]):
    def __missing__(self, key: str) -> str:
        return "-"


def describe_error(error: BaseException) -> str:
    """Return what an error says, with the innermost place that it comes from."""
    traceback = error.__traceback__
    while traceback is not None and traceback.tb_next is not None:
        traceback = traceback.tb_next
    if traceback is None:
        return repr(error)
    code = traceback.tb_frame.f_code
    name = code.co_filename.rsplit("/", 1)[-1]
    return f"{error!r} ({name}:{traceback.tb_lineno} in {code.co_name})"
