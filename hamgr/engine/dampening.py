"""Delays the effect of health checks and attributes, so that a shared failure moves nothing.

Nodes sample a shared failure, and its end, at different times. For a moment, one node then looks
healthier than another. Each node therefore delays the changes that would favor a move: the node
that runs a group reports a deterioration late, and the other nodes report an improvement late. The
delay exceeds the time between two nodes' samples, so no comparison sees the gap (rule 12.14).
"""

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from hamgr.engine.attribute_rules import (
    HEALTH_PREFIX,
    health_score,
    red_health_attribute,
    unmet_attribute_rule,
)
from hamgr.model.events import CheckChanged
from hamgr.model.reasons import Code, Reason
from hamgr.model.spec import GroupSpec
from hamgr.model.types import NEVER, CheckState, Duration, Instant

SCORES_MAX = 64
"""The number of former scores that are remembered."""


class Samples:
    """This node's latest attributes and check results."""

    def __init__(self) -> None:
        self.attributes: dict[str, str] = {}
        self.overrides: dict[str, str | None] = {}
        """The attributes set at run time. None unsets one, even if it is configured."""
        self.attribute_delays: dict[str, Duration] = {}
        """The dampening that resource agents have requested, by attribute."""
        self.checks: dict[str, CheckChanged] = {}


class Exclusion(NamedTuple):
    """A check or attribute that excludes this node from running a group."""

    reason: Reason
    delay: Duration
    state: CheckState = CheckState.FAILING
    is_initial: bool = False
    """No value has been sampled yet, so the end of this exclusion is not a recovery."""
    allows_last_resort: bool = False


class SampleAssessment(NamedTuple):
    """What the samples mean for one group, before dampening."""

    exclusions: Mapping[tuple[str, str], Exclusion]
    score: int
    score_delay: Duration


def assess(spec: GroupSpec, samples: Samples, latency: Duration) -> SampleAssessment:
    """Evaluate the samples for a group. `latency` is the time that a report needs to arrive."""
    attributes = samples.attributes
    exclusions: dict[tuple[str, str], Exclusion] = {}
    score = health_score(attributes)
    score_delay = spec.dampen

    def delay_of(name: str) -> Duration:
        return max(spec.dampen, samples.attribute_delays.get(name, 0))

    for name, value in attributes.items():
        if name.startswith(HEALTH_PREFIX):
            score_delay = max(score_delay, delay_of(name))
        if reason := red_health_attribute({name: value}):
            exclusions["health", name] = Exclusion(reason, delay_of(name))
    for name, rule in spec.node_attributes.items():
        if reason := unmet_attribute_rule({name: rule}, attributes):
            is_initial = name not in attributes and name not in samples.overrides
            exclusions["rule", name] = Exclusion(reason, delay_of(name), is_initial=is_initial)
    for check in spec.checks:
        result = samples.checks.get(check.name) or CheckChanged(name=check.name)
        passes = result.state is CheckState.PASSING
        delay = check.skew + latency
        if check.weight:
            score += max(check.weight, 0) if passes else min(check.weight, 0)
            score_delay = max(score_delay, delay + check.rise_time)
        elif result.state is CheckState.PENDING:
            pending = Code.CHECK_PENDING(check=check.name)
            exclusions["check", check.name] = Exclusion(
                pending, delay, result.state, is_initial=True
            )
        elif not passes:
            failed = Code.CHECK(check=check.name, detail=result.reason)
            exclusions["check", check.name] = Exclusion(
                failed, delay, result.state, allows_last_resort=check.tests_network
            )
    return SampleAssessment(exclusions, score, score_delay)


