"""Creates the adapters and connects them to each other and to the agent's ports."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from hamgr.adapters import announcements
from hamgr.adapters.attributes.gossip import AttributeGossip
from hamgr.adapters.attributes.persistence import FILE, AttributeFile, FileCopy, boot_id
from hamgr.adapters.attributes.replication import SharedAttributes
from hamgr.adapters.attributes.store import Lifetime
from hamgr.adapters.datagram.heartbeats import UdpTransport
from hamgr.adapters.deadman import DeadmanProcess, KillRule
from hamgr.adapters.drill.faults import LocalFaults, Surroundings
from hamgr.adapters.drill.participant import DrillParticipant
from hamgr.adapters.drill.results import DrillResults
from hamgr.adapters.fence import Devices, FenceTestRecords
from hamgr.adapters.machine import read_machine
from hamgr.adapters.net.addresses import KernelAddresses
from hamgr.adapters.net.interfaces import VipLocation, locate_vips
from hamgr.adapters.net.vip import GroupVip
from hamgr.adapters.peer_status import PeerStatusExchange
from hamgr.adapters.process.client import join_lines
from hamgr.adapters.process.procedures import ProcedureProcess
from hamgr.adapters.runtime.lock import RunLock
from hamgr.adapters.runtime.realtime import ManualCollector, RealTime
from hamgr.adapters.runtime.timer import PreciseTimer
from hamgr.adapters.store import (
    DirectoryStore,
    StoredConfiguration,
    copy_directory,
    current_boot_id,
    write_copy,
)
from hamgr.adapters.systemd import JournalProbe, Notifier
from hamgr.adapters.watchdog import KernelWatchdog
from hamgr.adapters.watchdog.feeder import FeederSettings
from hamgr.adapters.zookeeper import RecordCodec, ZooKeeper, deadline_for
from hamgr.agent.jobs.execution import Launcher
from hamgr.agent.jobs.records import JobRecords
from hamgr.agent.jobs.scheduler import JobScheduler
from hamgr.agent.reconfigure.config_programs import run_test, run_trial
from hamgr.agent.reconfigure.reload import LoadedConfig, ReloadState, check_config, rings
from hamgr.agent.rehearsal.scheduler import RehearsalScheduler
from hamgr.agent.startup.apps import AppSetup
from hamgr.agent.startup.archive import ArchiveExchange
from hamgr.agent.startup.certificate_expiry import CertificateExpiry
from hamgr.agent.startup.protections import ProtectionMonitor
from hamgr.agent.startup.repository_owners import RepositoryOwners
from hamgr.agent.startup.restarts import PendingRestarts
from hamgr.agent.startup.software import SoftwareGuard
from hamgr.agent.startup.startup import StartupConfig
from hamgr.config.diff import changed_groups, groups_exempt_from_cleanup, missing_maintenance_items
from hamgr.config.jobs import job_configs
from hamgr.config.keys import read_keys
from hamgr.config.load import digest, read
from hamgr.config.local_files import missing_web_files
from hamgr.config.network import group_network, group_networks, local_vip
from hamgr.config.node_file import update_file
from hamgr.config.probes import probe_plan, service_certificates
from hamgr.config.revisions import unpack
from hamgr.config.schema import Config, Group
from hamgr.config.specs import drivers_config
from hamgr.config.wiring import configured_devices, fence_device_digests, zookeeper_access
from hamgr.control import LINKS
from hamgr.drivers.checks.prober import Prober
from hamgr.drivers.context import poll_topology
from hamgr.drivers.supervisor.manager import DriverManager
from hamgr.engine.cleanup import kill_delay
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import (
    TopologyCache,
    is_service_up,
    live_peers,
    may_be_in_maintenance,
    running_operation,
    topology_version,
)
from hamgr.model.archive import NodePaths
from hamgr.model.codec import HeartbeatCodec
from hamgr.model.events import Event, RecordRead
from hamgr.model.records import ConfigRecord, MemberRecord, Plan, Proposal, Request, member_path
from hamgr.model.topology import ClusterTopology, single_node_topology
from hamgr.model.types import SECOND, Duration, GroupName, Instant, NodeName
from hamgr.options.issues import ConfigIssue
from hamgr.options.secrets import SecretFileError
from hamgr.ports import (
    REHEARSAL_ATTRIBUTE,
    AdapterStatus,
    ConfigRefusedError,
    KernelAddress,
    NodeConfig,
    NodeFacts,
    Ports,
    Post,
    RefusalCode,
    ReloadCode,
    ReloadNote,
    Timer,
)

FILTER_FAILED = Path("/run/hamgr-zookeeper-filter.failed")
"""Exists after a failed run of hamgr-zookeeper-filter.service. /run is in memory."""

_TEST_ERROR_CHARS_MAX = 4000
"""This leaves room for all obstacles to an adoption, with their remedies."""


class Adapters:
    """The I/O components of one agent (network, ZooKeeper, VIPs, services) and their configuration.

    Implements `hamgr.ports.Configurator`.
    """

    def __init__(self, startup: StartupConfig, lock: RunLock, post: Post) -> None:
        """Create the adapters without starting them. Requires a running event loop."""
        config = self.config = startup.config
        self._merged = startup.merged
        self._text = startup.text
        self._node = startup.node
        self._config_file = startup.config_file
        self._run_dir = startup.run_dir
        self._loop = asyncio.get_running_loop()
        keys = read_keys(config.cluster.key_file)
        self._codec = HeartbeatCodec(config.cluster.name, keys)
        self.store = create_store(startup)
        self.certificates = CertificateExpiry(
            (config.zookeeper.ca_file, config.zookeeper.cert_file)
        )
        self.service_certificates = CertificateExpiry(service_certificates(config, startup.node))
        self.machine = read_machine()
        self.apps = AppSetup(startup.node, config.applications.values())
        self.software = SoftwareGuard(
            startup.node, config.applications.values(), self._operation, self._update_exclusion
        )
        self._rejected: dict[GroupName, str] = {}
        self.notifier = Notifier()
        self.journal = JournalProbe()
        self.garbage = ManualCollector()
        attributes = self._attributes = create_attributes(startup)
        self.boot = attributes.boot
        self._post = post
        self._duplicate = ""
        gossip = AttributeGossip(startup.node, attributes)
        self.transport = UdpTransport(
            startup.node, rings(config), config.heartbeat.port, self._codec, gossip.intercept(post)
        )
        self.transport.add = gossip.add
        self.peer_status = PeerStatusExchange(self.transport.channel)
        self.repositories = RepositoryOwners(
            startup.state_dir,
            startup.run_dir,
            self.transport.hardware_id,
            self._fellow_members,
            self.peer_status.fetch,
        )
        job_records = JobRecords()
        drill_results = DrillResults()
        self._current_engine: Callable[[], Engine | None] = lambda: None
        self.addresses = create_addresses(startup, post, self._interfaces_changed, self._is_managed)
        self.fence_tests = FenceTestRecords(fence_device_digests(config))
        self.record_codec = RecordCodec(config.cluster.name, keys, lambda: self.store.revision()[0])
        self.coordinator = ZooKeeper(
            startup.node,
            tuple(config.node),
            config.cluster.name,
            [str(server) for server in config.cluster.zookeeper],
            self._on_zookeeper_event,
            codec=self.record_codec,
            session_timeout_s=config.zookeeper.session_timeout / SECOND,
            deadline_s=deadline_for(config.timing),
            access=zookeeper_access(config.zookeeper),
            macs=self.addresses.macs,
            attributes=attributes,
            fence_tests=self.fence_tests,
            drills=drill_results,
            jobs=job_records,
        )
        drill_results.publish = self.coordinator.drills_changed
        job_records.publish = self.coordinator.jobs_changed
        attributes.set_admitted(False)
        attributes.publish = self.coordinator.attributes_changed
        self.fence_tests.publish = self.coordinator.fence_tests_changed
        self.deadman = DeadmanProcess(
            tuple(self._merged.group),
            post,
            run_dir=startup.run_dir,
            lock_fd=lock.fileno(),
            kill_rule=self._kill_policy,
        )
        self.watchdog = KernelWatchdog(startup.run_dir)
        self._configure_watchdog()
        self._topology_version: int | None = None
        self._evaluated = asyncio.Event()
        # Proxies remove a node whose attributes report a fault, which is no event of the engine.
        attributes.on_update = self._wake_drivers
        self.drivers = create_drivers(startup, post, attributes, self._topology_changed)
        self.drivers.quiescing.connect(self.transport.channel)
        launcher = Launcher(config.cluster.name, startup.run_dir / "job-runs")
        self.jobs = JobScheduler(
            startup.node, job_records, launcher, self.transport.channel, lambda: self.drivers.keys
        )
        self.jobs.configure(job_configs(config))
        self.drivers.jobs = self.jobs
        self.archives = ArchiveExchange(
            self.transport.channel,
            NodePaths(str(startup.config_file), str(startup.run_dir), str(startup.state_dir)),
            lambda: self.config.cluster.key_file,
        )
        self.prober = Prober(
            startup.node,
            probe_plan(config),
            self.drivers.checks.sampler,
            self.transport.channel,
            self.addresses,
        )
        self.devices = Devices(configured_devices(config), post)
        self.drills = DrillParticipant(
            startup.node, self.transport.channel, self._local_faults(), drill_results
        )
        self._procedures = ProcedureProcess(startup.run_dir)
        self.rehearsals = RehearsalScheduler(
            startup.node,
            startup.run_dir,
            post,
            lambda: attributes.get(startup.node, REHEARSAL_ATTRIBUTE, Lifetime.REBOOT) or "",
        )
        self._configure_rehearsals()
        attributes.listen(self._on_attribute)
        self.restarts = PendingRestarts(
            startup.node, startup.run_dir, lambda: self.config, self.drivers
        )
        self.protections = ProtectionMonitor(
            startup.node,
            lambda: self.config,
            post,
            deadman=self.deadman,
            watchdog=self.watchdog,
            drivers=self.drivers,
            under_systemd=self.notifier.managed,
        )

    def ports(self, alarm: PreciseTimer, realtime: RealTime) -> Ports:
        """Return these I/O components bundled as the `Ports` object that the agent uses."""
        return Ports(
            transport=self.transport,
            peer_status=self.peer_status,
            probes=self.prober,
            drills=self.drills,
            procedures=self._procedures,
            jobs=self.jobs,
            archives=self.archives,
            coordinator=self.coordinator,
            addresses=self.addresses,
            deadman=self.deadman,
            watchdog=self.watchdog,
            services=self.drivers,
            devices=self.devices,
            fence_tests=self.fence_tests,
            store=self.store,
            configurator=self,
            runtime=_Runtime(self, alarm),
            diagnostics=_Diagnostics(self, self._node, realtime),
        )

    def connect_engine(self, current_engine: Callable[[], Engine | None]) -> None:
        """Let the service drivers query the running engine for the cluster's nodes and service
        locations.
        """
        topologies = TopologyCache()

        def topology() -> ClusterTopology:
            if (engine := current_engine()) is None:
                return single_node_topology(self._node)
            return topologies.get(engine, time.monotonic_ns())

        def is_up(group: GroupName, service: str) -> bool:
            engine = current_engine()
            return engine is not None and is_service_up(engine, group, service)

        self.restarts.operation = self._operation
        self.drivers.set_topology_source(topology)
        self.prober.topology = self.jobs.topology = topology
        self.drivers.checks.is_service_up = is_up
        self._current_engine = current_engine

    def announce_topology(self) -> None:
        """Wake the drivers that wait for a change of the topology, if there may have been one."""
        engine = self._current_engine()
        version = None if engine is None else topology_version(engine)
        if version != self._topology_version:
            self._topology_version = version
            self._wake_drivers()

    def _wake_drivers(self) -> None:
        self._evaluated.set()
        self._evaluated.clear()

    async def _topology_changed(self, within_s: float) -> None:
        if self._topology_version is None or self._current_engine() is None:
            await poll_topology(within_s)
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self._evaluated.wait()

    def check(self, record: ConfigRecord, plan: Plan | None) -> LoadedConfig:
        """Verify that this node can use a configuration record. Raises ConfigRefusedError or
        OSError.
        """
        state = ReloadState(
            node=self._node,
            config=self.config,
            merged=self._merged,
            plan=plan,
            maintenance=tuple(self.store.maintenance()),
            missing_in_maintenance=lambda config: missing_in_maintenance(config, self.store),
        )
        return check_config(record, state)

    def check_proposal(self, proposal: Proposal) -> LoadedConfig:
        """Verify that this node could use a proposal. Raises ConfigRefusedError or OSError."""
        new = self.check(ConfigRecord(revision=0, document=unpack(proposal.packed)), None)
        # A node that was down must not become ineligible for this, so `check` does not test it.
        if errors := sorted({*missing_web_files(new.config)} - {*missing_web_files(self.config)}):
            raise ConfigRefusedError(RefusalCode.UNUSABLE_FILE, join_lines(errors))
        return new

    async def test(self, config: NodeConfig) -> tuple[str, ...]:
        """Test the changed groups of this node. Raises ConfigRefusedError or OSError."""
        assert isinstance(config, LoadedConfig)
        changed = changed_groups(self.config, config.config)
        groups = config.config.group
        is_affected = any(self._node in groups[name].nodes for name in changed & groups.keys())
        if not is_affected and self.config.applications == config.config.applications:
            return ()
        slowness = config.config.timing.slowness
        found = await run_test(
            self._run_dir, self._node, self._text, config.record.document, slowness
        )
        if errors := _shortened(found.errors):
            raise ConfigRefusedError(
                RefusalCode.SYSTEM_ERROR,
                " / ".join(errors)[:_TEST_ERROR_CHARS_MAX],
                changed,
                errors,
            )
        return tuple(found.notes)

    def exclude(self, groups: frozenset[GroupName], reason: str) -> None:
        """Make this node ineligible for these groups, and no longer for any others."""
        self._rejected = dict.fromkeys(groups, reason)
        self._update_exclusion()

    def _update_exclusion(self) -> None:
        reasons = self.software.excluded | self._rejected
        self.addresses.set_excluded({g: reasons[g] for g in reasons if g in self.config.group})

    def _operation(self) -> Request | None:
        engine = self._current_engine()
        return running_operation(engine) if engine is not None else None

    def update_file(self, record: ConfigRecord) -> str:
        """Replace the local file unless it was edited. Returns why not, or ""."""
        return update_file(self._config_file, record)

    async def conclude_trial(self) -> str:
        """Confirm or roll back the revision on trial. Returns the outcome for the log."""
        return await run_trial(self._run_dir)

    async def probe(self, config: NodeConfig) -> tuple[str, ...]:
        """Check that no host uses a new VIP. Returns those not probed. Raises OSError."""
        assert isinstance(config, LoadedConfig)
        skipped = await self.addresses.probe_new_vips(group_networks(config.config, self._node))
        return tuple(vip.address for vip in skipped)

    async def prepare(self, config: NodeConfig) -> None:
        """Make the adapters support both the current and the new configuration. Raises OSError."""
        assert isinstance(config, LoadedConfig)
        new = config.config
        merged = config.merged
        if new.applications:
            await self.apps.prepare(config.record.document)
        try:
            self.deadman.configure(tuple(merged.group))
            await self._configure_addresses(
                {name: new.group.get(name, group) for name, group in merged.group.items()}, new
            )
        except ValueError as error:  # The deadman's limit on groups or VIPs is exceeded.
            raise OSError(str(error)) from error
        await self.drivers.switch_to(drivers_config(merged))
        self.devices.configure((*configured_devices(self.config), *configured_devices(new)))
        await self.devices.start()
        self.transport.configure(config.rings)
        self.coordinator.configure(tuple(new.node))
        self.store.configure(_vips_by_group(new))

    def save(self, record: ConfigRecord, *, keep_former: bool) -> None:
        """Save a configuration to the state directory, optionally along with the earlier ones."""
        saved = self.store.configuration()
        former = tuple(dict.fromkeys((*saved.former, self._text))) if keep_former else ()
        self.store.save_configuration(StoredConfiguration(record.revision, record.document, former))

    def commit(self, config: NodeConfig) -> None:
        """Make a prepared configuration the current one."""
        assert isinstance(config, LoadedConfig)
        self.config = config.config
        self._merged = config.merged
        self._text = config.record.document
        self.prober.plan = config.probes
        self.apps.commit(self.config.applications.values())
        self.software.commit(self.config.applications.values())
        self.jobs.configure(config.jobs)
        self._configure_rehearsals()
        self.coordinator.use_servers([str(server) for server in self.config.cluster.zookeeper])
        self.service_certificates.configure(service_certificates(self.config, self._node))
        self.fence_tests.configure(fence_device_digests(self.config))
        self._configure_watchdog()
        self.deadman.configure(tuple(self._merged.group))

    async def prune(self) -> None:
        """Make the I/O components forget all that is no longer configured. Raises OSError."""
        config = self.config
        await self._configure_addresses(config.group, config)
        self.drivers.configure(drivers_config(config))
        self.devices.configure(configured_devices(config))
        self._merged = config
        self.deadman.configure(tuple(config.group))

    def reload(self) -> tuple[ReloadNote, ...]:
        """Reload the keys and fence secrets, and compare the local file with the configuration."""
        self.certificates.read()
        self.service_certificates.read()
        return (
            *self._reload_keys(),
            *(ReloadNote(ReloadCode.SECRET_UNUSABLE, text) for text in self.devices.read_secrets()),
            *_compare_file(self._config_file, self.config),
        )

    def _reload_keys(self) -> tuple[ReloadNote, ...]:
        try:
            keys = self.drivers.keys = read_keys(self.config.cluster.key_file)
        except SecretFileError as error:
            return (ReloadNote(ReloadCode.KEYS_UNUSABLE, f"{error}; keeping the current keys"),)
        codec = HeartbeatCodec(self.config.cluster.name, keys)
        if codec.keys == self._codec.keys:
            return ()
        self._codec = codec
        # This runs in the disk thread, and the adapters belong to the event loop.
        self._loop.call_soon_threadsafe(self.transport.use, codec)
        self._loop.call_soon_threadsafe(self.coordinator.use_keys, keys)
        text = f"reloaded {self.config.cluster.key_file}: signing with key {codec.keys[0]}"
        text += "".join(f", also accepting {key}" for key in codec.keys[1:])
        return (ReloadNote(ReloadCode.KEYS_CHANGED, text),)

    async def _configure_addresses(self, groups: dict[GroupName, Group], config: Config) -> None:
        await self.addresses.configure(
            {name: group_network(group, self._node) for name, group in groups.items()},
            lifetime_s=config.address.lifetime // SECOND,
            renew_interval_s=config.address.renew_interval / SECOND,
        )

    def _on_attribute(self, node: NodeName, name: str, value: str | None) -> None:
        if value and (node, name) == (self._node, REHEARSAL_ATTRIBUTE):
            self._loop.call_soon(self.rehearsals.poll)

    def _configure_rehearsals(self) -> None:
        groups = self.config.group.items()
        own = (name for name, g in groups if self._node in g.nodes and (g.service or g.job))
        self.rehearsals.configure(self._text, tuple(own))

    def _configure_watchdog(self) -> None:
        device = self.config.watchdog.device
        timeout = self.config.watchdog.timeout
        self.watchdog.configure(
            None if device is None else FeederSettings(device=device, timeout=int(timeout)),
            {name: self._merged.stop_within(name) for name in self._merged.group},
        )

    def _local_faults(self) -> LocalFaults:
        surroundings = Surroundings(
            peers=lambda: [
                address
                for name, node in self.config.node.items()
                if name != self._node
                for address in node.addresses
            ],
            servers=lambda: [
                (server.host, server.port) for server in self.config.cluster.zookeeper
            ],
            control_groups=self.drivers.service_control_groups,
            is_supervised=self.notifier.managed,
        )
        return LocalFaults(surroundings)

    def _on_zookeeper_event(self, event: Event) -> None:
        """Post an event, and keep a duplicate machine from damaging this node's other records."""
        if isinstance(event, RecordRead):
            self.software.observe(event)
        if isinstance(event, RecordRead) and event.path == member_path(self._node):
            member = event.record if isinstance(event.record, MemberRecord) else None
            is_own = member is None or member.boot == self.boot
            self._attributes.set_admitted(is_own)
            if member is not None and is_own and member.duplicate != self._duplicate:
                self._duplicate = member.duplicate
                self.coordinator.announce_again()  # The duplicate replaced the session record.
        self._post(event)

    def _fellow_members(self) -> list[NodeName] | None:
        """Return the other running nodes, or None until this one has a lease and hears any.

        Without a lease, this agent may be a duplicate that the cluster is about to refuse.
        """
        engine = self._current_engine()
        if engine is None or not self.jobs.topology().quorate:
            return None
        peers = live_peers(engine, time.monotonic_ns())
        return peers if peers or self.config.has_one_node else None

    def _is_managed(self, group: GroupName) -> bool:
        """Return whether a group is known not to be in maintenance, here or on another node."""
        engine = self._current_engine()
        if engine is None or may_be_in_maintenance(engine, group):
            return False
        saved = self.store.maintenance_vips()
        return not saved or group not in groups_exempt_from_cleanup(self.config, saved)

    def _interfaces_changed(self) -> None:
        self.coordinator.announce_again()
        for group, messages in self.addresses.removal_messages().items():
            self.deadman.load(group, messages)

    def _kill_policy(self, name: GroupName) -> KillRule:
        """Return the delay after lease expiry at which a group's services are killed, and their
        cgroups.

        The deadman, a separate process, does the killing (protocol rule 14). The result is empty if
        the group's `stop_within` is 0.
        """
        limit = self._merged.stop_within(name) if name in self._merged.group else 0
        if not limit:
            return KillRule()
        paths = (*self.drivers.control_groups(name), *self.jobs.control_groups(name))
        return KillRule(kill_delay(limit), paths)


