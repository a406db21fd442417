"""The option --ssh, with programs that stand in for ssh, sudo and hamgr."""

from pathlib import Path

import pytest

from hamgr import __version__
from hamgr.admin.provision.files import ProvisionError
from hamgr.admin.provision.remote import remote
from hamgr.cli.ssh import checked_machines

pytestmark = pytest.mark.quick

PROGRAMS = {
    "ssh": """
        echo "$*" >>arguments
        while test "$1" != --; do shift; done
        test "$2" != 192.0.2.4 || { echo no route >&2; exit 255; }
        HOST=$2 exec sh -c "$3"
    """,
    "id": "test $HOST = 192.0.2.2 && echo 1000 || echo 0",
    "sudo": 'test $1 = -k && read word && test "$word" = sesame && shift 4 && exec "$@"',
    "hamgr": f"""
        test $HOST != 192.0.2.3 || exit 127
        test $1 = --version && echo hamgr, version {__version__} || cat >received
    """,
}


@pytest.fixture(autouse=True)
def _programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, script in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.delenv("SUDO_USER", raising=False)


@pytest.mark.parametrize("address", ["192.0.2.1", "192.0.2.2"])
def test_secrets_travel_only_through_standard_input(address: str) -> None:
    with remote(address, address, None) as machine:
        machine.log_in(lambda node: "sesame")
        machine.join("secret bundle")
    assert Path("received").read_text() == "secret bundle"
    assert not any(word in Path("arguments").read_text() for word in ("secret b", "sesame"))


def test_faults_of_all_machines_are_reported_together() -> None:
    addresses = {f"192.0.2.{number}": f"192.0.2.{number}" for number in range(1, 5)}
    with pytest.raises(ProvisionError) as caught, checked_machines(addresses, None):
        pytest.fail("the command must change nothing")
    named = {line.partition(": ")[0] for line in str(caught.value).splitlines()}
    assert named & addresses.keys() == {"192.0.2.2", "192.0.2.3", "192.0.2.4"}
