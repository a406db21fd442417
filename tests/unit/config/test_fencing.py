"""Validation of fence devices, and their conversion for the engine and the adapter."""

from pathlib import Path

import msgspec
import pytest
import tomlkit

from hamgr.admin.changes.forecast import forecast
from hamgr.config.diff import differences
from hamgr.config.load import cluster_spec, digest, parse, to_tables
from hamgr.config.schema import Config
from hamgr.config.wiring import SecretFile, configured_devices
from hamgr.model.records import Plan, Voters
from hamgr.model.spec import DeviceSpec
from hamgr.model.types import SECOND
from hamgr.options import secrets
from hamgr.options.secrets import read_secret
from tests.unit.config.files import GOOD, changed, matches

pytestmark = pytest.mark.quick


NODES = 'nodes = ["n1", "n2"]'
REQUIRED = changed((NODES, NODES + '\nfencing = "required"'))
IPMI = """
[fence.ipmi-n1]
agent = "fence_ipmilan"
nodes = ["n1"]
options = { ip = "10.9.0.11", lanplus = "1" }
secrets = { password = "/etc/hamgr/ipmi.password" }
delay = "5s"
delay_max = "2s"
"""
PDU = """
[fence.pdu]
command = ["/usr/local/sbin/power-off", "--now"]
nodes = { n1 = "3", n2 = "4" }
level = 2
retries = 0
timeout = "20s"
action = "off"
status = false
"""


def document(text: str) -> Config:
    reading = parse(text)
    assert reading.config is not None, reading.errors
    return reading.config


def found(text: str) -> list[tuple[str, str]]:
    return [(error.key, error.text) for error in parse(text).errors]


def test_devices_are_converted_to_engine_specs() -> None:
    reading = parse(REQUIRED + IPMI + PDU)
    assert reading.config is not None and reading.warnings == ()
    spec = cluster_spec(reading.config)
    assert spec.devices == (
        DeviceSpec(name="ipmi-n1", nodes=("n1",), delay=5 * SECOND, delay_max=2 * SECOND),
        DeviceSpec(
            name="pdu",
            nodes=("n1", "n2"),
            level=2,
            retries=0,
            timeout=20 * SECOND,
            has_status=False,
            reboot=False,
        ),
    )
    assert spec.fences_per_hour == 3
    assert msgspec.json.decode(msgspec.json.encode(spec)), "the spec must be serializable"
    (crm,) = spec.groups
    assert crm.fencing_required


def test_devices_are_given_to_the_adapter_without_their_secrets() -> None:
    ipmi, pdu = configured_devices(document(REQUIRED + IPMI + PDU))
    assert (ipmi.argv, pdu.argv) == (
        ("/usr/sbin/fence_ipmilan",),
        ("/usr/local/sbin/power-off", "--now"),
    )
    assert (ipmi.plugs, pdu.plugs) == ({"n1": ""}, {"n1": "3", "n2": "4"})
    assert ipmi.secrets == {"password": SecretFile("/etc/hamgr/ipmi.password")}


def test_cluster_wide_and_per_node_fencing_settings() -> None:
    more = '\n[fencing]\nmax_per_hour = 2\ntest_interval = "90d"\npriority_delay = "5s"\n'
    text = (REQUIRED + IPMI + PDU).replace(
        "witness = true", "witness = true\nstandby_after_fencing = true"
    )
    read = document(text + more)
    spec = cluster_spec(read)
    assert (spec.fences_per_hour, spec.priority_delay) == (2, 5 * SECOND)
    assert [node.standby_after_fencing for node in spec.nodes] == [False, False, True]
    assert str(read.fencing.test_interval) == "90d"


