"""The measurements that `make bench` offers in addition to the fault scenarios."""

from tests.bench import many_addresses, sizes, under_load
from tests.bench.crm.endurance import ENDURANCE
from tests.bench.crm.probe_cost import PROBE_COST
from tests.bench.crm.restore_time import RESTORE_TIME
from tests.bench.crm.status_time import STATUS_TIME
from tests.bench.measurement import Measurement

_ALL: tuple[Measurement, ...] = (
    STATUS_TIME,
    PROBE_COST,
    ENDURANCE,
    RESTORE_TIME,
    *under_load.MEASUREMENTS,
    many_addresses.MANY_VIPS,
    many_addresses.MANY_GROUPS,
    sizes.SIZES,
)
MEASUREMENTS = {measurement.name: measurement for measurement in _ALL}
