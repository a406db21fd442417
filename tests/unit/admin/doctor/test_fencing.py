"""The doctor's validation of fence devices, which must not contact them."""

from pathlib import Path

import pytest

from hamgr.adapters.fence import Catalogue
from hamgr.admin.doctor.collect.fencing import fence_devices
from hamgr.admin.doctor.facts import FenceDevice
from hamgr.config.load import parse
from hamgr.options import secrets
from tests.unit.config.files import GOOD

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


def seen(*devices: str, catalogue: Catalogue | None = None) -> tuple[FenceDevice, ...]:
    return fence_devices(parse(GOOD + "".join(devices)).config, catalogue)


def device(tmp_path: Path, script: str, name: str = "pdu", more: str = "") -> str:
    """Return the TOML of a device whose command logs its action and then runs `script`."""
    program = tmp_path / name
    program.write_text(
        f"#!/bin/sh\necho $HAMGR_FENCE_ACTION $HAMGR_FENCE_PLUG >> {program}.log\n{script}\n"
    )
    program.chmod(0o755)
    return DEVICE.format(name=name, program=f'command = "{program}"', more=more)


def test_device_with_an_unreadable_secret_is_reported_and_not_queried(tmp_path: Path) -> None:
    secret = f'secrets = {{ password = "{tmp_path}/none" }}'
    (item,) = seen(device(tmp_path, "exit 0", more=secret))
    assert f"{tmp_path}/none: cannot be read" in item.secrets[0]
    assert item.secrets[0].startswith("password: ")
    assert not (tmp_path / "pdu.log").exists()


def test_a_credential_that_only_the_agent_has_is_no_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CREDENTIALS_DIRECTORY", raising=False)
    pdu = device(tmp_path, "exit 0", more='secrets = { password = "credential:ipmi" }')
    monkeypatch.setattr(secrets, "AGENT_CREDENTIALS", tmp_path / "none")
    (item,) = seen(pdu)
    assert item.secrets == ()
    assert "LoadCredential=ipmi" in item.unseen[0]
    monkeypatch.setattr(secrets, "AGENT_CREDENTIALS", tmp_path)
    (tmp_path / "ipmi").write_text("secret")
    (tmp_path / "ipmi").chmod(0o400)
    (item,) = seen(pdu)
    assert item.unseen == (), "root can read them while the agent runs"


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
    assert item.mismatches[0].key == "agent"


def test_no_devices_give_no_facts() -> None:
    assert seen() == ()
