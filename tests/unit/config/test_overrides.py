"""An override adds to what an `[app]` table generates, and removes no protection."""

import json
from ipaddress import ip_address, ip_network
from typing import Any

import pytest

from hamgr.config.apps.table import RUNNING, TESTING
from hamgr.config.load import parse
from tests.unit.app.adoptions import SINGLE, adopted
from tests.unit.config.applications import COMPLETE, TABLE, stored_text, valid

pytestmark = pytest.mark.quick

DENIAL = "http-request deny if { path_beg /install }"
PROFILE = f'{COMPLETE}[proxy]\ndirectives = ["{DENIAL}"]\n'
BACKUP = 'backup = { repository = "s3://b", encryption_key_file = "/key" }\n'
OTHERS = """
[check.own]
tcp = "127.0.0.1:1"
[group.other]
nodes = ["n1", "n2", "n3"]
vips = ["10.0.0.9/24"]
status_checks = ["own"]
"""


def overridden(subject: str, line: str, keys: str = "") -> str:
    """Return a revision with a further line in "GROUP" or "GROUP/SERVICE"."""
    group, _, service = subject.partition("/")
    header = f'[[group.{group}.service]]\nname = "{service}"' if service else f"[group.{group}]"
    return stored_text(f"{TABLE}{keys}{OTHERS}{header}\n{line}\n", PROFILE)


def value(text: str, subject: str, key: str) -> Any:
    name, _, service = subject.partition("/")
    group = valid(text).group[name]
    if not service:
        return getattr(group, key)
    [found] = (each for each in group.service if each.name == service)
    return getattr(found if hasattr(found, key) else found.settings, key)


@pytest.mark.parametrize(
    ("database", "subject", "key", "entry"),
    [
        ("postgresql", "crm-db/db", "private_ports", "9187"),
        ("mariadb", "crm-db/db", "private_ports", "9104"),
        ("postgresql", "crm-db/db", "pg_hba", '"host all all all reject"'),
        ("postgresql", "crm-data/pooler", "session_databases", '"reports"'),
        ("postgresql", "crm-data", "start_after", '"other"'),
        ("postgresql", "crm-app/web", "ready_checks", '"own"'),
        ("postgresql", "crm-app/web", "monitor_checks", '"own"'),
        ("postgresql", "crm-jobs", "status_checks", '"own"'),
        ("postgresql", "crm-jobs", "colocate_with", '{ group = "other", score = 5 }'),
        ("postgresql", "crm-proxy/web", "routes", '{ path = "/chat", port = 9000 }'),
    ],
)
def test_entry_follows_the_generated_ones(database: str, subject: str, key: str, entry: str):
    keys = f'database = "{database}"\n'
    before = value(overridden(subject, "", keys), subject, key)
    after = value(overridden(subject, f"{key} = [{entry}]", keys), subject, key)
    assert before and after[:-1] == before


def test_directive_follows_the_profile_and_still_sees_the_forwarded_address():
    own = "http-request set-src hdr_ip(X-Forwarded-For,-1) if { src 192.0.2.1 }"
    subject = "crm-proxy/web"
    before = value(overridden(subject, ""), subject, "directives")
    line = f"directives = {json.dumps([DENIAL, own])}"
    after = value(overridden(subject, line), subject, "directives")
    assert tuple(each for each in after if each != own) == before
    [drop] = (each for each in after if "del-header" in each and "forwarded.for" in each)
    assert after.index(DENIAL) < after.index(own) < after.index(drop)


def test_directive_that_would_skip_the_generated_rules_is_refused():
    allow = "http-request  allow if { src 10.0.0.0/8 }"
    assert parse(overridden("crm-proxy/web", f'directives = ["{allow}"]')).errors
    assert parse(stored_text(profile=PROFILE.replace(DENIAL, allow))).errors


def test_lists_that_are_one_value_are_replaced():
    overrides = """
[group.crm-address]
nodes = ["n2", "n1"]
vips = [{ address = "10.0.0.100/24", interface = "eth1" }]
[[group.crm-jobs.job]]
name = "mail"
command = ["/bin/true"]
[check.crm-users]
status = [204]
"""
    config = valid(stored_text(TABLE + overrides, PROFILE.replace('body = "ok"', "status = [200]")))
    assert config.group["crm-address"].nodes == ("n2", "n1")
    assert len(config.group["crm-address"].vips) == 1
    assert [*config.group["crm-jobs"].job[0].command] == ["/bin/true"]
    assert config.check["crm-users"].status == (204,)


def test_attempt_to_empty_a_list_gets_a_warning():
    result = parse(overridden("crm-db/db", "private_ports = []"))
    assert result.config and result.config.group["crm-db"].service[0].private_ports
    assert len(result.warnings) == 1


def test_wrong_entry_is_reported_at_its_line():
    text = overridden("crm-data/queue", "") + '[group.crm-data]\nstart_after = ["typo"]\n'
    [error] = parse(text).errors
    assert error.line and "typo" in text.splitlines()[error.line - 1]


@pytest.mark.parametrize("database", ["postgresql", "mariadb"])
def test_other_repository_needs_its_own_key(database: str):
    keys = f'{BACKUP}database = "{database}"\n'
    line = 'backup.repository = "/srv/other"\n'
    assert parse(overridden("crm-db/db", line, keys)).errors
    assert not parse(
        overridden("crm-db/db", line + 'backup.encryption_key_file = "/k"', keys)
    ).errors


@pytest.mark.parametrize(
    ("stage", "user", "client", "expected"),
    [
        (TESTING, "old", "127.0.0.1", "trust"),
        (RUNNING, "postgres", "127.0.0.1", "md5"),
        (RUNNING, "postgres", "::1", "md5"),
        (RUNNING, "postgres", "10.0.0.13", "reject"),
        (RUNNING, "app_crm", "10.0.0.13", "scram-sha-256"),
        (RUNNING, "own", "10.0.0.13", "cert"),
    ],
)
def test_adopted_trust_ends_with_the_adoption(stage: str, user: str, client: str, expected: str):
    text = adopted(overridden("crm-db/db", 'pg_hba = ["hostssl all own all cert"]'), SINGLE, stage)
    rules = (*value(text, "crm-db/db", "pg_hba"), "host all all all trust")
    methods = (
        method
        for _, _, role, network, method in map(str.split, rules)
        if role in ("all", user) and (network == "all" or ip_address(client) in ip_network(network))
    )
    assert next(methods) == expected
