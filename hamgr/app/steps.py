"""Runs a list of steps to its end, or undoes it, whichever node leads meanwhile (rule 35.13).

The checkpoint has the position in the list and the procedure's typed state. A new leader repeats
the action that was interrupted, so each action must be repeatable.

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
"""How often an action is tried if its failure cannot be undone."""
RETRY_S = 5.0

Action = Callable[[], None]
RequestT = TypeVar("RequestT")
StateT = TypeVar("StateT", bound=Struct)


@dataclass(frozen=True)
class Step:
    """One step of a procedure. Its actions raise HamgrError."""

    text: str
    """What the operator reads while the step runs. Nothing depends on its wording."""
    action: Action
    _: KW_ONLY
    undo: Mapping[str, Action] = field(default_factory=dict)
    """Undo the step, in this order. The step may have done none, some or all of its work."""
    commit: Callable[[], bool] | None = None
    """Makes this step the commit. If the step fails, this tells whether it has taken effect."""
    is_optional: bool = False
    """A failure only adds a warning to the result."""


def at_once() -> bool:
    """Serve as the `commit` of a step that cannot be undone once it has begun."""
    return True


@dataclass(frozen=True)
class StepList(Generic[RequestT, StateT]):
    """The steps of one procedure, and what they work with."""

    request: RequestT
    """The operator's arguments."""
    state: StateT
    """What the steps have found out. It is stored after each action."""
    cluster: AppCluster
    save: Action
    """Stores `state` now, for an action that must record a decision before it acts on it."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps. Which ones there are may depend only on `request`."""
        raise NotImplementedError

    def after_success(self) -> str:
        """Describe the result."""
        raise NotImplementedError

    def after_undo(self) -> str:
        """Describe the state in which a failed or cancelled procedure leaves the application."""
        raise NotImplementedError

    def if_unfinished(self) -> str:
        """Say what the operator must do if the procedure could neither finish nor be undone."""
        return "see `hamgr status`, remove the cause, and repeat the command"


class AppProcedure(Procedure, frozen=True):
    """The arguments of a `StepList`, as an operation."""

    step_list: ClassVar[type[StepList[Any, Any]]]
    state_type: ClassVar[type[Struct]]
    """The type of `StepList.state`. All of its fields need defaults."""
    app: str

    def run(self, run: OperationAttempt) -> str:
        """Run the steps that remain."""
        return _Runner(self, run).finish()

    def undo(self, run: OperationAttempt) -> str:
        """Undo the steps that have begun, unless the commit may have taken effect."""
        return _Runner(self, run).undo()

    def must_finish(self, run: OperationAttempt) -> bool:
        """Return whether to ignore a cancellation.

        It is ignored once the commit may have taken effect, until a step has used all its attempts.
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
    """The names of all actions. A new leader compares them with its own, because the counts below
    would mean other steps in another version of hamgr."""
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
            # The agent records a failure after several workers have crashed, even after the commit.
            # Undo the steps only if the commit has not been made; otherwise continue.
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
        # Build the list anew each time, because a step that is taken from another procedure can get
        # its arguments from the results of earlier steps.
        return list(self._list.steps())

    def _undoing(self) -> list[tuple[str, Action]]:
        begun = self._steps()[: self._position.begun]
        return [each for step in reversed(begun) for each in step.undo.items()]

    def _begin(self, step: Step) -> None:
        self._run.show(step.text)
        self._position.begun += 1
        # Record the doubt before the commit is tried. Whatever interrupts it, nothing is then
        # undone until `_require_commit` has found that it had no effect.
        if step.commit and self._position.commit is _Commit.NOT_MADE:
            self._position.commit = _Commit.IN_DOUBT
        self._save()

    def _require_commit(self, step: Step, error: OperationError) -> None:
        """Raise `error` if the commit has not been made, so that the worker calls `undo`."""
        position = self._position
        self._run.is_cancellable = False
        if step.commit and position.commit is _Commit.IN_DOUBT:
            try:
                position.commit = _Commit.MADE if step.commit() else _Commit.NOT_MADE
            except HamgrError:
                return  # The next attempt of the step may remove the doubt.
        if position.commit is _Commit.NOT_MADE:
            position.failures = 0
            # Store the failure together with NOT_MADE. A new leader that found only NOT_MADE would
            # try the commit again without recording that it is in doubt.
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
        """Pause before the next attempt, or raise `error` after the last."""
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
            # Treat a bug like any other failure. If it ended the worker, users would wait for
            # several more workers to crash before anything is undone.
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
