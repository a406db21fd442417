"""The capabilities that well-known resource agents need. OCF metadata does not state them."""

from hamgr.adapters.process.capabilities import MOUNT, SWITCH_USER, Capability

_SWITCH_USER = (
    *("apache", "db2", "galera", "mariadb", "mysql", "nginx", "oracle", "oralsnr"),
    *("pgsql", "pgsqlms", "postfix", "rabbitmq-cluster", "redis"),
)
_NEEDED = {
    **{f"ocf:heartbeat:{name}": SWITCH_USER for name in _SWITCH_USER},
    **{f"ocf:heartbeat:{name}": MOUNT for name in ("Filesystem", "LVM-activate", "nfsserver")},
}


def needed_capabilities(agent: str) -> frozenset[Capability]:
    """Return the capabilities that a resource agent is known to need."""
    return _NEEDED.get(agent, frozenset())
