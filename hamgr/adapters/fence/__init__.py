"""Fence devices, operated through unmodified ClusterLabs fence agents or custom commands."""

from hamgr.adapters.fence.catalogue import Catalogue, FenceAgentUnknownError
from hamgr.adapters.fence.checks import OptionMismatch, check
from hamgr.adapters.fence.device import AGENTS, Device
from hamgr.adapters.fence.devices import Devices
from hamgr.adapters.fence.last_tests import FenceTestRecords

__all__ = [
    "AGENTS",
    "Catalogue",
    "Device",
    "Devices",
    "FenceAgentUnknownError",
    "FenceTestRecords",
    "OptionMismatch",
    "check",
]
