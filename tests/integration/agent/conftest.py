"""Fixtures that run a real agent and ZooKeeper in a network namespace. Only systemd is faked."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.agent.machine import Machine, zookeeper
from tests.support.netns import Segment


@pytest.fixture(scope="module")
def lan(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Segment]:
    with Segment("n1") as made, zookeeper(made, "n1", tmp_path_factory.mktemp("zk") / "data"):
        yield made


@pytest.fixture
def machine(lan: Segment, tmp_path: Path) -> Iterator[Machine]:
    made = Machine(lan, tmp_path)
    # The tests share one ZooKeeper server, so each uses its own cluster name.
    text = made.config.read_text().replace('"solo"', f'"{tmp_path.name[-32:]}"')
    made.config.write_text(text)
    try:
        yield made
    finally:
        made.close()
