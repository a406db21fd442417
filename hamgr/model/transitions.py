"""Table-driven state transitions, shared by the engine and the replication protocol."""

from collections.abc import Mapping
from enum import Enum
from typing import TypeVar

State = TypeVar("State", bound=Enum)
Event = TypeVar("Event", bound=Enum)


def next_state(table: Mapping[State, Mapping[Event, State]], state: State, event: Event) -> State:
    """Return the state that `event` leads to from `state`.

    Raises AssertionError if the table has no such transition, which indicates a bug.
    """
    target = table[state].get(event)
    if target is None:
        raise AssertionError(f"invalid transition: {event} in state {state}")
    return target
