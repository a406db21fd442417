"""`hamgr init`, `join`, `bundle` and `certificate renew`, each node in its own directory."""

import json
import os
import ssl
import stat
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner, Result

from hamgr.adapters import certificates
from hamgr.adapters.store import DirectoryStore
from hamgr.admin.nodes.config_editor import NodeEditor
from hamgr.admin.provision import authority, bundle, config_text, files, initial_members, zookeeper
from hamgr.admin.provision.bundle import PendingJoin
from hamgr.admin.provision.files import Changes
from hamgr.admin.provision.node import installed
from hamgr.cli import screen
from hamgr.cli.main import main
from hamgr.config.keys import read_keys
from hamgr.config.load import load, read
from hamgr.options.secrets import client_context, expiry_dates

pytestmark = pytest.mark.quick


NODES = ["--node", "n1=10.0.0.11", "--node", "n2=10.0.0.12", "--node", "n3=10.0.0.13"]
CLUSTER = ["--name", "crm", *NODES, "--vip", "10.0.0.100/24"]
PREPARED = """\
# Imported.
[cluster]  # the header may have a comment
name = "crm"
[node.n1]
addresses = ["10.0.0.11"]
[node.n2]
addresses = ["10.0.0.12"]
[node.n3]
addresses = ["10.0.0.13"]
[group.web]
nodes = ["n2", "n1"]  # n2 is faster
vips = ["10.0.0.100/24"]
"""


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def run(node: str, *arguments: str, status: int = 0, answers: str | None = None) -> Result:
    identity = [] if arguments[0] == "bundle" else ["--as", node]
    result = CliRunner().invoke(main, [*arguments, "--root", node, *identity], input=answers)
    assert result.exit_code == status, result.output
    return result


def at(node: str, path: str) -> Path:
    return Path(node + path)


def snapshot() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def zoo_cfg(node: str) -> dict[str, str]:
    lines = at(node, files.ZOO_CFG).read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if not line.startswith("#"))


def three_nodes() -> None:
    run("n1", "init", *CLUSTER)
    run("n2", "join", "hamgr.bundle")
    run("n3", "join", "-", answers=Path("hamgr.bundle").read_text())


def handshake(client: str, server: str, address: str) -> None:
    """Authenticate two nodes to each other with their files. Raises ssl.SSLError."""
    identity = str(at(client, files.NODE_IDENTITY))
    near = client_context(str(at(client, files.CA_CERTIFICATE)), identity, identity)
    near.verify_flags |= ssl.VERIFY_X509_STRICT
    far = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    far.load_cert_chain(at(server, files.NODE_IDENTITY))
    far.load_verify_locations(at(server, files.CA_CERTIFICATE))
    far.verify_mode = ssl.CERT_REQUIRED
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [near.wrap_bio(down, up, server_hostname=address), far.wrap_bio(up, down, True)]
    for end in ends * 2:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert all(end.getpeercert() for end in ends)


def test_nodes_share_the_secrets_and_have_their_own_identity() -> None:
    three_nodes()
    for path in (files.CONFIG, files.CLUSTER_KEY, files.PASSWORD, files.CA_KEY, files.JAAS):
        assert len({at(node, path).read_text() for node in ("n1", "n2", "n3")}) == 1
    assert [at(node, files.MYID).read_text() for node in ("n1", "n2", "n3")] == [
        "1\n",
        "2\n",
        "3\n",
    ]
    handshake("n2", "n3", "10.0.0.13")
    with pytest.raises(ssl.SSLError):
        handshake("n2", "n3", "10.0.0.11")
    assert read(at("n1", files.CONFIG)).warnings == ()
    assert "clientPort" not in zoo_cfg("n2")
    assert zoo_cfg("n2")["secureClientPortAddress"] == "10.0.0.12"


def test_a_joining_node_gets_the_receivers_of_alerts() -> None:
    run("n1", "init", *CLUSTER)
    urls, config = "/etc/hamgr/web/alerts", at("n1", files.CONFIG)
    files.write_file(at("n1", urls), files.File("json://pager/\n", files.PRIVATE))
    config.write_text(f'{config.read_text()}\n[alerts]\nurls_file = "{urls}"\n')
    run("n1", "bundle")
    run("n2", "join", "hamgr.bundle")
    assert at("n2", urls).read_text() == "json://pager/\n"
    assert stat.S_IMODE(at("n2", urls).stat().st_mode) == files.PRIVATE


