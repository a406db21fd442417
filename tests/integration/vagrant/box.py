"""Builds a libvirt box of Debian that boots quickly under software emulation.

The box contains the software that the lab would download, but not hamgr. Format: vagrant-libvirt
manual, "Box Formats", version 1.
"""

import json
import shutil
import uuid
from pathlib import Path

from tests.integration.app.products import Tryton
from tests.integration.install.images import dependencies, root_file_system
from tests.lab.netns import run

PACKAGES = ("linux-image-cloud-amd64", "udev", "sudo", "e2fsprogs")
SERVICES = {"crm": ("postgresql", "haproxy", "nginx", "pgbouncer"), "postgresql": ("postgresql",)}
"""The Debian packages of each example."""
DISK_GIB = 8
TSC_KHZ = {"crm": 30_000_000, "postgresql": 12_000_000}
"""The frequency that the guests assume for the time stamp counter, which runs at the host's 2 to
3 GHz. Their clocks thus run too slowly, so that the shipped timeouts suffice for an emulated
processor. With the lower value, HAProxy's start times out while Tryton loads its modules. Source:
Linux, "The kernel's command-line parameters"."""
VAGRANTFILE = """\
Vagrant.configure("2") do |config|
  config.ssh.insert_key = false
  config.ssh.connect_timeout = 120
  config.vm.boot_timeout = 1800
  config.vm.provider :libvirt do |libvirt|
    libvirt.driver = "qemu"
    libvirt.cpu_mode = "custom"
    libvirt.cpu_model = "qemu64"
    libvirt.graphics_type = "none"
    libvirt.video_type = "none"
    libvirt.random model: "random"
    libvirt.kernel = "{directory}/vmlinuz"
    libvirt.initrd = "{directory}/initrd.img"
    libvirt.cmd_line = "root=/dev/vda rw net.ifnames=0 quiet mitigations=off noresume " +
      "tsc=reliable tsc_early_khz={tsc_khz} no_timer_check"
  end
end
"""
FILES = {
    "etc/sudoers.d/vagrant": "Defaults !fqdn\nvagrant ALL=(ALL) NOPASSWD: ALL\n",
    "etc/hosts": "127.0.0.1 localhost\n",
    "etc/ssh/sshd_config.d/emulation.conf": "LoginGraceTime 0\n",
    # The machines share a machine ID, from which the DHCP client would derive its identifier.
    "etc/systemd/network/90-dhcp.network": (
        "[Match]\nName=eth0\n[Network]\nDHCP=ipv4\n[DHCPv4]\nClientIdentifier=mac\n"
    ),
    "etc/systemd/system.conf.d/emulation.conf": "[Manager]\nDefaultTimeoutStartSec=15min\n",
    "etc/systemd/system/hamgr.service.d/emulation.conf": (
        "[Service]\nWatchdogSec=2min\nTimeoutStartSec=15min\n"
    ),
}
MASKED_UNITS = (
    "apt-daily.timer",
    "apt-daily-upgrade.timer",
    "dpkg-db-backup.timer",
    "e2scrub_all.timer",
    "e2scrub_reap.service",
    "fstrim.timer",
    "ldconfig.service",
    "systemd-journal-catalog-update.service",
)


def build_box(package: Path, example: str, directory: Path) -> Path:
    """Create the box and its kernel in `directory`, and return the box file. Raises LabError."""
    tree = directory / "root"
    system = root_file_system([*dependencies(package), *PACKAGES], SERVICES[example])
    run("cp", "-a", str(system), str(tree))
    _configure(tree)
    for mount in Tryton().shared() if example == "crm" else ():
        source, target = str(mount).split(":")
        Path(f"{tree}{target}").parent.mkdir(parents=True, exist_ok=True)
        run("cp", "-aT", source, f"{tree}{target}")
    for name in ("vmlinuz", "initrd.img"):
        shutil.copy(max((tree / "boot").glob(f"{name}-*")), directory / name)
    raw, image, box = (str(directory / name) for name in ("disk.raw", "box.img", "debian.box"))
    run("mkfs.ext4", "-q", "-d", str(tree), raw, f"{DISK_GIB}G")
    run("qemu-img", "convert", "-O", "qcow2", raw, image)
    metadata = {"provider": "libvirt", "format": "qcow2", "virtual_size": DISK_GIB}
    (directory / "metadata.json").write_text(json.dumps(metadata))
    settings = VAGRANTFILE.format(directory=directory, tsc_khz=TSC_KHZ[example])
    (directory / "Vagrantfile").write_text(settings)
    run("tar", "-C", str(directory), "-cf", box, "metadata.json", "Vagrantfile", "box.img")
    run("rm", "-r", str(tree), raw, image)
    return Path(box)


def _configure(tree: Path) -> None:
    (public_key,) = (
        name for name in run("dpkg", "-L", "vagrant").split() if name.endswith("keys/vagrant.pub")
    )
    run("chroot", str(tree), "useradd", "--create-home", "--shell=/bin/bash", "vagrant")
    files = FILES | {
        "home/vagrant/.ssh/authorized_keys": Path(public_key).read_text(),
        "etc/machine-id": f"{uuid.uuid4().hex}\n",  # An ID spares the work of a first boot.
    }
    for name, text in files.items():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_text(text)
    run("chroot", str(tree), "sh", "-c", "chown -R vagrant: ~vagrant")
    run("systemctl", f"--root={tree}", "enable", "systemd-networkd")
    run("systemctl", f"--root={tree}", "mask", *MASKED_UNITS)
