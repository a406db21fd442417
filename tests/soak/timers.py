"""Debian's own timers, which the test nodes otherwise mask."""

import tempfile
from pathlib import Path

from tests.integration.install import images
from tests.integration.install.nodes import Node, Site

_PACKAGES = ("logrotate", "libpopt0")
_SHORT_AGES = "q /tmp 1777 root root 5m\nq /var/tmp 1777 root root 5m\n"
"""Debian 13 deletes files there after 10 and 30 days, and the nodes' clocks cannot be advanced."""
_TRIGGER = """
logrotate --force /etc/logrotate.conf
for timer in $(systemctl list-units --type=timer --plain --quiet | cut -d' ' -f1); do
    case $timer in hamgr* | podman*) continue ;; esac
    systemctl start "$(systemctl show --value --property=Unit "$timer")"
    echo "$timer"
done
"""
"""Some images have Podman for other tests. Its update service fails on these nodes."""
_TRIGGER_S = 600


def enable(site: Site) -> None:
    """Install logrotate, and let all timers run, also after a reboot. Raises LabError."""
    with tempfile.TemporaryDirectory() as scratch:
        images.private_apt(Path(scratch), images.RELEASE, "download", *_PACKAGES)
        packages = {each.name: each.read_bytes() for each in Path(scratch).glob("*.deb")}
    for node in site.nodes:
        for name, content in packages.items():
            node.file(f"/root/{name}").write_bytes(content)
        node.write("/etc/tmpfiles.d/tmp.conf", _SHORT_AGES)
        # These two could reach the disks of the test machine.
        node.run("systemctl mask fstrim.timer e2scrub_all.timer; systemctl unmask timers.target")
        node.run(f"cd /root; dpkg --install {' '.join(packages)}; systemctl start timers.target")
        node.flush()


def trigger(node: Node) -> list[str]:
    """Rotate all logs, and run each timer's service. Return the timers' names. Raises LabError."""
    return node.run(_TRIGGER, _TRIGGER_S).split()
