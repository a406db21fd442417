"""The detection of backends that fail the clients' requests."""

import pytest

from hamgr.drivers.balancer.request_errors import RequestErrors
from hamgr.ports import BackendState, BackendStatus

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    "counters, is_failing",
    [
        pytest.param([(count, count) for count in range(11)], True, id="all fail"),
        pytest.param([(0, 0), (3, 3)], False, id="few fail"),
        pytest.param([(0, 0), (1000, 100)], False, id="most succeed"),
        pytest.param([(50, 50), (50, 50)], False, id="errors before the first sample"),
        pytest.param([(0, 0), (50, 50), (51, 50)], False, id="recovered"),
        pytest.param([(0, 0), (50, 50), (20, 20)], False, id="reloaded"),
        pytest.param([(0, 0), *[(50, 50)] * 10], True, id="briefly idle"),
        pytest.param([(0, 0), *[(50, 50)] * 40], False, id="idle for long"),
    ],
)
def test_backend_fails_while_its_requests_do(counters, is_failing):
    detector = RequestErrors()
    for second, (requests, errors) in enumerate(counters):
        backend = BackendStatus(
            name="n1", address="", state=BackendState.UP, requests=requests, errors=errors
        )
        failing = detector.failing([backend], second)
    assert failing == (["n1"] if is_failing else [])


@pytest.mark.parametrize("last_status, is_failing", [(500, True), (200, False)])
def test_request_counts_only_when_it_has_ended(last_status, is_failing):
    # HAProxy counts a request when it begins, and its error when the response begins.
    counters = [(0, 0, 0)]
    for done in range(11):
        errors = done + (done < 10 or last_status == 500)
        counters += [(done + 1, done, 1), (done + 1, errors, 1), (done + 1, errors, 0)]
    detector = RequestErrors()
    for second, (requests, errors, running) in enumerate(counters):
        backend = BackendStatus(
            name="n1",
            address="",
            state=BackendState.UP,
            requests=requests,
            errors=errors,
            connections=running,
        )
        failing = detector.failing([backend], second)
    assert failing == (["n1"] if is_failing else [])