def test_only_files_without_secrets_are_readable_by_others() -> None:
    three_nodes()
    public = {path.name for path in snapshot() if stat.S_IMODE(path.stat().st_mode) != 0o600}
    assert public == {"hamgr.toml", "ca.pem", "zoo.cfg", "myid"}


def test_init_refuses_the_state_of_an_earlier_cluster() -> None:
    applied = json.dumps({"revision": 3, "document": PREPARED})
    files.write_file(at("n1", files.APPLIED), files.File(applied, files.PRIVATE))
    before = snapshot()
    assert "hamgr join" in run("n1", "init", *CLUSTER, status=1).output
    assert snapshot() == before


def test_node_without_secrets_joins_only_the_cluster_of_its_state() -> None:
    run("n1", "init", *CLUSTER)
    for node, cluster_id in (("n1", "current"), ("n2", "current"), ("n3", "earlier")):
        DirectoryStore(at(node, files.APPLIED).parent).save_revision(cluster_id, 7)
    run("n1", "bundle", "current.bundle")
    before = snapshot()
    run("n3", "join", "hamgr.bundle", status=1)
    run("n3", "join", "current.bundle", status=1)
    run("n3", "init", *CLUSTER, status=1)
    assert snapshot() == before
    run("n2", "join", "current.bundle")
    run("n2", "join", "hamgr.bundle")


def test_repeating_the_commands_changes_nothing() -> None:
    three_nodes()
    before = snapshot()
    three_nodes()
    run("n2", "init")
    run("n1", "join", "hamgr.bundle")
    run("n3", "bundle")
    assert snapshot() == before


def test_an_interrupted_init_keeps_its_keys_when_it_is_repeated() -> None:
    run("n1", "init", *CLUSTER)
    before = snapshot()
    for path in (files.CONFIG, files.ZOO_CFG, files.JAAS):
        at("n1", path).unlink()
    run("n1", "init", *CLUSTER)
    assert snapshot() == before


@pytest.mark.parametrize("lost", [files.CLUSTER_KEY, files.CA_KEY, files.PASSWORD])
def test_a_lost_secret_is_restored_by_join_and_never_reinvented(lost: str) -> None:
    three_nodes()
    before = snapshot()
    at("n1", lost).unlink()
    run("n1", "init", *CLUSTER, status=1)
    run("n1", "init", "--from-file", str(at("n1", files.CONFIG)), status=1)
    run("n1", "join", "hamgr.bundle")
    assert snapshot() == before


def test_another_cluster_or_identity_is_refused() -> None:
    three_nodes()
    run("n4", "init", "--node", "n4=10.0.0.14", "--bundle", "other")
    Path("n3").rename("retired")
    run("n3", "init", *CLUSTER, "--bundle", "twin")
    before = snapshot()
    run("n1", "init", *CLUSTER, "--vip", "10.0.0.101/24", status=1)
    run("n3", "join", "hamgr.bundle", status=1)
    wrong_node = CliRunner().invoke(main, ["join", "hamgr.bundle", "--root", "n2", "--as", "n1"])
    assert wrong_node.exit_code == 1
    assert snapshot() == before


def test_join_keeps_a_changed_configuration_and_zoo_cfg() -> None:
    three_nodes()
    for path, line in ((files.CONFIG, "[fencing]\nmax_per_hour = 9"), (files.ZOO_CFG, "x=1")):
        at("n2", path).write_text(f"{at('n2', path).read_text()}{line}\n")
    before = snapshot()
    run("n2", "join", "hamgr.bundle")
    assert snapshot() == before


