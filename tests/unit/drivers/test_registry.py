"""Third-party drivers, installed through real entry points, including the guide's example."""

import asyncio
import re
import subprocess
import sys
import tomllib
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

import pytest

from hamgr.adapters.attributes.persistence import AttributeFile
from hamgr.adapters.attributes.replication import SharedAttributes
from hamgr.adapters.attributes.store import Lifetime
from hamgr.adapters.store import DirectoryStore, StoredConfiguration
from hamgr.admin.doctor.collect.services import check_services
from hamgr.agent.startup.startup import load_startup_config
from hamgr.config.load import cluster_spec, parse
from hamgr.config.schema import Config
from hamgr.config.specs import drivers_config
from hamgr.drivers import registry
from hamgr.drivers.protocols import undeclared
from hamgr.drivers.supervisor.manager import DriverManager
from hamgr.model.database.requests import MemberOperation, RequestRefusedError
from hamgr.model.effects import NotifyReplicas, RunService
from hamgr.model.events import (
    AttributeChanged,
    Event,
    ServiceAnswered,
    ServiceChanged,
    ServiceScored,
)
from hamgr.model.topology import ClusterTopology
from hamgr.model.types import SECOND, ObservedState
from hamgr.options.issues import ConfigError
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


GUIDE = (Path(__file__).parents[3] / "docs/developer/write-a-driver.md").read_text()
(EXAMPLE,) = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
PYPROJECT, SERVICE = re.findall(r"```toml\n(.*?)```", GUIDE, re.DOTALL)
ENTRY_POINTS = tomllib.loads(PYPROJECT)["project"]["entry-points"][registry.ENTRY_POINT_GROUP]
FAKE_PODMAN = """#!/bin/sh
case $1 in
start) [ ! -e "$0.hang" ] || { echo $$ >"$0.pid"; exec sleep 1000; }; echo "$2" >"$0.running" ;;
stop) rm -f "$0.running" ;;
ps) echo shop-old; [ ! -e "$0.running" ] || cat "$0.running" ;;
esac
"""
REPLICATED = """
from hamgr.drivers.protocols import Database

class Replicated(PodmanDriver, Database):
    supports_promotion = True

    def notify(self, effect):
        self.report_score((effect.group, "shop"), len(self.context.topology().online))

    async def execute(self, service, effect):
        raise RuntimeError("bug")
"""
EXITING = """
import asyncio
from hamgr.model.events import ServiceChanged

class Exiting(PodmanDriver):
    def finish(self, effect, result):
        super().finish(effect, result)
        event = ServiceChanged(group="web", service="shop", found="failed", reason="status 7")
        asyncio.get_running_loop().call_soon(self.context.post, event)
"""

Install = Callable[..., None]
_RUNS = count(1)


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Install]:
    """Return a function that installs a package with drivers into a temporary directory."""
    site = tmp_path / "site"
    site.mkdir()

    def install(source: str = EXAMPLE, package: str = "hamgr_podman", **entry_points: str) -> None:
        (site / "hamgr_podman.py").write_text(source)
        info = site / f"{package}-1.0.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {package}\nVersion: 1.0\n")
        lines = (f"{name} = {target}\n" for name, target in (entry_points or ENTRY_POINTS).items())
        (info / "entry_points.txt").write_text(f"[hamgr.drivers]\n{''.join(lines)}")
        monkeypatch.syspath_prepend(site)

    yield install
    registry.load.cache_clear()
    sys.modules.pop("hamgr_podman", None)


def load_config(tmp_path: Path, extra: str = "") -> Config:
    program = tmp_path / "podman"
    program.write_text(FAKE_PODMAN)
    program.chmod(0o755)
    result = parse(f'{GOOD}\n{SERVICE}program = "{program}"\n{extra}')
    assert result.config is not None, result.errors
    return result.config


def is_hook_score(event: Event) -> bool:
    """The sample's hooks are not installed here, which their driver reports at any time."""
    return isinstance(event, ServiceScored) and event.service != "shop"


