"""The program that tests a revision with this node's drivers and kernel (rule 36.1).

It runs at normal priority, with the agent's privileges, and changes nothing that is in use. Its
argument is a private directory with the file REQUEST, in which it creates the file RESULT.
"""

import errno
import os
import pwd
import shutil
import signal
import socket
import sys
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from ipaddress import ip_address
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import DecodeError, json
from msgspec.structs import replace

from hamgr.adapters.machine import read_machine
from hamgr.adapters.net.desired import resolve
from hamgr.adapters.net.interfaces import NetworkState
from hamgr.adapters.net.rtnetlink import Rtnetlink
from hamgr.adapters.net.vip import GroupNetwork
from hamgr.config import sizing
from hamgr.config.apps import prerequisites
from hamgr.config.apps.application import GROUP_SUFFIXES, ROOT
from hamgr.config.apps.software import missing_files
from hamgr.config.apps.table import MARIADB
from hamgr.config.jobs import job_configs
from hamgr.config.load import parse
from hamgr.config.network import group_networks
from hamgr.config.schema import Config
from hamgr.config.specs import service_configs
from hamgr.config.validate import CLEANUP_TIME, moves_before_cleanup
from hamgr.databases.runtime.inspection import PRESENT_UNIT
from hamgr.databases.runtime.system import change_user
from hamgr.drivers import registry
from hamgr.drivers.hook import HookSettings, script_escapes
from hamgr.drivers.protocols import as_change_test
from hamgr.drivers.settings import Diagnosis, JobConfig, ServiceConfig
from hamgr.model.types import NodeName
from hamgr.options.secrets import SecretFileError, read_secret

REQUEST = "request"
"""A JSON list of the node's name, the text in use, and the new text."""
RESULT = "result"
"""The `Examination` as JSON."""
_OUTPUT_BYTES_MAX = 1 << 20
_COPIED_FILE_KEYS = ("backup.ca_file",)
"""The keys of an application's database that name no secret, but a file that hamgr copies."""

Service = ServiceConfig[Any]


class Examination(NamedTuple):
    """The result of a test."""

    errors: list[str]
    notes: Sequence[str] = ()
    """What an adoption would change."""
    is_late: bool = False
    """The test has not ended in time."""
    promotion_errors: Sequence[str] = ()
    version: str = ""
    files: Sequence[str] = ()
    """This and the two previous fields are those of `drivers.settings.Rehearsed`."""


def examine(old: Config, new: Config, node: NodeName, directory: Path) -> Examination:
    """Test what `new` changes on `node`. Errors that `old` has too are omitted."""
    all_errors = list(_network_errors(old, new, node))
    notes = _release_notes(old, new, node)
    pending = _awaiting_files(new)
    before = {each.key: each for each in service_configs(old) if node in each.nodes}
    offers = (registry.resolve(each.driver).offer(each.settings) for each in before.values())
    ports = {port for each in offers for port in (each.port, *each.other_ports)}
    all_errors += _application_errors(old, new, node)
    # `_application_errors` has examined who has these ports.
    ports.update(*(app.public_ports for app in old.applications.values() if app.is_adopting))
    adopted = {app.group("db") for app in new.applications.values() if app.old_server}
    for index, service in enumerate(service_configs(new)):
        former = before.get(service.key)
        if node not in service.nodes or (former and _tested(former) == _tested(service)):
            continue
        lacks_files = former is None and {service.group, service.key} & pending
        if lacks_files and service.group not in adopted:
            continue
        if former is not None and former.driver != service.driver:
            former = None  # A placeholder stood in for the driver.
        driver = as_change_test(registry.resolve(service.driver))
        adopt = _adoption_test(new, service, node)
        awaited = _COPIED_FILE_KEYS if lacks_files else ()
        test = partial(_test_driver, service, former, directory / str(index), adopt, awaited)
        found = run_as(driver.test_user(service.settings), test)
        errors = (
            *(() if lacks_files else secret_errors(service, former)),
            *listener_errors(service, new, ports),
            *found.errors,
        )
        name = "/".join(service.key)
        all_errors += (f"{name}: {error}" for error in errors)
        notes += (f"{name}: {note}" for note in found.notes)
    all_errors += sorted(_all_job_errors(new, node) - _all_job_errors(old, node))
    all_errors += sorted(escaping_hooks(new, node) - escaping_hooks(old, node))
    return Examination(all_errors, notes)


def escaping_hooks(config: Config, node: NodeName) -> set[str]:
    """Return the `script_errors` of all services of a node, each with its service's name."""
    return {
        f"{'/'.join(service.key)}: {error}"
        for service in service_configs(config)
        if node in service.nodes
        for error in script_errors(service, config)
    }