def test_init_without_options_updates_only_the_addresses_of_zoo_cfg() -> None:
    three_nodes()
    config, settings = at("n2", files.CONFIG), at("n2", files.ZOO_CFG)
    config.write_text(config.read_text().replace("10.0.0.13", "10.0.0.14"))
    settings.write_text(settings.read_text().replace("syncLimit=4", "syncLimit=9"))
    expected = zoo_cfg("n2") | {"server.3": "10.0.0.14:2888:3888"}
    run("n2", "init")
    assert zoo_cfg("n2") == expected


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ([], 64),
        (["--node", "n1"], 64),
        ([*CLUSTER, "--timing", "quick"], 64),
        ([*CLUSTER, "--timing", "1ms"], 1),
        ([*CLUSTER, "--zookeeper-user", "me"], 64),
        ([*CLUSTER, "--zookeeper", "zk1:2181/a//b"], 1),
        ([*CLUSTER, "--zookeeper", "zk1", "--zookeeper-user", "me"], 1),
        ([*CLUSTER, "--node", "n1=10.0.0.14"], 1),
        ([*CLUSTER, "--node", "n4=host"], 1),
        ([*CLUSTER, "--node", 'n"4\n=10.0.0.14'], 1),
        ([*NODES, "--vip", "10.0.0.100"], 1),
        (NODES[:4], 1),
        (NODES[2:4], 1),
        ([*CLUSTER, "--bundle", "missing/bundle"], 1),
        ([*CLUSTER, "--bundle", "precious"], 1),
        (["--from-file", "precious"], 1),
    ],
)
def test_bad_input_writes_nothing(arguments: list[str], status: int) -> None:
    Path("precious").write_text("not TOML")
    run("n1", "init", *arguments, status=status)
    assert snapshot() == {Path("precious"): b"not TOML"}


def test_a_damaged_bundle_writes_nothing_and_foreign_paths_are_ignored() -> None:
    run("n1", "init", *CLUSTER)
    text = Path("hamgr.bundle").read_text()
    good = json.loads(text)
    for damaged in (
        text[:-50],
        json.dumps(good | {"hamgr_bundle": 2}),
        json.dumps(good | {"configuration": "x"}),
        json.dumps(good | {"files": {}}),
        *(
            json.dumps(good | {"files": good["files"] | {path: "junk"}})
            for path in (files.CLUSTER_KEY, files.CA_KEY, files.CA_CERTIFICATE)
        ),
    ):
        run("n2", "join", "-", answers=damaged, status=1)
        assert not Path("n2").exists()
    run("n2", "join", "-", answers=json.dumps(good | {"files": good["files"] | {"/evil": ""}}))
    assert not at("n2", "/evil").exists()


def test_prompts_offer_a_witness_to_two_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(screen, "is_interactive", lambda: True)
    answers = "crm\nn1=10.0.0.11\nmistake\nn2=10.0.0.12\n\nw=10.0.0.13\n10.0.0.100/24\n"
    run("n1", "init", answers=answers)
    config = load(at("n1", files.CONFIG))
    assert config.group["crm"].nodes == ("n1", "n2") and config.node["w"].witness
    assert zookeeper.server_id(config, "w") == 3


@pytest.mark.parametrize(("count", "voters", "servers"), [(1, 1, 1), (4, 3, 3), (9, 7, 5)])
def test_voters_and_servers_are_odd_in_number(count: int, voters: int, servers: int) -> None:
    run("n1", "init", *(f"--node=n{n}=2001:DB8:0::{n}" for n in range(1, count + 1)))
    config = load(at("n1", files.CONFIG))
    assert sum(node.voter for node in config.node.values()) == voters
    assert len(config.cluster.zookeeper) == servers
    run(f"n{count}", "join", "hamgr.bundle")
    assert at(f"n{count}", files.ZOO_CFG).exists() == (count == servers)


@pytest.mark.parametrize("timing", [*config_text.PRESETS, "20ms", "250ms", "10s"])
def test_zookeeper_and_vips_outlast_a_lease(timing: str) -> None:
    run("n1", "init", *CLUSTER, "--timing", timing)
    assert read(at("n1", files.CONFIG)).warnings == ()
    config, settings = load(at("n1", files.CONFIG)), zoo_cfg("n1")
    tick = int(settings["tickTime"]) * 1_000_000
    assert (
        2 * tick
        <= config.zookeeper.session_timeout
        <= int(settings["maxSessionTimeout"]) * 1_000_000
    )
    assert tick * int(settings["syncLimit"]) > config.timing.lease
    assert config.address.lifetime - config.address.renew_interval >= config.timing.lease


