"""Options, restricted paths, plugins and leaving, with WordPress on one node."""

from collections.abc import Iterator

import pytest

from tests.integration.app.harness import INSTALL_S, LOCAL_BACKUP, App, fresh_machines
from tests.integration.app.leaving import leave
from tests.integration.app.products import PRODUCTS, Wordpress
from tests.integration.app.wordpress_plugins import plugin_code, upload_plugin
from tests.integration.install.nodes import CLIENT_ADDRESS, STORAGE, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(2400)]
SECRET = "it's $ecret"


@pytest.fixture(scope="module")
def app() -> Iterator[App]:
    # The second machine stays unused; `Site.add` takes the image from it.
    with fresh_machines(PRODUCTS["wordpress"], 2) as cluster:
        app = cluster.app
        app.install(LOCAL_BACKUP)
        cluster.site["n1"].write("/srv/secret", SECRET, 0o600)
        # The reporting port rejects the node's own probe, which must not roll back any change.
        cluster.site["n1"].run(f"hamgr app reporting --yes --from {CLIENT_ADDRESS}", INSTALL_S)
        app.configure(
            "--set options.MAIL_HOST=mail --secret-option MAIL_PASSWORD=/srv/secret "
            f"--restrict /xmlrpc.php=192.0.2.0/24 --restrict /wp-admin/={CLIENT_ADDRESS}"
        )
        install_plugin(app, "mailer", "MAIL_HOST . MAIL_PASSWORD")
        yield app


def install_plugin(app: App, name: str, expression: str) -> None:
    browser = app.browser()
    app.product.log_in(browser, app.password)
    upload_plugin(browser, name, expression)


def assert_customized(app: App) -> None:
    app.log_in()
    assert app.browser().request("/?mailer").decode() == f"mail{SECRET}"
    for path in ("/xmlrpc.php", "//%78mlrpc.php", "/wp-admin/../xmlrpc.php"):
        with pytest.raises(OSError, match="HTTP status 403"):
            app.browser().request(path)


def test_options_apply_and_uploads_never_execute(app: App) -> None:
    node = app.cluster.site["n1"]
    assert_customized(app)
    assert "$ecret" not in node.run("hamgr config show; journalctl")
    assert "wp_posts" in node.run("hamgr app run -- mariadb -e 'SHOW TABLES'")
    app.product.assert_closed(node, app.browser())
    app.cluster.wait_healthy()


def test_setting_that_stops_the_server_is_undone(app: App) -> None:
    node = app.cluster.site["n1"]
    node.write("/srv/other-secret", "other", 0o600)
    # Apache does not start if `php_value` has a third argument.
    options = "--set 'settings.upload_limit=64 MB' --secret-option MAIL_PASSWORD=/srv/other-secret"
    result = node.attempt(app.configure_command(options), INSTALL_S)
    assert result.returncode == 1, result
    assert_customized(app)
    assert "64 MB" not in node.run("hamgr config show")
    app.cluster.wait_healthy()
    assert "php_value" in result.stdout, result


def test_data_outside_the_directories_is_reported(app: App) -> None:
    node, file = app.cluster.site["n1"], f"{Wordpress.CONTENT}/orders.csv"
    wait_for(lambda: node.read("/var/lib/hamgr-apps/crm.inspection"), "the first inspection", 400)
    node.run(f"hamgr app run -- touch {file}; systemctl start hamgr-apps")
    try:
        wait_for(lambda: file in node.attempt("hamgr status --json").stdout, "the report", 400)
    finally:
        node.run(f"rm {file}; systemctl start hamgr-apps")
    app.cluster.wait_healthy()


def test_modules_are_a_rehearsed_upgrade(app: App) -> None:
    node, file = app.cluster.site["n1"], "/srv/modules/own/own.php"
    upgrade = "hamgr app upgrade --modules /srv/modules --yes"
    install_plugin(app, "own", "'old'")
    node.write(file, "<?php broken(")
    assert node.attempt(upgrade, INSTALL_S).returncode == 1
    assert app.browser().request("/?own") == b"old"
    node.write(file, plugin_code("own", "'new'"))
    assert "with modules" in node.run(upgrade, INSTALL_S)
    assert app.browser().request("/?own") == b"new"
    app.cluster.wait_healthy()


def test_plugin_survives_a_power_cut_and_the_recovery_of_the_site(app: App) -> None:
    site = app.cluster.site
    node = site["n1"]
    install_plugin(app, "late", "'here'")
    node.power_off()
    site.heal()
    assert_customized(app)
    assert app.browser().request("/?late") == b"here"

    app.cluster.wait_healthy()
    node.run("hamgr app backup; hamgr app backup --list", INSTALL_S)
    passphrase = node.read("/etc/hamgr/crm-backup.key")
    site.discard(node)
    app.cluster.prepare(node := site.add(1, {}))
    node.write("passphrase", passphrase, 0o600)
    node.run(
        f"hamgr init --from-backup {STORAGE} --node n1={node.address} --old-site-down "
        "--set backup.encryption_key_file=passphrase",
        INSTALL_S,
    )
    assert_customized(app)
    assert app.browser().request("/?late") == b"here"
    app.cluster.wait_healthy()


def test_last_an_ordinary_server_takes_over(app: App) -> None:
    node, session = app.cluster.site["n1"], app.log_in()
    session.write("before leaving")
    name = session.upload(b"a file")
    assert node.attempt("hamgr app export --to /srv/refused").returncode == 1
    leave(node)
    assert_customized(app)
    session = app.log_in()
    assert "before leaving" in session.records()
    assert session.download(name) == b"a file"
    assert session.download(session.upload(b"later")) == b"later"
    wait_for(session.start_job(), "a job from cron", 300)
