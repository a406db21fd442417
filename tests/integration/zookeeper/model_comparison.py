"""Runs the same random client operations against the ZooKeeper model and against real servers.

After each step, both sides settle. Their write results, versions, connection states, sessions and
reported records must then be equal. Concurrent transactions can be committed in any order, so the
model replays an order that explains the real results, and only the final reads are compared.

    python -m tests.integration.zookeeper.model_comparison --first 0 --sequences 1000
"""

import argparse
import asyncio
import random
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from kazoo.exceptions import KazooException

from hamgr.model.events import Event, RecordRead
from hamgr.model.records import HISTORY
from hamgr.model.types import Outcome
from tests.integration.zookeeper.model_sides import ModelSide, RealSide, changes
from tests.integration.zookeeper.sequences import (
    NAMES,
    Reread,
    SessionChange,
    Step,
    Transactions,
    next_step,
)
from tests.simulator.hosts.zookeeper import Ensemble
from tests.support.zookeeper import Server as RealServer
from tests.support.zookeeper import ensemble as real_ensemble
from tests.unit.simulation.linearizability import Transaction, content, find_serial_order

STEPS = 25
Reads = dict[str, list[tuple[object, int]]]
"""The (record, version) pairs that a client has received for each path, in order."""


class ModelMismatch(AssertionError):
    """The model and the real servers behaved differently."""


class Result(NamedTuple):
    """The statistics of one sequence."""

    steps: int
    answers: int
    unknown: int


class Comparison:
    """One random sequence of steps, executed on both sides."""

    def __init__(
        self,
        seed: int,
        servers: Sequence[RealServer],
        *,
        make: Callable[..., Ensemble] = Ensemble,
        outages: bool = False,
    ) -> None:
        self.seed = seed
        self._outages = outages
        self._rng = random.Random(f"alike/{seed}")
        self._model = ModelSide(f"alike/{seed}", make)
        self._real = RealSide(servers)
        self._steps: list[Step] = []
        self._answers: list[Outcome] = []

    async def run(self, steps: int = STEPS) -> Result:
        """Run the sequence. Raises `ModelMismatch`, which lists the seed and the steps."""
        try:
            await self._real.start()
            self._compare_events({name: 0 for name in NAMES}, {name: 0 for name in NAMES}, True)
            away: list[str] = []
            for _ in range(steps):
                versions = {
                    path: version
                    for path, (_, version) in content(self._model.ensemble.tree).items()
                }
                step = next_step(self._rng, versions, away, self._outages)
                self._steps.append(step)
                await self._do(step)
                if isinstance(step, SessionChange) and step.what == "left":
                    away.append(step.client_name)
                elif isinstance(step, SessionChange) and step.what == "rejoined":
                    away.remove(step.client_name)
        except (AssertionError, TimeoutError, ConnectionError, KazooException) as error:
            log = "\n".join(
                f"  {number}. {step.describe()}" for number, step in enumerate(self._steps, 1)
            )
            raise ModelMismatch(f"seed {self.seed}: {str(error) or repr(error)}\n{log}") from error
        finally:
            await self._real.close()
        return Result(steps, len(self._answers), self._answers.count(Outcome.UNKNOWN))

    async def _do(self, step: Step) -> None:
        model = {name: len(item.events) for name, item in self._model.clients.items()}
        real = {name: len(item.events) for name, item in self._real.clients.items()}
        if isinstance(step, SessionChange) and step.what == "rejoined":
            model[step.client_name] = real[step.client_name] = 0
        exact = True
        if isinstance(step, Transactions):
            await self._transact(step)
            exact = len(step.writes) == 1 and not step.cut
        elif isinstance(step, Reread):
            await self._real.read(step)
            self._model.clients[step.client_name].session.read(step.paths)
            self._model.settle()
        else:
            await self._change_session(step)
            exact = step.what != "without server"  # a server failure also affects other clients
        self._compare_events(model, real, exact)

    async def _change_session(self, step: SessionChange) -> None:
        states = (
            len(self._model.clients[step.client_name].session.states)
            if step.what != "rejoined"
            else 0
        )
        await self._real.change_session(step.client_name, step.what)
        self._model.change_session(step.client_name, step.what)
        if step.what in ("moved", "expired"):
            modelled = [
                state.name
                for state in self._model.clients[step.client_name].session.states[states:]
            ]
            _same("states", self._real.states, modelled)
        _same("sessions", await self._real.sessions(), self._model.sessions())

    async def _transact(self, step: Transactions) -> None:
        answers = await self._real.transact(step)
        self._answers += [answer.outcome for answer in answers]
        asked = [
            Transaction(client_name, ops, answer.outcome, answer.versions)
            for (client_name, ops), answer in zip(step.writes, answers, strict=True)
        ]
        tree = self._model.ensemble.tree
        if len(asked) > 1 or step.cut:
            found = find_serial_order(tree, asked, await self._content())
            assert found is not None, f"no order explains {asked} on {content(tree)}"
        else:
            found = asked
        for item in found:
            if item.outcome is Outcome.UNKNOWN:  # committed, but the reply was lost
                ensemble = self._model.ensemble
                ensemble.transact(ensemble.servers[0], item.client_name, item.ops)
                continue
            answer = self._model.write(item.client_name, item.ops)
            _same("answer", (item.outcome, item.versions), (answer.outcome, answer.versions))
        if step.cut:
            self._model.change_session(step.cut, "moved")

    async def _content(self) -> dict[str, tuple[Any, int]]:
        """Return (record, version) for each path, as read from the real servers."""
        node = next(iter(self._real.clients.values()))
        paths = ["", "leader", "config"]
        for folder in ("members", "requests", "history"):
            paths += [f"{folder}/{name}" for name in await node.zk.tree.names(folder)]
        reads = [await node.zk.tree.record(path) for path in paths]
        return {read.path: (read.record, read.version) for read in reads if read.record is not None}

    def _compare_events(self, model: dict[str, int], real: dict[str, int], exact: bool) -> None:
        for name, node in self._real.clients.items():
            modelled = self._model.clients[name].events
            ours, theirs = modelled[model.get(name, 0) :], node.events[real.get(name, 0) :]
            if exact:
                _same(f"{name} received", _reads_by_path(theirs), _reads_by_path(ours))
                _same(f"{name}'s connection", changes(theirs), changes(ours))
            _same(f"{name} last read", _last(node.events), _last(modelled))


