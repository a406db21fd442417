"""What an application's users get from all proxies, and whether its servers are saturated."""

from collections.abc import Iterator, Sequence

from hamgr.model.probes import ExpectedApplication
from hamgr.model.traffic import (
    ERRORS_MIN,
    SILENCE_S,
    WINDOW_S,
    ProxyTraffic,
    TrafficFigures,
    added,
    p95_ms,
)
from hamgr.status.codes import DESCRIPTIONS
from hamgr.status.formatting import format_duration, listed, plural
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import GroupRow, Problem, ProblemCode, Requirement, degraded, failed


def proxies_of(application: ExpectedApplication, groups: Sequence[GroupRow]) -> list[ProxyTraffic]:
    """Return the reports of an application's proxies on all nodes whose status is known."""
    own = (group for group in groups if group.name in application.parts.get("proxy", ()))
    return [row.traffic for group in own for row in group.services if row.traffic]


def current_figures(proxies: Sequence[ProxyTraffic]) -> TrafficFigures | None:
    """Return the figures of the last WINDOW_S, or None if no proxy reports."""
    if not proxies:
        return None
    counts = added([each.recent for each in proxies])
    return TrafficFigures(
        requests_per_s=round(counts.requests / WINDOW_S, 2),
        error_percent=round(100 * counts.errors / counts.requests, 2) if counts.requests else None,
        p95_ms=p95_ms(counts.buckets),
        queued=sum(each.queued for each in proxies),
    )


def describe_traffic(figures: TrafficFigures) -> str:
    """Return current figures as one line."""
    if figures.p95_ms is None:
        return f"none finished in the last minute, {figures.queued} queued"
    return (
        f"{figures.requests_per_s:g}/s, {figures.error_percent:g} % errors, "
        f"95 % within {format_duration(figures.p95_ms / 1000)}, {figures.queued} queued"
    )


def queue_problems(
    inputs: StatusInputs, groups: Sequence[GroupRow], others: Sequence[Requirement]
) -> Iterator[Problem]:
    """Yield one problem for each application whose queue no outage in `others` explains."""
    # More workers would not help servers that wait for their database, for example.
    for application in _without_outage(inputs, others):
        proxies = proxies_of(application, groups)
        if any(each.is_congested for each in proxies):
            yield _queue_problem(application, proxies)
        else:
            yield from _silent_servers(inputs, application, proxies)


def _without_outage(
    inputs: StatusInputs, others: Sequence[Requirement]
) -> Iterator[ExpectedApplication]:
    """Yield the applications for which `others` has no outage of a part that users need."""
    down = {each.about.group for each in others if each.is_outage}
    for application in inputs.expected.applications:
        needed = {*application.groups} - {application.backup_group}
        needed.difference_update(application.parts.get("scheduler", ()))
        if down.isdisjoint(needed):
            yield application


def error_problems(
    inputs: StatusInputs, groups: Sequence[GroupRow], others: Sequence[Requirement]
) -> Iterator[Problem]:
    """Yield one problem for each application whose servers fail most of the users' requests.

    The proxies' reports about single servers miss this if there are few users: those count hamgr's
    test requests, whose success can outweigh the users' errors.
    """
    for application in _without_outage(inputs, others):
        proxies = proxies_of(application, groups)
        counts = added([each.recent for each in proxies])
        is_congested = any(each.is_congested for each in proxies)  # See `queue_problems`.
        if counts.faults >= ERRORS_MIN and counts.are_mostly_faults and not is_congested:
            name = application.name
            yield degraded(
                ProblemCode.SERVICE_PROBLEM,
                application.parts["servers"][0],
                f"the servers of {name} have failed most requests in the last minute",
                f"read `hamgr app logs {name}`",
            )


def _silent_servers(
    inputs: StatusInputs, application: ExpectedApplication, proxies: Sequence[ProxyTraffic]
) -> Iterator[Problem]:
    """Report the servers whose checks wait for a worker.

    Such a check fails only after `response_timeout`. Until then, a hung server would count as
    healthy, because the other servers keep the queue empty.
    """
    silent = {
        node: check.group
        for node, agent in sorted(inputs.agents.items())
        for check in agent.checks
        if check.is_unanswered and check.group in application.groups
    }
    if silent:
        name = application.name
        text = f"{name} is saturated or hung on {listed([*silent])}: no worker has become free"
        is_served = any(each.gets_answers for each in proxies)
        problem = degraded if is_served else failed
        yield problem(ProblemCode.SATURATED, min(silent.values()), text, _remedy_if_hung(name))


def _remedy_if_hung(name: str) -> str:
    enlarge = DESCRIPTIONS[ProblemCode.SATURATED].remedy
    return f"read `hamgr app logs {name}`; if long requests occupy all workers, {enlarge}"


def _queue_problem(application: ExpectedApplication, proxies: Sequence[ProxyTraffic]) -> Problem:
    """Servers count as merely saturated only while they demonstrably complete requests."""
    name = application.name
    subject = application.parts["servers"][0]
    counts = added([each.recent for each in proxies])
    queue = (
        f"{plural(sum(each.queued for each in proxies), 'request')} queued, "
        f"{counts.refused} refused in the last minute"
    )
    read_log = f"read `hamgr app logs {name}`"
    if counts.are_mostly_faults:
        text = f"the servers of {name} fail most requests or answer too late: {queue}"
        return failed(ProblemCode.SERVICE_PROBLEM, subject, text, read_log)
    if not any(each.gets_answers for each in proxies):
        # Until `response_timeout`, a proxy cannot tell long requests from hung servers.
        text = f"{name} is saturated or hung: no server has answered for {SILENCE_S} s, {queue}"
        return failed(ProblemCode.SATURATED, subject, text, _remedy_if_hung(name))
    return degraded(ProblemCode.SATURATED, subject, f"{name} is saturated: {queue}")
