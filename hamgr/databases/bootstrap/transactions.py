"""Sets of transactions, written like MySQL's GTID sets: `source:1-5:7,other:1`.

See the MySQL 8.4 Reference Manual, "GTID Format and Storage". A tag is part of the source.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache

Intervals = tuple[tuple[int, int], ...]
"""Sorted, disjoint and non-adjacent ranges of transaction numbers. Both ends are included."""


def union(sets: Iterable[str]) -> str:
    """Return the transactions that are in any of the sets, in normal form."""
    return _format(_parse(",".join(sets)))


def subtract(transactions: str, others: str) -> str:
    """Return the transactions that are not in `others`, in normal form; "" if there are none."""
    excluded = _parse(others)
    return _format(
        {
            source: _without(intervals, excluded.get(source, ()))
            for source, intervals in _parse(transactions).items()
        }
    )


def count(transactions: str) -> int:
    """Return the number of transactions in a set."""
    return sum(last - first + 1 for each in _parse(transactions).values() for first, last in each)


def sources(transactions: str) -> list[str]:
    """Return the sources that have a transaction in a set."""
    return list(_parse(transactions))


@lru_cache(maxsize=32)
def _parse(text: str) -> Mapping[str, Intervals]:
    ranges: dict[str, list[tuple[int, int]]] = {}
    for entry in filter(None, "".join(text.lower().split()).split(",")):
        server, *parts = entry.split(":")
        source = server
        for part in parts:
            if part[:1].isdigit():
                first, _, last = part.partition("-")
                ranges.setdefault(source, []).append((int(first), int(last or first)))
            else:
                source = f"{server}:{part}"
    return {source: _merge(intervals) for source, intervals in ranges.items()}


def _merge(intervals: Iterable[tuple[int, int]]) -> Intervals:
    merged: list[tuple[int, int]] = []
    for first, last in sorted(intervals):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = merged[-1][0], max(merged[-1][1], last)
        else:
            merged.append((first, last))
    return tuple(merged)


def _without(intervals: Intervals, excluded: Intervals) -> Intervals:
    remaining = []
    for first, last in intervals:
        start = first
        for low, high in excluded:
            if low <= last and high >= start:
                if low > start:
                    remaining.append((start, low - 1))
                start = high + 1
        if start <= last:
            remaining.append((start, last))
    return tuple(remaining)


def _format(transactions: Mapping[str, Intervals]) -> str:
    return ",".join(
        ":".join((source, *(f"{a}-{b}" if a < b else str(a) for a, b in intervals)))
        for source, intervals in sorted(transactions.items())
        if intervals
    )
