"""The files that a node generates for an application, and their secrets."""

import dataclasses
import os
import re
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.adapters import certificates
from hamgr.app.drafts.certificate import with_certificate
from hamgr.app.node import confinement
from hamgr.app.node import setup as node
from hamgr.app.node.generated import UNITS, GeneratedFile, generated_files
from hamgr.app.node.setup import NodeFiles
from hamgr.app.secrets import AppError, AppSecrets, seal, sealed_key, secrets_key, unseal
from hamgr.config.apps import prerequisites
from hamgr.config.apps.application import Application
from hamgr.config.apps.prerequisites import missing_software
from hamgr.config.load import parse
from hamgr.model.errors import Finding
from hamgr.programs import ProgramResult
from tests.unit.config.applications import COMPLETE, MINIMAL, TABLE, stored_text, valid

pytestmark = pytest.mark.quick

SECRETS = AppSecrets(certificate="PRIVATE KEY")
DIRECTORY = "/etc/hamgr/apps/crm"


def application(profile: str = COMPLETE, keys: str = "") -> Application:
    text = stored_text(
        f'{TABLE}files.mount = "/srv/nfs"\nallow_unconfined = true\n{keys}\n', profile
    )
    return valid(text).applications["crm"]


def shell(script: str) -> str:
    return subprocess.check_output(["sh", "-ec", script], text=True)


@pytest.mark.parametrize("image", ["", 'image = "localhost/notes:1"\n'])
def test_secret_is_in_no_public_file_and_on_no_command_line(image: str) -> None:
    app = application(image + COMPLETE)
    files = generated_files(app, SECRETS)
    for value in map(SECRETS.value, app.secret_names):
        holders = {path: file for path, file in files.items() if value in file.text}
        assert not any(file.mode & 0o007 for file in holders.values())
        assert app.launcher() not in holders
    assert not any(SECRETS.value("admin.password") in file.text for file in files.values())
    assert not any("{{" in file.text for file in files.values())
    subprocess.run(["sh", "-n"], input=files[app.launcher()].text, text=True, check=True)


def test_adopted_secret_keeps_its_spaces_except_in_the_file_for_jobs() -> None:
    app = application()
    files = generated_files(app, AppSecrets(values={"secret.cookie": " a b "}))
    assert files[app.secret_file("secret.cookie")].text == "a b\n"
    assert shell(files[f"{DIRECTORY}/environment"].text + 'echo "$COOKIE"') == "it's  a b \n"


def test_environment_survives_the_shell() -> None:
    text = generated_files(application(), SECRETS)[f"{DIRECTORY}/environment"].text
    assert shell(f'{text}echo "$COOKIE"') == f"it's {SECRETS.value('secret.cookie')}\n"


def test_service_listens_on_another_port_than_its_local_proxy() -> None:
    app = application()
    files = generated_files(app, SECRETS)
    assert f"queue {app.ports['queue']}\n" in files[f"{UNITS}/{app.units['queue']}"].text
    assert f"QUEUE={app.local_ports['queue']}\n" in files[f"{DIRECTORY}/environment"].text


def test_unit_escapes_what_systemd_would_expand() -> None:
    app = application(keys="settings.workers = 7")
    text = generated_files(app, SECRETS)[f"{UNITS}/{app.units['web']}"].text
    assert '--workers 7 "50%% of $$HOME"\n' in text and "RequiresMountsFor=/srv/nfs\n" in text


@pytest.mark.parametrize("image", ["", 'image = "localhost/notes:1"\n'])
def test_no_unit_starts_without_the_applications_settings(image: str) -> None:
    app = application(image + COMPLETE)
    files = generated_files(app, SECRETS)
    settings = {path for path in files if path.endswith(".conf") and not path.startswith(UNITS)}
    assert len(settings) == 2
    for unit in app.units.values():
        assert {*re.findall("AssertPathExists=(.*)", files[f"{UNITS}/{unit}"].text)} == settings
    watch = files[f"{UNITS}/hamgr-apps.path.d/{app.name}.conf"]
    assert {*re.findall("PathChanged=(.*)", watch.text)} == settings


def test_existing_unit_gets_only_a_drop_in() -> None:
    app = application('health = "/"\nserver.web = { unit = "notes.service", port = 8080 }\n')
    units = [path for path in generated_files(app, SECRETS) if path.startswith(UNITS)]
    assert units == [f"{UNITS}/notes.service.d/hamgr-app.conf"]
    assert app.replaced_units == ["notes.service"] and 8080 in app.internal_ports


