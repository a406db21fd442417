"""The program that finds what would fail this node's next start or promotion (rule 36.7).

It is a new process, so it resolves users, programs and files as a restarted agent would. It has the
agent's privileges, and changes nothing that is in use. Its standard input is a socket, on which it
receives a `RehearsalOrder` and returns the outcomes, because files would need free space.
"""

import fcntl
import math
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path

from msgspec import Struct, json, to_builtins

from hamgr import programs
from hamgr.adapters.process.masking import masked
from hamgr.agent.reconfigure import config_test
from hamgr.agent.reconfigure.config_test import Examination, Service
from hamgr.config.jobs import job_configs
from hamgr.config.keys import read_keys
from hamgr.config.load import parse
from hamgr.config.schema import Config
from hamgr.config.specs import service_configs
from hamgr.drivers import registry
from hamgr.drivers.installation import command_error
from hamgr.drivers.protocols import as_change_test
from hamgr.drivers.settings import JobConfig
from hamgr.drivers.units.definition import unit_name
from hamgr.drivers.units.driver import UnitDriver
from hamgr.files import exclude_from_reserve
from hamgr.model.types import NodeName
from hamgr.options.secrets import SecretFileError, client_context
from hamgr.ports import AGENT_SUBJECT

TEST_TIMEOUT_S = 60
"""The limit for one service, so that a hung disk does not hide the results of the others."""
_SYSTEM_FILES = (
    "/etc/passwd",
    "/etc/group",
    "/etc/fstab",
    "/var/lib/dpkg/status",
    "/usr/bin/",
    "/usr/sbin/",
)
_VOLATILE = ("/run/", "/var/", "/tmp/", "/dev/", "/proc/", "/sys/")
_UNWATCHED_KEYS = ("path", "log_file", "upstream_file")
"""A shared mount can hang, and the others change in normal operation."""
_TRANSIENT_UNITS = Path("/run/systemd/transient")


class RehearsalOrder(Struct, frozen=True):
    """What the agent asks for."""

    node: NodeName
    text: str
    """The configuration in use."""
    directory: str
    """A private directory in memory, which the program creates and removes."""
    niceness: int


class RehearsalOutcome(Struct, frozen=True):
    """The result for one service or job, or for the agent. Each error includes its remedy."""

    start_error: str = ""
    promotion_error: str = ""
    is_late: bool = False
    """The error is a timeout, which load alone can cause."""
    version: str = ""
    files: dict[str, str] = {}
    """The `signature` of each file on which the result depends."""


def signature(path: str, before_ns: float = math.inf) -> str:
    """Return a text that changes with a file. A directory's entries count if `path` ends in "/".

    A file that has changed since the Unix time `before_ns` counts as missing.
    """
    try:
        status = os.stat(path)
    except (OSError, ValueError):
        return ""
    changed = status.st_ctime_ns if path.endswith("/") or not os.path.isdir(path) else 0
    text = f"{status.st_mode} {status.st_uid} {status.st_gid} {changed}"
    return text if changed < before_ns else ""


def rehearse(text: str, node: NodeName, directory: Path) -> dict[str, RehearsalOutcome]:
    """Return the outcome for each "GROUP/SERVICE" and "GROUP/JOB" of a node, and for its agent."""
    config = parse(text, placeholders=True).config
    assert config is not None, "the agent has validated it"
    began_ns = time.time_ns()
    outcomes = {AGENT_SUBJECT: _agent(config)}
    for index, service in enumerate(service_configs(config)):
        if node in service.nodes:
            outcomes["/".join(service.key)] = _service(service, config, directory / str(index))
    for job in job_configs(config):
        if node in config.group[job.group].nodes and not job.is_from_driver:
            outcomes[f"{job.group}/{job.name}"] = _job(job)
    # A server that has started meanwhile, as after a reboot, needs another rehearsal at once.
    for files in (each.files for each in outcomes.values()):
        files.update({path: signature(path, began_ns) for path in files})
    return outcomes


def _agent(config: Config) -> RehearsalOutcome:
    """Read the keys that the running agent still has in memory. Only it can see its credentials."""
    zookeeper = config.zookeeper
    key_file = config.cluster.key_file
    errors = []
    ca_file = zookeeper.ca_file
    own = (zookeeper.cert_file, zookeeper.key_file)
    try:
        if key_file.startswith("/"):
            read_keys(key_file)
        if ca_file and all(each.startswith("/") for each in (ca_file, *own) if each):
            client_context(ca_file, *own)
    except SecretFileError as error:
        errors.append(str(error))
    return _outcome(
        Examination([]), errors, (*_SYSTEM_FILES, *_named_files([key_file, zookeeper])), {}
    )