BAD = [
    (('agent = "fence_ipmilan"\n', ""), "fence.ipmi-n1.agent", 'write agent = "fence_ipmilan"'),
    (("fence_ipmilan", "ipmilan"), "fence.ipmi-n1.agent", "not a fence agent"),
    (("fence_ipmilan", "fence_scsi"), "fence.ipmi-n1.agent", "switches its power"),
    (
        ('agent = "fence_ipmilan"', 'agent = "fence_ipmilan"\ncommand = "/bin/true"'),
        "fence.ipmi-n1",
        "both agent and command",
    ),
    (('nodes = ["n1"]', 'nodes = ["nn1"]'), "fence.ipmi-n1.nodes", 'did you mean "n1"?'),
    (('nodes = ["n1"]', "nodes = []"), "fence.ipmi-n1.nodes", "is empty"),
    (('nodes = ["n1"]\n', ""), "fence.ipmi-n1.nodes", 'write nodes = ["n1"]'),
    (('nodes = ["n1"]', "nodes = { n1 = 3 }"), "fence.ipmi-n1.nodes", "as a string"),
    (('n2 = "4"', 'n2 = "3"'), "fence.pdu.nodes", 'plug "3"'),
    (('lanplus = "1"', 'action = "off"'), "fence.ipmi-n1.options.action", "set by hamgr"),
    (('lanplus = "1"', 'plug = "3"'), "fence.ipmi-n1.options.plug", '{ n1 = "3" }'),
    (('lanplus = "1"', 'port = "3"'), "fence.ipmi-n1.options.port", "ipport"),
    (('lanplus = "1"', 'user = "a\\nb"'), "fence.ipmi-n1.options.user", "one line"),
    (
        ('"/etc/hamgr/ipmi.password"', '"hunter2"'),
        "fence.ipmi-n1.secrets.password",
        "not its value",
    ),
    (('lanplus = "1"', 'password_script = "/x"'), "", ""),
    (("level = 2", "level = 0"), "fence.pdu.level", "at least 1"),
    (("retries = 0", "retries = -1"), "fence.pdu.retries", "write 0"),
    (('timeout = "20s"', 'timeout = "0s"'), "fence.pdu.timeout", "more than 0"),
    (('action = "off"', 'action = "cycle"'), "fence.pdu.action", 'write "reboot" or "off"'),
    (
        ('nodes = { n1 = "3", n2 = "4" }', 'nodes = { n1 = "3" }'),
        "group.crm.fencing",
        'nodes = ["n2"]',
    ),
    (("[fence.pdu]", "[fence.PDU]"), "fence.PDU", "not a valid name"),
    (
        ("[fence.pdu]", "[fencing]\nmax_per_hour = 0\n[fence.pdu]"),
        "fencing.max_per_hour",
        "at least 1",
    ),
    (
        ("[fence.pdu]", '[fencing]\ntest_interval = "500d"\n[fence.pdu]'),
        "fencing.test_interval",
        "longer than a year",
    ),
    (("witness = true", "standby_after_fencing = 1"), "node.n3.standby_after_fencing", "true"),
]


@pytest.mark.parametrize(("change", "key", "fragment"), BAD, ids=[str(key) for _, key, _ in BAD])
def test_invalid_setting_is_reported_with_a_remedy(
    change: tuple[str, str], key: str, fragment: str
) -> None:
    text = REQUIRED + IPMI + PDU
    assert text.count(change[0]) == 1
    errors = found(text.replace(*change))
    assert len(errors) == bool(key)
    for where, what in errors:
        assert where == key and fragment in what


@pytest.mark.parametrize(
    "name", ["password", "passwd", "snmp_priv_passwd", "secret_key", "token", "community", "apikey"]
)
def test_a_secret_in_the_file_is_refused_and_not_repeated(name: str) -> None:
    text = (
        REQUIRED
        + PDU
        + IPMI.replace("password = ", "login = ").replace('lanplus = "1"', f'{name} = "hunter2"')
    )
    ((key, what),) = found(text)
    assert key == f"fence.ipmi-n1.options.{name}" and "hunter2" not in what
    assert f'secrets = {{ {name} = "/etc/hamgr/ipmi-n1.{name}" }}' in what


@pytest.mark.parametrize(
    ("name", "normalized"),
    [
        ("snmp-priv-passwd", "snmp_priv_passwd"),
        ("ssh-password", "ssh_password"),
        ("secret-key", "secret_key"),
        ("Password", "password"),
        ("apiKey", "apikey"),
        ("sshPassword", "sshpassword"),
    ],
)
def test_secret_option_is_detected_in_any_spelling(name: str, normalized: str) -> None:
    """Fence agents accept - in place of _."""
    ((key, what),) = found(
        REQUIRED
        + PDU
        + IPMI.replace("password = ", "login = ").replace('lanplus = "1"', f'{name} = "hunter2"')
    )
    assert key == f"fence.ipmi-n1.options.{name}" and "is a secret" in what
    assert f'secrets = {{ {normalized} = "/etc/hamgr/ipmi-n1.{normalized}" }}' in what


def test_option_cannot_also_be_a_secret() -> None:
    text = (REQUIRED + PDU + IPMI).replace("password =", "lanplus =")
    assert found(text) == [
        ("fence.ipmi-n1.secrets.lanplus", "is in options as well; remove it there")
    ]


def test_devices_without_required_fencing_are_a_warning() -> None:
    reading = parse(GOOD + PDU)
    (warning,) = reading.warnings
    assert warning.key == "fence" and 'fencing = "required"' in warning.text


def test_several_nodes_without_plugs_are_a_warning() -> None:
    text = REQUIRED + PDU.replace('{ n1 = "3", n2 = "4" }', '["n1", "n2"]')
    (warning,) = parse(text).warnings
    assert warning.key == "fence.pdu.nodes" and "cannot tell them apart" in warning.text


def test_duplicate_device_settings_for_two_nodes_are_a_warning() -> None:
    copied = IPMI.replace("ipmi-n1", "ipmi-n2").replace('["n1"]', '["n2"]')
    (warning,) = parse(REQUIRED + IPMI + copied).warnings
    assert warning.key == "fence.ipmi-n2.nodes" and "[fence.ipmi-n1]" in warning.text
    assert not parse(REQUIRED + IPMI + copied.replace("9.0.11", "9.0.12")).warnings