def script_errors(service: Service, config: Config) -> Iterator[str]:
    """Apply rule 14.7 to the scripts of a hook, which only their node can read."""
    if isinstance(service.settings, HookSettings) and moves_before_cleanup(config, service.group):
        for script, words in script_escapes(service.settings):
            yield (
                f"{script} uses `{words}`, which hamgr cannot kill, so it could run on two nodes; "
                f'set stop_within to {CLEANUP_TIME} or more, or set fencing = "required"'
            )


def _adoption_test(
    config: Config, service: Service, node: NodeName
) -> Callable[[], Iterable[Diagnosis]]:
    driver = as_change_test(registry.resolve(service.driver))
    adopt = partial(driver.test_adoption, service, node, secret_values(service))
    apps = config.applications.values()
    is_adopted = any(app.old_server and app.group("db") == service.group for app in apps)
    return partial(_despite_unit, adopt) if is_adopted and service.driver == MARIADB else adopt


def _despite_unit(adopt: Callable[[], Iterable[Diagnosis]]) -> Iterable[Diagnosis]:
    """The node masks the unit when it is set up for the application."""
    return [each for each in adopt() if each.key != PRESENT_UNIT]


def _application_errors(old: Config, new: Config, node: NodeName) -> Iterator[str]:
    # A node that is too small already must not block other changes.
    if sizing.needed_mib(new, node) > sizing.needed_mib(old, node):
        yield from map(str, sizing.missing_memory(new, node, read_machine()))
    for name, app in new.applications.items():
        former = old.applications.get(name)
        if node == app.witness and not (former and node == former.witness):
            yield from map(str, prerequisites.missing_on_witness(app))
        former = former if former and node in former.nodes else None
        if node not in app.nodes or (app == former and not app.is_adopting):
            continue
        known = [*prerequisites.missing_software(former)] if former and former.is_installed else []
        # A node that has missed an upgrade runs its command only after it has adopted the revision.
        missed = app.state.releases.keys() - (former or app).state.releases.keys()
        if not any(app.state.releases[number].install for number in missed):
            yield from (
                str(each) for each in prerequisites.missing_software(app) if each not in known
            )
        own = [*former.internal_ports] if former else []
        own += former.public_ports if former and not former.is_adopting else ()
        yield from prerequisites.occupied_ports(app, own, node)
        if node != app.old_server and not prerequisites.is_set_up(app):
            yield from prerequisites.occupied_paths(app)
            if app.old_server and name not in old.stored.app:
                yield from prerequisites.used_database(app)


def _release_notes(old: Config, new: Config, node: NodeName) -> list[str]:
    """A missing file is no error, because the commands may create it."""
    return [
        note
        for name, app in new.applications.items()
        if node in app.nodes and (former := old.applications.get(name))
        for number, release in app.state.releases.items()
        if number not in former.state.releases and (note := missing_files(release))
    ]


def _awaiting_files(config: Config) -> set[object]:
    """Return the groups and services that cannot be tested before this node generates files."""
    found: set[object] = set()
    for app in config.applications.values():
        groups = [*map(app.group, GROUP_SUFFIXES)]
        if not prerequisites.is_set_up(app):
            found.update(groups)
        found.update(product(map(app.group, ("services", "app", "jobs")), app.units))
    return found


def _all_job_errors(config: Config, node: NodeName) -> set[str]:
    jobs = (job for job in job_configs(config) if node in config.group[job.group].nodes)
    return {
        f"job {job.group}/{job.name}: {error}"
        for job in jobs
        if not job.is_from_driver
        for error in job_errors(job)
    }


def job_errors(job: JobConfig) -> Iterator[str]:
    """Yield why a job could not run on this node."""

    def test() -> Examination:
        error = f"{job.user} cannot execute {job.command[0]}; install it, or correct the command"
        return Examination([] if shutil.which(job.command[0]) else [error])

    yield from run_as("" if job.user == "root" else job.user, test).errors
    for key, file in job.secrets.items():
        if not file.startswith(f"{ROOT}/"):  # An application's files are generated after the test.
            yield from _secret_error(f"secrets.{key}", file)


def examine_adoption(config: Config, node: NodeName) -> Examination:
    """Examine only the databases that a node's first configuration would adopt."""
    errors = list[str]()
    notes = list[str]()
    for service in service_configs(config):
        driver = registry.resolve(service.driver)
        if node not in service.nodes or not driver.offer(service.settings).is_database:
            continue
        if not any(driver.missing_prerequisites([service])):  # The agent reports those.
            test = partial(_test_adoption, _adoption_test(config, service, node))
            found = run_as(as_change_test(driver).test_user(service.settings), test)
            errors += (f"{'/'.join(service.key)}: {error}" for error in found.errors)
            notes += (f"{'/'.join(service.key)}: {note}" for note in found.notes)
    return Examination(errors, notes)


def _test_adoption(adopt: Callable[[], Iterable[Diagnosis]]) -> Examination:
    return findings(list(adopt()))


def secret_values(service: Service) -> dict[str, str]:
    """Return those of a service's `secrets` that can be read, by name."""
    values = {}
    for key, file in service.secrets.items():
        with suppress(SecretFileError):
            values[key] = read_secret(file)
    return values


