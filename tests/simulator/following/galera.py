"""The membership model with Galera's components, for a bootstrap without all members (rule M17).

A change of the members is a transaction. Only the writer and a donor are certain to have it.
A restore is a transaction of the founder that counts as acknowledged at once (rule M27).
"""

from msgspec.structs import replace

from hamgr.databases.bootstrap.membership import (
    Action,
    BootstrapObservation,
    BootstrapStep,
    SelfElectingMember,
)
from tests.simulator.following.membership import NODES, Model


class GaleraModel(Model):
    """Three members, of which one or two are often unreachable for a long time."""

    def __init__(self, seed: int, *, restores: bool = False) -> None:
        super().__init__(seed)
        self.partial_bootstraps = self.restores = 0
        self._has_restores = restores
        self._components: list[tuple[str, ...]] = [()]
        """The members at each transaction."""
        self._away: list[str] = []

    def _new_member(self, node: str) -> SelfElectingMember:
        member = super()._new_member(node)
        member.joins_in_turn = True
        return member

    def _disturb(self) -> None:
        super()._disturb()
        if self._has_restores and self.rng.random() < 0.1:
            member = self.members[self.rng.choice(NODES)]
            if not member.restore_obstacle(self.now):
                member.restore(self.now)
        if self.rng.random() < 0.02:
            self._away = self.rng.sample(NODES, self.rng.choice((0, 0, 1, 1, 2)))
        self._cut |= {pair for a in self._away for b in NODES for pair in ((a, b), (b, a))}

    def _commit(self, *nodes: str) -> None:
        self._components.append(tuple(self.working()))
        for node in nodes:
            self.servers[node].executed = len(self._components) - 1

    def _write(self) -> None:
        if working := self.working():
            self._commit(working[0], *(node for node in working if self.rng.random() < 0.3))
            self.acknowledged = self.servers[working[0]].executed

    def _observe(self, node: str) -> BootstrapObservation:
        component = self._components[self.servers[node].executed]
        if self._has_restores and self.servers[node].group:
            component = tuple(self.working())
        return replace(super()._observe(node), component=component)

    def _perform(self, node: str, step: BootstrapStep) -> str:
        donors = self.working()
        if step.action is Action.COPY:
            step = step._replace(action=Action.JOIN)
        error = super()._perform(node, step)
        if step.action is Action.BOOTSTRAP:
            self.partial_bootstraps += bool(step.absent)
            self._commit(node)
            if step.is_restore:  # From now on, a bootstrap without this would bring old data back.
                self.acknowledged, self.restores = self.servers[node].executed, self.restores + 1
        elif step.action is Action.JOIN and not error:
            self._commit(node, self.rng.choice(donors))
        return error
