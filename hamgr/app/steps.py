"""Runs or undoes a list of steps, and continues after a change of the leader (rule 35.13).

The operation's *checkpoint*, a record in ZooKeeper, holds the position in the list and the
procedure's state. If the leader fails, the next leader reads the checkpoint and repeats the action
that was interrupted, so each action must be repeatable.

If a step fails, that step and the earlier ones are undone in reverse order. One step can be the
*commit*, after which there is no way back. A step that fails from then on is repeated instead, and
a cancellation is ignored.
"""

import traceback
from collections.abc import Callable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field
from enum import StrEnum, auto
from typing import Any, ClassVar, Generic, TypeVar

import msgspec
from msgspec import Struct

from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.procedure import Procedure
from hamgr.app.cluster.actions import AppCluster
from hamgr.model.errors import HamgrError

ATTEMPTS = 3
"""The maximum number of attempts for an action that must succeed. Such actions are the irreversible
step, the steps after it, and the undo actions."""
RETRY_S = 5.0

Action = Callable[[], None]
RequestT = TypeVar("RequestT")
StateT = TypeVar("StateT", bound=Struct)


@dataclass(frozen=True)
class Step:
    """One step of a procedure. Its actions raise HamgrError."""

    text: str
    """The progress message that the operator sees during the step. No code depends on it."""
    action: Action
    _: KW_ONLY
    undo: Mapping[str, Action] = field(default_factory=dict)
    """{progress message: action} for undoing the step, in order. The actions must work whether the
    step has done none, some or all of its work. Each message must be unique in the procedure,
    because the log omits repeated lines."""
    commit: Callable[[], bool] | None = None
    """Marks the irreversible step of the procedure. If the step fails, this function is called, and
    returns whether the step took effect anyway. If so, the step is retried instead of undone."""
    is_optional: bool = False
    """If True, the procedure continues when this step fails, and adds a warning to its result."""


def at_once() -> bool:
    """Return True. As `Step.commit`, this marks a step as irreversible as soon as it begins."""
    return True


@dataclass(frozen=True)
class StepList(Generic[RequestT, StateT]):
    """The steps of one procedure, with their arguments, state and access to the cluster."""

    request: RequestT
    """The operator's arguments."""
    state: StateT
    """The values that steps record for later steps. They go to ZooKeeper after each action."""
    cluster: AppCluster
    save: Action
    """Stores `state` immediately. A step calls this before a change that the next leader must know
    about, in case this leader fails during the change."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps in their order.

        The choice of steps may depend only on `request`, because a new leader builds the list again
        and continues at the stored position.
        """
        raise NotImplementedError

    def after_success(self) -> str:
        """Return the message that the operator reads after all steps have succeeded."""
        raise NotImplementedError

    def after_undo(self) -> str:
        """Describe the state in which a failed or cancelled procedure leaves the application."""
        raise NotImplementedError

    def if_unfinished(self) -> str:
        """Say what the operator must do if the procedure could neither finish nor be undone."""
        return "see `hamgr status`, remove the cause, and repeat the command"


class AppProcedure(Procedure, frozen=True):
    """An operation that runs the steps of `step_list`. Its fields are the operator's arguments."""

    step_list: ClassVar[type[StepList[Any, Any]]]
    state_type: ClassVar[type[Struct]]
    """The type of `StepList.state`. All of its fields need defaults."""
    app: str

    def run(self, run: OperationAttempt) -> str:
        """Run the steps that remain."""
        return _Runner(self, run).finish()

    def undo(self, run: OperationAttempt) -> str:
        """Undo the steps that have begun, unless the irreversible step may have taken effect."""
        return _Runner(self, run).undo()

    def must_finish(self, run: OperationAttempt) -> bool:
        """Return whether to ignore a cancellation.

        Once the irreversible step may have taken effect, the procedure can only go forward. A
        cancellation is then ignored, unless a step has already failed ATTEMPTS times.
        """
        try:
            position = msgspec.convert(run.checkpoint.data.get("position"), _Position)
        except msgspec.ValidationError:
            return False
        return position.commit is not _Commit.NOT_MADE and position.failures < ATTEMPTS


class _Commit(StrEnum):
    NOT_MADE = auto()
    IN_DOUBT = auto()
    MADE = auto()


class _Position(Struct, forbid_unknown_fields=True):
    actions: list[str]
    """The function names of the procedure's actions, in order. A leader with another version of
    hamgr may have a different list. It then refuses to continue, because the counters below would
    refer to the wrong steps."""
    begun: int = 0
    finished: int = 0
    """How many steps have begun, and how many have finished."""
    undone: int = 0
    """The number of undoing actions that have finished."""
    failures: int = 0
    """How often the current action has failed."""
    commit: _Commit = _Commit.NOT_MADE
    warnings: list[str] = []


