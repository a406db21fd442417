"""Records which nodes had each VIP and when, according to the kernel instead of the agents."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from hamgr.model.types import NEVER, Duration, Instant
from tests.lab.json_lines import JsonLinesProcess, Line
from tests.lab.programs import module_command
from tests.lab.spec import LabError

_READY_WITHIN_S = 60.0


class Tenure(NamedTuple):
    """A period during which a node had an address. `end` is NEVER if the node still has it.

    The times are those at which the watcher received the events. Their order is exact, also across
    nodes, but each may be later than the actual change.
    """

    node: str
    address: str
    begin: Instant
    end: Instant
    begin_late: Duration = 0
    """The maximum delay between the addition of the address and `begin`."""

    @property
    def earliest(self) -> Instant:
        """The earliest time at which the address can have been added."""
        return self.begin - self.begin_late


class AddressWatch:
    """Collects the address events of all nodes from its creation until it is closed."""

    def __init__(self, command: list[str]) -> None:
        self._lines = JsonLinesProcess(command)
        self._lines.wait(
            lambda events: any("watching" in line for line in events),
            _READY_WITHIN_S,
            "the address watcher to start",
        )

    def __enter__(self) -> "AddressWatch":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop the watcher process. The recorded events remain available."""
        self._lines.close()

    def tenures(self, address: str) -> list[Tenure]:
        """Return the tenures of an address in order of their start.

        Raises LabError if the watcher exited unexpectedly, because events may be missing.
        """
        if self._lines.broken:
            raise LabError("the address watcher exited unexpectedly")
        return tenures([line for line in self._lines.lines if line.get("address") == address])

    def owners(self, address: str) -> list[str]:
        """Return the nodes that have an address now."""
        return [tenure.node for tenure in self.tenures(address) if tenure.end == NEVER]

    def wait_owners(self, address: str, expected: Collection[str], within_s: float) -> None:
        """Wait until exactly these nodes have the address. Raises LabError on timeout."""

        def condition(events: list[Line]) -> bool:
            matching = [line for line in events if line.get("address") == address]
            return {tenure.node for tenure in tenures(matching) if tenure.end == NEVER} == set(
                expected
            )

        self._lines.wait(condition, within_s, f"{address} on {', '.join(expected) or 'no node'}")


def tenures(lines: list[Line]) -> list[Tenure]:
    """Return the tenures of one address from its events."""
    periods: list[Tenure] = []
    for line in lines:
        if line["here"]:
            periods.append(
                Tenure(
                    line["node"],
                    line["address"],
                    line["at"],
                    NEVER,
                    begin_late=line["at"] - line["after"],
                )
            )
        else:
            periods = [
                tenure._replace(end=line["at"])
                if tenure.node == line["node"] and tenure.end == NEVER
                else tenure
                for tenure in periods
            ]
    return periods


def max_owners(periods: Collection[Tenure]) -> int:
    """Return the maximum number of nodes that had the address at the same time."""
    return max((len(_overlapping(tenure, periods)) + 1 for tenure in periods), default=0)


def overlap_duration(periods: Collection[Tenure], now: Instant) -> Duration:
    """Return an upper bound on the total time, until `now`, that several nodes had the address.

    The result is 0 exactly if there was no overlap. An overlap is counted from the earliest time at
    which the second node can have added the address.
    """
    edges = sorted(
        [
            (tenure.earliest if _overlapping(tenure, periods) else tenure.begin, 1)
            for tenure in periods
        ]
        + [(min(tenure.end, now), -1) for tenure in periods]
    )
    total, owners, since = 0, 0, 0
    for at, step in edges:
        total += (at - since) if owners > 1 else 0
        owners, since = owners + step, at
    return total


def _overlapping(tenure: Tenure, periods: Collection[Tenure]) -> list[Tenure]:
    """Return the other tenures that were in progress when this tenure began."""
    return [
        other
        for other in periods
        if other is not tenure and other.begin <= tenure.begin < other.end
    ]


def command(addresses: Collection[str], namespaces: Mapping[str, str]) -> list[str]:
    """Return the command line of a watcher."""
    return [
        *module_command("tests.lab.vip_watcher"),
        ",".join(addresses),
        *(f"{node}={namespace}" for node, namespace in namespaces.items()),
    ]
