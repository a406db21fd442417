"""The traits of the problem codes, and the parts of subjects and keys."""

import pytest
from msgspec.structs import astuple

from hamgr.status.codes import ProblemCode, Trait
from hamgr.status.model import degraded
from hamgr.status.subject import split_key

pytestmark = pytest.mark.quick


def test_trial_counts_every_outage_as_harm():
    assert all(code.has(Trait.HARMS_GROUP) for code in ProblemCode if code.has(Trait.OUTAGE))


def test_one_of_several_traits_is_enough():
    assert ProblemCode.NO_SUCCESSOR.has(Trait.OUTAGE | Trait.SYMPTOM)
    assert not ProblemCode.NO_SUCCESSOR.has(Trait.OUTAGE | Trait.REMINDER)
    assert not ProblemCode.NO_SUCCESSOR.has(Trait.NONE)


@pytest.mark.parametrize(
    ("subject", "parts"),
    [
        ("", ("", "", "")),
        ("crm", ("crm", "", "crm")),
        ("crm/n1", ("crm", "", "n1")),
        ("crm/db/n1", ("crm", "db", "n1")),
    ],
)
def test_subject_and_key_are_read_as_written(subject, parts):
    problem = degraded(ProblemCode.SERVICE_PROBLEM, subject, "text")
    assert astuple(problem.about) == parts
    assert split_key(problem.key) == (problem.code, subject)
