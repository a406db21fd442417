"""Why HTTP/2 is off by default. See "HTTP/2 during a reload" in docs/developer/benchmarks.md."""

import pytest

from tests.integration.balancers.browser_reloads import Browser, Senders, measure
from tests.support.limitations import expect, known_limitation

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

RELOADS = 50
RELOADS_TO_FAIL = 1000
"""As few as 2% of the reloads have failed a request. A test ends at the first failure."""


@pytest.mark.parametrize(
    ("browser", "http2"),
    [(Browser.CHROMIUM, False), (Browser.FIREFOX, False), (Browser.FIREFOX, True)],
)
@pytest.mark.parametrize("senders", Senders)
def test_reloads_fail_and_repeat_no_request(tmp_path, browser, http2, senders):
    outcome = measure(tmp_path, browser, senders, http2=http2, reloads=RELOADS)
    assert outcome.protocol == ("h2" if http2 else "http/1.1")
    assert (outcome.failed, outcome.run_twice) == (0, 0)


@known_limitation("L402")
def test_reloads_fail_no_http2_request_of_chromium(tmp_path):
    limits = {"reloads": RELOADS_TO_FAIL, "until_failure": True}
    outcome = measure(tmp_path, Browser.CHROMIUM, Senders.TIMER, http2=True, **limits)
    assert (outcome.protocol, outcome.run_twice, outcome.failed_but_run) == ("h2", 0, 0)
    expect(not outcome.failed, "Chromium sends a request again that has met GOAWAY")
