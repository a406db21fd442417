"""An application's own options and restricted paths, as real parsers and HAProxy read them."""

import configparser
import http.client
import os
import re
import shutil
import socket
import subprocess
from contextlib import closing

import pytest

from hamgr.app.edits import with_keys
from hamgr.app.node.generated import generated_files
from hamgr.app.secrets import AppError, AppSecrets
from hamgr.cli.app_options import OptionChanges
from hamgr.cli.options import assignments
from hamgr.config.apps.options import CODE
from hamgr.config.apps.restrictions import restriction_rules
from hamgr.config.load import parse
from tests.unit.config.applications import TABLE, shipped_app, shipped_text, stored_text, valid

pytestmark = pytest.mark.quick
AWKWARD = "it's \"100%\" $x \\' {{url}} ?> #;\\"


def _file(profile, ending, secret, keys, code=""):
    app = shipped_app(profile, {"secret_options": [secret], **keys})
    files = generated_files(app, AppSecrets(values={f"option.{secret}": AWKWARD, CODE: code}))
    assert not [path for path, file in files.items() if "100%" in file.text and file.mode & 0o7]
    return next(file.text for path, file in files.items() if path.endswith(ending))


@pytest.mark.parametrize(
    ("profile", "name", "section", "key"),
    [("odoo", "Admin_passwd", "options", "admin_passwd"), ("tryton", "web.root", "web", "root")],
)
def test_ini_options_are_added_or_replace_the_default(profile, name, section, key):
    parser = configparser.RawConfigParser()
    parser.read_string(_file(profile, ("odoo.conf", "trytond.conf"), name, {"options.a.b.c": True}))
    assert parser[section][key] == AWKWARD
    assert parser.getboolean("a", "b.c")
    assert len(parser[section]) > 2


@pytest.mark.skipif(not shutil.which("php"), reason="needs PHP")
def test_php_reads_its_constants():
    keys = {"options.DB_CHARSET": "latin1", "options.OFF": False}
    text = _file("wordpress", "config-hamgr.php", "PASS", keys, "<?php $own = 'x'; ?>\n")
    text += "echo PASS, DB_CHARSET, gettype(OFF), $own;"
    output = subprocess.check_output(["php", "-n"], input=text, text=True)
    assert output == f"{AWKWARD}latin1booleanx"


def test_python_reads_its_variables(monkeypatch):
    for name in ("CREME_SECRET_KEY", "CREME_QUEUE_PASSWORD"):
        monkeypatch.setenv(name, "x")
    text = _file("creme", "hamgr_settings.py", "PASS", {"options.PORT": 25}, "ADMINS = ['a']")
    found = {"INSTALLED_DJANGO_APPS": [], "ALLOWED_HOSTS": []}
    exec(text.replace("from creme.settings import *", ""), found)  # noqa: S102
    assert (found["PASS"], found["PORT"], found["ADMINS"]) == (AWKWARD, 25, ["a"])


def test_values_arrive_as_typed():
    texts = ["1.10", "007", "1e3", "1_000", "0x10", "+49", "-0", "inf", "nan", "9" * 30, "true"]
    texts += ["2027-01-01", "2027-01-01T10:00:00Z", "10:00:00", "5 #6", "1,b=2", "[1,2]", "{}", "8"]
    typed = {f"v{number}": text for number, text in enumerate(texts)}
    keys = assignments(None, None, tuple(f"options.own.{n}={text}" for n, text in typed.items()))
    parser = configparser.RawConfigParser()
    parser.read_string(_file("odoo", "odoo.conf", "a", keys))
    assert dict(parser["own"]) == typed


def test_plain_values_keep_their_types():
    keys = assignments(None, None, ("a=25", "b=0.5", "c=false", 'd="25"', 'e=["#"]'))
    assert keys == {"a": 25, "b": 0.5, "c": False, "d": "25", "e": ["#"]}


def test_other_profiles_get_variables():
    app = valid(stored_text(f'{TABLE}options.MAIL = "a b"\n')).application("crm")
    assert "MAIL='a b'" in generated_files(app, AppSecrets())[f"{app.directory}/environment"].text


