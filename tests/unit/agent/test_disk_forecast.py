"""The prediction of a full disk."""

import pytest

from hamgr.agent.disk_forecast import SAMPLE_S, DiskForecast

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("free", "is_filling"),
    [
        pytest.param(lambda hour: 240 + 160 - hour, True, id="full within a week"),
        pytest.param(lambda hour: 240 + 180 - hour, False, id="full later"),
        pytest.param(lambda hour: min(100, 268 - hour), True, id="new growth"),
        pytest.param(lambda hour: 1000 if hour < 200 else 100, False, id="one import"),
        pytest.param(lambda hour: 1000 if hour % 24 < 20 else 1, False, id="daily scratch copy"),
    ],
)
def test_only_lasting_growth_is_reported_despite_restarts(tmp_path, free, is_filling):
    values = map(free, range(240))
    for hour in range(240):
        forecast = DiskForecast(tmp_path / "samples", lambda: {"/": next(values)})
        forecast.update(hour * SAMPLE_S)
        forecast.update(hour * SAMPLE_S + 5)
    assert ("/" in forecast.filling) == is_filling
