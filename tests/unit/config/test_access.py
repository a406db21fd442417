"""Validation of the TLS, login and ACL keys in [zookeeper], and of the files that they name."""

import subprocess
from pathlib import Path
from typing import Any

import pytest

from hamgr.config.load import digest, parse
from hamgr.options.issues import ConfigIssue
from hamgr.options.secrets import SecretFileError, read_password
from tests.support import certificates
from tests.support.certificates import expired
from tests.unit.config.files import GOOD, changed, errors, pretend_owner, warnings

pytestmark = pytest.mark.quick


HEADER = "[heartbeat]\n"
"""The [zookeeper] table is inserted before this header, at line 6."""
ALL = (
    'ca_file = "/etc/hamgr/ca.pem"',
    'cert_file = "/etc/hamgr/node.pem"',
    'key_file = "/etc/hamgr/node.key"',
    'user = "hamgr"',
    'password_file = "/etc/hamgr/zookeeper.password"',
    "set_acls = true",
)
TLS, LOGIN = ALL[:3], ALL[3:5]


def section(*lines: str) -> tuple[str, str]:
    return HEADER, "\n".join(("[zookeeper]", *lines, HEADER))


def test_complete_settings_are_valid() -> None:
    assert (errors(section(*ALL)), warnings(section(*ALL))) == ([], [])
    credentials = [line.replace("/etc/hamgr/", "%d/") for line in ALL]
    assert (errors(section(*credentials)), warnings(section(*credentials))) == ([], [])


def test_explicit_default_does_not_change_the_digest() -> None:
    old, new = parse(GOOD).config, parse(changed(section("set_acls = false"))).config
    assert old is not None and new is not None
    assert digest(old) == digest(new)


@pytest.mark.parametrize(
    "lines, line, key, fragment",
    [
        (
            ('ca_file = "ca.pem"',),
            7,
            "ca_file",
            "absolute path",
        ),
        ((TLS[0], 'cert_file = "%dnode.pem"', TLS[2]), 8, "cert_file", "absolute path"),
        (("ca_file = 1",), 7, "ca_file", "not a string"),
        (
            (*TLS[:2], *LOGIN),
            8,
            "cert_file",
            "has no effect without key_file; add it, or remove cert",
        ),
        ((TLS[0], TLS[2], *LOGIN), 8, "key_file", "has no effect without cert_file; add it"),
        (TLS[1:], 7, "cert_file", "without ca_file"),
        (TLS[1:], 8, "key_file", "without ca_file"),
        (
            (TLS[0], LOGIN[0]),
            8,
            "user",
            "has no effect without password_file; add it, or remove user",
        ),
        ((TLS[0], LOGIN[1]), 8, "password_file", "has no effect without user; add it, or remove"),
        (
            (TLS[0], 'user = "a:b"', LOGIN[1]),
            8,
            "user",
            '"a:b"',
        ),
        (
            (*TLS, "set_acls = true"),
            10,
            "set_acls",
            "without user",
        ),
        (('set_acls = "yes"',), 7, "set_acls", "true or false"),
        (('passwd = "secret"',), 7, "passwd", 'unknown key; did you mean "password_file"?'),
    ],
)
def test_inconsistent_keys_are_errors(
    lines: tuple[str, ...], line: int, key: str, fragment: str
) -> None:
    found = [
        text
        for at, name, text in errors(section(*lines))
        if (at, name) == (line, f"zookeeper.{key}")
    ]
    assert len(found) == 1 and fragment in found[0], errors(section(*lines))


