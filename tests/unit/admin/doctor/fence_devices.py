"""Configurations of fence devices, and what the doctor learns from them."""

from hamgr.adapters.fence import Catalogue
from hamgr.admin.doctor.collect.fencing import fence_devices
from hamgr.admin.doctor.facts import FenceDevice
from hamgr.config.load import parse
from hamgr.config.schema import Config
from tests.unit.config.files import GOOD


def config(*devices: str) -> Config:
    found = parse(GOOD + "".join(devices)).config
    assert found is not None
    return found


def seen(*devices: str, catalogue: Catalogue | None = None) -> tuple[FenceDevice, ...]:
    return fence_devices(config(*devices), "n3", catalogue).devices


SSH = """#!/bin/sh
# A host with two virtual machines, behind ssh.
while printf '[EXPECT]# ' && read -r line; do
    case $line in
        *list*) echo ' Id  Name   State'; echo ' 1   vm-n1  running'; echo ' -   vm-n2  shut off' ;;
        *vm-n1) echo running ;;
        *vm-n2) echo shut off ;;
        *domstate*) echo "error: failed to get domain" ;;
        quit) exit ;;
    esac
done
"""
