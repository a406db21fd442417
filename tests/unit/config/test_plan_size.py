"""The limit on the number of groups that follows from ZooKeeper's maximum record size."""

import pytest

from hamgr.config.load import parse
from tests.unit.config.files import changed

pytestmark = pytest.mark.quick


def groups(count: int) -> str:
    """Return TOML for `count` additional groups with one service each."""
    return "".join(
        f'[group.application-{number:04}]\nnodes = ["n1", "n2"]\nstop_within = "0s"\n'
        f'[[group.application-{number:04}.service]]\nname = "app"\n'
        'promote = "/usr/local/lib/crm/promote"\n'
        'demote = "/usr/local/lib/crm/demote"\n'
        for number in range(count)
    )


@pytest.mark.ci
def test_a_thousand_groups_fit_into_one_plan() -> None:
    assert parse(changed() + groups(999)).errors == ()


@pytest.mark.ci
def test_oversized_plan_is_refused_with_a_group_count_that_fits() -> None:
    found = parse(changed() + groups(1999)).errors
    assert [error.key for error in found] == ["group"]
    assert "2000" in found[0].text
    fit = int(found[0].text.partition("; use ")[2].split()[0])
    assert 1000 < fit < 2000
    assert parse(changed() + groups(fit - 1)).errors == ()


@pytest.mark.ci
def test_many_groups_get_a_warning_with_an_interval_that_suffices() -> None:
    def warnings(text: str) -> list[str]:
        return [each.text for each in parse(text).warnings if each.key == "heartbeat.interval"]

    assert warnings(changed() + groups(199)) == []
    (warning,) = warnings(changed() + groups(999))
    interval = warning.split('"')[1]
    assert warnings(changed(("100ms", interval)) + groups(999)) == []
