"""Configurations with applications, as `hamgr app install` would store them."""

from collections.abc import Mapping

from hamgr.app.edits import with_keys
from hamgr.config.apps.application import Application
from hamgr.config.apps.profile import read_profile
from hamgr.config.apps.stored import with_stored
from hamgr.config.apps.table import RUNNING, StoredApp, StoredTables
from hamgr.config.load import parse
from hamgr.config.schema import Config

CLUSTER = """\
[cluster]
name = "acme"
zookeeper = ["10.0.0.11:2181", "10.0.0.12:2181", "10.0.0.13:2181"]
key_file = "/etc/hamgr/cluster.key"
[node.n1]
addresses = ["10.0.0.11"]
[node.n2]
addresses = ["10.0.0.12"]
[node.n3]
addresses = ["10.0.0.13"]
"""
ONE_NODE = CLUSTER.partition("[node.n2]")[0].replace(', "10.0.0.12:2181", "10.0.0.13:2181"', "")
PATH = "/etc/notes/notes.toml"
TABLE = f'[app.crm]\nprofile = "{PATH}"\naddress = "10.0.0.100/24"\n'
MINIMAL = 'health = "/health"\n[server.web]\ncommand = "/bin/serve {{listen}}"\n'
SINGLE_SERVER = 'single_server = true\ncommands.version = "/bin/serve --version"\n'
COMPLETE = """\
health = { path = "/health", body = "ok" }
secrets = ["cookie"]
settings = { workers = 2 }
environment = { COOKIE = "it's {{secret.cookie}}", QUEUE = "{{port.queue}}" }
templates = { "notes.conf" = "notes.in", "/etc/notes/site.conf" = "url {{url}}\\n" }
database = { products = ["postgresql", "mariadb"], session_databases = ["postgres"] }
directory.uploads.path = "/var/lib/notes/uploads"
service.queue.command = "/bin/queue {{port}}"
[server.web]
command = "/bin/serve {{listen}} --workers {{settings.workers}} '50% of $HOME'"
alive = "/alive"
[server.bus]
routes = ["/websocket"]
[scheduler.loop]
command = "/bin/loop"
restart_with_primary = true
query = "SELECT max(ran) FROM tasks"
[scheduler.mail]
command = "/bin/mail"
schedule = "*/5 * * * *"
"""
TEMPLATES = {"notes.in": "password = {{database.password}}\n"}


def stored_text(
    tables: str = TABLE,
    profile: str = MINIMAL,
    stage: str = RUNNING,
    templates: Mapping[str, str] = TEMPLATES,
) -> str:
    """Return a revision in which the applications `crm` and `shop`, if present, have one stage."""
    stored = StoredTables(
        key="a2V5",
        app={name: StoredApp(stage=stage, user_id=60800) for name in ("crm", "shop")},
        profile={PATH: {"profile.toml": profile, **(templates if "notes.in" in profile else {})}},
    )
    return with_stored(CLUSTER + tables, stored)


def valid(text: str) -> Config:
    """Return a configuration that has neither errors nor warnings."""
    result = parse(text)
    assert result.config is not None and not result.warnings, (result.errors, result.warnings)
    return result.config


def shipped_text(profile: str, keys: Mapping[str, object]) -> str:
    """Return a revision in which `crm` runs a shipped profile, with `keys` in its table."""
    state = StoredApp(stage=RUNNING, user_id=60800)
    stored = StoredTables(key="a2V5", app={"crm": state}, profile={profile: read_profile(profile)})
    text = with_keys(CLUSTER + TABLE, ("app", "crm"), {"profile": profile, **keys})
    return with_stored(text, stored)


def shipped_app(profile: str, keys: Mapping[str, object]) -> Application:
    """Return the application of `shipped_text`."""
    return valid(shipped_text(profile, keys)).application("crm")