def test_login_without_tls_is_a_warning() -> None:
    assert errors(section(*LOGIN)) == []
    [(line, key, text)] = warnings(section(*LOGIN))
    assert (line, key) == (7, "zookeeper.user")
    assert "without TLS" in text and "add ca_file" in text


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return a directory with valid certificates, a key and a password."""
    certificates.make_ca(tmp_path)
    certificates.sign(tmp_path, "node")
    secret(tmp_path / "password", "0123456789abcdef\n")
    return tmp_path


def secret(file: Path, text: str) -> None:
    file.write_text(text)
    file.chmod(0o600)


def check_files(folder: Path, **files: Any) -> tuple[list[ConfigIssue], list[ConfigIssue]]:
    """Return the errors and warnings for a configuration that uses the files in `folder`."""
    named = {
        "ca_file": "ca.pem",
        "cert_file": "node.pem",
        "key_file": "node.key",
        "password_file": "password",
        **files,
    }
    lines = [
        f'{name} = "{folder / file}"' if "/" not in file else f'{name} = "{file}"'
        for name, file in named.items()
    ]
    reading = parse(changed(section(*lines, 'user = "hamgr"')), files=True)
    return list(reading.errors), list(reading.warnings)


def test_files_are_checked_only_on_request(folder: Path) -> None:
    assert check_files(folder)[0] == []
    nowhere = changed(section(*ALL))
    assert parse(nowhere).errors == ()
    assert [error.key for error in parse(nowhere, files=True).errors] == [
        f"zookeeper.{name}" for name in ("ca_file", "cert_file", "key_file", "password_file")
    ]


def missing(name: str) -> Any:
    return lambda folder: (folder / name).unlink()


def mode(name: str, bits: int) -> Any:
    return lambda folder: (folder / name).chmod(bits)


def text(name: str, fragment: str) -> Any:
    return lambda folder: secret(folder / name, fragment)


def another_key(folder: Path) -> None:
    certificates.sign(folder, "other")
    (folder / "other.key").rename(folder / "node.key")


def locked_key(folder: Path) -> None:
    key = folder / "node.key"
    subprocess.run(
        [
            "openssl",
            "pkcs8",
            "-topk8",
            "-in",
            key,
            "-passout",
            "pass:sesame",
            "-out",
            folder / "locked",
        ],
        check=True,
    )
    secret(key, (folder / "locked").read_text())


@pytest.mark.parametrize(
    "damage, line, key, fragment",
    [
        (
            missing("ca.pem"),
            7,
            "ca_file",
            "ca.pem: cannot be read",
        ),
        (
            text("ca.pem", "junk"),
            7,
            "ca_file",
            "ca.pem: holds no certificate",
        ),
        (text("ca.pem", ""), 7, "ca_file", "ca.pem: holds no certificate"),
        (
            missing("node.pem"),
            8,
            "cert_file",
            "node.pem: cannot be read: No such file or directory; "
            "copy a certificate that the servers accept",
        ),
        (text("node.pem", "junk"), 8, "cert_file", "node.pem: holds no certificate"),
        (
            text("node.pem", "-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n"),
            8,
            "cert_file",
            "node.pem: holds no certificate",
        ),
        (
            missing("node.key"),
            9,
            "key_file",
            "openssl genpkey",
        ),
        (
            mode("node.key", 0o640),
            9,
            "key_file",
            "(mode 0640); run chmod",
        ),
        (
            text("node.key", "junk"),
            9,
            "key_file",
            "holds no key that can be read without a passphrase",
        ),
        (locked_key, 9, "key_file", "holds no key that can be read without a passphrase"),
        (another_key, 9, "key_file", "does not match"),
        (
            missing("password"),
            10,
            "password_file",
            "openssl rand",
        ),
        (mode("password", 0o604), 10, "password_file", "(mode 0604)"),
        (
            text("password", ""),
            10,
            "password_file",
            "must be one line, the password and nothing else",
        ),
        (text("password", "\nsecret\n"), 10, "password_file", "must be one line"),
        (text("password", "first\nsecond\n"), 10, "password_file", "must be one line"),
        (
            text("password", "naïveté-naïveté\n"),
            10,
            "password_file",
            "unsupported character",
        ),
        (
            text("password", 'say"please"twice\n'),
            10,
            "password_file",
            "unsupported character",
        ),
    ],
)
def test_unusable_file_is_reported_at_its_key(
    folder: Path, damage: Any, line: int, key: str, fragment: str
) -> None:
    damage(folder)
    found, _ = check_files(folder)
    assert [(error.line, error.key) for error in found] == [(line, f"zookeeper.{key}")]
    assert fragment in found[0].text
    assert "naïveté" not in found[0].text and "please" not in found[0].text, "shows a secret"


def test_file_of_another_user_is_an_error(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_owner(monkeypatch, 65534)
    with pytest.raises(SecretFileError, match="65534.*chown root"):
        read_password(folder / "password")


def test_permission_error_advises_running_as_root(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(*arguments: object) -> None:
        raise PermissionError

    monkeypatch.setattr("hamgr.options.secrets.open", deny, raising=False)
    with pytest.raises(SecretFileError, match="as root"):
        read_password(folder / "password")


def test_expired_or_expiring_certificate_is_a_warning(folder: Path) -> None:
    found, warned = check_files(folder)
    assert found == []
    assert [warning.key for warning in warned] == ["zookeeper.ca_file", "zookeeper.cert_file"]
    assert all(": expires in 20 days, on 20" in warning.text for warning in warned)
    expired(folder, "late")
    found, warned = check_files(folder, cert_file="late.pem", key_file="late.key")
    assert found == []
    assert [(warning.line, ": expired on 20" in warning.text) for warning in warned] == [
        (7, False),
        (8, True),
    ]


def test_expiry_is_checked_for_each_certificate_in_a_file(folder: Path) -> None:
    expired(folder, "former")
    both = (folder / "ca.pem").read_text() + (folder / "former.pem").read_text()
    (folder / "both.pem").write_text(both)
    found, (coming, going, _own) = check_files(folder, ca_file="both.pem")
    assert found == []
    assert "both.pem: certificate 1 of 2 expires in 20 days, on 20" in coming.text
    assert "both.pem: certificate 2 of 2 expired on 20" in going.text


def test_a_short_password_is_a_warning(folder: Path) -> None:
    secret(folder / "password", "sesame\n")
    found, warned = check_files(folder)
    assert found == []
    assert "a password of 6 characters can be guessed" in warned[-1].text
    assert "sesame" not in warned[-1].text


def test_credential_is_read_from_the_credentials_directory(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(folder))
    assert check_files(folder, password_file="%d/password", key_file="%d/node.key")[0] == []
    assert read_password("%d/password") == "0123456789abcdef"
    monkeypatch.delenv("CREDENTIALS_DIRECTORY")
    found, _ = check_files(folder, password_file="%d/password")
    assert found[0].key == "zookeeper.password_file"
    assert "LoadCredential=password:FILE" in found[0].text


def test_a_password_may_end_without_a_newline(folder: Path) -> None:
    secret(folder / "password", "0123456789abcdef")
    assert read_password(folder / "password") == "0123456789abcdef"
    with pytest.raises(SecretFileError):
        read_password(folder / "none")
