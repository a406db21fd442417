"""Reports what the service drivers found on this node."""

from collections.abc import Iterator

from hamgr.admin.doctor.facts import DriverChecks
from hamgr.admin.doctor.finding import DoctorFinding, fault, ok, unknown, warning


def services(drivers: DriverChecks) -> Iterator[DoctorFinding]:
    """Every service that may run on this node passes the checks of its driver."""
    for check in drivers.services:
        where = f"{check.group}: {check.service}"
        if check.error:
            yield unknown(where, f"not checked: {check.error}")
        elif not check.diagnoses:
            yield ok(where, f"passes the checks of the {check.driver} driver")
        for diagnosis in check.diagnoses:
            finding = fault if diagnosis.is_error else warning
            yield finding(where, f"{diagnosis.key}: {diagnosis.cause}", diagnosis.remedy)
    for error in drivers.plugin_errors:
        yield warning("drivers", error, "repair or uninstall the package")
