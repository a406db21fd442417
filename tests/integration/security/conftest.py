"""Attacks on real agents and a real ZooKeeper without ACLs, by a host that lacks the cluster key.

The threat model states what each attack may achieve. The tests of a module share one lab.
"""

from collections.abc import Iterator

import pytest

pytest.register_assert_rewrite("tests.integration.security.intruder")

from tests.integration.field.support import field_lab  # noqa: E402
from tests.integration.security.intruder import Intruder, intruding  # noqa: E402
from tests.lab.lab import Lab  # noqa: E402 - after the registration

GROUPS = """
[fence.power]
command = "{fence}"
nodes = ["n1", "n2", "n3"]

[group.app]
nodes = ["n1", "n2", "n3"]
vips = ["10.77.1.100/24"]
stop_within = "5s"
fencing = "required"

[[group.app.service]]
name = "s"
start = "{hook}"
stop = "{hook}"
stop_timeout = "4s"
monitor = { command = "{hook}", interval = "5s" }
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with field_lab("sec", rings=1, custom_groups=GROUPS) as lab:
        yield lab


@pytest.fixture
def intruder(lab: Lab) -> Iterator[Intruder]:
    """A ZooKeeper client on the lab's client host. The cluster has settled."""
    lab.wait_settled()
    with intruding(lab) as intruder:
        yield intruder
    lab.heal()
