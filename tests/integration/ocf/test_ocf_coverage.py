"""Checks that hamgr emulates the Pacemaker options that Debian's resource agents use."""

import re
from pathlib import Path

import pytest

from hamgr.drivers.ocf import commands
from hamgr.drivers.ocf.agent import OCF_ROOT
from hamgr.drivers.ocf.commands import CommandHandler
from hamgr.model.topology import single_node_topology
from tests.support.attributes import LocalAttributes

pytestmark = pytest.mark.nightly


ATTRIBUTE, MON = commands.ATTRIBUTE, commands.MON
SERVED = {
    "crm_attribute": ATTRIBUTE,
    "crm_master": ATTRIBUTE,
    "ocf_promotion_score": ATTRIBUTE,
    "CRM_ATTR": ATTRIBUTE,
    "CRM_ATTR_REBOOT": ATTRIBUTE,
    "CRM_ATTR_FOREVER": ATTRIBUTE,
    "CRM_ATTR_REPL_INFO": ATTRIBUTE,
    "MASTER_SCORE_ATTRIBUTE": ATTRIBUTE,
    "PENDING_ATTRIBUTE": ATTRIBUTE,
    "attrd_updater": commands.UPDATER,
    "crm_mon": MON,
    "crm_mon_no_validation": MON,
    "crm_node": commands.NODE,
    "CRM_NODE": commands.NODE,
    "crm_resource": commands.RESOURCE,
    "CRM_RESOURCE": commands.RESOURCE,
    "cibadmin": commands.CIBADMIN,
}
"""The option table for each name under which agents call a command, including shell functions and
variables.
"""
NOT_SERVED = {
    "ClusterMon": {"-d", "-h", "-i", "-p"},  # crm_mon as a daemon that writes HTML
    "VirtualDomain": {"-g", "-p", "-v", "-z", "--utilization", "--delete-parameter"},
    "Xen": {"-g", "-p", "-v", "-z"},  # utilization; both agents only log the failure
}
CALL = re.compile(
    rf"(?<![\w-])({'|'.join(SERVED)})[}}\"]*"
    r"((?:[ \t]+(?:\"[^\"]*\"|'[^']*'|[^\s|;&`)\"']+))*)"
)
OPTION = re.compile(r"(?<=\s)--?[A-Za-z1][\w-]*")
PAGE = Path(__file__).parents[3] / "docs/reference/drivers/ocf.md"


def scripts() -> list[Path]:
    folders = (
        OCF_ROOT / "resource.d" / "heartbeat",
        OCF_ROOT / "resource.d" / "pacemaker",
        OCF_ROOT / "lib" / "heartbeat",
    )
    return [path for folder in folders for path in sorted(folder.iterdir()) if path.is_file()]


def unserved(script: str) -> set[str]:
    """Return the options that a script passes and hamgr does not support."""
    lines = script.replace("\\\n", " ").splitlines()
    calls = [
        match
        for line in lines
        if not line.lstrip().startswith("#")
        for match in CALL.finditer(line)
    ]
    return {
        option
        for call in calls
        for option in OPTION.findall(call[2])
        if (option[2:] if option.startswith("--") else option[1]) not in SERVED[call[1]]
    }


def test_only_the_known_options_are_unsupported() -> None:
    unsupported: dict[str, set[str]] = {}
    for path in scripts():
        if options := unserved(path.read_text(errors="replace")):
            unsupported[path.name] = unsupported.get(path.name, set()) | options
    assert unsupported == NOT_SERVED


def test_scanner_finds_an_unsupported_option() -> None:
    assert unserved('x=$("${HA_SBIN_DIR}/crm_node" --peers -n "a b" -Z)') == {"--peers", "-Z"}


def test_every_emulated_command_is_documented() -> None:
    handler = CommandHandler("n1", LocalAttributes(), lambda: single_node_topology("n1"), dict)
    rows = [line.split("|")[1] for line in PAGE.read_text().splitlines() if line.startswith("| `")]
    documented = {name for row in rows for name in re.findall(r"`(\w+)`", row)}
    assert set(handler.commands) <= documented