def _reads_by_path(events: Sequence[Event]) -> Reads:
    """Return the reads of watched records among the events, by path."""
    reads: Reads = {}
    for event in events:
        if isinstance(event, RecordRead) and not event.path.startswith(HISTORY):
            reads.setdefault(event.path, []).append((event.record, event.version))
    return reads


def _last(events: Sequence[Event]) -> dict[str, tuple[object, int]]:
    return {path: reads[-1] for path, reads in _reads_by_path(events).items() if reads[-1][1] >= 0}


def _same(what: str, real: object, modelled: object) -> None:
    if isinstance(real, dict) and isinstance(modelled, dict):
        keys = sorted({*real, *modelled})
        real = {key: real.get(key) for key in keys if real.get(key) != modelled.get(key)}
        modelled = {key: modelled.get(key) for key in real}
    assert real == modelled, f"{what}:\n  real      {real}\n  modelled  {modelled}"


async def run_all(
    seeds: Sequence[int],
    servers: Sequence[RealServer],
    *,
    at_once: int = 3,
    make: Callable[..., Ensemble] = Ensemble,
    outages: bool = False,
) -> tuple[list[Result], list[ModelMismatch]]:
    """Run a sequence for each seed, `at_once` at a time. Return results and mismatches.

    With `outages`, servers are killed. That affects all clients, so the sequences run one at a
    time.
    """
    waiting = list(reversed(seeds))
    results: list[Result] = []
    found: list[ModelMismatch] = []

    async def work() -> None:
        while waiting:
            try:
                results.append(
                    await Comparison(waiting.pop(), servers, make=make, outages=outages).run()
                )
            except ModelMismatch as error:
                found.append(error)

    await asyncio.gather(*(work() for _ in range(1 if outages else at_once)))
    return results, found


def main() -> int:
    """Run the requested sequences. Return 1 if the model and the servers differed in any."""
    parser = argparse.ArgumentParser(prog="python -m tests.integration.zookeeper.model_comparison")
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--sequences", type=int, default=100)
    parser.add_argument("--outages", action="store_true", help="also kill servers")
    parsed = parser.parse_args()
    started = time.monotonic()
    with real_ensemble(3) as servers:
        results, found = asyncio.run(
            run_all(
                range(parsed.first, parsed.first + parsed.sequences),
                servers,
                outages=parsed.outages,
            )
        )
    for error in found[:5]:
        sys.stdout.write(f"{error}\n\n")
    sys.stdout.write(
        f"{len(results)} sequences match, {len(found)} differ; "
        f"{sum(item.steps for item in results)} steps, "
        f"{sum(item.answers for item in results)} answers "
        f"({sum(item.unknown for item in results)} unknown) in {time.monotonic() - started:.0f} s\n"
    )
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
