"""Reads and changes the members of the ZooKeeper ensemble that runs on the nodes.

A change is one transaction of ZooKeeper's dynamic reconfiguration. It restarts no server, and
ZooKeeper commits it only with a majority of both the old and the new members.
"""

from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from hamgr.adapters.zookeeper_commands import Membership, membership, query
from hamgr.admin.changes.configuration import ChangeRefused, StateUnknown
from hamgr.admin.provision import zookeeper
from hamgr.config.schema import Config
from hamgr.model.types import SECOND
from hamgr.options.secrets import SecretFileError, client_context
from hamgr.options.values import ZooKeeperAddress
from hamgr.waiting import attempts

_RETRY_S = 1.0


class Ensemble(NamedTuple):
    """The answers of the configured servers that are serving, by their configured IDs."""

    answers: dict[int, Membership]

    @property
    def newest(self) -> Membership:
        """The latest membership that any server knows. It is empty if none is serving."""
        return max(self.answers.values(), key=lambda each: each.version, default=Membership())

    @property
    def serving(self) -> set[int]:
        """The voting members that are in the quorum."""
        return self.answers.keys() & self.newest.hosts.keys()


def read(config: Config) -> Ensemble:
    """Ask all servers of a managed ensemble. Raises ChangeRefused if the TLS files are unusable."""
    access = config.zookeeper
    servers = config.cluster.servers
    assert access.ca_file is not None, "a managed ensemble uses TLS"
    try:
        tls = client_context(access.ca_file, access.cert_file, access.key_file)
    except SecretFileError as error:
        raise ChangeRefused(str(error)) from None

    def ask(server: ZooKeeperAddress) -> Membership | None:
        try:
            return membership(query(tls, server, "conf", access.session_timeout / SECOND)[0])
        except OSError:
            return None

    with ThreadPoolExecutor() as pool:
        answers = zip(servers, pool.map(ask, servers.values()), strict=True)
    return Ensemble({n: each for n, each in answers if each and each.own_id in (n, 0)})


def check_change(config: Config, new: Config) -> None:
    """Raise ChangeRefused unless the ensemble of `config` can change into that of `new`."""
    ensemble = read(config)
    if not ensemble.answers:
        raise ChangeRefused(
            "ZooKeeper has no quorum", "start its servers, then repeat this command"
        )
    _require_reconfigurable(config, ensemble)
    members = ensemble.newest.hosts
    wanted = new.cluster.servers
    staying = members.keys() & wanted.keys()
    if 2 * len(staying & ensemble.serving) <= len(staying):
        raise ChangeRefused(
            "the remaining ZooKeeper servers would have no quorum",
            "start those that `hamgr status` names, or add a node first",
        )
    # Several new servers could elect a leader among themselves, without the cluster's data.
    joining = [server for number, server in wanted.items() if number not in members]
    if len(joining) > 1 and wanted.keys() - config.cluster.servers.keys():
        raise ChangeRefused(
            f"the ZooKeeper server {joining[0]} has not joined yet",
            "run `hamgr join` on its node, or remove that node, then repeat this command",
        )


def set_member(config: Config, number: int, *, is_member: bool, timeout_s: float) -> None:
    """Give the configured server `number` a vote once it has the data, or take its vote away.

    Raises ChangeRefused or StateUnknown. The call can be repeated.
    """
    from hamgr.client.zookeeper import ZooKeeperUnavailable, reconfigure

    server = config.cluster.servers[number]
    cause = ""
    for _ in attempts(timeout_s, _RETRY_S):
        ensemble = read(config)
        # A server that has not joined may still show the members of its initial file.
        others = Ensemble({n: each for n, each in ensemble.answers.items() if n != number})
        if not others.answers:
            cause = "no other server is in a quorum"
        elif is_member and number not in ensemble.answers:
            cause = f"it does not follow the leader; see `journalctl -u {zookeeper.UNIT}`"
        elif (number in others.newest.hosts) == is_member:
            return
        else:
            _require_reconfigurable(config, others)
            # ZooKeeper adds a single member only with a client port without TLS, so all are listed.
            hosts = {**others.newest.hosts, number: server.host}
            lines = [zookeeper.server_line(n, hosts[n]) for n in hosts if is_member or n != number]
            try:
                reconfigure(config, lines, others.newest.version)
                return
            except ZooKeeperUnavailable as error:
                cause = str(error)
    action = "joined" if is_member else "left"
    raise StateUnknown(f"the ZooKeeper server {server} has not {action}: {cause}")


def try_members(config: Config, numbers: set[int]) -> str:
    """Try to make these configured servers the only members, in one transaction (rule 23.7).

    Return "" if they are, or else the reason to call again. Raises ChangeRefused.
    """
    from hamgr.client.zookeeper import ZooKeeperUnavailable, reconfigure

    servers = config.cluster.servers
    ensemble = read(config)
    if ensemble.newest.hosts.keys() == numbers:
        return ""
    if absent := numbers - ensemble.answers.keys():
        return f"the ZooKeeper server {servers[min(absent)]} does not follow the leader"
    lines = [zookeeper.server_line(number, servers[number].host) for number in sorted(numbers)]
    try:
        reconfigure(config, lines, ensemble.newest.version)
    except ZooKeeperUnavailable as error:
        return str(error)
    return "ZooKeeper is changing its members"


def _require_reconfigurable(config: Config, ensemble: Ensemble) -> None:
    """Refuse a change that a server of an earlier hamgr would ignore. Its version remains 0."""
    servers = config.cluster.servers
    if outdated := [str(servers[n]) for n, each in ensemble.answers.items() if not each.version]:
        raise ChangeRefused(
            f"ZooKeeper at {', '.join(outdated)} runs with the settings of an earlier hamgr",
            f"on one node at a time, upgrade hamgr and run `systemctl restart {zookeeper.UNIT}`",
        )
