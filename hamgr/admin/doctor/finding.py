"""The result of a check: severity, location, description and remedy."""

from enum import StrEnum

from msgspec import Struct


class FindingSeverity(StrEnum):
    """The severity of a finding, in ascending order."""

    OK = "ok"
    NOTE = "note"
    """Informational. No action is needed."""
    WARNING = "warning"
    """The cluster works, but is slower or less safe than it could be."""
    UNKNOWN = "unknown"
    """The check could not be run, so a problem is possible."""
    FAULT = "fault"
    """Something does not work, or will not work when it is needed."""


class DoctorFinding(Struct, frozen=True, kw_only=True):
    """One finding of one check."""

    severity: FindingSeverity
    check: str = ""
    """Name of the check. `registry.examine` sets it."""
    where: str
    """The affected node, ring, server, interface or file."""
    what: str
    """A one-sentence description."""
    remedy: str = ""
    """The action to take. Empty if none is needed."""


def ok(where: str, what: str) -> DoctorFinding:
    """Return a finding for a check that passed."""
    return DoctorFinding(severity=FindingSeverity.OK, where=where, what=what)


def note(where: str, what: str, remedy: str = "") -> DoctorFinding:
    """Return an informational finding."""
    return DoctorFinding(severity=FindingSeverity.NOTE, where=where, what=what, remedy=remedy)


def warning(where: str, what: str, remedy: str) -> DoctorFinding:
    """Return a finding for a problem that should be corrected."""
    return DoctorFinding(severity=FindingSeverity.WARNING, where=where, what=what, remedy=remedy)


def fault(where: str, what: str, remedy: str) -> DoctorFinding:
    """Return a finding for a problem that must be corrected."""
    return DoctorFinding(severity=FindingSeverity.FAULT, where=where, what=what, remedy=remedy)


def unknown(where: str, what: str, remedy: str = "") -> DoctorFinding:
    """Return a finding for a check that could not be run."""
    return DoctorFinding(severity=FindingSeverity.UNKNOWN, where=where, what=what, remedy=remedy)
