"""What an adoption carries over, what needs consent, and what stops its cutover."""

import os
import threading
from contextlib import contextmanager
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest
from msgspec import structs

from hamgr.app.adopt import AdoptApp
from hamgr.app.cluster.actions import AppCluster
from hamgr.app.drafts.adoption import AdoptionPlan
from hamgr.app.drafts.adoption_plan import find_modules
from hamgr.app.drafts.old_options import read_options
from hamgr.app.inventory import lacking_consent
from hamgr.app.node import comparison, export, host_inventory, login_search
from hamgr.app.secrets import AppError
from hamgr.cli.app_adoption import require_consent
from hamgr.config.apps.profile import read_profile
from hamgr.config.apps.table import StoredAdoption
from hamgr.config.load import parse
from tests.unit.app import site_model
from tests.unit.app.trials import Trial
from tests.unit.config.applications import TABLE, stored_text, valid

pytestmark = pytest.mark.quick


def shipped(profile, **found):
    app = valid(stored_text()).application("crm")
    state = structs.replace(app.state, adoption=StoredAdoption(**found))
    return replace(app, texts=read_profile(profile), state=state)


def test_unknown_options_are_carried_and_secrets_stay_secret(tmp_path):
    file = tmp_path / "odoo.conf"
    file.write_text(
        "[options]\ndb_password = a1b2\nsmtp_password = c3%d4\nown = 1\nlimit_time_real = 900\n"
        "[queue_job]\nchannels = root:2\n"
    )
    found = read_options(shipped("odoo"), [str(file)])
    assert found.keys == {
        "options.own": "1",
        "options.queue_job.channels": "root:2",
        "secret_options": ["smtp_password"],
        "response_timeout": "900s",
    }
    assert found.secrets == {"option.smtp_password": "c3%d4"}
    assert "a1b2" not in str(found.items)


def test_php_code_is_shown_and_only_unconditional_constants_are_carried(tmp_path):
    file = tmp_path / "config.php"
    file.write_text(
        r"""<?php /* define('GONE', 1); */ define('URL', 'http://a/#it\'s;{'); // it's
        if (false) { f(); define('WP_DEBUG', true); }
        define( "COUNT", 3 ); define('API_TOKEN', 'a1' . 'b2');"""
    )
    found = read_options(shipped("wordpress"), [str(file)])
    assert found.keys == {"options.URL": "http://a/#it's;{", "options.COUNT": 3}
    assert "WP_DEBUG" in str(found.items) and "b2" not in str(found.items[0].lines)


def test_yes_is_no_consent_to_the_loss_of_a_cron_entry(tmp_path, monkeypatch):
    (tmp_path / "leads").write_text("0 3 * * * root mariadb-dump -ps3cr3t crm\n")
    monkeypatch.setattr(host_inventory, "CRON_TABLES", (f"{tmp_path}/*",))
    plan = AdoptionPlan(None, [*host_inventory.cron_items()], ())
    assert "mariadb-dump" in str(plan.items) and "s3cr3t" not in str(plan.items)
    with pytest.raises(AppError, match="--accept cron"):
        require_consent(plan, ["ports"], yes=True, ignores_differences=False)
    require_consent(plan, ["cron"], yes=True, ignores_differences=False)


def test_consent_does_not_cover_a_missing_module(tmp_path):
    (tmp_path / "regions").mkdir()
    found = find_modules(shipped("odoo"), f" {tmp_path},", ["regions", "lost"])
    assert (found.directories, found.missing) == ([tmp_path], ("lost",))
    plan = AdoptionPlan(None, found.items, found.missing)
    with pytest.raises(AppError, match="lost"):
        require_consent(plan, ["all"], yes=True, ignores_differences=False)


@contextmanager
def serving(status, body):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.wfile.write(f"HTTP/1.0 {status} -\r\n\r\n{body}".encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("status", "version", "differs"), [(200, 19, False), (200, 18, True), (500, 19, True)]
)
def test_answers_are_compared(status, version, differs):
    with (
        serving(200, '"version": "19", "nonce": 1') as old,
        serving(status, f'"version": "{version}", "nonce": 2') as new,
    ):
        assert any(comparison.differences(shipped("odoo", origin=old), {"n2": new})) == differs