@pytest.mark.parametrize("source", ["crm.toml", f"n1{files.CONFIG}"])
def test_a_prepared_file_is_completed_and_keeps_its_text(source: str) -> None:
    Path(source).parent.mkdir(parents=True, exist_ok=True)
    Path(source).write_text(PREPARED)
    run("n1", "init", "--from-file", source)
    before = snapshot()
    run("n1", "init", "--from-file", source)
    assert snapshot() == before
    assert set(PREPARED.splitlines()) < set(at("n1", files.CONFIG).read_text().splitlines())
    run("n2", "join", "hamgr.bundle")
    handshake("n1", "n2", "10.0.0.12")


def test_an_existing_ensemble_gets_no_server_and_its_files_travel_in_the_bundle() -> None:
    authority = certificates.authority(certificates.new_key())
    client = certificates.issue(authority, "client")
    texts = {"ca": authority.certificate, "cert": client.certificate, "key": client.key}
    options = ["--zookeeper", "zk1:2281,zk2:2281,zk3:2281/teams/crm", "--zookeeper-user", "me"]
    for name, text in (texts | {"password-file": "0123456789abcdef\n"}).items():
        files.write_file(Path(name), files.File(text, 0o600))
        options += [f"--zookeeper-{name}", name]
    run("n1", "init", *CLUSTER, *options)
    run("n2", "join", "hamgr.bundle")
    access = load(at("n2", files.CONFIG)).zookeeper
    assert (access.chroot, access.user, access.set_acls) == ("/teams/crm", "me", True)
    assert at("n2", access.key_file).read_text() == client.key
    assert not at("n2", files.ZOO_CFG).exists() and not at("n2", files.CA_KEY).exists()
    run("n2", "certificate", "renew", status=1)


def test_renewed_unrenewed_and_replaced_nodes_accept_each_other() -> None:
    three_nodes()
    run("n2", "certificate", "renew", "--days", "10")
    (expiry,) = expiry_dates(str(at("n2", files.NODE_IDENTITY)))
    assert timedelta(days=9) < expiry - datetime.now(UTC) <= timedelta(days=10)
    Path("n1").rename("retired")
    run("n2", "bundle")
    run("n1", "join", "hamgr.bundle")
    handshake("n2", "n3", "10.0.0.13")
    handshake("n3", "n1", "10.0.0.11")


@pytest.mark.parametrize("line", ["clientPort=2181", "sslQuorum = false", "ssl.clientAuth=none"])
def test_a_weakened_zoo_cfg_is_detected(line: str) -> None:
    run("n1", "init", *CLUSTER)
    text = at("n1", files.ZOO_CFG).read_text()
    assert zookeeper.weak_settings(f"{text}# {line}\n") == []
    assert zookeeper.weak_settings(f"{text}{line}\n") == [line.partition("=")[0].strip()]


def test_a_lost_key_is_not_reinvented_with_an_existing_ensemble() -> None:
    run("n1", "init", *CLUSTER, "--zookeeper", "10.0.0.9:2181")
    at("n1", files.CLUSTER_KEY).unlink()
    run("n1", "init", "--from-file", str(at("n1", files.CONFIG)), status=1)
    assert not at("n1", files.CLUSTER_KEY).exists()


def test_a_certificate_file_that_contains_a_key_stays_private_on_a_joining_node() -> None:
    authority = certificates.authority(certificates.new_key())
    Path("ca.pem").write_text(authority.certificate)
    Path("both.pem").touch(mode=0o600)
    Path("both.pem").write_text(certificates.issue(authority, "client", ["10.0.0.11"]).combined)
    access = ["--zookeeper-ca=ca.pem", "--zookeeper-cert=both.pem", "--zookeeper-key=both.pem"]
    run("n1", "init", *CLUSTER, "--zookeeper", "10.0.0.9:2281", *access)
    run("n2", "join", "hamgr.bundle")
    assert stat.S_IMODE(at("n2", files.EXTERNAL_CERTIFICATE).stat().st_mode) == 0o600


