"""What the doctor finds out of fence devices, by asking them, and that it switches nothing."""

from pathlib import Path

import pytest

from hamgr.adapters.fence import Catalogue
from hamgr.config.load import parse
from hamgr.config.schema import Config
from hamgr.doctor.collect.fencing import fence_devices
from hamgr.doctor.facts import FenceDevice
from hamgr.options import secrets
from tests.integration.fencing.test_fence_agents import needs_agents
from tests.unit.config.files import GOOD

DEVICE = """
[fence.{name}]
{program}
nodes = {{ n1 = "3", n2 = "4" }}
options = {{ ip = "10.9.0.1" }}
{more}
"""
AGENT = """#!/bin/sh
told=$(cat)
case "$told" in *action=metadata*) cat <<'E'
<resource-agent name="fence_thing"><parameters>
<parameter name="ip" required="1"><content type="string"/></parameter>
<parameter name="plug" required="1"><content type="string"/></parameter>
</parameters><actions><action name="off"/><action name="on"/></actions></resource-agent>
E
esac
"""


def document(*devices: str) -> Config:
    found = parse(GOOD + "".join(devices)).document
    assert found is not None
    return found


def device(tmp_path: Path, script: str, name: str = "pdu", more: str = "") -> str:
    """A command that notes what it is asked, and then is the script."""
    program = tmp_path / name
    program.write_text(
        f"#!/bin/sh\necho $HAMGR_FENCE_ACTION $HAMGR_FENCE_PLUG >> {program}.log\n{script}\n"
    )
    program.chmod(0o755)
    return DEVICE.format(name=name, program=f'command = "{program}"', more=more)


def asked(tmp_path: Path, name: str = "pdu") -> list[str]:
    return (tmp_path / f"{name}.log").read_text().splitlines()


def seen(*devices: str, catalogue: Catalogue | None = None) -> tuple[FenceDevice, ...]:
    return fence_devices(document(*devices), "n3", catalogue).devices


def test_each_device_is_asked_what_switches_nothing(tmp_path: Path) -> None:
    (one,) = seen(
        device(
            tmp_path, '[ "$HAMGR_FENCE_ACTION $HAMGR_FENCE_PLUG" = "status 4" ] && exit 2; exit 0'
        )
    )
    assert (one.powers, one.status_errors, one.refusal) == ({"n1": "on", "n2": "off"}, {}, "")
    assert asked(tmp_path) == ["monitor 3", "status 3", "status 4"]


def test_one_that_cannot_tell_is_not_asked_for_it(tmp_path: Path) -> None:
    (one,) = seen(device(tmp_path, "exit 0", more="status = false"))
    assert (one.powers, one.status_errors, one.refusal) == ({}, {}, "")
    assert asked(tmp_path) == ["monitor 3"]


def test_what_it_says_when_it_fails_is_told(tmp_path: Path) -> None:
    (one,) = seen(device(tmp_path, "echo no route >&2; exit 1"))
    assert one.refusal == "exit status 1: no route"
    assert one.status_errors == dict.fromkeys(("n1", "n2"), "exit status 1: no route")


def test_all_are_asked_although_one_hangs(tmp_path: Path) -> None:
    quick, slow = seen(
        device(tmp_path, "exec sleep 1000", name="slow", more='timeout = "500ms"'),
        device(tmp_path, "exit 0", name="quick"),
    )
    assert slow.refusal == "no answer in 0.5 s"
    assert quick.powers == {"n1": "on", "n2": "on"}


def test_a_secret_that_cannot_be_read_is_told_and_nobody_asked(tmp_path: Path) -> None:
    secret = f'secrets = {{ password = "{tmp_path}/none" }}'
    (one,) = seen(device(tmp_path, "exit 0", more=secret))
    assert not one.asked and f"{tmp_path}/none: cannot be read" in one.secrets[0]
    assert one.secrets[0].startswith("password: ")
    assert not (tmp_path / "pdu.log").exists()


def test_a_credential_that_only_the_agent_has_is_no_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CREDENTIALS_DIRECTORY", raising=False)
    pdu = device(tmp_path, "exit 0", more='secrets = { password = "credential:ipmi" }')
    monkeypatch.setattr(secrets, "AGENT_CREDENTIALS", tmp_path / "none")
    (one,) = seen(pdu)
    assert (one.asked, one.secrets) == (False, ())
    assert "systemd gives it to the agent alone" in one.unseen[0]
    monkeypatch.setattr(secrets, "AGENT_CREDENTIALS", tmp_path)
    (tmp_path / "ipmi").write_text("secret")
    (tmp_path / "ipmi").chmod(0o400)
    (one,) = seen(pdu)
    assert (one.asked, one.unseen) == (True, ()), "while the agent runs, root sees them"


def test_what_cuts_off_this_node_alone_is_not_asked_from_here(tmp_path: Path) -> None:
    """Its board often shares a port with it, and is not to be reached from here."""
    board = device(tmp_path, "exit 1").replace('n1 = "3", n2 = "4"', 'n3 = ""')
    (one,) = seen(board)
    assert (one.own, one.asked, one.refusal) == (True, False, "")
    assert not (tmp_path / "pdu.log").exists()


def test_an_agent_is_asked_what_it_takes(tmp_path: Path) -> None:
    agent = tmp_path / "fence_thing"
    agent.write_text(AGENT)
    agent.chmod(0o755)
    catalogue = Catalogue(tmp_path)
    thing = DEVICE.format(name="a", program='agent = "fence_thing"', more="")
    (one,) = seen(thing, catalogue=catalogue)
    assert one.misfits == ()
    wrong, missing = seen(thing.replace("ip =", "ipp ="), catalogue=catalogue)[0].misfits
    assert (wrong.key, missing.key) == ("options.ipp", "options.ip")
    gone = DEVICE.format(name="b", program='agent = "fence_nothing"', more="")
    (one,) = seen(gone, catalogue=catalogue)
    assert not one.asked and one.misfits[0].key == "agent"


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


@needs_agents
def test_a_plug_that_the_device_does_not_know_is_told_with_those_that_it_knows(
    tmp_path: Path,
) -> None:
    """Debian's fence_virsh, unchanged, with a host of our own at the other end."""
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
    (one,) = seen(virsh)
    assert (one.refusal, one.powers) == ("", {"n1": "on"})
    assert one.status_errors["n2"].endswith("; n2 is not among what it knows: vm-n1, vm-n2")


def test_without_devices_there_is_nothing_to_see() -> None:
    assert seen() == ()
