"""States how long each group of an imported configuration is down after its holder has crashed."""

import tomllib
from collections.abc import Iterator
from typing import NamedTuple

from hamgr.config.schema import Config
from hamgr.model.spec import FORBIDDEN
from hamgr.model.types import SECOND, Duration, GroupName
from hamgr.options.convert import convert
from hamgr.options.issues import Issues


class Failover(NamedTuple):
    """The failover of one group."""

    group: GroupName
    text: str
    derived_wait: Duration = 0
    """The default `stop_within`, if a start can wait for it."""


def failovers(text: str) -> Iterator[Failover]:
    """Yield the failover of each active-passive group, even if the text needs editing."""
    config = convert(Config, tomllib.loads(text), Issues({}))
    if config is None:
        return
    detection = config.timing.failure_timeout
    for name, group in config.group.items():
        if group.mode == "clone":
            continue
        wait = config.stop_within(name)
        start = ", plus the start of its services" if group.service else ""
        derived = wait if group.stop_within is None else 0
        if sum(group.prefer.get(node, 0) > FORBIDDEN for node in group.nodes) < 2:
            yield Failover(name, "none, because no other node may run the group")
        elif group.fencing == "required":
            otherwise = f'; {_about(detection + wait)} with fencing = "lease"' if wait else ""
            outcome = f"{_about(detection)} and the fencing{start}{otherwise}"
            if derived:  # A node that has rebooted is not fenced, but waited for (rule 26.8).
                outcome += (
                    "; after a power failure of all nodes, the stop timeouts delay the start by "
                    f"{derived / SECOND:g} s, so set stop_within"
                )
            yield Failover(name, outcome, derived)
        elif derived:
            cause = f"the stop timeouts cause {wait / SECOND:g} s of it, so set stop_within"
            yield Failover(name, f"{_about(detection + wait)}{start}; {cause}", wait)
        else:
            yield Failover(name, f"{_about(detection + wait)}{start}")


def _about(time: Duration) -> str:
    return f"about {round(time / SECOND, 1):g} s"