class Dampener:
    """Turns the assessments of one group into the failure and the score that this node reports."""

    def __init__(self) -> None:
        self._current = SampleAssessment({}, 0, 0)
        self._since: dict[tuple[str, str], Instant] = {}
        """When each current exclusion began."""
        self._recovery: tuple[Instant, Reason] | None = None
        """The end of the delay after the latest recovery, and the reason to report until then."""
        self._former_scores: deque[tuple[Instant, int]] = deque(maxlen=SCORES_MAX)
        """Each former score with the time at which it was replaced, oldest first."""
        self.failure: Reason | None = None
        """Why this node reports itself as ineligible, or None."""
        self.lasting_failure: Reason | None = None
        """An exclusion that has outlasted its delay, and so justifies stopping something here."""
        self.is_last_resort = False
        """The group is up nowhere, and only checks of the network exclude this node."""
        self.score = 0
        self.wake: Instant = NEVER
        """When `update` may give another result without a new assessment."""

    @property
    def exclusion(self) -> Reason | None:
        """The first current exclusion, without any dampening."""
        return next((exclusion.reason for exclusion in self._current.exclusions.values()), None)

    @property
    def is_pending(self) -> bool:
        """Whether this node is excluded only because checks have no result yet."""
        exclusions = self._current.exclusions.values()
        return bool(exclusions) and all(
            exclusion.state is CheckState.PENDING for exclusion in exclusions
        )

    @property
    def is_unsettled(self) -> bool:
        """Whether an exclusion exists or has ended only recently."""
        return bool(self._current.exclusions) or self._recovery is not None

    @property
    def is_idle(self) -> bool:
        """Whether `update` can be skipped, because nothing is being delayed."""
        return not (self.is_unsettled or self._former_scores or self.failure)

    def observe(self, assessment: SampleAssessment, now: Instant) -> None:
        """Record a new assessment. Call `update` afterwards."""
        previous, self._current = self._current, assessment
        for key, exclusion in previous.exclusions.items():
            has_recovered = key not in assessment.exclusions and not exclusion.is_initial
            if has_recovered and (
                self._recovery is None or self._recovery[0] < now + exclusion.delay
            ):
                self._recovery = (now + exclusion.delay, Code.RECOVERED(cause=exclusion.reason))
        self._since = {
            key: self._since.get(key, now)
            for key, exclusion in assessment.exclusions.items()
            if exclusion.state is not CheckState.PENDING
        }
        if assessment.score != previous.score:
            self._former_scores.append((now, previous.score))

    def update(self, now: Instant, *, is_serving: bool, is_up: bool, failback: Duration) -> None:
        """Apply the delays.

        `is_serving` means that a move would interrupt something on this node, and `is_up` that the
        group is up on any node. While it is down, improvements apply at once.
        """
        self.wake = NEVER
        if self._recovery is not None and not self._is_ahead(self._recovery[0], now):
            self._recovery = None
        exclusions = self._current.exclusions
        # A check that has passed again may have seen a short failure that the other nodes missed.
        lasting = [
            exclusion.reason
            for key, exclusion in exclusions.items()
            if exclusion.state is CheckState.FAILING
            and not self._is_ahead(self._since[key] + exclusion.delay, now)
        ]
        self.lasting_failure = lasting[0] if lasting else None
        if is_serving:
            self.failure = self.lasting_failure
        else:
            self.failure = self.exclusion or (
                self._recovery[1] if self._recovery and is_up else None
            )
        self.is_last_resort = (
            self.failure is not None
            and not is_up
            and all(exclusion.allows_last_resort for exclusion in exclusions.values())
        )
        self._update_score(now, is_serving, is_up, failback)

    def _update_score(
        self, now: Instant, is_serving: bool, is_up: bool, failback: Duration
    ) -> None:
        """Report the best recent score while serving, and otherwise the worst.

        A better score attracts the group only after it has also lasted for the failback delay.
        """
        former = self._former_scores
        delay = self._current.score_delay
        while former and not self._is_ahead(former[0][0] + delay + failback, now):
            former.popleft()
        scores = [self._current.score]
        if is_serving:
            scores += [score for ended, score in former if self._is_ahead(ended + delay, now)]
        elif is_up:
            scores += [score for _, score in former]
        self.score = max(scores) if is_serving else min(scores)

    def _is_ahead(self, instant: Instant, now: Instant) -> bool:
        """Return whether `instant` is in the future, and if so, wake up for it."""
        if instant > now:
            self.wake = min(self.wake, instant)
        return instant > now
