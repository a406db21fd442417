"""OpenIPMI's ipmi_sim as the baseboard management controller (BMC) of a node.

The BMC listens on the switch's address. It runs this module as its chassis control program, with
the arguments SITE NODE followed by "get power" or "set power 0|1" (ipmi_lan(5)).
"""

import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from tests.integration.install.images import ROOT
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, Site, wait_for

USER = "hamgr"
PACKAGES = ("fence-agents", "ipmitool")
"""The packages that a node needs to use the BMCs."""
_DEVICE = """
[fence.ipmi-{node}]
agent = "fence_ipmilan"
nodes = ["{node}"]
secrets = {{ password = "/etc/hamgr/ipmi.password" }}
[fence.ipmi-{node}.options]
ip = "{address}"
ipport = "{port}"
username = "{user}"
lanplus = "1"
cipher = "3"
"""
_EMULATION = """
mc_setbmc 0x20
mc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02
mc_enable 0x20
"""


def port(node: Node) -> int:
    """Return the UDP port of a node's BMC."""
    return 9000 + node.number


@contextmanager
def management_controller(site: Site, node: Node, password: str) -> Iterator[None]:
    """Run a node's BMC while the block runs. It supports only cipher suite 3."""
    directory = site.directory / f"bmc-{node.name}"
    directory.mkdir(exist_ok=True)
    lines = (
        f'name "{node.name}"',
        "set_working_mc 0x20",
        "startlan 1",
        f"addr {CLIENT_ADDRESS} {port(node)}",
        "priv_limit admin",
        *(f"allowed_auths_{level} md5" for level in ("callback", "user", "operator", "admin")),
        f"guid {node.number:032x}",
        "endlan",
        f'chassis_control "{sys.executable} -m {__spec__.name} {site.name} {node.name}"',
        f'user 2 true "{USER}" "{password}" admin 10 md5',
    )
    (directory / "lan.conf").write_text("\n".join(lines) + "\n")
    (directory / "commands").write_text(_EMULATION)
    files = ("-c", f"{directory}/lan.conf", "-f", f"{directory}/commands", "-s", str(directory))
    command = site.client_command("ipmi_sim", "-n", *files)
    sockets = site.client_command("ss", "-Hlun", f"sport = {port(node)}")
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL) as process:
        try:
            wait_for(lambda: subprocess.check_output(sockets), f"the BMC of {node.name}")
            yield
        finally:
            process.kill()


@contextmanager
def fence_devices(site: Site) -> Iterator[str]:
    """Run a BMC for each node, and yield their configuration. The first node gets the password."""
    password = secrets.token_hex(8)
    site.nodes[0].write("/etc/hamgr/ipmi.password", f"{password}\n", 0o600)
    with ExitStack() as controllers:
        for node in site.nodes:
            controllers.enter_context(management_controller(site, node, password))
        yield "".join(
            _DEVICE.format(node=node.name, address=CLIENT_ADDRESS, port=port(node), user=USER)
            for node in site.nodes
        )


def control_chassis(node: Node, request: list[str]) -> None:
    """Answer or carry out a request of ipmi_sim."""
    match request:
        case ["get", "power"]:
            sys.stdout.write(f"power:{int(node.is_on)}\n")
        case ["set", "power", "0"]:
            node.power_off()
        case ["set", "power", "1"]:
            node.power_on()
        case _:
            sys.exit(f"unsupported request: {request}")


if __name__ == "__main__":
    control_chassis(Site(sys.argv[1])[sys.argv[2]], sys.argv[3:])