def test_a_node_that_missed_a_key_rotation_rejoins_after_deleting_its_key() -> None:
    three_nodes()
    key = at("n1", files.CLUSTER_KEY)
    key.write_text("ab" * 32 + "\n" + key.read_text())
    run("n1", "bundle")
    run("n2", "join", "hamgr.bundle", status=1)
    at("n2", files.CLUSTER_KEY).unlink()
    run("n2", "join", "hamgr.bundle")
    assert at("n2", files.CLUSTER_KEY).read_text() == key.read_text()


def test_an_exposed_secret_is_reported() -> None:
    run("n1", "init", *CLUSTER)
    at("n1", files.CA_KEY).chmod(0o644)
    run("n1", "init", status=1)


@pytest.mark.parametrize("mode", [0o640, 0o602])
def test_bundle_that_other_users_can_access_is_refused(mode: int) -> None:
    run("n1", "init", *CLUSTER)
    Path("hamgr.bundle").chmod(mode)
    run("n2", "join", "hamgr.bundle", status=1)
    assert not Path("n2").exists()


def test_refused_setting_prevents_a_new_cluster_but_not_a_new_node() -> None:
    unsafe = (
        '[[group.web.service]]\nname = "db"\ndriver = "ocf"\nagent = "ocf:heartbeat:pgsql"\n'
        "promotable = true\n"
    )
    accepted = "accept_data_loss = true\n"
    Path("new.toml").write_text(PREPARED + unsafe)
    run("n1", "init", "--from-file", "new.toml", status=1)
    Path("new.toml").write_text(PREPARED + unsafe + accepted)
    run("n1", "init", "--from-file", "new.toml")
    installed = at("n1", files.CONFIG)
    installed.write_text(installed.read_text().replace(accepted, ""))
    run("n1", "init")
    run("n2", "join", "hamgr.bundle")


def test_join_refuses_to_keep_a_dropped_key() -> None:
    three_nodes()
    key = at("n2", files.CLUSTER_KEY)
    key.write_text(key.read_text() + "ab" * 32 + "\n")
    run("n2", "join", "hamgr.bundle", status=1)


def test_files_of_another_user_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    three_nodes()
    if os.geteuid():
        monkeypatch.setattr(os, "geteuid", lambda: 0)
    else:
        os.chown(at("n1", files.CA_KEY), 65534, -1)
    run("n1", "init", *CLUSTER, status=1)
    run("n1", "join", "hamgr.bundle", status=1)


def readdressed(revision: int, address: str) -> None:
    """Let n1 apply a new address of n3, and write the bundle `address` as `hamgr node` does."""
    text = at("n1", files.CONFIG).read_text()
    editor = NodeEditor(text, config_text.validated(text, None), revision - 1)
    editor.set_addresses("n3", [address])
    editor.set_server("n3", address)
    save_applied("n1", revision, editor.text)
    config, admission = (
        config_text.validated(editor.text, None),
        PendingJoin("n3", revision, False, False),
    )
    bundle.save(bundle.collect(Changes(Path("n1")), editor.text, config, admission), Path(address))


def save_applied(node: str, revision: int, text: str) -> None:
    at(node, files.APPLIED).parent.mkdir(parents=True, exist_ok=True)
    at(node, files.APPLIED).write_text(json.dumps({"revision": revision, "document": text}))


def test_join_follows_a_new_address_but_not_an_outdated_bundle() -> None:
    three_nodes()
    save_applied("n3", 1, at("n3", files.CONFIG).read_text())
    readdressed(2, "10.0.0.23")
    readdressed(3, "10.0.0.33")
    run("n3", "join", "10.0.0.33")
    number = int(at("n3", files.MYID).read_text())
    assert number > 3 and zoo_cfg("n3")[f"server.{number}"].startswith("10.0.0.33:")
    before = snapshot()
    run("n3", "join", "10.0.0.23")
    assert snapshot() == before


def test_server_without_data_starts_with_the_applied_members() -> None:
    three_nodes()
    readdressed(2, "10.0.0.23")
    initial_members.update(Changes(Path("n1")))
    hosts = zookeeper.server_hosts(at("n1", files.ZOO_CFG).read_text())
    assert {*hosts} == {"10.0.0.11", "10.0.0.12", "10.0.0.23"}


