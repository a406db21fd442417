"""The doctor's queries to Debian's fence agents."""

from pathlib import Path

import pytest

from tests.unit.admin.doctor.fence_devices import SSH, seen

pytestmark = pytest.mark.nightly


def test_unknown_plug_is_reported_with_the_devices_plugs(
    tmp_path: Path,
) -> None:
    """Uses Debian's unmodified fence_virsh against a fake hypervisor."""
    ssh = tmp_path / "ssh"
    ssh.write_text(SSH)
    ssh.chmod(0o755)
    (tmp_path / "key").touch()
    virsh = f"""
[fence.virsh]
agent = "fence_virsh"
nodes = {{ n1 = "vm-n1", n2 = "n2" }}
options = {{ ip = "a", username = "b", identity_file = "{tmp_path}/key", ssh_path = "{ssh}" }}
"""
    (device,) = seen(virsh)
    assert (device.refusal, device.powers) == ("", {"n1": "on"})
    assert device.status_errors["n2"].endswith("vm-n1, vm-n2")