@pytest.mark.parametrize("ignores", [False, True])
@pytest.mark.parametrize(
    ("part", "source"),
    [(site_model.Setup, "missing_modules"), (site_model.Nodes, "_CompareAnswers")],
)
def test_difference_stops_the_cutover(part, source, ignores, monkeypatch):
    monkeypatch.setattr(AppCluster, "of", lambda run, app: run._trial.cluster)
    monkeypatch.setattr(part, source, lambda *_: ["n2 differs"])
    trial = Trial("adopt", {})
    trial.procedure = AdoptApp("crm", ignores_differences=ignores)
    site = trial.run().site
    assert (site.is_new_served, site.is_old_running) == (ignores, not ignores)


@pytest.mark.parametrize(
    ("key", "names"), [("", ("crm",)), ('database.pooling = "transaction"', ())]
)
def test_session_features_work_by_default(key, names):
    pooler = valid(stored_text(f"{TABLE}{key}\n")).group["crm-data"].service[0]
    assert pooler.settings.session_databases == names


def test_invalid_reporting_network_is_refused():
    assert parse(stored_text(f'{TABLE}database.reporting_from = ["office"]\n')).errors


def test_data_beside_the_shared_directories_needs_consent(tmp_path):
    app = shipped("wordpress")
    content = "/var/lib/wordpress/wp-content"
    texts = {name: text.replace(content, str(tmp_path)) for name, text in app.texts.items()}
    for name in ("uploads/a", "cache/a", "upgrade/a", "empty", "gallery/a"):
        (tmp_path / name).mkdir(parents=True)
    [item] = host_inventory.unshared_items(replace(app, texts=texts))
    assert item.text == str(tmp_path / "gallery")


def test_export_names_the_other_databases_of_an_adopted_server():
    app = shipped("wordpress")
    names = [app.database_name]
    server = SimpleNamespace(database_names=lambda: names)
    assert not [*export.omissions(app, server)]
    names.append("civicrm")
    assert "civicrm" in next(export.omissions(app, server))


@pytest.mark.parametrize(
    ("name", "text", "is_listed"),
    [
        ("civicrm.settings.php", "define('CIVICRM_DSN', 'mysql://wp:a%40b@localhost/c');", True),
        ("sync.php", "new mysqli('localhost', 'wp', $password);", True),
        ("sync.py", "connect(*ACCOUNT, 's3cr3t-word')", True),
        ("config.json", '{"username": "wp"}', True),
        (".env", "DB_USER=wp", True),
        ("dump.sh", "mariadb-dump -u wp c", True),
        ("civicrm.settings.php", "'mysql://' . DB_USER; on('wp', 'f'); $user = wp_a();", False),
        ("letter.pdf", "DB_USER=wp", False),
        ("update.sh", "sudo -u wp git fetch", False),
        ("sms.py", "'uuid': WP's ID", False),
    ],
)
def test_copy_of_the_old_login_needs_consent(tmp_path, name, text, is_listed):
    file = tmp_path / "uploads/civicrm" / name
    file.parent.mkdir(parents=True)
    file.write_text(text)
    os.mkfifo(file.with_name("pipe.php"))
    file.with_name("loop.php").symlink_to(file.parent)
    main = tmp_path / "etc/config-site.php"
    main.parent.mkdir()
    main.write_text("<?php define('DB_USER', 'wp'); define('DB_PASSWORD', 's3cr3t-word');")
    app = shipped("wordpress", login="wp", directories={"uploads": f"{tmp_path}/uploads"})
    found = read_options(app, [str(main)]).found
    items = [*login_search.login_items(app, [str(main)], found, [])]
    assert [each.lines for each in items] == [(str(file),)] * is_listed
    assert bool(lacking_consent(items, ["files", "clients"])) == is_listed
    assert "s3cr3t" not in str(items)