def test_check_of_a_joining_node_writes_nothing() -> None:
    run("n1", "init", *NODES)
    run("n3", "init", "--name", "other", *NODES, "--bundle", "other.bundle")
    before = snapshot()
    run("n2", "join", "--check", "hamgr.bundle")
    run("n3", "join", "--check", "hamgr.bundle", status=1)
    assert snapshot() == before


def change_keys(name: str, *keys: bytes) -> None:
    node = files.Changes(Path(name))
    authority.follow_keys(node, name, load(at(name, files.CONFIG)), keys)
    node.replace(files.CLUSTER_KEY, "".join(f"{key.hex()}\n" for key in keys), files.PRIVATE)
    list(node.write())


@pytest.mark.ci
@pytest.mark.parametrize("steps", ["oa ao a", "oa ao a ab ba b", "oa o ob bo ob bo b"])
def test_rotation_locks_out_a_node_until_it_joins_again(steps: str) -> None:
    three_nodes()
    keys = {"o": read_keys(at("n1", files.CLUSTER_KEY))[0], "a": b"a" * 32, "b": b"b" * 32}
    for step in steps.split():
        for name in ("n1", "n2"):
            change_keys(name, *(keys[letter] for letter in step))
            handshake("n1", "n2", "10.0.0.12")
        run("n1", "certificate", "renew")
    at("n3", files.CA_CERTIFICATE).write_text(
        "".join(at(name, files.CA_CERTIFICATE).read_text() for name in ("n1", "n3"))
    )
    with pytest.raises(ssl.SSLError):
        handshake("n3", "n1", "10.0.0.11")
    node = files.Changes(Path("n1"))
    bundle.save(bundle.collect(node, *installed(node)), Path("hamgr.bundle"))
    at("n3", files.CLUSTER_KEY).unlink()
    run("n3", "join", "hamgr.bundle")
    handshake("n3", "n1", "10.0.0.11")
    assert at("n3", files.CA_CERTIFICATE).read_text().count("BEGIN") == 1


@pytest.mark.parametrize("is_active", [[True], [False, True]], ids=["repeated", "late start"])
def test_server_that_has_started_during_a_step_restarts(is_active, monkeypatch) -> None:
    three_nodes()
    config = load(at("n1", files.CONFIG))
    keys = (*read_keys(at("n1", files.CLUSTER_KEY)), b"a" * 32)
    node = files.Changes(Path("n1"))
    authority.follow_keys(node, "n1", config, keys)
    node.replace(zookeeper.KEY_STORE, node.require(files.NODE_IDENTITY), files.PRIVATE)
    list(node.write())
    host = Mock(is_active=Mock(side_effect=is_active), serving=lambda _: set())
    monkeypatch.setattr(authority, "host", host)
    monkeypatch.setattr("hamgr.client.zookeeper.with_restart_lock", lambda _, restart: restart())
    authority.install(files.Changes(Path("n1")), config, 1, keys)
    host.restart_server.assert_called_once()


def test_renewal_waits_for_a_step_of_a_rotation() -> None:
    three_nodes()
    with ThreadPoolExecutor() as pool:
        with authority.locked(files.Changes(Path("n1")), load(at("n1", files.CONFIG))):
            renewal = pool.submit(run, "n1", "certificate", "renew")
            with pytest.raises(TimeoutError):
                renewal.result(0.5)
        renewal.result()


@pytest.mark.parametrize("accepted", ["", 'stop_within = "0s"', 'stop_within = "15s"'])
def test_init_refuses_a_hook_script_that_could_run_on_two_nodes(
    accepted: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hamgr.cli.provision._is_new_node", lambda _: True)
    script, source = tmp_path / "start", tmp_path / "cluster.toml"
    script.write_text("#!/bin/sh\nsystemctl start app\n")
    text = f'{PREPARED}service = [{{ name = "a", start = "{script}", stop = "/bin/true" }}]\n'
    source.write_text(f'{text}stop_within = "5s"\n')
    before = snapshot()
    assert str(script) in run("n1", "init", "--from-file", str(source), status=1).output
    assert snapshot() == before
    source.write_text(f"{text}{accepted}\n")
    run("n1", "init", "--from-file", str(source))
