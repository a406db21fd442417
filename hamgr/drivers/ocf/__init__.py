"""The driver "ocf": resource agents of the Open Cluster Framework, as Pacemaker runs them."""

from hamgr.attributes.store import Attributes, LocalAttributes
from hamgr.drivers.ocf.agent import Agent, instance, name_fault
from hamgr.drivers.ocf.catalogue import AgentUnknownError, Catalogue
from hamgr.drivers.ocf.checks import Checked, Fault, check, clashes
from hamgr.drivers.ocf.driver import OcfAgents
from hamgr.drivers.ocf.peers import Peers, Replicas

__all__ = [
    "Agent",
    "AgentUnknownError",
    "Attributes",
    "Catalogue",
    "Checked",
    "Fault",
    "LocalAttributes",
    "OcfAgents",
    "Peers",
    "Replicas",
    "check",
    "clashes",
    "instance",
    "name_fault",
]