@pytest.mark.parametrize(
    ("user", "line", "is_given"),
    [
        ("app-crm", "ExecStartPre=-/bin/check +1", True),
        ("", "", False),
        ("redis", "", False),
        ("app-crm", "ExecStartPre=-+/bin/prepare", False),
        ("app-crm", " ExecStop = \\\n  !/bin/clean", False),
        ("app-crm", "PermissionsStartOnly=yes", False),
    ],
)
def test_existing_unit_gets_the_environment_only_as_the_applications_user(
    user: str, line: str, is_given: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def systemctl(*argv: str, limit_s: float) -> ProgramResult:
        text = f"[Service]\nExecStart=/bin/notes\n{line}\n" if "cat" in argv else f"{user}\n"
        return ProgramResult("systemctl", 0, text)

    monkeypatch.setattr("hamgr.systemctl.attempt", systemctl)
    app = application('health = "/"\nserver.web = { unit = "notes.service", port = 8080 }\n')
    files = generated_files(app, SECRETS, {*prerequisites.unprivileged_units(app)})
    assert ("EnvironmentFile" in files[f"{UNITS}/notes.service.d/hamgr-app.conf"].text) == is_given


def test_document_root_is_served_by_apache_with_mariadb() -> None:
    profile = 'health = "/"\ndatabase.products = ["mariadb"]\nserver.web.document_root = "/srv/www"'
    app = application(profile)
    files = generated_files(app, SECRETS)
    settings = files[f"{DIRECTORY}/apache-web.conf"].text
    assert f"Listen 0.0.0.0:{app.ports['web']}\n" in settings and '"/srv/www"' in settings
    assert "apache-web.conf" in files[f"{UNITS}/{app.units['web']}"].text
    assert "MYSQL_PWD=" in files[f"{DIRECTORY}/environment"].text


def test_container_stays_in_its_unit_and_writes_nothing_outside_its_directory() -> None:
    app = application('image = "localhost/notes:1"\n' + COMPLETE)
    files = generated_files(app, SECRETS)
    assert all(path.startswith((DIRECTORY, UNITS)) for path in files)
    command = files[app.launcher()].text.partition("exec /usr/bin/podman")[2]
    words = shell(f"user=1 group=2 HAMGR_CONTAINER=c; set -- serve; echo {command}").split()
    assert {"--cgroups=disabled", "--replace", "/srv/nfs/uploads:/var/lib/notes/uploads"} < {*words}
    assert f"{DIRECTORY}/etc-notes-site.conf:/etc/notes/site.conf:ro" in words
    assert words[-2:] == ["localhost/notes:1", "serve"]


def test_new_image_changes_the_version_file(monkeypatch: pytest.MonkeyPatch) -> None:
    profile = 'image = "notes:1"\nservice.queue.image = "queue:1"\n' + COMPLETE
    config = valid(stored_text(profile=profile))
    ids = {"notes:1": "a", "queue:1": "b"}
    monkeypatch.setattr(node, "_attempt", lambda *argv: ProgramResult(argv[0], 0, ids[argv[-1]]))

    def versions() -> list[str]:
        files = node.image_files(config.applications["crm"])
        services = (config.group[f"crm-{name}"].service[0] for name in ("app", "jobs", "services"))
        return [files[each.version_file].text for each in services]

    assert versions() == ["a", "a", "b"]
    ids["notes:1"] = "c"
    assert versions() == ["c", "c", "b"]


@pytest.mark.parametrize("key", ["image", "service.queue.image"])
def test_no_container_can_replace_the_source_of_a_mount(key: str) -> None:
    app = application(f'{key} = "localhost/notes:1"\n{COMPLETE}')
    files = generated_files(app, SECRETS)
    sources = re.findall(r"--volume (/srv/[^:]+)", files[app.launcher("queue")].text)
    assert {*sources} == {"/srv/nfs/uploads" if key == "image" else "/srv/nfs"}


def converge(root: Path, **texts: str) -> list[Finding]:
    own = NodeFiles("crm", root)
    wanted = {f"/etc/{name}": GeneratedFile(text, 0o640) for name, text in texts.items()}
    problems = list(own.write(wanted, os.getegid()))
    own.retain(wanted)
    own.save()
    return problems


def test_files_follow_the_revision_unless_they_were_edited(tmp_path: Path) -> None:
    a, b = tmp_path / "etc/a", tmp_path / "etc/b"
    assert converge(tmp_path, a="1", b="1") == [] and a.stat().st_mode & 0o777 == 0o640
    b.write_text("edited")
    assert len(converge(tmp_path, a="2", b="2")) == 1
    assert (a.read_text(), b.read_text()) == ("2", "edited")
    assert converge(tmp_path) == [] and not a.exists() and b.exists()
    assert len(converge(tmp_path, b="3")) == 1, "a file of somebody else is not replaced"
    b.unlink()
    assert converge(tmp_path, b="3") == [] and b.read_text() == "3"


def interrupt(root: Path, **texts: str) -> None:
    """Write the files, and fail at a further one."""
    (root / "directory").mkdir(exist_ok=True)
    wanted = {f"/etc/{name}": GeneratedFile(text, 0o640) for name, text in texts.items()}
    wanted["/directory"] = GeneratedFile("", 0o640)
    with pytest.raises(IsADirectoryError):
        list(NodeFiles("crm", root).write(wanted, os.getegid()))
    (root / "directory").rmdir()


@pytest.mark.parametrize("last", ["1", "2", "3", "4"])
def test_interrupted_runs_are_not_taken_for_edits(tmp_path: Path, last: str) -> None:
    converge(tmp_path, a="1", b="1", edited="1")
    interrupt(tmp_path, a="2", b="2", edited="2", added="2")
    interrupt(tmp_path, a="3")
    (tmp_path / "etc/edited").write_text("own")
    assert len(converge(tmp_path, a=last, b=last, edited=last)) == 1
    found = {path.name: path.read_text() for path in tmp_path.glob("etc/*") if path.is_file()}
    assert found == {"a": last, "b": last, "edited": "own"}
    own = NodeFiles("crm", tmp_path)
    assert list(own.write({"/etc/edited": GeneratedFile("5", 0o640)}, os.getegid()))
    assert own.is_saved


def test_interrupted_first_run_leaves_a_new_node_that_knows_its_files(tmp_path: Path) -> None:
    wanted = {"/a": GeneratedFile("1", 0o640), "/copy": GeneratedFile("1", 0o600, is_copy=True)}
    for _ in range(2):
        own = NodeFiles("crm", tmp_path)
        assert not own.manifest.hashes
        own.keep_old(wanted)
        assert not list(own.write(wanted, os.getegid()))
        assert not own.is_saved
    NodeFiles("crm", tmp_path).save()
    own = NodeFiles("crm", tmp_path)
    own.retain(())
    own.save()
    assert [path.name for path in tmp_path.rglob("*") if path.is_file()] == ["copy"]


def test_link_replaces_only_an_empty_directory(tmp_path: Path) -> None:
    for name in ("empty/from-package", "used"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "used/file").touch()
    problems = list(NodeFiles("crm", tmp_path).link({"/empty": "/srv/a", "/used": "/srv/b"}))
    assert len(problems) == 1 and (tmp_path / "used/file").exists()
    assert os.readlink(tmp_path / "empty") == "/srv/a"


def test_root_follows_no_link_of_the_application(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In /etc/cron.daily, a link to a shared directory would let the user run anything as root."""
    (victim := tmp_path / "cron.daily").mkdir()
    (storage := tmp_path / "storage").symlink_to(victim)
    os.lchown(storage, os.getuid() or 1, -1)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    own, file = NodeFiles("crm", tmp_path), victim / "config"
    file.write_text("known")
    file.chmod(0o600)
    with pytest.raises(OSError, match="link"):
        list(own.link({"/storage/uploads": "/srv/a"}))
    with pytest.raises(OSError, match="link"):
        list(own.write({"/storage/config": GeneratedFile("known", 0o640)}, os.getegid()))
    assert [*victim.iterdir()] == [file] and file.stat().st_mode & 0o777 == 0o600


def test_environment_applies_only_after_root_is_dropped(tmp_path: Path) -> None:
    app = application(MINIMAL + '[environment]\nLIBRARIES = "it\'s $HOME"\n')
    files, setpriv = generated_files(app, SECRETS), tmp_path / "setpriv"
    (tmp_path / "environment").write_text(files[f"{DIRECTORY}/environment"].text)
    setpriv.write_text('echo "root: $LIBRARIES"; shift 6; exec "$@"')
    text = files[app.launcher()].text.replace("/usr/bin/setpriv", f"sh {setpriv}")
    text = text.replace(confinement.command_prefix(app), "")  # That needs root.
    for old, new in ((DIRECTORY, tmp_path), (app.home, "/"), (app.user, "root")):
        text = text.replace(old, str(new))
    (tmp_path / "run").write_text(text)
    command = f"echo input | sh {tmp_path}/run sh -c 'cat; printenv LIBRARIES; ! test -e /dev/fd/3'"
    assert shell(command).splitlines() == ["root: ", "input", "it's $HOME"]


def test_only_the_container_gets_the_environment(tmp_path: Path) -> None:
    profile = f'image = "notes:1"\n{MINIMAL}[environment]\nLIBRARIES = "it\'s $HOME"\n'
    app, podman = application(profile), tmp_path / "podman"
    files = generated_files(app, SECRETS)
    podman.write_text('env; until test "$1" = --env-file; do shift; done; sed s/^/in:/ "$2"')
    for path, file in files.items():
        text = file.text.replace("/usr/bin/podman", f"sh {podman}").replace(app.user, "root")
        (tmp_path / Path(path).name).write_text(text.replace(DIRECTORY, str(tmp_path)))
    lines = shell(f"sh {tmp_path}/run").splitlines()
    assert [each for each in lines if "LIBRARIES" in each] == ["in:LIBRARIES=it's $HOME"]
    assert parse(stored_text(profile=profile.replace(" $HOME", r"\nLD_PRELOAD"))).errors
    with pytest.raises(AppError):
        generated_files(app, replace(SECRETS, values={"database.password": "a\nb"}))


def test_user_whose_group_others_have_is_refused() -> None:
    problems = [
        [
            each
            for each in missing_software(application(f'user = "{user}"\n{MINIMAL}'))
            if user in each.cause
        ]
        for user in ("daemon", "nobody")
    ]
    assert [*map(len, problems)] == [0, 1]


def test_secrets_survive_a_rotation_of_the_cluster_key(tmp_path: Path) -> None:
    cluster_key, copy = tmp_path / "cluster.key", tmp_path / "secrets.key"
    cluster_key.touch(0o600)
    cluster_key.write_text("11" * 32)
    config = valid(stored_text().replace("/etc/hamgr/cluster.key", str(cluster_key)))
    key = os.urandom(32)
    config = replace(config, stored=replace(config.stored, key=sealed_key(config, key)))
    sealed = seal(SECRETS, key, "crm")
    assert unseal(sealed, secrets_key(config, copy), "crm") == SECRETS
    cluster_key.write_text("22" * 32)
    with pytest.raises(AppError):
        secrets_key(config, copy)
    copy.write_text(f"{key.hex()}\n")
    assert unseal(sealed, secrets_key(config, copy), "crm") == SECRETS
    with pytest.raises(AppError):
        unseal(sealed, key, "shop")


def test_renewed_certificate_has_the_same_authority() -> None:
    app = application(MINIMAL, 'hostname = "crm.example.com"')
    first = with_certificate(app, AppSecrets(), renew=False)
    assert with_certificate(app, first, renew=False) == first
    renewed = with_certificate(app, first, renew=True)
    assert renewed.certificate != first.certificate and renewed.authority == first.authority
    renamed = application(MINIMAL, 'hostname = "sales.example.com"')
    assert with_certificate(renamed, first, renew=False).certificate != first.certificate


@pytest.mark.parametrize("hostname", ["", "crm.example.com"])
def test_authority_is_valid_only_for_the_application(hostname: str, tmp_path: Path) -> None:
    def is_trusted(secrets: AppSecrets, certificate: str) -> bool:
        (authority := tmp_path / "ca.pem").write_text(secrets.authority)
        command = ["openssl", "verify", "-x509_strict", "-purpose=sslserver", "-CAfile", authority]
        return not subprocess.run(command, input=certificate, text=True, check=False).returncode

    app = application(MINIMAL, hostname and f'hostname = "{hostname}"')
    first = with_certificate(app, AppSecrets(), renew=False)
    assert is_trusted(first, with_certificate(app, first, renew=True).certificate)
    stolen = certificates.KeyPair(first.authority_key, first.authority)
    for name in ("bank.example.com", "10.0.0.1", "2001:db8::1"):
        assert not is_trusted(first, certificates.issue(stolen, "a", [name]).certificate)
    moved = replace(app.table, address="10.0.0.101/24")
    second = with_certificate(dataclasses.replace(app, table=moved), first, renew=True)
    assert is_trusted(first if hostname else second, second.certificate)


def test_operators_certificate_must_fit_its_key_and_the_host_name(tmp_path: Path) -> None:
    named, file = 'hostname = "crm.example.com"', tmp_path / "crm.pem"
    good, other = (
        with_certificate(application(MINIMAL, named), AppSecrets(), renew=False).certificate
        for _ in range(2)
    )
    app = application(MINIMAL, f'{named}\ncertificate = "{file}"')
    file.write_text(good)
    stored = with_certificate(app, AppSecrets(), renew=False)
    assert stored.certificate == good
    begin = "-----BEGIN CERTIFICATE"
    for_address = with_certificate(application(MINIMAL), AppSecrets(), renew=False).certificate
    chain = good[good.index(begin) :]
    for text in ("", chain, other.partition(begin)[0] + chain, for_address):
        file.write_text(text)
        with pytest.raises(AppError):
            with_certificate(app, stored, renew=False)
    file.unlink()
    assert with_certificate(app, stored, renew=False) == stored, "another node has the file"
