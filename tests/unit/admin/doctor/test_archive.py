"""The redaction and the transport format of the diagnostic archive."""

import base64
import io
import tarfile
import tomllib

import pytest

from hamgr.admin.doctor.archive.assembly import Archive
from hamgr.admin.doctor.archive.part import decrypt, encrypt
from hamgr.admin.doctor.archive.redaction import Redaction

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    "line",
    [
        "# hunter",
        "hunter",
        'start = "/bin/mysql -phunter"',
        'command = ["/bin/app", "--login", "hunter"]',
        'environment.ANY = "/hunter"',
        'directives = ["stats auth admin:hunter"]',
        'parameters.archive_command = "upload hunter"',
        'parameters.extra = "-a hunter"',
        'options.passwd = "hunter"',
        'secrets.password = "hunter"',
        'http = "https://me:hunter@host/?k=hunter"',
        'http = "https://host/cron/hunter"',
        'health_check.path = "/health?key=hunter"',
        'parameters.url = "amqp://me:a@hunter@host"',
        'pg_hba = ["host all all all radius radiussecrets=hunter"]',
        'parameters.options = "user=me,pass=hunter"',
        'stored.profile.own."config.php" = "define(SMTP, hunter);"',
        'stored.app.crm.secrets = "hunter"',
    ],
)
def test_a_configuration_loses_its_secrets(line):
    redaction = Redaction()
    result = redaction.text(redaction.configuration(line))
    assert "hunter" not in result
    tomllib.loads(result)


def test_a_configuration_keeps_its_settings():
    text = 'vips = ["10.0.0.1/24"]\nstop = "/bin/a"\nsecrets.key = "/none"\nparameters.port = 1'
    assert tomllib.loads(Redaction().configuration(text)) == tomllib.loads(text)


def test_a_log_loses_known_and_recognizable_secrets(tmp_path):
    (tmp_path / "db").write_text('hunter"1\n')
    (tmp_path / "urls").write_text("slack://hunter2Token/channel\njson://10.0.0.11/\n")
    (tmp_path / "urls").chmod(0o600)
    redaction = Redaction()
    redaction.learn_directory(tmp_path)
    redaction.configuration(f'secrets.password = "{tmp_path}/db"')
    encoded = base64.b64encode(b'hunter"1').decode()
    result = redaction.text(
        f'10.0.0.11 hunter"1 hunter\\"1 hunter%221 {encoded} hunter2Token PGPASSWORD=hunter3 '
        f"""token="a hunter4" PASSWORD 'hunter5' Bearer hunter6 {"ab" * 32} end"""
    )
    assert not any(each in result for each in ("hunter", encoded, "abab"))
    assert result.startswith("10.0.0.11") and result.endswith("end")


def test_only_a_cluster_key_opens_a_part():
    data = encrypt({"a": "b"}, b"new")
    assert decrypt(data, [b"old", b"new"]) == {"a": "b"}
    with pytest.raises(ValueError, match="key"):
        decrypt(data, [b"old"])


def test_a_peer_cannot_choose_a_path():
    data = Archive({"n2": {"../../x": "", "a.txt": ""}}, {}).packed()
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        assert tar.getnames() == ["hamgr-diagnostics/n2/a.txt"]
