"""Validation of the load balancer drivers' keys."""

import subprocess
import sys

import pytest
import tomlkit

from hamgr.config.load import digest, parse, to_tables
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


BASE = f"""{GOOD}
[web]
probe_listen = "0.0.0.0:7412"
[group.app]
nodes = ["n1", "n2"]
mode = "clone"
service = [{{ name = "s", start = "/bin/true", stop = "/bin/true" }}]
[group.lb]
nodes = ["n1", "n2"]
[[group.lb.service]]
name = "web"
"""
ARN = "arn:aws:elasticloadbalancing:eu-west-1:123456789012:targetgroup/web/0123"
VALID = {
    "haproxy": {"listen": "0.0.0.0:80"},
    "nginx": {"listen": "[::]:80"},
    "aws-elb": {"target_group": ARN},
    "gcp-lb": {
        "project": "shop",
        "backend_service": "web",
        "endpoint_group": "web",
        "instances": {"n1": "zone-a/vm1", "n2": "zone-b/vm2"},
    },
}
APP = {"group": "app", "port": 8000}


def text(driver, **keys):
    table = {"driver": driver, "backends": APP, **VALID[driver], **keys}
    lines = []
    for key, value in table.items():
        entries = value.items() if isinstance(value, dict) else [("", value)]
        lines += [f"{key}{'.' * bool(n)}{n} = {tomlkit.dumps({'x': v})[4:]}" for n, v in entries]
    return BASE + "".join(lines)


def error_keys(document):
    return [error.key.removeprefix("group.lb.service[0].") for error in parse(document).errors]


@pytest.mark.parametrize("driver", VALID)
def test_valid_configuration_survives_its_canonical_form(driver):
    config = parse(text(driver)).config
    again = parse(tomlkit.dumps(to_tables(config, defaults=True)))
    assert again.errors == () and digest(again.config) == digest(config)


@pytest.mark.parametrize(
    "driver, keys, key",
    [
        ("haproxy", {"redirect_port": 81}, "redirect_port"),
        ("haproxy", {"redirect_port": 80, "cert_file": "/a"}, "redirect_port"),
        ("nginx", {"redirect_port": 8000, "cert_file": "/a"}, "redirect_port"),
        ("haproxy", {"protocol": "tcp", "sticky_sessions": True}, "sticky_sessions"),
        ("haproxy", {"listen": "", "socket": "/a", "access_log": True}, "access_log"),
        ("haproxy", {"vip_drain_timeout": "1h"}, "vip_drain_timeout"),
        ("nginx", {"retry_requests": False}, "retry_requests"),
        ("nginx", {"health_check": {"host": "a"}}, "health_check.host"),
        ("nginx", {"health_check": {"host": "a b", "path": "/"}}, "health_check.host"),
        ("haproxy", {"algorithm": "random"}, "algorithm"),
        ("haproxy", {"algorithm": "least-response-time"}, "algorithm"),
        ("haproxy", {"listen": "", "socket": "/run/s", "algorithm": "ip-hash"}, "algorithm"),
        ("aws-elb", {"algorithm": "least-response-time"}, "algorithm"),
        ("aws-elb", {"algorithm": "ip-hash"}, "algorithm"),
        ("aws-elb", {"algorithm": "round-robin", "protocol": "tcp"}, "algorithm"),
        ("gcp-lb", {"algorithm": "least-response-time"}, "algorithm"),
        ("nginx", {"protocol": "udp"}, "protocol"),
        ("nginx", {"listen": "example.com:80"}, "listen"),
        ("nginx", {"listen": "0.0.0.0:8000"}, "listen"),
        ("nginx", {"upstream_file": "/etc/nginx/app.conf"}, "listen"),
        ("nginx", {"listen": "", "upstream_file": "/a", "cert_file": "/c"}, "cert_file"),
        ("nginx", {"key_file": "/etc/key"}, "key_file"),
        ("haproxy", {"cert_file": "cert.pem"}, "cert_file"),
        ("haproxy", {"drain_timeout": "16s"}, "drain_timeout"),
        ("haproxy", {"health_check": {"path": "/a b"}}, "health_check.path"),
        ("haproxy", {"backends": {"port": 80}}, "backends"),
        ("haproxy", {"backends": {**APP, "group": "none"}}, "backends.group"),
        ("haproxy", {"backends": {**APP, "group": "lb"}}, "backends.group"),
        ("haproxy", {"backends": {"group": "app"}}, "backends.port"),
        ("gcp-lb", {"backends": {**APP, "ring": 3}}, "backends.ring"),
        ("haproxy", {"backends": {**APP, "role": "primary"}}, "backends.role"),
        ("haproxy", {"backends": {**APP, "group": "crm", "role": "replicas"}}, "backends.role"),
        ("haproxy", {"backends": {**APP, "max_lag_bytes": 1}}, "backends.max_lag_bytes"),
        ("haproxy", {"backends": {"addresses": ["10.0.0.1"]}}, "backends.addresses"),
        ("aws-elb", {"target_group": "web"}, "target_group"),
        ("aws-elb", {"instances": {"n1": "i-1"}}, "instances"),
        ("gcp-lb", {"instances": {"n1": "vm1", "n2": "zone-b/vm2"}}, "instances"),
    ],
)
def test_error_names_its_key(driver, keys, key):
    assert error_keys(text(driver, **keys)) == [key]


def test_cloud_needs_the_role_endpoints_and_a_single_holder():
    assert error_keys(text("aws-elb").replace('probe_listen = "0.0.0.0:7412"', "")) == ["backends"]
    clone = text("aws-elb").replace("[group.lb]", '[group.lb]\nmode = "clone"')
    assert error_keys(clone) == ["driver"]


def test_agent_imports_no_cloud_library():
    code = (
        "import sys; from hamgr.drivers import registry; registry.preload(); "
        "sys.exit(any(name.startswith(('boto', 'google')) for name in sys.modules))"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_nginx_warns_about_repeated_writes_until_they_are_accepted():
    def warns(driver, **keys):
        return any("DELETE" in str(each) for each in parse(text(driver, **keys)).warnings)

    assert warns("nginx")
    assert not warns("nginx", retry_requests=True)
    assert not warns("nginx", protocol="tcp") and not warns("haproxy")


def test_nginx_warns_that_included_headers_have_no_effect():
    def warns(directive):
        warnings = parse(text("nginx", directives=[directive])).warnings
        return any(each.key.endswith("directives") for each in warnings)

    assert warns("gzip on; include /etc/nginx/proxy_params;")
    assert not warns("location /a { include b; } add_header A '; include ${b};'; # ; include c;")