@pytest.mark.parametrize(
    "keys",
    [
        {"options.smtp_password": "hunter2"},
        {"options.email.uri": "smtp://me:hunter2@mail"},
        {"options.options.DB_host": "other"},
        {"options.a": "x\ndb_host = other"},
        {"secret_options": ["../x"]},
        {"restrict.xmlrpc": []},
        {"restrict./a/../b": []},
        {"restrict./a": ["office"]},
        {"apache_directives": ["Alias /a /b"]},
    ],
)
def test_mistakes_are_refused(keys):
    [error] = parse(shipped_text("odoo", keys)).errors
    assert "hunter2" not in str(error)


def test_secret_without_a_value_gets_no_random_one():
    with pytest.raises(AppError):
        generated_files(shipped_app("odoo", {"secret_options": ["a"]}), AppSecrets())


def test_options_are_removed_or_become_secret():
    keys = {"options.a": 1, "options.b": 2, "options.c": 3, "secret_options": ["d"]}
    unset = ["options.b", "options.d"]
    changes = OptionChanges(secret_option=["c=f"], options_file=None, restrict={}, unset=unset)
    edits = changes.keys_for(shipped_app("odoo", keys)) | {"options.e": 4}
    table = parse(with_keys(shipped_text("odoo", keys), ("app", "crm"), edits)).config.app["crm"]
    assert (table.options, table.secret_options) == ({"a": 1, "e": 4}, ("c",))


