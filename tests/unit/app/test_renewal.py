"""Which certificates renew themselves, and when."""

from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamgr.adapters import certificates
from hamgr.admin.provision import files, zookeeper
from hamgr.admin.provision.renewal import needs_restart, renew_if_due, restart_if_due
from hamgr.app import renewal
from hamgr.app.drafts.certificate import with_certificate, with_own_renewed
from hamgr.app.secrets import AppError, AppSecrets
from hamgr.client.zookeeper import ZooKeeperUnavailable
from tests.support.named_application import ACME, DAY, HOST, application, parsed

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("days", "is_due"), [(-9, True), (780, False), (795, True), (900, True)])
def test_own_certificate_is_renewed_by_the_same_authority(days, is_due):
    app = application()
    before = with_certificate(app, AppSecrets(), renew=False)
    after = with_own_renewed(app, before, datetime.now(UTC) + days * DAY)
    assert (after != before) == is_due
    assert after.authority == before.authority


def test_renewed_authority_is_reported_until_the_operator_confirms(monkeypatch):
    app = application()
    old = certificates.authority(certificates.new_key(), 300 * DAY, only_for=[HOST])
    first = AppSecrets(authority_key=old.key, authority=old.certificate)
    stored = [with_certificate(app, first, renew=False)]

    def store(app, before, after):
        stored.append(after)
        return True

    monkeypatch.setattr(renewal, "read_application", lambda _: (None, app, stored[-1]))
    monkeypatch.setattr(renewal, "AppChanges", lambda *_: Mock(store_certificate=store))
    for _ in range(2):
        with pytest.raises(AppError, match=app.authority_file):
            renewal.renew("crm", at_once=False)
    _, after = stored
    assert certificates.validity(after.authority).end > datetime.now(UTC) + 7000 * DAY
    assert certificates.is_constrained_to(after.authority, HOST)
    stored.append(with_certificate(app, after, renew=True))
    renewal.renew("crm", at_once=False)
    for trusted in (old, old._replace(certificate=after.authority)):
        assert all(certificates.is_issued_for(each.certificate, trusted, ()) for each in stored)


def test_operators_certificate_is_not_replaced_by_a_private_one():
    app = application()
    other = certificates.issue(certificates.authority(certificates.new_key()), "crm", [HOST], DAY)
    secrets = replace(with_certificate(app, AppSecrets(), renew=False), certificate=other.combined)
    assert with_own_renewed(app, secrets, datetime.now(UTC) + 2 * DAY) == secrets
    switched = application(f'{ACME}certificate_key = ""')
    assert with_certificate(switched, secrets, renew=True) == secrets


@pytest.mark.parametrize(
    "keys", ['certificate = "acme"', f"{ACME}http_port = 0", f'{ACME}certificate_key = "/k"']
)
def test_acme_that_cannot_work_is_refused(keys):
    assert parsed(keys).errors


@pytest.mark.parametrize(
    ("days", "is_due", "restarting"),
    [(700, False, []), (600, True, []), (55, True, [1]), (-1, True, [1, 2, 3])],
)
def test_node_renews_alone_and_restarts_zookeeper_only_late(tmp_path, days, is_due, restarting):
    config, lifetime = parsed().config, certificates.NODE_LIFETIME
    issuer = certificates.authority(certificates.new_key(), 1000 * DAY)
    start = datetime(2020, 1, 1, tzinfo=UTC)
    old = certificates.issue(issuer, "n1", ["10.0.0.11"], days * DAY, start).combined
    node = files.Changes(tmp_path)
    node.replace(config.cluster.key_file, "00" * 32, files.PRIVATE)
    node.replace(files.CA_KEY, issuer.key, files.PRIVATE)
    node.replace(files.CA_CERTIFICATE, issuer.certificate, files.PUBLIC)
    for path in (files.NODE_IDENTITY, zookeeper.KEY_STORE):
        node.replace(path, old, files.PRIVATE)
    list(node.write())
    renew_if_due(node, "n1", config, lifetime)
    new = node.require(files.NODE_IDENTITY)
    assert (new != old) == is_due
    assert certificates.validity(new).start == start
    assert certificates.is_issued_for(new, issuer, ["10.0.0.11"])
    renewed = certificates.KeyPair(issuer.key, node.require(files.CA_CERTIFICATE))
    assert renewed != issuer
    assert certificates.is_issued_for(old, renewed, ["10.0.0.11"])
    assert [n for n in (1, 2, 3) if needs_restart(node, config, n, lifetime)] == restarting


@pytest.mark.parametrize("has_quorum", [True, False])
def test_timer_restarts_under_the_lock_if_there_is_one(has_quorum, monkeypatch):
    def with_lock(config, restart):
        if not has_quorum:
            raise ZooKeeperUnavailable("no quorum")
        events.append("lock")
        restart()

    events = []
    host = Mock(restart_server=lambda *_: events.append("restart"))
    monkeypatch.setattr("hamgr.admin.provision.renewal.host", host)
    monkeypatch.setattr("hamgr.admin.provision.renewal.needs_restart", lambda *_: True)
    monkeypatch.setattr("hamgr.client.zookeeper.with_restart_lock", with_lock)
    restart_if_due(Mock(), parsed().config, 1, DAY)
    assert events == (["lock", "restart"] if has_quorum else ["restart"])
