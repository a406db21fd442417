"""Collect the inputs of the cluster status from ZooKeeper and the kernel, without the agent."""

from datetime import UTC, datetime
from pathlib import Path

from hamgr.client.addresses import inspect_local_node
from hamgr.config.load import cluster_spec, load, parse
from hamgr.config.schema import Config
from hamgr.model.types import SECOND
from hamgr.options.issues import ConfigError
from hamgr.status.inputs import ClusterRecords, LastFenceTests, StatusInputs


def fallback_inputs(config_file: Path) -> StatusInputs:
    """Return the status inputs that need no agent. The result notes each source that failed."""
    try:
        config = load(config_file)
    except ConfigError as error:
        return StatusInputs(zookeeper_error=f"cannot query ZooKeeper: {error}")
    from hamgr.client import zookeeper

    try:
        records = zookeeper.read_records(config)
    except zookeeper.ZooKeeperUnavailable as error:
        return StatusInputs(
            spec=cluster_spec(config),
            vips=_vips(config),
            local=inspect_local_node(config, {}),
            zookeeper_error=str(error),
        )
    if records.config is not None:
        config = parse(records.config.document).config or config
    return StatusInputs(
        spec=cluster_spec(config),
        vips=_vips(config),
        records=records,
        local=inspect_local_node(config, zookeeper.nodes_by_mac(records.sessions)),
        fence_tests=_fence_tests(config, records),
    )


def _fence_tests(config: Config, records: ClusterRecords) -> LastFenceTests:
    """Return the last tests. No record means never tested; a rejected record means unknown."""
    from hamgr.adapters.zookeeper.records import FENCE_TESTS
    from hamgr.config.wiring import fence_device_digests

    tests = records.fence_tests
    digests = fence_device_digests(config)
    return LastFenceTests(
        last={
            node: test.if_devices_match(digests.get(node, ""))
            if (test := tests.get(node))
            else None
            for node in config.node
            if f"{FENCE_TESTS}/{node}" not in records.rejected
        },
        interval_s=int(config.fencing.test_interval) / SECOND,
        now=datetime.now(UTC).isoformat(timespec="seconds"),
    )


def _vips(config: Config) -> dict[str, tuple[str, ...]]:
    return {name: tuple(vip.label for vip in group.vips) for name, group in config.group.items()}
