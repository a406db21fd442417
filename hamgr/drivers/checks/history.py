"""Derives the state of a check from its consecutive samples, and keeps its statistics."""

from hamgr.drivers.checks.settings import Check, CheckSample
from hamgr.model.types import CheckState, GroupName, ServiceName
from hamgr.ports import CheckStatus


class CheckHistory:
    """The samples of one check, for the node or for one service."""

    def __init__(self) -> None:
        self.state = CheckState.PENDING
        self.successes = self.failures = 0
        """The length of the current run of successful or failed samples."""
        self.last_error = ""
        self._latest: CheckSample | None = None
        self._count = self._failed_count = 0
        self._latency_sum_s = self._latency_max_s = 0.0

    def reset(self) -> None:
        """Forget the state, but keep the statistics."""
        self.state = CheckState.PENDING
        self._latest = None
        self.successes = self.failures = 0

    def note(self, sample: CheckSample) -> None:
        """Record a sample for display, without changing the state."""
        self._latest = sample
        self.last_error = sample.error or self.last_error
        if sample.latency_s is not None:
            self._count += 1
            self._failed_count += bool(sample.error)
            self._latency_sum_s += sample.latency_s
            self._latency_max_s = max(self._latency_max_s, sample.latency_s)

    def add(self, sample: CheckSample, check: Check) -> None:
        """Record a sample and apply `rise` and `fall`. A pending check passes at once."""
        self.note(sample)
        has_failed = self.state in (CheckState.FAILING, CheckState.RECOVERING)
        if sample.error:
            self.successes = 0
            self.failures = self.failures + 1
            if has_failed or self.failures >= check.fall or check.shows_hang(sample):
                self.state = CheckState.FAILING
        else:
            self.successes = self.successes + 1
            self.failures = 0
            is_recovering = has_failed and self.successes < check.rise
            self.state = CheckState.RECOVERING if is_recovering else CheckState.PASSING

    def status(
        self, name: str, check: Check, group: GroupName = "", service: ServiceName = ""
    ) -> CheckStatus:
        """Return the check's entry for `hamgr status`."""
        latency_s = self._latest.latency_s if self._latest is not None else None
        is_unknown = self._latest is not None and latency_s is None
        return CheckStatus(
            name=name,
            kind=check.kind,
            group=group,
            service=service,
            weight=0 if group else check.weight,
            state=CheckState.UNKNOWN if is_unknown else self.state,
            consecutive_failures=self.failures,
            last_error=self.last_error,
            latency_ms=None if latency_s is None else round(latency_s * 1000, 3),
            latency_max_ms=round(self._latency_max_s * 1000, 3),
            latency_sum_ms=round(self._latency_sum_s * 1000, 3),
            samples=self._count,
            failed_samples=self._failed_count,
        )