def _tested(service: Service) -> object:
    return service.settings, service.monitor, service.secrets


def _network_errors(old: Config, new: Config, node: NodeName) -> Iterator[str]:
    before = group_networks(old, node)
    after = group_networks(new, node)
    vips = {vip.packed for each in (*before.values(), *after.values()) for vip in each.vips}
    with closing(Rtnetlink()) as netlink:
        state = NetworkState(netlink, vips)

        def errors(network: GroupNetwork | None) -> set[str]:
            if network is None or not network.is_member:
                return set()
            # The macvlan of a virtual MAC address does not exist before the commit.
            desired = resolve("", replace(network, virtual_mac=b""), state, {})
            return {desired.error, desired.missing_link} - {""}

        for name, network in after.items():
            for error in sorted(errors(network) - errors(before.get(name))):
                yield f"{name}: {error}"


def _secret_files(service: Service) -> dict[str, str]:
    own = as_change_test(registry.resolve(service.driver)).secret_files(service.settings)
    return {**own, **{f"secrets.{key}": file for key, file in service.secrets.items()}}


def secret_errors(service: Service, former: Service | None) -> Iterator[str]:
    """Yield an error for each unreadable secret that `former` does not name too."""
    for key, file in _secret_files(service).items():
        if former is None or _secret_files(former).get(key) != file:
            yield from _secret_error(key, file)


def _secret_error(key: str, file: str) -> Iterator[str]:
    if file.startswith("/"):  # Only the agent itself can see its systemd credentials.
        try:
            read_secret(file)
        except SecretFileError as error:
            yield f"{key}: {error}"


def listener_errors(service: Service, config: Config, own_ports: set[int]) -> Iterator[str]:
    """Bind a new port, because an idle node would otherwise fail only in a failover."""
    offer = registry.resolve(service.driver).offer(service.settings)
    if not offer.port or offer.is_database:  # A running database is adopted.
        return
    address = ip_address(offer.address)
    is_vip = any(vip.address.ip == address for each in config.group.values() for vip in each.vips)
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    for port in (offer.port, *offer.other_ports):
        try:
            with socket.socket(family) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind((offer.address, 0 if port in own_ports else port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                yield f"another program uses port {port}; stop it, or choose another port"
            elif error.errno == errno.EADDRNOTAVAIL and not is_vip:
                yield (
                    f"cannot listen on {address}, which is neither a VIP nor an address of this "
                    "node"
                )
                return


def _test_driver(
    service: Service,
    former: Service | None,
    directory: Path,
    adopt: Callable[[], Iterable[Diagnosis]],
    awaited: Container[str],
) -> Examination:
    """`awaited` has the keys whose files this node gets only after the test."""
    driver = registry.resolve(service.driver)
    found = [each for each in driver.missing_prerequisites([service]) if each.key not in awaited]
    if not found:
        old = former.settings if former else None
        found = list(as_change_test(driver).test_settings(service, old, directory))
        found += adopt() if former is None else ()
    elif former is not None:
        known = list(driver.missing_prerequisites([former]))
        found = [each for each in found if each not in known]
    return findings(found)


def findings(found: Sequence[Diagnosis]) -> Examination:
    """Return a driver's errors with their remedies, and its other messages as notes."""
    return Examination(
        [f"{each.key}: {each.finding}" for each in found if each.is_error],
        [each.cause for each in found if not each.is_error],
    )


def run_as(user: str, test: Callable[[], Examination]) -> Examination:
    """Run a test in a child, as `user` unless that is empty. The child's answer is not trusted."""
    try:
        user_entry = pwd.getpwnam(user) if user else None
    except KeyError:
        return Examination([f"user {user} does not exist; install its package, or set `user`"])
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        try:
            with open(writer, "wb") as pipe:
                pipe.write(json.encode(_guarded(user_entry, test)))
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as answer:
        output = answer.read(_OUTPUT_BYTES_MAX)
    if os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGALRM:
        return Examination(["the test hangs; check the load and the disks"], is_late=True)
    try:
        return json.decode(output, type=Examination)
    except DecodeError:
        return Examination(["the driver's test ended without a result"])


def _guarded(user_entry: pwd.struct_passwd | None, test: Callable[[], Examination]) -> Examination:
    try:
        os.chdir("/")
        if user_entry is not None:
            change_user(user_entry)
        return test()
    except Exception as error:  # third-party code can raise anything
        return Examination([f"the driver cannot test the settings: {error}"])


def _main(directory: Path) -> None:
    node, *texts = json.decode((directory / REQUEST).read_bytes(), type=list[str])
    old, new = (parse(text, placeholders=True).config for text in texts)
    assert old is not None and new is not None, "the agent has validated both"
    (directory / RESULT).write_bytes(json.encode(examine(old, new, node, directory)))


if __name__ == "__main__":
    _main(Path(sys.argv[1]))
