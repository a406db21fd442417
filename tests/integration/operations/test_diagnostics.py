"""The diagnostic archive of an installed cluster, one of whose hooks prints secrets."""

import json
import re
import tarfile

import pytest

from tests.integration.install.nodes import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

FILES = "/etc/hamgr/cluster.key /etc/hamgr/zookeeper.password /etc/hamgr/tls/ca.key /srv/secret"
HOOK = f"#!/bin/sh\n(echo careless $1 $(cat {FILES}); sleep 3) | logger -t hook --size 9000\n"
GROUP = """
# The password is canary-comment.
[group.careless]
nodes = ["n1", "n2", "n3"]
mode = "clone"
[[group.careless.service]]
name = "hook"
start = "/usr/local/bin/careless canary-argument-1"
stop = "/bin/true"
secrets.password = "/srv/secret"
"""


def collect(node):
    """Return the exit status and the files."""
    result = node.attempt("rm -f d.tar.gz; hamgr doctor --archive d.tar.gz", 500)
    print(result)  # noqa: T201 - pytest shows this only for a failed test
    assert node.file("d.tar.gz").stat().st_mode & 0o777 == 0o600
    with tarfile.open(node.file("d.tar.gz")) as tar:
        files = {each.name.partition("/")[2]: tar.extractfile(each).read().decode() for each in tar}
    return result.returncode, files


def test_the_archive_has_all_nodes_and_no_secrets(cluster, writer):
    first = cluster.nodes[0]
    for node in cluster.nodes:
        node.write("/srv/secret", f"canary of {node}\n", 0o600)
        # logger must outlive its message, or the journal cannot tell its unit.
        node.write("/usr/local/bin/careless", HOOK, 0o755)
    first.write("/etc/hamgr/hamgr.toml", first.read("/etc/hamgr/hamgr.toml") + GROUP)
    first.run("hamgr config apply --yes; hamgr group restart careless --yes")
    wait_for(
        lambda: all("canary" in node.journal("-u", "hamgr") for node in cluster.nodes), "the leak"
    )
    status, files = collect(first)
    assert status == 0
    secrets = {"canary"}
    for node in cluster.nodes:
        assert json.loads(files[f"{node}/status.json"])["node"] == node.name
        assert "careless *** ***" in files[f"{node}/journal-hamgr.txt"]
        assert "[group.careless]" in files[f"{node}/applied.toml"]
        private = node.run(
            "find /etc/hamgr -type f ! -perm -o=r -exec cat {} +; "
            "find /run /etc/postgresql /var/lib/postgresql -type f -name '*pass*' -exec cat {} +"
        )
        secrets.update(re.findall(r"(?=\w*\d)\w{24,}", private))
    assert len(secrets) > 5
    assert not [(name, each) for name, text in files.items() for each in secrets if each in text]
    assert not [name for name, text in files.items() if re.search("^(Traceback|Usage)", text, re.M)]


def test_a_node_without_an_agent_is_named_and_collects_its_own_part(cluster):
    primary = cluster.holder()
    down, other = cluster.others(primary)
    down.run("systemctl stop hamgr")
    try:
        (status, files), (own_status, own_files) = cluster.site.each(collect, [primary, down])
    finally:
        down.run("systemctl start hamgr")
    assert status == 1 and down.name in files["missing.txt"] and f"{other}/doctor.txt" in files
    assert own_status == 1 and "[group.crm]" in own_files[f"{down}/applied.toml"]