class Node:
    """The driver manager of node n1, and the events that it posts."""

    def __init__(self, config: Config, state_dir: Path) -> None:
        drivers = drivers_config(config)
        self.events: asyncio.Queue[Event] = asyncio.Queue()
        self.attributes = SharedAttributes(
            "n1", drivers.node_attributes, "boot", AttributeFile(state_dir)
        )
        with pytest.MonkeyPatch.context() as patch:  # create no control groups on this machine
            patch.setattr("hamgr.adapters.process.cgroup.mount_point", lambda: None)
            self.manager = DriverManager(
                "n1", drivers, self.events.put_nowait, self.attributes, state_dir, state_dir
            )

    async def run(self, action: str, timeout_ns: int = 60 * SECOND) -> ServiceAnswered:
        self.manager.run(
            RunService(
                run=next(_RUNS),
                group="web",
                service="shop",
                action=action,
                epoch=1,
                timeout=timeout_ns,
            )
        )
        while not isinstance(event := await self.events.get(), ServiceAnswered):
            assert is_hook_score(event) or isinstance(event, ServiceChanged)
        return event

    def posted(self) -> list[Event]:
        events = (self.events.get_nowait() for _ in range(self.events.qsize()))
        return [event for event in events if not is_hook_score(event)]


@asynccontextmanager
async def running(config: Config, state_dir: Path) -> AsyncIterator[Node]:
    node = Node(config, state_dir)
    try:
        await node.manager.start()
        yield node
    finally:
        await node.manager.close()


def test_example_driver_starts_monitors_and_stops_a_service(
    install: Install, tmp_path: Path
) -> None:
    install()
    config = load_config(tmp_path)
    group = cluster_spec(config).group("web")
    assert group is not None
    (spec,) = group.services
    assert (spec.actions, spec.monitor_interval) == (("start", "stop"), 2 * SECOND)

    async def scenario() -> None:
        async with running(config, tmp_path) as node:
            for action, ok, state in (
                ("probe", True, ObservedState.STOPPED),
                ("start", True, ObservedState.UNKNOWN),
                ("monitor", True, ObservedState.STARTED),
                ("stop", True, ObservedState.UNKNOWN),
                ("monitor", False, ObservedState.STOPPED),
            ):
                result = await node.run(action)
                assert (result.action, result.ok, result.found) == (action, ok, state)

    asyncio.run(scenario())


def test_command_is_dead_when_its_timeout_is_reported(install: Install, tmp_path: Path) -> None:
    install()
    (tmp_path / "podman.hang").touch()

    async def scenario() -> None:
        async with running(load_config(tmp_path), tmp_path) as node:
            assert (await node.run("probe")).ok  # waits until the runner is up
            result = await node.run("start", timeout_ns=SECOND)
            assert (result.ok, result.reason) == (False, "no answer in 1 s")

    asyncio.run(scenario())
    assert not Path("/proc", (tmp_path / "podman.pid").read_text().strip()).exists()


def test_exit_ends_the_wait_for_readiness(install: Install, tmp_path: Path) -> None:
    install(EXAMPLE + EXITING, podman="hamgr_podman:Exiting")
    config = load_config(tmp_path, 'ready_checks = ["no"]\n[check.no]\ncommand = "/bin/false"')

    async def scenario() -> None:
        async with running(config, tmp_path) as node:
            result = await node.run("start")
            assert not result.ok
            assert "status 7" in result.reason

    asyncio.run(scenario())


def test_any_driver_gets_notifications_topology_and_replay(
    install: Install, tmp_path: Path
) -> None:
    install(EXAMPLE + REPLICATED, podman="hamgr_podman:Replicated")

    async def scenario() -> None:
        async with running(load_config(tmp_path, "promotable = true"), tmp_path) as node:
            nodes = ("n1", "n2")
            node.manager.set_topology_source(lambda: ClusterTopology(nodes=nodes, online=nodes))
            node.manager.notify_replicas(
                NotifyReplicas(group="web", node="n2", action="promote", epoch=2)
            )
            node.attributes.set("n1", "disk", "ssd", Lifetime.FOREVER)
            expected = [
                ServiceScored(group="web", service="shop", score=2),
                AttributeChanged(name="disk", value="ssd"),
            ]
            assert node.posted() == expected
            node.manager.repost_state()
            assert node.posted() == expected
            result = await node.run("promote")
            assert not result.ok and "RuntimeError" in result.reason

    asyncio.run(scenario())