def _service(service: Service, config: Config, directory: Path) -> RehearsalOutcome:
    driver = registry.resolve(service.driver)

    def test() -> Examination:
        if missing := list(driver.missing_prerequisites([service])):
            return config_test.findings(missing)
        found = as_change_test(driver).rehearse(service, directory)
        return config_test.findings(found.start)._replace(
            promotion_errors=config_test.findings(found.promotion).errors,
            version=found.version,
            files=found.files,
        )

    for module in as_change_test(driver).rehearsal_modules:
        with suppress(ImportError):  # The test names the missing library.
            import_module(module)
    user = as_change_test(driver).test_user(service.settings)
    found = config_test.run_as(user, partial(_in_time, test))
    errors = list(config_test.secret_errors(service, None))
    errors += config_test.script_errors(service, config)
    if issubclass(driver, UnitDriver) and not (_TRANSIENT_UNITS / unit_name(service.key)).exists():
        errors += config_test.listener_errors(service, config, set())
    named = [service.settings, service.monitor, dict(service.secrets)]
    return _outcome(found, errors, (*_named_files(named),), config_test.secret_values(service))


def _job(job: JobConfig) -> RehearsalOutcome:
    errors = list(config_test.job_errors(job))
    if not errors and (unusable := command_error(job.command)):
        errors.append(str(unusable))
    return _outcome(Examination([]), errors, (*_named_files([job.command, dict(job.secrets)]),), {})


def _in_time(test: Callable[[], Examination]) -> Examination:
    signal.alarm(TEST_TIMEOUT_S)  # This ends the child even while it waits for a file server.
    try:
        return test()
    except (TimeoutError, subprocess.TimeoutExpired) as error:
        return Examination([f"{error}; check the load and the disks"], is_late=True)
    except programs.TimedOut as error:
        return Examination([str(error)], is_late=True)


def _outcome(
    found: Examination, errors: list[str], files: tuple[str, ...], secrets: dict[str, str]
) -> RehearsalOutcome:
    def text(lines: list[str]) -> str:
        return masked(" / ".join(dict.fromkeys(lines)), tuple(secrets.values()))[:1000]

    return RehearsalOutcome(
        start_error=text([*errors, *found.errors]),
        promotion_error=text([*found.promotion_errors]),
        is_late=found.is_late and not errors,
        version=found.version,
        # After a timeout, the files may be on a disk that hangs.
        files={} if found.is_late else dict.fromkeys((*files, *found.files), ""),
    )


def _named_files(value: object) -> Iterator[str]:
    match to_builtins(
        value, enc_hook=lambda each: [*each] if isinstance(each, tuple) else f"{each}"
    ):
        case str() as path if path.startswith("/") and not path.startswith(_VOLATILE):
            yield path.rstrip("/")
        case dict() as table:
            yield from _named_files([v for key, v in table.items() if key not in _UNWATCHED_KEYS])
        case list() | tuple() as items:
            for item in items:
                yield from _named_files(item)


def _main() -> None:
    with socket.socket(fileno=os.dup(0)) as agent, agent.makefile("rb") as stream:
        # No child keeps the socket, because a service's user must not answer for the others.
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        order = json.decode(stream.readline(), type=RehearsalOrder)
        os.register_at_fork(after_in_child=lambda: os.dup2(0, agent.fileno(), inheritable=False))
        os.nice(order.niceness)
        directory = Path(order.directory)
        try:  # A child that waits for a disk cannot be killed, and such children must not pile up.
            fcntl.flock(os.open(directory.parent, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("a process of the previous one hangs; check the disks")
        shutil.rmtree(directory, ignore_errors=True)
        with suppress(OSError):  # The drivers that need it report the error.
            directory.mkdir(mode=0o700)
        exclude_from_reserve(directory)
        outcomes = rehearse(order.text, order.node, directory)
        shutil.rmtree(directory, ignore_errors=True)
        agent.sendall(json.encode(outcomes) + b"\n")


if __name__ == "__main__":
    _main()
