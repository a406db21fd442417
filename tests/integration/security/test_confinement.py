"""The generated launcher and packet filter, in namespaces of the test."""

import subprocess
import sys
from ipaddress import ip_address
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.admin.provision import app_filter, filter_rules
from hamgr.app.node.generated import UNITS, generated_files
from hamgr.app.secrets import AppSecrets
from hamgr.config.apps.stored import with_stored
from hamgr.config.apps.table import COPYING, StoredAdoption
from hamgr.config.load import parse
from tests.unit.config.applications import MINIMAL, PATH, TABLE, stored_text

pytestmark = pytest.mark.affected

PROFILE = f"""user = "www-data"
code = ["/srv/c*e"]
local_paths = ["/srv/code/logs/*.log", "/srv/code/logs/link"]
{MINIMAL}before = "touch {{{{built}}}}/made"
"""
MACHINE = """
for each in /srv /var/lib /var/spool; do mount -t tmpfs test $each; done
mkdir -p /srv/code/logs /srv/code/lib /var/spool/cron /var/spool/mail /var/lib/hamgr-apps/crm
ln -s ../lib /srv/code/logs/link
chown -R www-data /srv/code /var/spool /var/lib/hamgr-apps/crm
setpriv --reuid www-data --regid www-data --init-groups --pdeathsig KILL sleep 60 >/dev/null &
outside=$!
trap 'kill $outside' EXIT
"""
SHOP = f'[app.shop]\nprofile = "{PATH}"\naddress = "10.0.0.101/24"\nfirst_port = 7520\n'
BUILT = "/var/lib/hamgr-apps/crm/.hamgr-built"


@pytest.mark.parametrize(
    ("command", "is_allowed"),
    [
        ("touch own /srv/code/logs/new.log /var/spool/mail/queued", True),
        (f"touch {BUILT}/made", True),
        (f"touch {BUILT}/planted", False),
        (f"mv {BUILT} away", False),
        ("touch /srv/code/planted", False),
        ("touch /srv/code/lib/planted", False),
        ("touch /proc/$outside/root/srv/code/planted", False),
        ("sh -ec 'mkdir a b; touch a/file; ln a/file b; echo | cat /dev/stdin'", True),
        ("touch /var/spool/cron/planted", False),
    ],
)
def test_launcher_protects_code_that_the_user_owns(tmp_path: Path, command: str, is_allowed: bool):
    app = parse(stored_text(TABLE, PROFILE)).config.applications["crm"]
    for path, file in generated_files(app, AppSecrets()).items():
        (tmp_path / Path(path).name).write_text(file.text.replace(app.directory, str(tmp_path)))
    script = f"{MACHINE}sh {tmp_path}/run true; sh {tmp_path}/run {command} || echo refused"
    output = subprocess.check_output(["unshare", "--mount", "sh", "-ec", script], text=True)
    assert ("refused" not in output) == is_allowed


NETWORK = """
import os, socket, subprocess, sys
from hamgr.admin.provision import port_routing

def run(script):
    subprocess.run(["sh", "-ec", script], check=True)

def owned(user):
    os.seteuid(user)
    made = socket.socket()
    os.seteuid(0)
    return made

def connects(client, address, port, server=0):
    with owned(server) as listener, owned(client) as stream:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((address, port))
        listener.listen()
        stream.settimeout(1)
        return not stream.connect_ex((address, port))

run("ip link set lo up; ip addr add 10.0.0.11 dev lo; ip addr add 169.254.169.254 dev lo")
run('nft -f -; saved=$(nft list ruleset); echo "flush ruleset; $saved" | nft -f -')
for target in (("169.254.169.254", 80), ("10.0.0.11", 7520), ("127.0.0.9", 7521)):
    assert connects(0, *target) and not connects(33, *target), target
for target in (("169.254.169.254", 53), ("127.0.0.1", 25), ("127.0.0.1", 7501), ("10.0.0.11", 443)):
    assert connects(33, *target), target
assert connects(0, "10.0.0.11", 7506, server=33) and not connects(0, "10.0.0.11", 7526, server=33)

run("nft flush ruleset; ip addr del 169.254.169.254/32 dev lo; ip route add default dev lo")
route = "ip route get 169.254.169.254 ipproto tcp dport 80 uid"
for _ in range(2):
    port_routing.restrict([7500], [], [33])
    run(f"{route} 0; ! {route} 33")
port_routing.restrict([], [])
run(f"{route} 33")
"""