def test_a_list_and_a_table_of_nodes_without_plugs_are_the_same() -> None:
    listed = document(REQUIRED + PDU.replace('{ n1 = "3", n2 = "4" }', '["n1", "n2"]'))
    table = document(REQUIRED + PDU.replace('{ n1 = "3", n2 = "4" }', '{ n1 = "", n2 = "" }'))
    assert digest(listed) == digest(table)
    assert to_tables(table, defaults=False)["fence"]["pdu"]["nodes"] == ["n1", "n2"]


def test_output_with_defaults_parses_to_an_equivalent_configuration() -> None:
    read = document(REQUIRED + IPMI + PDU)
    shown = tomlkit.dumps(to_tables(read, defaults=True))
    assert 'test_interval = "30d"' in shown
    again = document(shown)
    assert (again.fence, again.fencing) == (read.fence, read.fencing)
    assert digest(again) == digest(read)


def test_forecast_reports_fencing_changes() -> None:
    before = GOOD + "[fence.old]\ncommand = '/bin/true'\nnodes = ['n1']\n" + PDU
    after = REQUIRED + IPMI + PDU.replace("20s", "30s") + "[fencing]\nmax_per_hour = 1\n"
    consequences = forecast(
        document(before),
        document(after),
        Plan(
            revision=1,
            by="n1",
            voters=Voters(number=1, names=("n1", "n2", "n3")),
            times=document(before).timing,
        ),
        ("n1", "n2", "n3"),
    )
    assert matches(
        [item.text for item in consequences],
        [
            "crm waits for fencing",
            "old is removed",
            "device pdu",
            "device ipmi-n1",
            "fencing",
        ],
    )
    assert {item.what for item in consequences} == {"setting"}


def test_plug_difference_is_reported_by_key() -> None:
    (item,) = differences(
        document(REQUIRED + PDU), document(REQUIRED + PDU.replace('n2 = "4"', 'n2 = "5"'))
    )
    assert (item.key, item.old, item.new) == ("fence.pdu.nodes.n2", "4", "5")


# Local secret files


def test_secret_is_read_from_a_private_file(tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text("c0rrect h0rse\n")
    file.chmod(0o600)
    assert read_secret(str(file)) == "c0rrect h0rse"


@pytest.mark.parametrize(
    ("content", "mode", "reason"),
    [
        (b"secret\n", 0o640, "chmod 600"),
        (b"a\nb\n", 0o600, "one line"),
        (b"", 0o600, "one line"),
        (b" a\n", 0o600, "surrounding spaces"),
        (b"\xff\n", 0o600, "UTF-8"),
    ],
)
def test_unusable_secret_is_an_error_when_files_are_checked(
    tmp_path: Path, content: bytes, mode: int, reason: str
) -> None:
    file = tmp_path / "password"
    file.write_bytes(content)
    file.chmod(mode)
    text = REQUIRED + PDU + IPMI.replace("/etc/hamgr/ipmi.password", str(file))
    assert parse(text).errors == (), "without files"
    (error,) = parse(text, files=True).errors
    assert error.key == "fence.ipmi-n1.secrets.password"
    assert reason in error.text and str(file) in error.text
    if content == b"secret\n":
        assert "secret\n" not in error.text


@pytest.mark.parametrize("written", ["credential:ipmi", "%d/ipmi"])
def test_secret_is_read_from_a_systemd_credential(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: str
) -> None:
    (tmp_path / "ipmi").write_text("secret")
    (tmp_path / "ipmi").chmod(0o400)
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    assert read_secret(written) == "secret"
    assert found(REQUIRED + PDU + IPMI.replace("/etc/hamgr/ipmi.password", written)) == []


def test_missing_credential_is_an_error_only_for_the_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CREDENTIALS_DIRECTORY", raising=False)
    monkeypatch.setattr(secrets, "AGENT_CREDENTIALS", tmp_path / "none")
    text = REQUIRED + PDU + IPMI.replace("/etc/hamgr/ipmi.password", "credential:ipmi")
    (error,) = parse(text, files=True).errors
    assert error.key == "fence.ipmi-n1.secrets.password"
    assert "LoadCredential=ipmi:FILE" in error.text
    reading = parse(text, files=True, agent=False)
    assert (reading.errors, reading.warnings) == ((), (error,))
    monkeypatch.setattr(secrets, "AGENT_CREDENTIALS", tmp_path)
    (error,) = parse(text, files=True, agent=False).errors
    assert "LoadCredential=ipmi:FILE" in error.text


def test_unreadable_secret_raises_oserror_for_the_adapter(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="No such file or directory"):
        SecretFile(str(tmp_path / "none"))()