class _Runner:
    def __init__(self, procedure: AppProcedure, run: OperationAttempt) -> None:
        self._run = run
        stored = run.checkpoint.data
        try:
            state = msgspec.convert(stored.get("state", {}), procedure.state_type)
            position = msgspec.convert(stored.get("position"), _Position | None)
        except msgspec.ValidationError:
            raise _other_version() from None
        cluster = AppCluster.of(run, procedure.app)
        self._list = procedure.step_list(procedure, state, cluster, self._save)
        names = [
            each.__name__ for step in self._steps() for each in (step.action, *step.undo.values())
        ]
        self._position: _Position = position or _Position(names)
        if self._position.actions != names:
            raise _other_version()

    def finish(self) -> str:
        position = self._position
        if failure := self._run.checkpoint.failure:
            # The agent has marked the operation as failed, for example because the operation's
            # process kept crashing. If the steps can still be undone, `_require_commit` raises to
            # start that. Otherwise, clear the mark and continue.
            self._require_commit(self._steps()[position.begun - 1], OperationError(failure))
            self._run.save(failure="")
        while position.finished < len(self._steps()):
            step = self._steps()[position.finished]
            self._run.is_cancellable = position.commit is _Commit.NOT_MADE
            if position.begun == position.finished:
                self._begin(step)
            try:
                self._perform(step.action)
            except OperationError as error:
                if not step.is_optional:
                    self._require_commit(step, error)
                    self._allow_retry(error)
                    continue
                position.warnings.append(f"warning: {step.text} failed: {error}")
            if step.commit:
                position.commit = _Commit.MADE
            position.finished += 1
            position.failures = 0
            self._save()
        return "; ".join([self._list.after_success(), *position.warnings])

    def undo(self) -> str:
        position = self._position
        if position.commit is not _Commit.NOT_MADE:
            return self._list.if_unfinished()
        try:
            while position.undone < len(self._undoing()):
                self._undo(*self._undoing()[position.undone])
        except OperationError as error:
            raise OperationError(str(error), self._list.if_unfinished()) from None
        return self._list.after_undo()

    def _steps(self) -> list[Step]:
        # Do not cache the list, because a step can contain results of earlier steps. For example,
        # an upgrade's undo actions contain the restore point, which an earlier step chooses.
        return list(self._list.steps())

    def _undoing(self) -> list[tuple[str, Action]]:
        begun = self._steps()[: self._position.begun]
        return [each for step in reversed(begun) for each in step.undo.items()]

    def _begin(self, step: Step) -> None:
        self._run.show(step.text)
        self._position.begun += 1
        # Store IN_DOUBT before the irreversible step runs. If the step is interrupted, nothing is
        # then undone until `_require_commit` has confirmed that the step had no effect.
        if step.commit and self._position.commit is _Commit.NOT_MADE:
            self._position.commit = _Commit.IN_DOUBT
        self._save()

    def _require_commit(self, step: Step, error: OperationError) -> None:
        """Decide whether to undo the procedure after a step has failed with `error`.

        Raise `error` if the irreversible step (the commit) has not taken effect; the procedure is
        then undone. Otherwise return, and the caller retries the failed step.
        """
        position = self._position
        self._run.is_cancellable = False
        if step.commit and position.commit is _Commit.IN_DOUBT:
            try:
                position.commit = _Commit.MADE if step.commit() else _Commit.NOT_MADE
            except HamgrError:
                return  # It is unknown whether the step took effect, so try it again.
        if position.commit is _Commit.NOT_MADE:
            position.failures = 0
            # Store the failure and NOT_MADE in one write. A leader that took over between two
            # writes would retry the irreversible step, while the checkpoint says that undoing is
            # still safe.
            self._run.fail(error, data=self._data())
            raise error

    def _undo(self, text: str, action: Action) -> None:
        self._run.show(f"going back: {text}")
        try:
            with self._run.part("going back"):
                self._perform(action)
        except OperationError as error:
            self._allow_retry(error)
            return
        self._position.undone += 1
        self._position.failures = 0
        self._save()

    def _allow_retry(self, error: OperationError) -> None:
        """Count a failure and pause before the retry. Raise `error` after ATTEMPTS failures."""
        self._position.failures += 1
        self._save()
        if self._position.failures >= ATTEMPTS:
            raise error
        self._run.poll(lambda _: f"trying again after this error: {error}", RETRY_S)

    def _perform(self, action: Action) -> None:
        position = self._position
        number = f"undo {position.undone}" if self._run.checkpoint.failure else position.finished
        try:
            with self._run.scope(f"{number}.{position.failures}"):
                action()
        except OperationError:
            raise
        except HamgrError as error:
            raise OperationError(error.cause, error.remedy) from None
        except Exception as error:
            # Turn an unexpected exception into an ordinary failure, so that the undo begins at
            # once. If the worker process crashed instead, the agent would restart it several times
            # before undoing anything, and users would wait meanwhile.
            place = traceback.extract_tb(error.__traceback__)[-1]
            cause = f"internal error in {place.name}, line {place.lineno}: {error!r}"
            raise OperationError(cause, "report this as a bug") from None

    def _data(self) -> dict[str, Any]:
        # Pass the values through JSON, which turns tuples into lists. An unchanged checkpoint then
        # compares equal to the one that the agent has stored.
        text = msgspec.json.encode({"position": self._position, "state": self._list.state})
        return msgspec.json.decode(text, type=dict[str, Any])

    def _save(self) -> None:
        self._run.save(data=self._data(), detail="")


def _other_version() -> OperationError:
    return OperationError(
        "another version of hamgr has begun this operation",
        "give all nodes the same version, and repeat the command",
    )
