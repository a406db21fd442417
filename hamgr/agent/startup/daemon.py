"""The entry points of `hamgr agent` and `hamgr agent --cleanup`."""

import asyncio
import logging
import socket
import sys
from contextlib import closing
from dataclasses import replace
from functools import partial

import hamgr
from hamgr.adapters.ecs_log import add_ecs_handler
from hamgr.adapters.recovery_state import load_recovery
from hamgr.adapters.runtime.lock import RunLock
from hamgr.adapters.runtime.realtime import RealTime, become_realtime
from hamgr.adapters.runtime.timer import PreciseTimer
from hamgr.adapters.store import DirectoryStore, copy_directory
from hamgr.adapters.systemd import Notifier, log_handler
from hamgr.adapters.watchdog.orphan import Leftover
from hamgr.agent.agent import GRACE, Agent
from hamgr.agent.calls import PendingCalls
from hamgr.agent.cleanup import Cleanup, feed_watchdog_during
from hamgr.agent.reconfigure.reload import loaded_config
from hamgr.agent.startup.former_nodes import Retirement, keep_announcing, send_notices
from hamgr.agent.startup.plan_copy import PlanCopy
from hamgr.agent.startup.port_filter import maintain_filter
from hamgr.agent.startup.startup import StartupConfig
from hamgr.agent.startup.wiring import (
    Adapters,
    create_addresses,
    create_attributes,
    create_drivers,
    create_store,
    missing_in_maintenance,
)
from hamgr.agent.startup.zookeeper_restart import restart_server
from hamgr.agent.status import AgentInfo
from hamgr.agent.tasks import spawn
from hamgr.config.diff import groups_exempt_from_cleanup
from hamgr.config.load import cluster_spec, digest
from hamgr.config.web import parse_listener
from hamgr.drivers import registry
from hamgr.engine.cleanup import max_service_time
from hamgr.model.events import Event
from hamgr.model.records import ConfigRecord
from hamgr.options.issues import ConfigError

GIL_SWITCH_INTERVAL_S = 0.0005
"""How long another thread may keep the GIL from the event loop. Python's default is 5 ms."""


def run(startup: StartupConfig) -> int:
    """Run the agent until it stops, and return its exit status.

    Raises AgentRunsError if another agent is running, SecretFileError if the cluster key is
    unusable, and ConfigError if the configuration lacks a group or VIP that is in maintenance on
    this node. Raises OSError if a directory or socket is unusable, or if the previous agent's
    deadman (the process that removes VIPs on lease expiry) does not exit.
    """
    configure_logging()
    if address := startup.config.log.ecs_address:
        cluster = startup.config.cluster.name
        add_ecs_handler(parse_listener(address), cluster, startup.node, "hamgr.agent")
    lock = RunLock(startup.run_dir)
    lock.take()
    store = create_store(startup)
    _check_maintenance(startup, store)
    lock.stop_previous_deadman()
    registry.preload()
    realtime = become_realtime()
    sys.setswitchinterval(GIL_SWITCH_INTERVAL_S)
    return asyncio.run(_run_agent(startup, lock, realtime))


def cleanup(startup: StartupConfig) -> None:
    """Remove the VIPs and services that a dead agent left behind (rule 21).

    The agent's state is taken from the copies in the run directory (`store.salvage`). Groups in
    maintenance are not touched. Raises AgentRunsError if an agent is running, and
    OSError if something cannot be removed. Raises ConfigError, after the cleanup, if the
    configuration lacks a group or VIP that is in maintenance on this node.
    """
    configure_logging()
    lock = RunLock(startup.run_dir)
    lock.take_for_cleanup()
    try:
        store = create_store(_on_copies(startup))
        watchdog = Leftover(startup.run_dir)
        # The old deadman keeps running during the cleanup, to enforce stop_within (rule 14).
        asyncio.run(_run_cleanup(startup, store, watchdog))
        lock.stop_previous_deadman(is_clean=True)
        watchdog.cleanup_done()
        _check_maintenance(startup, store)
    finally:
        lock.close()


def configure_logging() -> None:
    """Log to the journal if standard error is connected to it, and otherwise to standard error."""
    logging.basicConfig(level=logging.INFO, handlers=[log_handler()], force=True)
    logging.getLogger("kazoo").setLevel(logging.WARNING)


def _on_copies(startup: StartupConfig) -> StartupConfig:
    return replace(startup, state_dir=copy_directory(startup.run_dir))


def _check_maintenance(startup: StartupConfig, store: DirectoryStore) -> None:
    if errors := missing_in_maintenance(startup.config, store):
        raise ConfigError(str(startup.config_file), errors)


async def _run_agent(startup: StartupConfig, lock: RunLock, realtime: RealTime) -> int:
    def post(event: Event) -> None:
        agent.post(event)

    record = ConfigRecord(
        revision=startup.revision, document=startup.text, digest=digest(startup.config)
    )
    config = loaded_config(record, startup.config, startup.merged, has_former=bool(startup.former))
    with closing(PreciseTimer()) as alarm:
        adapters = Adapters(startup, lock, post)
        info = AgentInfo(
            node=startup.node,
            version=hamgr.__version__,
            config_file=startup.config_file,
            run_dir=startup.run_dir,
            state_dir=startup.state_dir,
            boot=adapters.boot,
            machine=", ".join((socket.gethostname(), *adapters.transport.source_addresses())),
        )
        agent = Agent(
            info,
            config,
            adapters.ports(alarm, realtime),
            adapters.drivers.attributes,
            partial(PlanCopy, startup.state_dir),
        )
        adapters.connect_engine(agent.current_engine)
        adapters.rehearsals.start()
        tasks = [spawn(adapters.restarts.run(lambda: agent.current_engine() is not None))]
        tasks.append(spawn(adapters.repositories.run(lambda: adapters.config)))
        retirement = Retirement(
            startup.state_dir, lambda: adapters.record_codec.cluster_ids, agent.retire
        )
        adapters.transport.on_notice = retirement.receive
        if recovery := load_recovery(startup.state_dir):
            tasks.append(spawn(send_notices(recovery.notices)))
            tasks.append(spawn(keep_announcing(adapters.addresses.announce_again)))
        if adapters.notifier.managed:
            tasks.append(spawn(maintain_filter()))
            tasks.append(spawn(agent.plan_copy.run()))
            adapters.prober.on_stalled_server = lambda: spawn(restart_server())
        with closing(adapters.journal), closing(adapters.rehearsals):
            try:
                return await agent.run()
            finally:
                for task in tasks:
                    task.cancel()
                await retirement.finish(adapters.store, is_installed=adapters.notifier.managed)


async def _run_cleanup(startup: StartupConfig, store: DirectoryStore, watchdog: Leftover) -> None:
    calls = PendingCalls()
    merged_spec = cluster_spec(startup.merged)

    def post(event: Event) -> None:
        calls.resolve(event)

    addresses = create_addresses(startup, post)
    drivers = create_drivers(startup, post, create_attributes(_on_copies(startup)))
    await drivers.start_usable()
    try:
        job = Cleanup(
            startup.node,
            cluster_spec(startup.config),
            merged_spec,
            addresses=addresses,
            services=drivers,
            store=store,
            calls=calls,
            exempt=groups_exempt_from_cleanup(startup.config, store.maintenance_vips()),
        )
        limit = GRACE + max_service_time(merged_spec)
        await feed_watchdog_during(job.run_under_systemd(Notifier().notify, limit), watchdog)
    finally:
        await drivers.close()
        await addresses.close()
