"""Validation of the watchdog timeout against failure_timeout and stop_within."""

import pytest

from hamgr.config.load import digest
from tests.unit.config.files import errors, reading

pytestmark = pytest.mark.quick


PLACE = "[node.n1]\n"
DEVICE = '[watchdog]\ndevice = "/dev/watchdog"\n'
STOP_WITHIN = 'stop_within = "0s"'


def with_watchdog(text: str) -> tuple[str, str]:
    return PLACE, text + PLACE


@pytest.mark.parametrize(
    ("text", "key", "fragment"),
    [
        (
            '[watchdog]\ntimeout = "5s"\n',
            "watchdog.timeout",
            'device = "/dev/watchdog"',
        ),
        ('[watchdog]\ndevice = "watchdog"\n', "watchdog.device", "absolute path"),
        (DEVICE + 'timeout = "1500ms"\n', "watchdog.timeout", "must be a whole number of seconds"),
        (DEVICE + 'timeout = "0s"\n', "watchdog.timeout", "must be a whole number of seconds"),
        (DEVICE + "timeout = 5\n", "watchdog.timeout", "has no unit"),
        (DEVICE + 'timout = "5s"\n', "watchdog.timout", 'did you mean "timeout"?'),
    ],
)
def test_invalid_setting_gives_one_error(text: str, key: str, fragment: str) -> None:
    ((_, at, message),) = errors(with_watchdog(text))
    assert at == key and fragment in message


def test_timeout_must_be_at_least_twice_the_failure_timeout() -> None:
    slow = ('interval = "100ms"', 'interval = "1s"')  # failure_timeout is 3.5 s
    ((_, key, message),) = errors(with_watchdog(DEVICE + 'timeout = "6s"\n'), slow)
    assert key == "watchdog.timeout" and "(7s)" in message
    assert errors(with_watchdog(DEVICE + 'timeout = "7s"\n'), slow) == []


@pytest.mark.parametrize(
    ("stop_within", "valid"), [("0s", True), ("1s", False), ("22999ms", False), ("23s", True)]
)
def test_a_machine_is_reset_before_another_node_starts(stop_within: str, valid: bool) -> None:
    found = errors(with_watchdog(DEVICE), (STOP_WITHIN, f'stop_within = "{stop_within}"'))
    if valid:
        assert found == []
        return
    ((_, key, message),) = found
    assert key == "group.crm.stop_within"
    assert "(23s)" in message


def test_group_with_required_fencing_may_have_a_short_stop_within() -> None:
    """The successor waits for the fence device, not for the watchdog."""
    device = '[fence.all]\ncommand = "/bin/true"\nnodes = { n1 = "1", n2 = "2", n3 = "3" }\n'
    assert (
        errors(
            with_watchdog(DEVICE + device),
            (STOP_WITHIN, 'fencing = "required"\nstop_within = "1s"'),
        )
        == []
    )


def test_clone_group_may_have_a_short_stop_within() -> None:
    assert (
        errors(
            with_watchdog(DEVICE),
            (STOP_WITHIN, 'mode = "clone"\nstop_within = "1s"'),
            ('vips = ["10.0.0.100/24"]\n', ""),
        )
        == []
    )


def test_empty_watchdog_table_does_not_change_the_digest() -> None:
    """A version without this table must compute the same digest."""
    document, other = reading().config, reading(with_watchdog("[watchdog]\n")).config
    assert document is not None and other is not None
    assert document.watchdog.device is None and digest(document) == digest(other)
