"""The stages of a `Member`, and the transitions between them."""

from enum import Enum, auto


class Goal(Enum):
    """The role that the engine wants the server to have."""

    UNKNOWN = auto()
    """No action has been requested since this process started. The server is left as it is."""
    STOPPED = auto()
    REPLICA = auto()
    PRIMARY = auto()


class Stage(Enum):
    """How a member manages its server. The server itself may not have followed yet."""

    UNKNOWN = auto()
    UNCONFIRMED = auto()
    """A primary was found in maintenance. Until a monitor, only its sync set is maintained."""
    STOPPED = auto()
    REPLICA = auto()
    RESTORING = auto()
    """Restored data is being installed (rule R14)."""
    PROMOTING = auto()
    PRIMARY = auto()
    SUSPENDED = auto()
    """The primary waits for a new grant or the voters (rule R11)."""


class StageEvent(Enum):
    """An input of the `Stage` machine."""

    STOP = auto()
    DEMOTE = auto()
    """The engine wants a replica, or the member has failed as a candidate or primary."""
    BEGIN_RESTORE = auto()
    BEGIN_PROMOTION = auto()
    PROMOTED = auto()
    FOUND_PRIMARY = auto()
    """An earlier process has promoted the server under the ballot that is still promised."""
    FOUND_IN_MAINTENANCE = auto()
    """The same, but the engine has not said whether this node is the holder."""
    SUSPEND = auto()
    RESUMED = auto()


GOALS = {
    Stage.UNKNOWN: Goal.UNKNOWN,
    Stage.UNCONFIRMED: Goal.UNKNOWN,
    Stage.STOPPED: Goal.STOPPED,
    Stage.REPLICA: Goal.REPLICA,
    Stage.RESTORING: Goal.PRIMARY,
    Stage.PROMOTING: Goal.PRIMARY,
    Stage.PRIMARY: Goal.PRIMARY,
    Stage.SUSPENDED: Goal.PRIMARY,
}

# A member can step down in every stage. It then becomes the primary only by a promotion under a new
# ballot (rules R1 to R5), which also follows a restore. A suspended primary has not stepped down,
# so it keeps its ballot.
_STEP_DOWN = {StageEvent.STOP: Stage.STOPPED, StageEvent.DEMOTE: Stage.REPLICA}
STAGE_TRANSITIONS = {
    Stage.UNKNOWN: {
        **_STEP_DOWN,
        StageEvent.FOUND_PRIMARY: Stage.PRIMARY,
        StageEvent.FOUND_IN_MAINTENANCE: Stage.UNCONFIRMED,
    },
    Stage.UNCONFIRMED: {**_STEP_DOWN, StageEvent.FOUND_PRIMARY: Stage.PRIMARY},
    Stage.STOPPED: _STEP_DOWN,
    Stage.REPLICA: {
        **_STEP_DOWN,
        StageEvent.BEGIN_RESTORE: Stage.RESTORING,
        StageEvent.BEGIN_PROMOTION: Stage.PROMOTING,
    },
    Stage.RESTORING: {**_STEP_DOWN, StageEvent.BEGIN_PROMOTION: Stage.PROMOTING},
    Stage.PROMOTING: {**_STEP_DOWN, StageEvent.PROMOTED: Stage.PRIMARY},
    Stage.PRIMARY: {**_STEP_DOWN, StageEvent.SUSPEND: Stage.SUSPENDED},
    Stage.SUSPENDED: {
        **_STEP_DOWN,
        StageEvent.SUSPEND: Stage.SUSPENDED,
        StageEvent.RESUMED: Stage.PRIMARY,
    },
}