@pytest.mark.parametrize("name", registry.BUILTIN)
def test_builtin_driver_declares_the_protocols_that_it_implements(name: str) -> None:
    assert not undeclared(registry.load(name))


def test_driver_without_a_database_refuses_its_requests(install: Install, tmp_path: Path) -> None:
    install()

    async def scenario() -> None:
        async with running(load_config(tmp_path), tmp_path) as node:
            assert not node.manager.databases()
            with pytest.raises(RequestRefusedError):
                await node.manager.operate("web", "shop", MemberOperation.RESTART, "n1")

    asyncio.run(scenario())


def test_doctor_runs_the_checks_of_a_third_party_driver(install: Install, tmp_path: Path) -> None:
    install()
    config = load_config(tmp_path)
    (tmp_path / "podman").unlink()
    (check,) = (check for check in check_services(config, "n1").services if check.group == "web")
    assert [diagnosis.key for diagnosis in check.diagnoses] == ["program"]


@pytest.mark.parametrize(
    ("line", "key", "message"),
    [
        ('contaner = "shop"', "contaner", 'did you mean "container"?'),
        ("container = 5", "container", "is not a string"),
        ('container = "a b"', "container", "is not a valid container name"),
        ('unit = "a.service"\ncontainer = "shop"', "unit", 'is for driver = "systemd"'),
        ('promotable = true\ncontainer = "shop"', "promotable", "does not support promotion"),
    ],
)
def test_error_in_a_driver_key_has_a_line_number(
    install: Install, line: str, key: str, message: str
) -> None:
    install()
    text = GOOD + "\n" + SERVICE.replace('container = "shop"', line)
    (error,) = parse(text).errors
    assert error.key == f"group.web.service[0].{key}" and message in error.text
    assert error.line is not None and text.splitlines()[error.line - 1].startswith(key)


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("import no_such_library", "cannot be imported: ModuleNotFoundError"),
        ("", "cannot be imported: AttributeError"),
        ("PodmanDriver = 1", "is not a subclass"),
        (EXAMPLE.replace("def execute", "def other"), "does not implement execute"),
        (EXAMPLE.replace("settings_type =", "other ="), "does not set settings_type"),
        (EXAMPLE.replace("    program: str", "    name: str"), "the reserved key name"),
        (f"{EXAMPLE}\n    def quiesce_use(self): ...", "Proxy"),
    ],
    ids=["import", "attribute", "class", "abstract", "settings", "reserved key", "undeclared"],
)
def test_broken_driver_is_a_configuration_error(
    install: Install, source: str, message: str
) -> None:
    install(source)
    (error,) = parse(f"{GOOD}\n{SERVICE}").errors
    assert error.key == "group.web.service[0].driver" and message in error.text
    assert not parse(GOOD).errors, "a configuration that does not use the driver still loads"


def test_driver_registered_twice_is_an_error_that_names_both_packages(install: Install) -> None:
    install()
    install(package="other")
    with pytest.raises(registry.DriverLoadError, match="packages hamgr_podman and other"):
        registry.load("podman")


def test_entry_point_cannot_replace_a_builtin_driver(install: Install) -> None:
    install(hook="hamgr_podman:PodmanDriver")
    assert registry.load("hook").__module__ == "hamgr.drivers.hook"
    (error,) = registry.plugin_errors()
    assert "a built-in driver has the same name" in error


def test_driver_installed_after_a_failed_lookup_is_found(install: Install) -> None:
    with pytest.raises(registry.DriverLoadError, match="is not installed"):
        registry.load("podman")
    install()
    with pytest.raises(registry.DriverLoadError, match='did you mean "podman"'):
        registry.load("podmann")
    assert registry.load("podman").__name__ == "PodmanDriver"


def test_only_the_drivers_in_use_are_imported() -> None:
    program = (
        "import sys, hamgr.drivers.supervisor.manager; from hamgr.config.load import parse; "
        "assert not parse(sys.argv[1]).errors; print(*sys.modules)"
    )
    modules = subprocess.check_output([sys.executable, "-c", program, GOOD], text=True).split()
    assert "hamgr.drivers.hook" in modules
    assert not {"hamgr.drivers.ocf", "hamgr.drivers.systemd", "dbus_fast"} & set(modules)


