"""Time windows."""

from datetime import datetime

import pytest

from hamgr.options.schedule import is_in_window, parse_window

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("window", "monday", "is_inside"),
    [
        ("never", "03:00", False),
        ("02:00-05:00", "02:00", True),
        ("02:00-05:00", "05:00", False),
        ("02:00-05:00 Europe/Berlin", "01:30", True),
        ("Sat,Sun 22:00-04:00", "03:59", True),
        ("Sat,Sun 22:00-04:00", "22:00", False),
        ("mon 22:00-04:00", "03:00", False),
    ],
)
def test_window_belongs_to_the_day_of_its_beginning(window, monday, is_inside):
    at = datetime.fromisoformat(f"2026-01-05T{monday}Z").timestamp()
    assert is_in_window(parse_window(window), at) == is_inside


@pytest.mark.parametrize("value", [False, "", "2-5", "02:00-02:00", "02:00-05:00 Mars", "Sat"])
def test_invalid_window_is_refused(value):
    with pytest.raises(ValueError, match="write"):
        parse_window(value)