def test_filter_closes_only_metadata_and_the_other_application():
    config = parse(stored_text(TABLE + SHOP)).config
    outgoing = [*app_filter.output_rules(config, {33: [config.applications["crm"]]})]
    script = filter_rules.private_ports_script([7500], [ip_address("10.0.0.11")], (), outgoing)
    argv = ["unshare", "--net", sys.executable, "-c", NETWORK]
    subprocess.run(argv, input=script, text=True, check=True)


@pytest.mark.parametrize(("keys", "users"), [("", [33]), ("cloud_metadata = true\n", [])])
def test_metadata_needs_consent(keys: str, users: list[int]):
    assert filter_rules.application_rules(stored_text(TABLE + keys, PROFILE))[1] == users


@pytest.mark.parametrize("node", ["n2", "n1"])
def test_filter_applies_during_an_adoption(node: str):
    text = stored_text(TABLE, PROFILE)
    stored = parse(text).config.stored
    state = replace(stored.app["crm"], stage=COPYING, adoption=StoredAdoption(node="n1"))
    config = parse(with_stored(text, replace(stored, app={"crm": state}))).config
    assert 33 in app_filter.confined_users(config, config.node[node].addresses)


def is_accepted(text: str) -> bool:
    parsed = parse(text)
    assert parsed.config, "an applied configuration must stay valid"
    assert parse(f"# changed\n{text}").as_proposal(parsed).config, "and it must stay changeable"
    return parsed.as_proposal().config is not None


@pytest.mark.parametrize(
    "profile",
    [
        'health = "/"\nserver.web = { unit = "a.service", port = 8080 }',
        f'scheduler.cron.unit = "a.service"\n{MINIMAL}',
        f'user = "root"\n{MINIMAL}',
    ],
    ids=["server", "scheduler", "root"],
)
def test_unconfined_process_needs_consent(profile: str):
    assert not is_accepted(stored_text(TABLE, profile))
    assert is_accepted(stored_text(f"{TABLE}allow_unconfined = true\n", profile))


def test_systemd_protects_the_code_of_an_existing_unit(tmp_path: Path):
    profile = """health = "/"
        code = ["/srv/code", "/srv/lib*"]
        local_paths = ["/srv/code/var/app.log"]
        server.web = { unit = "a.service", port = 8080 }
    """
    app = parse(stored_text(TABLE, profile)).config.applications["crm"]
    files = generated_files(app, AppSecrets(), ["a.service"])
    unit = tmp_path / "a.service"
    unit.write_text(files[f"{UNITS}/a.service.d/hamgr-app.conf"].text + "ExecStart=/bin/true\n")
    argv = ["env", "SYSTEMD_LOG_LEVEL=debug", "systemd-analyze", "verify", unit]
    lines = subprocess.run(argv, capture_output=True, text=True, check=True).stdout.splitlines()
    loaded = {words[0]: words[1:] for words in map(str.split, lines) if words}
    assert "-/srv/code" in loaded["ReadOnlyPaths:"]
    assert loaded["ReadWritePaths:"] == ["-/srv/code/var"]
    assert "-/run/postgresql" in loaded["InaccessiblePaths:"]


@pytest.mark.parametrize(
    ("first", "second", "is_superuser", "are_separate"),
    [
        ("postgresql", "postgresql", False, True),
        ("postgresql", "postgresql", True, False),
        ("postgresql", "mariadb", True, True),
        ("mariadb", "mariadb", False, False),
    ],
)
def test_superuser_beside_another_database_needs_consent(first, second, is_superuser, are_separate):
    def configured(keys: str) -> str:
        tables = f'{TABLE}database = "{first}"\n{SHOP}database = "{second}"\n{keys}'
        text = stored_text(tables, f'database.products = ["postgresql", "mariadb"]\n{MINIMAL}')
        stored = parse(text).config.stored
        adoption = StoredAdoption(privileges=("SUPERUSER",), keeps_privileges=is_superuser)
        states = stored.app | {"crm": replace(stored.app["crm"], adoption=adoption)}
        return with_stored(text, replace(stored, app=states))

    assert is_accepted(configured("")) == are_separate
    assert is_accepted(configured("allow_shared_system_user = true\n"))
