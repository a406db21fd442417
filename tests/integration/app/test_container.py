"""A profile that names an image runs under Podman, with the guarantees of a unit.

One node suffices, because the other nodes see only the unit.
"""

import hashlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.integration.app.clock import Clock, wait_working
from tests.integration.app.harness import App, formed_cluster
from tests.integration.install.nodes import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

SERVER, SCHEDULER = r"^httpd -f", r"^sh -c while sleep"


@pytest.fixture(scope="module")
def app() -> Iterator[App]:
    with formed_cluster(Clock(), count=1) as cluster:
        cluster.app.install()
        yield cluster.app


def test_container_gets_its_user_files_and_secrets(app: App) -> None:
    node, browser = app.cluster.site["n1"], app.browser()
    wait_working(app)
    assert browser.request("/site.txt").decode() == f"https://{app.hostname}\n"
    digest = hashlib.sha256(app.password.encode()).hexdigest()
    assert browser.request("/data/login").decode().split()[0] == digest
    assert {*browser.request("/data/job").decode().split()} == {node.run("id -u app-crm").strip()}
    secret = node.read("/etc/hamgr/apps/crm/database.password").strip()
    assert node.run("hamgr app run -- sh -c 'echo $MYSQL_PWD'").strip() == secret
    assert not node.processes(secret)


def test_container_cannot_have_another_directory_mounted(app: App) -> None:
    node, data = app.cluster.site["n1"], "/srv/files/data"
    node.attempt(f"hamgr app run -- sh -c 'mv {data} {data}.old && ln -s /etc {data}'")
    assert node.run(f"hamgr app run -- ls /www/data {data}").split().count("login") == 2


@pytest.mark.parametrize(("name", "pattern"), [("web", SERVER), ("loop", SCHEDULER)])
def test_kill_of_the_control_group_ends_the_container(app: App, name: str, pattern: str) -> None:
    node = app.cluster.site["n1"]
    before = {*wait_for(lambda: node.processes(pattern), "the container")}
    group = f"$(systemctl show --value -p ControlGroup hamgr-app-crm.{name})"
    node.run(f"echo 1 >$(findmnt -fnt cgroup2 -o TARGET){group}/cgroup.kill")
    # The next start would also replace a survivor, so compare the control groups too.
    wait_for(lambda: before.isdisjoint(node.processes(pattern)), "the end of the container")
    wait_working(app)
    for pid in node.processes(pattern):
        with suppress(FileNotFoundError):
            assert f"hamgr-app-crm.{name}.service" in Path(f"/proc/{pid}/cgroup").read_text()


def test_stop_ends_all_containers(app: App) -> None:
    node = app.cluster.site["n1"]
    node.run("hamgr app stop --yes", 600)
    assert not node.processes(f"{SERVER}|{SCHEDULER}")
    node.run("hamgr app start --yes", 600)
    wait_working(app)


def test_containers_return_after_a_power_cut(app: App) -> None:
    app.cluster.site.power_off()
    app.cluster.site.heal()
    wait_working(app)
    # A killed container without a fixed name would stay for ever.
    names = app.cluster.site["n1"].run("podman ps --all --format '{{.Names}}'").split()
    assert all(name.startswith("hamgr-app-crm.") for name in names)