class _Runtime:
    """The real process's systemd notification, timer and garbage collection
    (`hamgr.ports.Runtime`).
    """

    def __init__(self, adapters: Adapters, alarm: PreciseTimer) -> None:
        self._adapters = adapters
        self._alarm = alarm

    @property
    def systemd_watchdog(self) -> Duration:
        return self._adapters.notifier.watchdog

    def notify(self, message: str) -> None:
        self._adapters.notifier.notify(message)

    def call_at(self, instant: Instant, callback: Callable[[], None]) -> Timer:
        return self._alarm.call_at(instant, callback)

    def disable_automatic_gc(self) -> None:
        self._adapters.garbage.settle()

    def collect_garbage(self) -> None:
        self._adapters.garbage.collect()

    def on_idle(self, now: Instant) -> None:
        adapters = self._adapters
        adapters.addresses.renewal.awake(now)
        adapters.deadman.checking.awake(now)
        adapters.watchdog.progress(now)
        adapters.protections.awake(now)
        adapters.journal.awake(now)
        adapters.announce_topology()


class _Diagnostics:
    """Answers status queries about the VIPs and I/O components (`hamgr.ports.Diagnostics`)."""

    def __init__(self, adapters: Adapters, node: NodeName, realtime: RealTime) -> None:
        self._adapters = adapters
        self._node = node
        self._realtime = realtime

    def kernel_addresses(self) -> tuple[KernelAddress, ...]:
        adapters = self._adapters
        statuses = adapters.addresses.statuses()
        return tuple(
            KernelAddress(
                group=name,
                address=vip.label,
                interface=status.interface,
                present=status.present,
                lifetime_s=status.lifetime_s,
                virtual_mac=group.virtual_mac or "",
            )
            for name, group in adapters.config.group.items()
            for vip in group.vips
            for status in [statuses.get(local_vip(vip, self._node), VipLocation("", present=False))]
        )

    def status(self) -> AdapterStatus:
        adapters = self._adapters
        transport = adapters.transport
        deadman = adapters.deadman.facts
        return AdapterStatus(
            is_realtime=self._realtime.is_realtime,
            realtime=self._realtime.scheduling,
            memory_locked=self._realtime.memory_locked,
            deadman_alive=adapters.deadman.alive,
            deadman_shares_cgroup=adapters.notifier.managed and deadman.home == "child",
            collections=tuple(adapters.garbage.collections),
            facts=NodeFacts(
                failed_protections=adapters.protections.failures(),
                keys=transport.keys(),
                certificates=adapters.certificates.times(),
                service_certificates=adapters.service_certificates.times(),
                has_filter_failed=FILTER_FAILED.exists(),
                is_journal_stalled=adapters.journal.is_stalled,
                macs=adapters.addresses.macs(),
                machine=adapters.machine,
                apps=adapters.software.amended(adapters.apps.reports()),
                announcements=tuple(announcements.current()),
                rehearsal=adapters.rehearsals.result(),
                full_file_systems=adapters.rehearsals.full_file_systems,
                filling_disks=adapters.rehearsals.filling_disks,
                restarts=adapters.restarts.facts,
                repositories=dict(adapters.repositories.ownership),
            ),
            counters={
                "heartbeats": dict(transport.counters()),
                "dropped_last_minute": dict(transport.recent_drops()),
                "rings_last_minute": dict(transport.recent_ring_counts()),
                LINKS: dict(transport.link_statistics()),
                "zookeeper": adapters.coordinator.statistics(),
                "deadman": {"deaths": deadman.deaths, "acts": deadman.acts},
                "garbage": {"longest_us": adapters.garbage.longest // 1000},
            },
        )


def create_store(startup: StartupConfig) -> DirectoryStore:
    """Return the object that persists this node's state in its state directory."""
    return DirectoryStore(
        startup.state_dir,
        _vips_by_group(startup.config),
        boot=current_boot_id(),
        copies=copy_directory(startup.run_dir),
    )


def create_attributes(startup: StartupConfig) -> SharedAttributes:
    """Return the node attributes, initialized from the configuration and the state directory."""
    attributes = SharedAttributes(
        startup.node,
        drivers_config(startup.config).node_attributes,
        boot_id(startup.run_dir, current_boot_id()),
        AttributeFile(
            startup.state_dir, FileCopy(copy_directory(startup.run_dir) / FILE, write_copy)
        ),
    )
    # Values that are set before the first heartbeat need a timestamp too.
    attributes.time(time.monotonic_ns())
    return attributes


def create_drivers(
    startup: StartupConfig,
    post: Post,
    attributes: SharedAttributes,
    topology_changed: Callable[[float], Awaitable[None]] = poll_topology,
) -> DriverManager:
    """Return the drivers for the services of the current and former configurations."""
    drivers = DriverManager(
        startup.node,
        drivers_config(startup.merged),
        post,
        attributes,
        startup.state_dir,
        startup.run_dir,
        topology_changed,
    )
    with suppress(SecretFileError):  # A cleanup must work without the keys.
        drivers.keys = read_keys(startup.config.cluster.key_file)
    return drivers


def create_addresses(
    startup: StartupConfig,
    post: Post,
    interfaces_changed: Callable[[], None] = lambda: None,
    is_managed: Callable[[GroupName], bool] = lambda group: False,
) -> KernelAddresses:
    """Return the object that manages the VIPs of the current and former configurations."""
    config = startup.merged
    return KernelAddresses(
        group_networks(config, startup.node),
        post,
        interfaces_changed=interfaces_changed,
        is_managed=is_managed,
        lifetime_s=config.address.lifetime // SECOND,
        renew_interval_s=config.address.renew_interval / SECOND,
    )


def missing_in_maintenance(config: Config, store: DirectoryStore) -> tuple[ConfigIssue, ...]:
    """Return an error for each group or VIP in maintenance on this node that `config` lacks.

    Raises OSError if the state directory or the kernel's addresses cannot be read.
    """
    saved = store.maintenance_vips()
    saved_vips = [
        GroupVip(address, ip_address(address).max_prefixlen, None)
        for addresses in saved.values()
        for address in addresses
    ]
    locations = zip(saved_vips, locate_vips(saved_vips), strict=True)
    present = {vip.address for vip, location in locations if location.present}
    return missing_maintenance_items(config, saved, present)


def _vips_by_group(config: Config) -> dict[GroupName, tuple[str, ...]]:
    return {
        name: tuple(str(vip.address.ip) for vip in group.vips)
        for name, group in config.group.items()
    }


def _compare_file(path: Path, current: Config) -> list[ReloadNote]:
    """Report whether the local file is valid and matches the configuration in use."""
    parsed = read(path, files=True)
    if parsed.config is None:
        return [
            ReloadNote(
                ReloadCode.FILE_INVALID,
                f"{error.located(str(path))}; the configuration in use is not affected",
            )
            for error in parsed.errors
        ]
    if digest(parsed.config) == digest(current):
        return [ReloadNote(ReloadCode.FILE_MATCHES, f"{path} matches the configuration in use")]
    text = (
        f"{path} differs from the configuration in use; run `hamgr config diff` to see the "
        "changes and `hamgr config apply` to apply them"
    )
    return [ReloadNote(ReloadCode.FILE_DIFFERS, text)]


def _shortened(errors: list[str]) -> list[str]:
    """Limit the total length of a test's errors, because they are part of the agent's status."""
    kept = []
    room = _TEST_ERROR_CHARS_MAX
    for error in errors:
        if room > 0:
            kept.append(error[:room])
        room -= len(error)
    return kept
