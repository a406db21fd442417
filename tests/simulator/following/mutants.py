"""Deliberate bugs in the implementation of rule 30, which the simulation must detect."""

from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

from hamgr.engine import following
from hamgr.engine.following import PrimaryFollower
from hamgr.engine.group import LocalGroup
from hamgr.engine.leader import requests
from hamgr.model.types import SECOND


def former_primary_keeps_vip(stack: ExitStack) -> None:
    """A holder does not react when its member loses the election."""
    stack.enter_context(patch.object(LocalGroup, "withdraw", lambda *_: []))


def former_primary_is_restarted(stack: ExitStack) -> None:
    """A member that loses the election is recovered like a failed service."""
    original = LocalGroup.withdraw

    def withdraw(self: Any, service: Any, now: int) -> Any:
        effects = original(self, service, now)
        self._restarted = self.recovering
        return effects

    stack.enter_context(patch.object(LocalGroup, "withdraw", withdraw))


def higher_term_ignored(stack: ExitStack) -> None:
    """A holder believes its own member, although another one was elected later."""
    original = following.elected_node

    def elected_node(terms: Any) -> str:
        return original((node, min(term, 1)) for node, term in terms)

    stack.enter_context(patch.object(following, "elected_node", elected_node))


def leader_does_not_follow(stack: ExitStack) -> None:
    """The leader leaves the group where it is, so the holder overrules the election."""
    stack.enter_context(patch.object(requests, "_primary_to_follow", lambda *_: ""))


def leader_undoes_switchover(stack: ExitStack) -> None:
    """The leader moves the group back to the primary while the new holder switches over."""
    stack.enter_context(patch.object(PrimaryFollower, "is_switching_over", False))


def no_switchover_without_lease(stack: ExitStack) -> None:
    """A holder waits forever for a primary whose node has no lease."""
    stack.enter_context(patch.object(following, "SWITCHOVER_DELAY", 3600 * SECOND))


def switchover_without_delay(stack: ExitStack) -> None:
    """A holder takes the primary role as soon as the primary's node loses its lease."""
    stack.enter_context(patch.object(following, "SWITCHOVER_DELAY", 0))
