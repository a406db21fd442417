"""The measurements that `make bench` offers in addition to the fault scenarios."""

from tests.bench import under_load
from tests.bench.crm.endurance import ENDURANCE
from tests.bench.crm.status_time import STATUS_TIME
from tests.bench.measurement import Measurement

_ALL: tuple[Measurement, ...] = (STATUS_TIME, ENDURANCE, *under_load.MEASUREMENTS)
MEASUREMENTS = {measurement.name: measurement for measurement in _ALL}
