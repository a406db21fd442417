"""An application with a host name, for tests of its certificate."""

from datetime import timedelta

from hamgr.config.apps.application import Application
from hamgr.config.apps.stored import with_current_profiles
from hamgr.config.load import ParseResult, parse

HOST = "crm.example.com"
DAY = timedelta(days=1)
ACME = 'certificate = "acme"\nacme.email = "a@example.com"\n'
CONFIG = f"""
[cluster]
name = "test"
zookeeper = ["10.0.0.11:2281", "10.0.0.12:2281", "10.0.0.13:2281"]
key_file = "/etc/hamgr/cluster.key"
[node]
n1.addresses = ["10.0.0.11"]
n2.addresses = ["10.0.0.12"]
n3.addresses = ["10.0.0.13"]
[app.crm]
profile = "tryton"
hostname = "{HOST}"
"""


def parsed(keys: str = "") -> ParseResult:
    return parse(with_current_profiles(f"{CONFIG}{keys}\n")[0])


def application(keys: str = "") -> Application:
    result = parsed(keys)
    assert result.config, result.errors
    return result.config.application("crm")
