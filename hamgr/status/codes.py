"""The problem codes and their traits.

docs/reference/troubleshooting.md is generated from this module.
"""

from enum import Flag, StrEnum, auto
from typing import NamedTuple


class Trait(Flag):
    """How commands and interfaces treat the problems with a code. Most codes have no trait."""

    NONE = 0
    OUTAGE = auto()
    """With the severity `failed`, users are not served. Such a code also has HARMS_GROUP."""
    HARMS_GROUP = auto()
    """The trial of a revision counts it as harm (rule 36.3). The subject begins with the group."""
    DURING_FIRST_COPY = auto()
    """It lasts until a replica has made its first copy, which can take hours."""
    CAUSED_BY_OTHER_GROUPS = auto()
    """The outage lasts for as long as an operator keeps a backend or a database stopped."""
    NO_CONTACT = auto()
    """This node has lost contact, so its status does not describe the cluster."""
    REMINDER = auto()
    """It announces a future fault."""
    SYMPTOM = auto()
    """If it follows from another problem, its own remedy would mislead."""
    EFFECT_PREDICTED = auto()
    """The prediction of what follows from the loss of a node takes it into account."""
    UNRELATED_TO_FAILOVER = auto()
    """It cannot affect a failover."""
    ENDS_WITH_NODE = auto()
    """It no longer matters once the node in its subject is lost."""


class ProblemCode(StrEnum):
    """Stable identifiers of requirements, each named for its violation."""

    AGENT_UNAVAILABLE = auto()
    AGENT_NOT_READY = auto()
    ZOOKEEPER_UNAVAILABLE = auto()
    ZOOKEEPER_SERVER_STOPPED = auto()
    ZOOKEEPER_DATA_LOST = auto()
    ZOOKEEPER_FILTER_FAILED = auto()
    RECORD_REJECTED = auto()
    NAME_UNRESOLVED = auto()
    NO_QUORUM = auto()
    ISOLATED = auto()
    NO_LEADER = auto()
    NODE_OFFLINE = auto()
    NODE_NOT_READY = auto()
    NODE_STATUS_MISSING = auto()
    NODE_SUSPECTED = auto()
    NODE_DUPLICATE = auto()
    NODE_NOT_JOINED = auto()
    BOOT_UNCONFIRMED = auto()
    LEASE_EXPIRED = auto()
    LINK_DOWN = auto()
    RING_DOWN = auto()
    HEARTBEATS_DROPPED = auto()
    REPORTS_DROPPED = auto()
    REPORT_PORT_UNAVAILABLE = auto()
    KEY_MISSING = auto()
    CERTIFICATE_EXPIRING = auto()
    FENCE_TEST_DUE = auto()
    STATE_DISK_FAILED = auto()
    JOURNAL_STALLED = auto()
    FILE_SYSTEM_FULL = auto()
    DISK_NEARLY_FULL = auto()
    DISK_FILLING = auto()
    FILES_UNVERIFIED = auto()
    WEB_UNAVAILABLE = auto()
    ALERTS_FAILING = auto()
    CONFIG_MISMATCH = auto()
    CONFIG_REJECTED = auto()
    CONFIG_INCOMPLETE = auto()
    ORPHAN_RUNNING = auto()
    GROUP_NOT_RUNNING = auto()
    GROUP_STOPPED = auto()
    GROUP_MULTIPLE_ACTIVE = auto()
    GROUP_MISPLACED = auto()
    GROUP_UNMONITORED = auto()
    MAINTENANCE = auto()
    NO_SUCCESSOR = auto()
    NO_SAFE_CANDIDATE = auto()
    NOT_COMMITTING = auto()
    NO_READY_REPLICA = auto()
    NOT_REPLICATING = auto()
    ARCHIVE_FAILING = auto()
    NOT_RECOVERABLE = auto()
    DATA_SHRUNK = auto()
    NODE_INELIGIBLE = auto()
    SERVICE_PROBLEM = auto()
    SERVICE_CRASHING = auto()
    REHEARSAL_FAILED = auto()
    ENVIRONMENT_MISMATCH = auto()
    PENDING_RESTART = auto()
    RESTART_FAILED = auto()
    NO_BACKEND = auto()
    SATURATED = auto()
    CHECK_FAILING = auto()
    APP_SETUP = auto()
    JOB_FAILED = auto()
    JOB_OVERDUE = auto()
    DEADMAN_MISSING = auto()
    WATCHDOG_MISSING = auto()
    KILL_UNAVAILABLE = auto()
    PEER_UNPROTECTED = auto()
    VIP_MISSING = auto()
    VIP_MISPLACED = auto()
    VIP_CONFLICT = auto()
    VIP_UNREACHABLE = auto()
    PORT_UNREACHABLE = auto()
    END_TO_END_FAILING = auto()
    PATH_FAILING = auto()
    VIP_UNKNOWN_HOST = auto()
    VIP_PROBE_FAILED = auto()
    VIP_NOT_PINNED = auto()
    VIP_UNGUARDED = auto()

    def has(self, traits: Trait) -> bool:
        """Return whether the code has at least one of the traits."""
        return bool(DESCRIPTIONS[self].traits & traits)


