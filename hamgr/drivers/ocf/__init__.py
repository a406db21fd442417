"""The driver "ocf": resource agents of the Open Cluster Framework, as Pacemaker runs them."""

from hamgr.attributes.store import Attributes, LocalAttributes
from hamgr.drivers.ocf.agent import ResourceAgent, instance_name, name_error
from hamgr.drivers.ocf.catalogue import AgentCatalogue, AgentUnknownError
from hamgr.drivers.ocf.checks import CheckResult, Mismatch, check, clashes
from hamgr.drivers.ocf.driver import OcfDriver
from hamgr.drivers.ocf.peers import ClusterTopology, ServiceLocations

__all__ = [
    "ResourceAgent",
    "AgentUnknownError",
    "Attributes",
    "AgentCatalogue",
    "CheckResult",
    "Mismatch",
    "LocalAttributes",
    "OcfDriver",
    "ClusterTopology",
    "ServiceLocations",
    "check",
    "clashes",
    "instance_name",
    "name_error",
]