def raising(method: str) -> str:
    """Return the example driver with one method that raises ImportError."""
    body = f"def {method}(*arguments):\n        import no_such_library\n"
    if method == "__post_init__":
        return EXAMPLE.replace("\n\nclass PodmanDriver", f"\n    {body}\n\nclass PodmanDriver")
    prefix = "async " if method == "start" else ""
    return f"{EXAMPLE}\n    {prefix}{body}"


@pytest.mark.parametrize("method", ["validate", "actions", "identity", "__post_init__"])
def test_exception_during_parsing_is_a_located_error(install: Install, method: str) -> None:
    install(raising(method))
    (error,) = parse(f"{GOOD}\n{SERVICE}").errors
    assert error.key == "group.web.service[0].driver" and error.line is not None
    assert "no_such_library" in error.text


@pytest.mark.parametrize("method", ["__init__", "configure", "start"])
def test_exception_during_setup_refuses_only_that_configuration(
    install: Install, tmp_path: Path, method: str
) -> None:
    install(raising(method))
    good = parse(GOOD).config
    assert good is not None

    async def scenario() -> None:
        async with running(good, tmp_path) as node:
            with pytest.raises(OSError, match="no_such_library"):
                await node.manager.switch_to(drivers_config(load_config(tmp_path)))
            await node.manager.switch_to(drivers_config(good))

    asyncio.run(scenario())


@pytest.mark.parametrize("method", ["__init__", "configure", "start"])
def test_exception_during_setup_delays_startup_but_not_the_cleanup(
    install: Install, tmp_path: Path, method: str
) -> None:
    install(raising(method))

    async def scenario() -> None:
        node = Node(load_config(tmp_path), tmp_path)
        with pytest.raises(OSError, match="no_such_library"):
            await node.manager.start()
        await node.manager.start_usable()
        result = await node.run("stop")
        await node.manager.close()
        assert not result.ok and "no_such_library" in result.reason

    asyncio.run(scenario())


def test_exception_in_run_is_a_failed_action(install: Install, tmp_path: Path) -> None:
    install(raising("run"))

    async def scenario() -> None:
        async with running(load_config(tmp_path), tmp_path) as node:
            result = await node.run("start")
            assert not result.ok and "no_such_library" in result.reason

    asyncio.run(scenario())


@pytest.mark.parametrize("source", ["", raising("validate")], ids=["missing", "broken"])
@pytest.mark.parametrize("named_by", ["both", "applied", "former"])
def test_startup_replaces_an_unusable_driver_with_a_placeholder(
    install: Install, tmp_path: Path, source: str, named_by: str
) -> None:
    if source:
        install(source)
    text, file = f"{GOOD}\n{SERVICE}", tmp_path / "hamgr.toml"
    file.write_text(text if named_by == "both" else GOOD)
    saved = (
        StoredConfiguration(3, GOOD, (text,))
        if named_by == "former"
        else StoredConfiguration(3, text, ())
    )
    DirectoryStore(tmp_path, {}, boot="boot").save_configuration(saved)
    startup = load_startup_config(file, lambda config: "n1", tmp_path, tmp_path, files=False)
    assert startup.revision == 3
    assert {group.name for group in cluster_spec(startup.merged).groups} == {"crm", "web"}
    (error,) = parse(text).errors

    async def scenario() -> None:
        async with running(startup.merged, tmp_path) as node:
            for action in ("probe", "stop"):
                result = await node.run(action)
                assert (result.ok, result.reason) == (False, error.text)

    asyncio.run(scenario())


def test_agent_rejects_an_unknown_driver_in_a_file_that_was_never_applied(tmp_path: Path) -> None:
    file = tmp_path / "hamgr.toml"
    file.write_text(f"{GOOD}\n{SERVICE}")
    with pytest.raises(ConfigError, match="driver"):
        load_startup_config(file, lambda config: "n1", tmp_path, tmp_path, files=True)
