"""The doctor's queries to fence devices, which must never change a power state."""

from pathlib import Path

import pytest

from hamgr.adapters.fence import Catalogue
from hamgr.options import secrets
from tests.unit.admin.doctor.fence_devices import seen

pytestmark = pytest.mark.quick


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


def device(tmp_path: Path, script: str, name: str = "pdu", more: str = "") -> str:
    """Return the TOML of a device whose command logs its action and then runs `script`."""
    program = tmp_path / name
    program.write_text(
        f"#!/bin/sh\necho $HAMGR_FENCE_ACTION $HAMGR_FENCE_PLUG >> {program}.log\n{script}\n"
    )
    program.chmod(0o755)
    return DEVICE.format(name=name, program=f'command = "{program}"', more=more)


def asked(tmp_path: Path, name: str = "pdu") -> list[str]:
    return (tmp_path / f"{name}.log").read_text().splitlines()


def test_devices_receive_only_monitor_and_status(tmp_path: Path) -> None:
    (item,) = seen(
        device(
            tmp_path, '[ "$HAMGR_FENCE_ACTION $HAMGR_FENCE_PLUG" = "status 4" ] && exit 2; exit 0'
        )
    )
    assert (item.powers, item.status_errors, item.refusal) == ({"n1": "on", "n2": "off"}, {}, "")
    assert asked(tmp_path) == ["monitor 3", "status 3", "status 4"]


def test_device_without_status_support_gets_no_status_query(tmp_path: Path) -> None:
    (item,) = seen(device(tmp_path, "exit 0", more="status = false"))
    assert (item.powers, item.status_errors, item.refusal) == ({}, {}, "")
    assert asked(tmp_path) == ["monitor 3"]


def test_error_output_of_a_device_is_reported(tmp_path: Path) -> None:
    (item,) = seen(device(tmp_path, "echo no route >&2; exit 1"))
    assert item.refusal == "exit status 1: no route"
    assert item.status_errors == dict.fromkeys(("n1", "n2"), "exit status 1: no route")


def test_hung_device_does_not_block_the_others(tmp_path: Path) -> None:
    quick, slow = seen(
        device(tmp_path, "exec sleep 1000", name="slow", more='timeout = "500ms"'),
        device(tmp_path, "exit 0", name="quick"),
    )
    assert slow.refusal == "no answer in 0.5 s"
    assert quick.powers == {"n1": "on", "n2": "on"}


def test_device_with_an_unreadable_secret_is_reported_and_not_queried(tmp_path: Path) -> None:
    secret = f'secrets = {{ password = "{tmp_path}/none" }}'
    (item,) = seen(device(tmp_path, "exit 0", more=secret))
    assert not item.asked and f"{tmp_path}/none: cannot be read" in item.secrets[0]
    assert item.secrets[0].startswith("password: ")
    assert not (tmp_path / "pdu.log").exists()


def test_a_credential_that_only_the_agent_has_is_no_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CREDENTIALS_DIRECTORY", raising=False)
    pdu = device(tmp_path, "exit 0", more='secrets = { password = "credential:ipmi" }')
    monkeypatch.setattr(secrets, "AGENT_CREDENTIALS", tmp_path / "none")
    (item,) = seen(pdu)
    assert (item.asked, item.secrets) == (False, ())
    assert "LoadCredential=ipmi" in item.unseen[0]
    monkeypatch.setattr(secrets, "AGENT_CREDENTIALS", tmp_path)
    (tmp_path / "ipmi").write_text("secret")
    (tmp_path / "ipmi").chmod(0o400)
    (item,) = seen(pdu)
    assert (item.asked, item.unseen) == (True, ()), "root can read them while the agent runs"


def test_device_that_fences_only_this_node_is_not_queried(tmp_path: Path) -> None:
    """A BMC that shares a port with its host is often unreachable from that host."""
    board = device(tmp_path, "exit 1").replace('n1 = "3", n2 = "4"', 'n3 = ""')
    (item,) = seen(board)
    assert (item.own, item.asked, item.refusal) == (True, False, "")
    assert not (tmp_path / "pdu.log").exists()


def test_settings_are_checked_against_the_agents_metadata(tmp_path: Path) -> None:
    agent = tmp_path / "fence_thing"
    agent.write_text(AGENT)
    agent.chmod(0o755)
    catalogue = Catalogue(tmp_path)
    thing = DEVICE.format(name="a", program='agent = "fence_thing"', more="")
    (item,) = seen(thing, catalogue=catalogue)
    assert item.mismatches == ()
    wrong, missing = seen(thing.replace("ip =", "ipp ="), catalogue=catalogue)[0].mismatches
    assert (wrong.key, missing.key) == ("options.ipp", "options.ip")
    gone = DEVICE.format(name="b", program='agent = "fence_nothing"', more="")
    (item,) = seen(gone, catalogue=catalogue)
    assert not item.asked and item.mismatches[0].key == "agent"


def test_no_devices_give_no_facts() -> None:
    assert seen() == ()