@pytest.mark.skipif(not shutil.which("haproxy"), reason="needs HAProxy")
def test_no_spelling_reaches_a_restricted_path(tmp_path):
    app = shipped_app("odoo", {"restrict./xmlrpc": ["127.0.0.2"], "restrict./web/manifest": []})
    listener = socket.create_server(("127.0.0.1", 0))
    lines = ["global", "maxconn 20", "listen a", "mode http", f"bind fd@{listener.fileno()}"]
    lines += (*restriction_rules(app), "http-request return status 200", "")
    (tmp_path / "cfg").write_text("\n".join(lines))

    def is_served(target, source="127.0.0.3"):
        with socket.create_connection(listener.getsockname(), 30, (source, 0)) as client:
            headers = "Host: h\r\nX-Forwarded-For: 127.0.0.2"
            client.sendall(f"GET {target} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
            return client.recv(100).split()[1] == b"200"

    tricks = r"""/xmlrpc /xmlrpc/2?a //xmlrpc /%78mlrpc /%2578mlrpc /XMLRPC /./xmlrpc /a/../xmlrpc
        /a/%2e%2E/xmlrpc /a%2f..%2fxmlrpc /a/..;/xmlrpc /;a/xmlrpc /\xmlrpc /%2fxmlrpc /xmlrpc/%zz
        /xmlrpc/%25 /a%00/../xmlrpc /a%0a/../xmlrpc http://h/xmlrpc //h/xmlrpc xmlrpc/2 /fr/xmlrpc
        /web//database/x /web;a/database /web/database /web/manifest.webmanifest /xmlrpc/%ff"""
    ordinary = "/ /web/databases /static/xmlrpc.js /a/100%25.pdf /a?b=/../%zz /.well-known/a..b"
    argv = ["haproxy", "-db", "-f", tmp_path / "cfg"]
    with listener, subprocess.Popen(argv, pass_fds=[listener.fileno()]) as proxy:
        try:
            assert all(map(is_served, ordinary.split()))
            assert not [*filter(is_served, [*tricks.split(), "/" * 14000 + "xmlrpc"])]
            assert is_served("/xmlrpc/2", "127.0.0.2")
            assert not is_served("/web/database/x", "127.0.0.2")
            assert is_served(app.profile.health.path, "127.0.0.1")
        finally:
            proxy.kill()


@pytest.mark.skipif(not all(map(shutil.which, ("haproxy", "php"))), reason="needs HAProxy and PHP")
def test_parameter_reaches_no_restricted_route_of_wordpress(tmp_path):
    keys = {"restrict./a": [], "restrict./wp-json/wp/v2/users/": ["127.0.0.2"]}
    settings = _file("wordpress", "config-hamgr.php", "PASS", keys).removeprefix("<?php")
    listener = socket.create_server(("127.0.0.1", 0))
    lines = ["global", "maxconn 20", "listen a", "mode http", f"bind fd@{listener.fileno()}"]
    lines += restriction_rules(shipped_app("wordpress", keys))
    lines.append("http-request return hdr Received %[req.hdrs,hex] content-type a/b string -\n")
    (tmp_path / "cfg").write_text("\n".join(lines))

    def is_served(method, route, source="127.0.0.3"):
        client = http.client.HTTPConnection(*listener.getsockname(), 30, (source, 0))
        with closing(client):
            client.request("GET", "/", headers={"X-Refused-Paths": ""})
            received = bytes.fromhex(client.getresponse().headers["Received"]).decode()
        paths = re.findall(r"x-refused-paths: (\S*)", received)
        request = f"$_SERVER['HTTP_X_REFUSED_PATHS'] = '{', '.join(paths)}';"
        script = f"<?php {request} $_{method}['rest_route'] = '{route}'; {settings} echo 'ok';"
        return subprocess.check_output(["php", "-n"], input=script, text=True) == "ok"

    argv = ["haproxy", "-db", "-f", tmp_path / "cfg"]
    with listener, subprocess.Popen(argv, pass_fds=[listener.fileno()]) as proxy:
        try:
            assert is_served("GET", "/wp/v2/posts")
            assert is_served("GET", "/wp/v2/users", "127.0.0.2")
            assert not is_served("GET", "/wp/v2/users/1")
            assert not is_served("POST", "/wp/v2/USERS\n")
        finally:
            proxy.kill()


_WORDPRESS = os.environ.get("HAMGR_WORDPRESS", "/usr/share/wordpress")
_BATCH = """
define('WPINC', 'wp-includes');
define('WP_DEBUG', false);
define('REST_REQUEST', true);
function __($text) { return $text; }
foreach (['compat', 'load', 'plugin', 'functions', 'formatting', 'http', 'rest-api'] as $name) {
    require_once ABSPATH . WPINC . "/$name.php";
}
class WP_Http { const MULTI_STATUS = 207; }
spl_autoload_register(function ($class) {
    $name = strtolower(strtr($class, '_', '-'));
    require glob(ABSPATH . WPINC . "/{,rest-api/}class-$name.php", GLOB_BRACE)[0];
});
$wp_rest_server = new WP_REST_Server();
foreach (['users', 'posts'] as $name) {
    $write = function () use ($name) { echo "$name "; return []; };
    $route = ['methods' => 'POST', 'callback' => $write, 'allow_batch' => ['v1' => true]];
    $wp_rest_server->register_route('wp/v2', "/wp/v2/$name", [$route]);
}
$batch = new WP_REST_Request('POST', '/batch/v1');
$batch['requests'] = [['path' => '//host/wp/v2/USERS?a'], ['path' => '/wp/v2/posts']];
$wp_rest_server->serve_batch_request_v1($batch);
"""
"""Runs a batch in WordPress's REST server, without a database, and prints the routes reached."""


@pytest.mark.skipif(not os.path.isdir(_WORDPRESS), reason="needs WordPress, or HAMGR_WORDPRESS")
@pytest.mark.parametrize(
    ("refused", "reached"), [("", "users posts "), ("/a, /wp-json/wp/v2/users/", "posts ")]
)
def test_batch_reaches_no_restricted_route_of_wordpress(refused, reached):
    settings = _file("wordpress", "config-hamgr.php", "PASS", {}).removeprefix("<?php")
    request = f"define('ABSPATH', '{_WORDPRESS}/'); $_SERVER['HTTP_X_REFUSED_PATHS'] = '{refused}';"
    script = f"<?php {request} {settings} {_BATCH}"
    argv = ["php", "-n", "-derror_reporting=E_ERROR"]
    assert subprocess.check_output(argv, input=script, text=True) == reached
