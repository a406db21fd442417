"""The measurements that `make bench` offers in addition to the fault scenarios."""

from tests.bench.measurement import Measurement

_ALL: tuple[Measurement, ...] = ()
MEASUREMENTS = {measurement.name: measurement for measurement in _ALL}
