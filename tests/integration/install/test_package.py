"""The package's contents, and the agent's startup, on a single fresh node."""

import subprocess
from contextlib import ExitStack

import pytest

from tests.integration.install import images
from tests.integration.install.cluster import install_package, status
from tests.integration.install.nodes import CLIENT_ADDRESS, fresh_nodes, wait_for
from tests.lab import netns
from tests.unit.web.monitoring.receivers import webhook

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

SINGLE_NODE = """
[cluster]
name = "crm"
[node.n1]
addresses = ["10.0.0.11"]
[group.crm]
nodes = ["n1"]
vips = ["10.0.0.100/24"]
"""
MOUNT = """
[[group.crm.service]]
name = "data"
driver = "ocf"
agent = "ocf:heartbeat:Filesystem"
"""
STAND_IN_AGENT = '#!/bin/sh\n[ "$1" != monitor ] || exit 7\n'


@pytest.fixture
def node(request):
    """A node with the package. The parameter, if any, lists further packages."""
    with fresh_nodes(1, packages=getattr(request, "param", ())) as site:
        install_package(site["n1"])
        yield site["n1"]


def init(node, configuration):
    node.write("crm.toml", configuration)
    node.run("hamgr init --from-file crm.toml --timing virtual-machine --no-start")


def test_lintian_finds_no_errors_or_warnings():
    command = ["lintian", "--allow-root", "--fail-on=error,warning", images.build_package()]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_installation_sets_up_the_system_and_starts_nothing(node):
    assert node.run("systemctl list-units --state=active --no-legend 'hamgr*'") == ""
    assert node.run("sysctl -n net.ipv4.ip_nonlocal_bind").strip() == "1"
    node.run("getent group hamgr; systemd-analyze verify /lib/systemd/system/hamgr*")
    for library in ("click", "kazoo", "msgspec", "pyroute2"):
        assert library in node.read("/usr/share/doc/hamgr/copyright")


def test_modules_are_complete_and_byte_compiled(node):
    node.write("imports.py", (images.ROOT / "packaging/check_imports.py").read_text())
    listing = "find /usr/lib/hamgr/current/ -name '*.pyc' -printf '%p %i\\n' | sort"
    before = node.run(listing)
    node.run("/usr/lib/hamgr/current/bin/python3 -I imports.py")
    assert node.run(listing) == before


@pytest.mark.parametrize("node", [("man-db", "zsh", "fish")], indirect=True, ids=["shells"])
def test_manual_pages_and_completion_work(node):
    assert "--to" in node.run("man hamgr-switchover")
    bash = (
        ". /usr/share/bash-completion/completions/hamgr; COMP_WORDS=(hamgr swi); COMP_CWORD=1; "
        '_hamgr_completion hamgr; echo "${COMPREPLY[@]}"'
    )
    assert node.run(bash).split() == ["switchover"]
    assert node.run("fish -c 'complete -C \"hamgr swi\"'").split()[0] == "switchover"
    assert node.run("zsh -c 'autoload compinit; compinit; echo $_comps[hamgr]'").strip() == "_hamgr"


def test_start_fails_if_the_cleanup_keeps_failing(node):
    service = '[[group.crm.service]]\nname = "app"\nstart = "/bin/true"\nstop = "/bin/false"\n'
    init(node, SINGLE_NODE + service)
    node.write("/etc/systemd/system/hamgr.service.d/short.conf", "[Service]\nTimeoutStartSec=15\n")
    assert node.attempt("systemctl daemon-reload; systemctl start hamgr").returncode
    assert "crm/app" in node.journal("-t", "hamgr")


def test_missing_capabilities_are_named_before_the_first_start(node):
    node.write("/usr/lib/ocf/resource.d/heartbeat/Filesystem", STAND_IN_AGENT, 0o755)
    init(node, SINGLE_NODE)
    node.run("systemctl start hamgr-zookeeper hamgr")
    wait_for(lambda: status(node)["groups"][0]["active"], "the group")
    node.write("/etc/hamgr/hamgr.toml", node.read("/etc/hamgr/hamgr.toml") + MOUNT)
    refused = node.attempt("hamgr config apply --yes")
    assert refused.returncode and "CAP_SYS_ADMIN" in refused.stdout + refused.stderr

    drop_in = "/etc/systemd/system/hamgr.service.d/hooks.conf"
    node.run(f"install -D -m 0644 /usr/share/hamgr/hamgr.hooks.conf {drop_in}")
    node.run("systemctl daemon-reload; systemctl restart hamgr")
    wait_for(lambda: status(node)["groups"][0]["active"], "the group")
    node.attempt("hamgr config apply --yes --no-rollback")
    wait_for(lambda: "data" in node.run("hamgr config show"), "the new configuration")


WEB = """
[web]
cert_file = "/etc/hamgr/web/cert.pem"
key_file = "/etc/hamgr/web/key.pem"
[alerts]
urls_file = "/etc/hamgr/web/alerts"
delay = "1s"
[datadog]
address = "127.0.0.1:8125"
[log]
ecs_address = "127.0.0.1:7413"
"""
FETCH = """
import ssl, urllib.request
context = ssl.create_default_context(cafile="/etc/hamgr/web/cert.pem")
print(urllib.request.urlopen("https://localhost:7411/metrics", context=context).read().decode())
"""


def test_unprivileged_web_unit_uses_private_files_and_the_bundled_integrations(node):
    node.write("fetch.py", FETCH)

    def metric(name):
        lines = node.attempt("python3 fetch.py").stdout.splitlines()
        return next((float(line.split()[-1]) for line in lines if line.startswith(name)), None)

    with ExitStack() as stack:
        with netns.entered(node.site.switch):
            hook = stack.enter_context(webhook((CLIENT_ADDRESS, 0)))
        init(node, SINGLE_NODE + WEB)
        node.run(
            "umask 077; mkdir /etc/hamgr/web; cd /etc/hamgr/web; "
            f"echo json://{CLIENT_ADDRESS}:{hook.port}/ >alerts; "
            "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost "
            "-addext subjectAltName=DNS:localhost -keyout key.pem -out cert.pem; "
            "systemctl start hamgr-zookeeper hamgr; systemctl restart hamgr-web"
        )
        wait_for(lambda: metric("hamgr_group_active{"), "the group to be active")
        assert metric("hamgr_broken_integrations") == 0
        wait_for(lambda: metric("hamgr_zookeeper_latency_seconds"), "a ping of ZooKeeper")
        assert node.run("ps -o user= -p $(systemctl show -P MainPID hamgr-web)").strip() != "root"
        node.run("hamgr web --test-alert; systemctl stop hamgr")
        wait_for(
            lambda: any("no_contact/n1" in each["title"] for each in hook.received), "an alert"
        )
    assert metric("hamgr_agent_up") == 0
    assert "crm" in node.run("hamgr report")
    assert "Traceback" not in node.journal("-t", "hamgr")