class Description(NamedTuple):
    """What a code requires, and what an operator does unless a problem has its own remedy."""

    requirement: str
    remedy: str
    traits: Trait = Trait.NONE


DESCRIPTIONS = {
    ProblemCode.AGENT_UNAVAILABLE: Description(
        "The local agent answers.",
        "run `systemctl status hamgr`, and start the agent if it is stopped; a new machine needs "
        "`hamgr init` or `hamgr join`",
    ),
    ProblemCode.AGENT_NOT_READY: Description(
        "The local agent has finished starting.",
        "remove the cause; the agent retries every second",
    ),
    ProblemCode.ZOOKEEPER_UNAVAILABLE: Description(
        "Each agent can use ZooKeeper.",
        "run `hamgr doctor` on that node, which tests each server",
    ),
    ProblemCode.ZOOKEEPER_SERVER_STOPPED: Description(
        "Each ZooKeeper server answers and is in the quorum.",
        "start the server (`systemctl start hamgr-zookeeper`), and check that it reaches the "
        "other servers on ports 2888 and 3888; repeat an interrupted `hamgr node` or `hamgr join`; "
        "if `journalctl -u hamgr-zookeeper` shows damaged data, see "
        "docs/how-to/rebuild-zookeeper.md",
        Trait.EFFECT_PREDICTED,
    ),
    ProblemCode.ZOOKEEPER_DATA_LOST: Description(
        "ZooKeeper has the newest records that any agent has seen.",
        "unless a lagging server is catching up, run `hamgr rebuild` on one node",
    ),
    ProblemCode.ZOOKEEPER_FILTER_FAILED: Description(
        "The last update of the packet filter for the quorum and private ports has not failed.",
        "read `journalctl -u hamgr-zookeeper-filter` on that node; the unit retries every minute",
        Trait.UNRELATED_TO_FAILOVER,
    ),
    ProblemCode.RECORD_REJECTED: Description(
        "All ZooKeeper records have been authentic and valid for a minute.",
        "check which clients can write to ZooKeeper",
    ),
    ProblemCode.NAME_UNRESOLVED: Description(
        "Each node resolves the names of the ZooKeeper servers.",
        "check the name and /etc/resolv.conf",
    ),
    ProblemCode.NO_QUORUM: Description(
        "This node reaches a majority of the voters.",
        "check this node's network, and start the missing nodes; if they are lost for good, "
        "`hamgr recover` continues on one node that has the data",
        Trait.NO_CONTACT,
    ),
    ProblemCode.ISOLATED: Description(
        "This node reaches at least one other node.",
        "run `hamgr status` on another node",
        Trait.NO_CONTACT,
    ),
    ProblemCode.NO_LEADER: Description(
        "One node is the leader.",
        "wait a few seconds for the election, then check ZooKeeper with `hamgr doctor`",
    ),
    ProblemCode.NODE_OFFLINE: Description(
        "Each node is alive.",
        "check the node's power and network, and run `systemctl start hamgr` there",
        Trait.EFFECT_PREDICTED,
    ),
    ProblemCode.NODE_NOT_READY: Description(
        "Each running node is online, and is not joining or stopping.",
        "wait a few seconds, then read `journalctl -u hamgr` on that node",
    ),
    ProblemCode.NODE_STATUS_MISSING: Description(
        "Each running node sends its status within 1.5 seconds.",
        "run `hamgr status` on that node, and check that all nodes have the same version",
    ),
    ProblemCode.NODE_SUSPECTED: Description(
        "No running node is suspected.",
        "look for lost heartbeats with `hamgr doctor`",
    ),
    ProblemCode.NODE_DUPLICATE: Description(
        "No second machine has tried to join under the name of a running node.",
        "stop the second machine, then run `hamgr clear`",
    ),
    ProblemCode.NODE_NOT_JOINED: Description(
        "Each rebooted or replaced machine has joined.",
        "check that the machine reaches ZooKeeper, and that no other machine has its name",
    ),
    ProblemCode.BOOT_UNCONFIRMED: Description(
        "No group waits for the fencing of a replaced machine.",
        "verify that the original machine is off, then run `hamgr fence --confirm NODE`",
    ),
    ProblemCode.LEASE_EXPIRED: Description(
        "Each running node has a lease.",
        "check the node's network and load; it rejoins when its groups have stopped",
    ),
    ProblemCode.LINK_DOWN: Description(
        "This node reaches each node that the others reach.",
        "check the network between the two nodes",
    ),
    ProblemCode.RING_DOWN: Description(
        "Heartbeats arrive on every ring.",
        "check the ring's links, switches and firewalls",
    ),
    ProblemCode.HEARTBEATS_DROPPED: Description(
        "All agents use the same key, cluster name and wire format.",
        "compare `hamgr key show`, `hamgr --version` and the cluster name on both nodes",
    ),
    ProblemCode.REPORTS_DROPPED: Description(
        "The workers of a database accept each other's reports.",
        "give both nodes the same version of hamgr and the same key file",
    ),
    ProblemCode.REPORT_PORT_UNAVAILABLE: Description(
        "Each database worker has its UDP port.",
        "stop the process that occupies the port, which `ss -uapn` shows",
    ),
    ProblemCode.KEY_MISSING: Description(
        "Each node accepts the signing keys of the others.",
        "run `hamgr key add` on the node that lacks the key",
    ),
    ProblemCode.CERTIFICATE_EXPIRING: Description(
        "Certificates are valid for another 30 days (ZooKeeper) or 14 days (proxies, databases "
        "and the dashboard).",
        "replace the file with a renewed certificate",
        Trait.REMINDER,
    ),
    ProblemCode.FENCE_TEST_DUE: Description(
        "Required fencing was tested within `test_interval`.",
        "run `hamgr fence NODE --test` on another node",
        Trait.REMINDER,
    ),
    ProblemCode.JOURNAL_STALLED: Description(
        "journald has read a message on each node within 10 seconds.",
        "check the disk of /var/log on that node, and run "
        "`systemctl kill --signal=KILL systemd-journald`, which restarts it",
    ),
    ProblemCode.DISK_NEARLY_FULL: Description(
        "Each disk with shared files has a fifth of its space and inodes free.",
        "enlarge that disk or delete files, but never inside a copy; `df -h` and `df -i` show what "
        "is used",
        Trait.UNRELATED_TO_FAILOVER,
    ),
    ProblemCode.DISK_FILLING: Description(
        "No disk or network mount will be full within a week, at the recent growth.",
        "enlarge that disk, or delete the replaced data that `hamgr doctor` lists on that node",
        Trait.UNRELATED_TO_FAILOVER,
    ),
    ProblemCode.FILES_UNVERIFIED: Description(
        "A replicated directory's copies are compared regularly, and no difference awaits review.",
        "read `journalctl -u 'hamgr-files-check-*'` on that node",
        Trait.UNRELATED_TO_FAILOVER,
    ),
    ProblemCode.FILE_SYSTEM_FULL: Description(
        "Each node has free space in /run, /tmp and /var/log.",
        "free some space on that node; `df -h` and `df -i` show what is used",
        Trait.ENDS_WITH_NODE,
    ),
    ProblemCode.STATE_DISK_FAILED: Description(
        "Each node can write to its state directory.",
        "free some space on that disk, or repair it",
    ),
    ProblemCode.WEB_UNAVAILABLE: Description(
        "`hamgr web` runs on each node except witnesses, if alerts, Consul, Datadog or "
        "`probe_listen` are configured.",
        "run `systemctl enable --now hamgr-web` on that node",
    ),
    ProblemCode.ALERTS_FAILING: Description(
        "Each web process can deliver alerts, and has started its integrations.",
        "read `journalctl -u hamgr-web` on that node, and run `hamgr web --test-alert`",
        Trait.UNRELATED_TO_FAILOVER,
    ),
    ProblemCode.CONFIG_MISMATCH: Description(
        "All nodes use the same configuration.",
        "run `hamgr config diff` and `hamgr config apply`",
    ),
    ProblemCode.CONFIG_REJECTED: Description(
        "Each node accepts the applied configuration.",
        "correct the problem on that node or in the file, then run `hamgr config apply`",
    ),
    ProblemCode.CONFIG_INCOMPLETE: Description(
        "The voters and the timing in effect are the configured ones.",
        "run `hamgr config apply` to complete the change",
    ),
    ProblemCode.ORPHAN_RUNNING: Description(
        "Removed groups and services have stopped.",
        "if the stop keeps failing, stop the service by hand",
    ),
    ProblemCode.GROUP_NOT_RUNNING: Description(
        "Each group is running.",
        "run `hamgr explain GROUP`, which shows what the group waits for",
        Trait.OUTAGE | Trait.HARMS_GROUP,
    ),
    ProblemCode.GROUP_STOPPED: Description(
        "No operator keeps the group stopped.",
        "run `hamgr group start GROUP`, or `hamgr cluster start` after a shutdown",
        Trait.OUTAGE | Trait.HARMS_GROUP,
    ),
    ProblemCode.GROUP_MULTIPLE_ACTIVE: Description(
        "An active-passive group runs on only one node.",
        "if this lasts, power off the node that is not the holder",
    ),
    ProblemCode.GROUP_MISPLACED: Description(
        "Each group runs on a node that has a grant for it.",
        "check that this node reaches ZooKeeper, because its plan may be outdated",
    ),
    ProblemCode.GROUP_UNMONITORED: Description(
        "The agent on the holder of a group in maintenance is running.",
        "start the agent on the holder",
    ),
    ProblemCode.MAINTENANCE: Description(
        "No group is in maintenance.",
        "run `hamgr maintenance off` when the work is done",
    ),
    ProblemCode.NO_SUCCESSOR: Description(
        "A node is ready to take each group over.",
        "run `hamgr explain GROUP`, which shows why each node is excluded",
        Trait.SYMPTOM | Trait.EFFECT_PREDICTED,
    ),
    ProblemCode.NO_SAFE_CANDIDATE: Description(
        "A database without a primary has a member that is certain to have all commits.",
        "bring the missing nodes back, or follow the advice of `hamgr database status`",
        Trait.OUTAGE | Trait.HARMS_GROUP,
    ),
    ProblemCode.NOT_COMMITTING: Description(
        "Each database has a primary that can commit.",
        "run `hamgr database status`, and check the primary's disk and its replicas",
        Trait.OUTAGE | Trait.HARMS_GROUP,
    ),
    ProblemCode.NO_READY_REPLICA: Description(
        "Each database has a replica that could take over promptly.",
        "run `hamgr database status`, and check the disks and the load of the replicas",
        Trait.EFFECT_PREDICTED,
    ),
    ProblemCode.NOT_REPLICATING: Description(
        "Each running replica receives changes from the primary.",
        "run `hamgr database status`, and read the server's log on that node",
        Trait.HARMS_GROUP | Trait.DURING_FIRST_COPY | Trait.ENDS_WITH_NODE,
    ),
    ProblemCode.ARCHIVE_FAILING: Description(
        "A database that archives its log does so successfully, and so could its replicas.",
        "repair the repository or `archive_command`; the server's log has the error",
        Trait.HARMS_GROUP,
    ),
    ProblemCode.NOT_RECOVERABLE: Description(
        "The latest commits of a database with a `backup` table can be restored.",
        "see `hamgr database backup --list` and `hamgr job list`",
        Trait.UNRELATED_TO_FAILOVER,
    ),
    ProblemCode.DATA_SHRUNK: Description(
        "No backup has found most files or rows deleted.",
        "restore the data, or take a backup with `--accept-deletion`",
        Trait.UNRELATED_TO_FAILOVER,
    ),
    ProblemCode.NODE_INELIGIBLE: Description(
        "Each node of a group could run it.",
        "remove the cause; after a service failure, run `hamgr clear`",
        Trait.HARMS_GROUP | Trait.DURING_FIRST_COPY | Trait.ENDS_WITH_NODE,
    ),
    ProblemCode.SERVICE_PROBLEM: Description(
        "Each service runs in its expected role, and passes its monitor.",
        "read the service's log and `journalctl -u hamgr` on that node",
        Trait.HARMS_GROUP,
    ),
    ProblemCode.SERVICE_CRASHING: Description(
        "No service has crashed three times on one node in the last five minutes.",
        "find the cause in the service's log on that node, then run `hamgr clear`",
        Trait.HARMS_GROUP,
    ),
    ProblemCode.REHEARSAL_FAILED: Description(
        "Each node has all that its agent, services and jobs need for their next start.",
        "repair that node before anything restarts on it; hamgr repeats the test within a minute",
        Trait.ENDS_WITH_NODE,
    ),
    ProblemCode.ENVIRONMENT_MISMATCH: Description(
        "Each database member has the primary's libraries, extensions, collations and version.",
        "repair that node; hamgr repeats the test within a minute",
        Trait.ENDS_WITH_NODE,
    ),
    ProblemCode.PENDING_RESTART: Description(
        "No process runs a program, library or certificate that has been replaced.",
        "wait for the automatic restart; `hamgr cluster restart` shows what delays it",
    ),
    ProblemCode.RESTART_FAILED: Description(
        "The last rolling restart after an upgrade has not failed or been cancelled.",
        "remove the cause, and run `hamgr cluster restart`",
        Trait.UNRELATED_TO_FAILOVER,
    ),
    ProblemCode.NO_BACKEND: Description(
        "Each running load balancer has a working backend.",
        "check the application, and the balancer's `backends` and `health_check`",
        Trait.OUTAGE | Trait.HARMS_GROUP | Trait.CAUSED_BY_OTHER_GROUPS | Trait.SYMPTOM,
    ),
    ProblemCode.SATURATED: Description(
        "An application's requests do not wait long for a server.",
        "raise `settings.workers` if the nodes have CPU time and memory to spare, or use bigger or "
        "more nodes",
        # It must not prevent the restarts that bring more workers.
        Trait.UNRELATED_TO_FAILOVER,
    ),
    ProblemCode.CHECK_FAILING: Description(
        "Each health check passes. One with a weight passes on at least one node.",
        "repair the target of the check, or correct its settings",
    ),
    ProblemCode.APP_SETUP: Description(
        "Each application is installed, with the same version and files on all of its nodes.",
        "run `systemctl start hamgr-apps` on that node, and read the unit's journal",
    ),
    ProblemCode.JOB_FAILED: Description(
        "No run of a scheduled job has failed since its last success.",
        "read the job's journal on that node, remove the cause, and run `hamgr job run`",
        Trait.UNRELATED_TO_FAILOVER,
    ),
    ProblemCode.JOB_OVERDUE: Description(
        "Each scheduled job has succeeded at one of its last two scheduled times.",
        "see `hamgr job list` for a hung or interrupted run, and run `hamgr job run`",
        Trait.UNRELATED_TO_FAILOVER,
    ),
    ProblemCode.DEADMAN_MISSING: Description(
        "The deadman guards each node.",
        "run `systemctl status hamgr-deadman.socket` on that node",
    ),
    ProblemCode.WATCHDOG_MISSING: Description(
        "The configured watchdog guards each node.",
        "run `hamgr doctor` on that node, which tests the device",
    ),
    ProblemCode.KILL_UNAVAILABLE: Description(
        "Each node can kill services that exceed `stop_within`.",
        "correct the named cause; the agent must run under hamgr.service, with cgroup v2",
    ),
    ProblemCode.PEER_UNPROTECTED: Description(
        "No heartbeat reports a failed deadman, watchdog or kill.",
        "run `hamgr status` on that node, which shows the cause",
    ),
    ProblemCode.VIP_MISSING: Description(
        "The holder has each VIP on an interface.",
        "run `hamgr doctor` on the holder, which finds programs that remove addresses",
        Trait.OUTAGE | Trait.HARMS_GROUP,
    ),
    ProblemCode.VIP_MISPLACED: Description(
        "Only the holder has a VIP.",
        "remove the address from the other node with `ip address del`",
    ),
    ProblemCode.VIP_CONFLICT: Description(
        "Only one host answers for each VIP.",
        "remove the address from the host that is not the holder",
        Trait.HARMS_GROUP,
    ),
    ProblemCode.VIP_UNREACHABLE: Description(
        "Each VIP answers ARP or ND, and ping, from another node.",
        "check the holder's switch port, VLAN and firewall",
        Trait.OUTAGE | Trait.HARMS_GROUP | Trait.SYMPTOM,
    ),
    ProblemCode.PORT_UNREACHABLE: Description(
        "The port of each database and proxy answers from another node.",
        "check the holder's firewall, and the address on which the service listens",
        Trait.OUTAGE | Trait.HARMS_GROUP | Trait.SYMPTOM,
    ),
    ProblemCode.END_TO_END_FAILING: Description(
        "Each test request (`end_to_end_check`) succeeds from another node.",
        "check the application and everything that it depends on",
        Trait.OUTAGE | Trait.HARMS_GROUP | Trait.CAUSED_BY_OTHER_GROUPS | Trait.SYMPTOM,
    ),
    ProblemCode.PATH_FAILING: Description(
        "Each node of a group reaches what the other nodes reach.",
        "check the switch port, VLAN and firewall of the node whose probe fails",
    ),
    ProblemCode.VIP_UNKNOWN_HOST: Description(
        "The host that answers for a VIP is a node.",
        "find out which machine has this MAC address",
    ),
    ProblemCode.VIP_PROBE_FAILED: Description(
        "A node whose agent is down can probe the VIPs.",
        "check the VIP's interface on this node",
    ),
    ProblemCode.VIP_NOT_PINNED: Description(
        "The VIPs of a group in maintenance do not expire.",
        "read `journalctl -u hamgr` on the holder for the cause",
    ),
    ProblemCode.VIP_UNGUARDED: Description(
        "No VIP is on a node whose agent is down.",
        "start the agent or, unless the group is in maintenance, run `hamgr agent --cleanup`",
    ),
}
