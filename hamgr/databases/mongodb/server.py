"""Observes and changes one MongoDB server.

The commands follow the MongoDB Manual, "Replication Commands".

A server that a replica set lists as a member discards its data in the initial sync. A data
directory that hamgr does not know is therefore first *examined*: the server runs standalone, on a
private socket, until its data is known to be safe or the member is chosen to initiate the set.
"""

import base64
import hmac
import json
import socket
import tempfile
import threading
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pymongo
from msgspec import convert
from pymongo.errors import NetworkTimeout, OperationFailure, PyMongoError
from pymongo.uri_parser import parse_host

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.bootstrap.data_record import Comparison, DataPosition, DataRecord
from hamgr.databases.bootstrap.membership import BootstrapObservation, BootstrapReport, ServerPhase
from hamgr.databases.mongodb import adoption, config_file, oplog, parameters
from hamgr.databases.mongodb.settings import MongodbSettings
from hamgr.databases.mongodb.tls import ACCEPTING, VERIFYING, MemberTls
from hamgr.databases.runtime.identity import authority_secrets
from hamgr.databases.runtime.inspection import Inspection
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError
from hamgr.databases.runtime.unit_client import UnitClient
from hamgr.databases.self_electing.evidence import CommitBlockedError
from hamgr.databases.self_electing.server import QUERY_S, SWITCHOVER_S, OnlineJoinServer
from hamgr.databases.self_electing.settings import DATABASE_USER
from hamgr.files import make_directory, write_file
from hamgr.model.database.summary import CONNECTIONS_EXHAUSTED, ERROR, TRANSACTIONS, WARNING
from hamgr.model.types import MILLISECOND, NodeName
from hamgr.waiting import wait_until

Document = dict[str, Any]
Client = pymongo.MongoClient[Document]

NODE_TAG = "hamgrNode"
"""The tag of the members that hamgr has added, and may therefore remove."""
_PENDING_TAG = "hamgrVotePending"
"""The tag of a new member until it gets its vote. An operator may also take a vote away."""
_SECONDARY = 2
AUTHENTICATION_FAILED = 18
LOCK_ERRORS = (24, 107)
"""LockTimeout and LockFailed."""
ABSTAIN_S = 10 * 365 * 86400
"""A freeze needs a duration. This one ends only when a worker lifts it or the server exits."""
SET_DATA = "replica-set:1"
"""Stands for the data of a replica set, whose members reconcile their logs by themselves."""
_SYSTEM_DATABASES = {"admin", "config", "local"}
_COUNTED_OPERATIONS = ("insert", "query", "update", "delete")
_NO_BACKGROUND_WRITES = (
    "--setParameter=ttlMonitorEnabled=false",
    "--setParameter=disableLogicalSessionCacheRefresh=true",
)
"""A standalone server would delete expired documents and create `config.system.sessions` without
logging that, and its data would then differ from that of the other members."""

# What the data directory contained when it was examined.
_EMPTY = "empty"
_STANDALONE = "standalone"
_MEMBER = "member"


class AuthenticationError(ServerError):
    """The server refuses hamgr's account."""


def read_settings(configure: Configure) -> MongodbSettings:
    """Return the settings in a configuration."""
    return convert(configure.settings, MongodbSettings, dec_hook=lambda kind, value: kind(value))


def command(client: Client, name: str, value: object = 1, **fields: Any) -> Document:
    """Run a command in the database `admin`. Raises ServerError."""
    with _translated(name):
        return dict(client.admin.command(name, value, **fields))


@contextmanager
def _translated(activity: str) -> Iterator[None]:
    try:
        yield
    except OperationFailure as error:
        if error.code == AUTHENTICATION_FAILED:
            raise AuthenticationError(
                f"the server refuses the account {DATABASE_USER}",
                "correct the secret `password`, "
                "or create the account as docs/reference/drivers/mongodb.md describes",
            ) from None
        raise ServerError(f"{activity} failed: {(error.details or {}).get('errmsg')}") from None
    except PyMongoError as error:
        raise ServerError(f"{activity} failed: {str(error).partition(' (')[0]}") from None


def _replica_set_id(configuration: Document) -> str:
    return str(configuration.get("settings", {}).get("replicaSetId", ""))


class MongodbServer(OnlineJoinServer):
    """A member of a replica set."""

    settings: MongodbSettings
    lock_file = "WiredTiger.lock"

    def __init__(self, configure: Configure, unit: UnitClient) -> None:
        super().__init__(configure, unit)
        self._clients: dict[tuple[str, str], Client] = {}
        """The lasting connections to the local server, by address and password."""
        self._system = ""
        self._hello: Document = {}
        """The server's answer at the last observation."""
        self._contained: tuple[int, set[DataPosition]] = 0, set()
        """A server process, and positions that it is known to have."""
        self._client_settings: dict[str, int] = {}
        self._tls = MemberTls(self._private)
        self._loaded = ""
        """The version of hamgr's certificates that the server is known to use."""
        self._may_be_frozen = self._may_be_blocked = True  # An earlier worker may have done that.
        self._starts = 0

    def configure(self, configure: Configure) -> None:
        """Use a new configuration."""
        super().configure(configure)
        self.settings = read_settings(configure)

    @staticmethod
    def error_in(line: str) -> str:
        """Return the error that a line of the log reports, or "". Option errors are not JSON."""
        if '"s":"F"' not in line and '"s":"E"' not in line:
            return (
                ""
                if line.endswith("}") or line.startswith(("Starting ", "Started "))
                else line.strip()
            )
        with suppress(ValueError, KeyError):
            entry = json.loads(line)
            return " ".join(map(str, (entry["msg"], *entry.get("attr", {}).values()))).strip()
        return line

    @property
    def _private(self) -> Path:
        """The directory of hamgr's files, which only the server's user can enter."""
        return self.data / ".hamgr"

    @property
    def _origin(self) -> str:
        """What the data directory contained when it was examined, or "" if it has not been."""
        with suppress(OSError, ValueError):
            inode, origin = (self._private / "origin").read_text().split()
            # An operator may have replaced the data. An empty directory had no inode yet.
            if inode in ("0", str((self.data / self.lock_file).stat().st_ino)):
                return origin
        return ""

    def _record_origin(self, origin: str) -> None:
        lock = self.data / self.lock_file
        text = f"{lock.stat().st_ino if lock.exists() else 0} {origin}\n"
        with suppress(FileNotFoundError):
            if (self._private / "origin").read_text() == text:
                return
        make_directory(self._private)
        write_file(self._private / "origin", text.encode())

    # Connections

    def _connect(self, host: str, password: str, timeout_s: float, **login: str) -> Client:
        options: Document = {"username": DATABASE_USER, "password": password} if password else {}
        options |= login
        if (tls := self.settings.tls) is not None and not host.startswith("/"):
            options |= {"tlsCAFile": tls.ca_file, "tlsCertificateKeyFile": tls.pem_file}
            options |= {"tls": True, "tlsAllowInvalidHostnames": host == self._loopback}
        elif host != self._loopback and not host.startswith("/"):
            options |= self._tls.client_options()
        with _translated("connecting"):
            return pymongo.MongoClient(
                "mongodb://" + host.replace("/", "%2F"),
                directConnection=True,
                appname="hamgr",
                serverMonitoringMode="poll",
                serverSelectionTimeoutMS=2000,
                connectTimeoutMS=int(QUERY_S * 1000),
                socketTimeoutMS=int(timeout_s * 1000),
                **options,
            )

    @property
    def _loopback(self) -> str:
        return f"127.0.0.1:{self.settings.port}"

    @property
    def _login_address(self) -> str:
        """Where to log in to the local server. Any user can take the TCP port of a stopped one."""
        if self.has_argument(self._tls.marker) or not self.pid():
            return f"{self._private}/mongodb-{self.settings.port}.sock"
        return self._loopback

    def _as_member(self, timeout_s: float = SWITCHOVER_S) -> Client:
        """Return a new local client that logs in with the members' key, and so needs no account."""
        is_managed = self.has_argument(self._key_argument)
        key = "".join((self._private / "key").read_text().split()) if is_managed else ""
        login = {"username": "__system", "authSource": "local"} if key else {}
        return self._connect(self._login_address, key, timeout_s, **login)

    def _privileged(self) -> Client:
        """Return a lasting local client that, if possible, does not depend on hamgr's account."""
        if not self.has_argument(self._key_argument):
            return self._local(self.password)
        key = self._login_address, f"key {(self._private / 'key').read_text()}"
        if (client := self._clients.get(key)) is None:
            client = self._clients[key] = self._as_member(QUERY_S)
        return client

    def _local(self, password: str = "", host: str = "") -> Client:
        key = host or (self._login_address if password else self._loopback), password
        if (client := self._clients.get(key)) is None:
            client = self._clients[key] = self._connect(*key, QUERY_S)
        return client

    def _discard_clients(self) -> None:
        """Forget the signed cluster time, which a server cannot verify until it reaches its set."""
        while self._clients:
            # Closing waits for the stopped server.
            threading.Thread(target=self._clients.popitem()[1].close, daemon=True).start()

    def _remote(self, host: str) -> Client:
        """Return a new client of hamgr's account. The caller closes it."""
        return self._connect(host, self.password, SWITCHOVER_S)

    # Observation

    def observe(self) -> BootstrapObservation:
        """Return the state of the running server, even if authentication fails."""
        if self.has_argument(self._examine_argument):
            return self._examine()
        if self.has_argument(self._isolate_argument):
            command(self._local(host=self._isolated_socket), "hello")
            return BootstrapObservation(phase=ServerPhase.ISOLATED, transactions=SET_DATA)
        hello = self._hello = command(self._local(), "hello")
        is_managed = self.has_argument(self._key_argument)
        is_working = hello["isWritablePrimary"] or hello.get("secondary")
        if is_managed and not is_working and (self._private / "key").read_text() != self._key():
            return BootstrapObservation(
                phase=ServerPhase.FAILED
            )  # The server reads its key only at its start.
        if "setName" not in hello:
            is_too_strict = self._tls.mode == ACCEPTING and self.has_argument(
                f"--tlsMode={VERIFYING}"
            )
            if not is_managed or is_too_strict:
                known = "" if is_managed else self._standalone_data
                return BootstrapObservation(phase=ServerPhase.FAILED, transactions=known)
            # A member that was removed from its set answers like one that has never been in it.
            if origin := self._origin:
                self._record_origin(origin)  # A new directory has its inode now.
            known = {_EMPTY: "", _MEMBER: SET_DATA}.get(origin, self._standalone_data)
            system = self._stored_system() if origin == _MEMBER else ""
            return BootstrapObservation(
                phase=ServerPhase.OUTSIDE, transactions=known, system=system
            )
        if hello["setName"] != self.settings.replica_set:
            raise ServerError(self._other_set(hello["setName"]))
        if is_managed:
            self._record_origin(_MEMBER)
        phase = ServerPhase.RECOVERING
        problem = "catching up with the replica set"
        if hello["isWritablePrimary"]:
            phase = ServerPhase.PRIMARY
            problem = ""
        elif hello["secondary"]:
            phase = ServerPhase.REPLICA
            problem = "" if "primary" in hello else "there is no primary"
            if not problem and _PENDING_TAG in hello.get("tags", {}):
                phase = ServerPhase.RECOVERING
                problem = "the new member has no vote yet; wait before you stop another member"
        # An election ID ends with the term.
        term = int.from_bytes(hello["electionId"].binary[4:]) if "electionId" in hello else 0
        return BootstrapObservation(
            phase=phase,
            transactions=SET_DATA,
            system=self._system,
            term=term,
            problem=problem,
            credential=self._tls.mode,
            client_settings=self._client_settings,
        )

    def _stored_system(self) -> str:
        """Return the ID of the replica set that has written the data, or "" if it is unknown."""
        with suppress(ServerError), _translated("reading the configuration"):
            return _replica_set_id(self._privileged().local["system.replset"].find_one() or {})
        return ""

    def compare(self, seen: BootstrapObservation, record: DataRecord) -> Comparison | None:
        """Look for the recorded entry in the oplog."""
        wanted = record.position
        if seen.phase is ServerPhase.OUTSIDE:
            return None if seen.transactions == SET_DATA else Comparison(record, not wanted.text)
        if seen.phase is ServerPhase.ISOLATED:
            return self._compare_isolated(record)
        client = self._privileged()
        pid = self.pid()
        if self._contained[0] != pid or not self._system:
            system = _replica_set_id(command(client, "replSetGetConfig")["config"])
            self._system = system
            self._contained = (pid, set())
        with _translated("reading the oplog"):
            is_contained = (
                not wanted.text
                or wanted in self._contained[1]
                or oplog.contains(client.local["oplog.rs"], self._system, wanted)
            )
        position = oplog.position(self._system, self._hello)
        self._contained = pid, {position, wanted} if is_contained else set()
        return Comparison(record, is_contained, position)

    def _compare_isolated(self, record: DataRecord) -> Comparison:
        local = self._local(host=self._isolated_socket).local
        wanted = record.position
        with _translated("reading the oplog"):
            stored = local["system.replset"].find_one()
            # An interrupted initial sync begins again, and its oplog proves nothing.
            if not stored or local["replset.minvalid"].find_one({"doingInitialSync": True}):
                return Comparison(record, not wanted.text)
            system = _replica_set_id(stored)
            last = local["oplog.rs"].find_one({}, ("ts", "t"), sort=[("$natural", -1)])
            is_contained = not wanted.text or oplog.contains(local["oplog.rs"], system, wanted)
        return Comparison(record, is_contained, oplog.position_at(system, last))

    def prove_commit(self) -> None:
        """Have a majority flush an entry of the oplog that changes no data."""
        concern = {"w": "majority", "j": True, "wtimeout": int(QUERY_S * 800)}
        note = {"hamgr": self.config.node}
        admin = self._privileged().admin
        with _translated("appendOplogNote"):
            try:
                reply = admin.command("appendOplogNote", data=note, writeConcern=concern)
            except (NetworkTimeout, OperationFailure) as error:
                # A wait for the replicas ends with `wtimeout`, before the socket's timeout.
                if isinstance(error, NetworkTimeout) or error.code in LOCK_ERRORS:
                    raise CommitBlockedError("writes are blocked; check db.currentOp()") from None
                raise
        if failure := reply.get("writeConcernError"):
            raise ServerError(f"{failure.get('errmsg')}", "check the other members")

    def log_in(self) -> str:
        """Open a new session, and return why a working server refuses it, or ""."""
        try:
            with self._as_member(QUERY_S) as client:
                command(client, "ping")
        except AuthenticationError as error:
            return str(error)
        except ServerError:
            # At its limit, the server closes a connection without a message. A client needs two.
            if command(self._privileged(), "serverStatus")["connections"]["available"] > 2:
                raise
            return CONNECTIONS_EXHAUSTED
        return ""

    def volumes(self) -> list[Path]:
        """Return the data directory and the journal, which may be a link to another volume."""
        return [self.data, self.data / "journal"]

    async def abstain(self, must_abstain: bool) -> None:
        """Keep the member out of elections. It still votes, and copies a newer member's oplog."""
        starts = self._starts
        if must_abstain or self._may_be_frozen:
            self._may_be_frozen = True
            await run_blocking(partial(self._set_frozen, must_abstain))
            self._may_be_frozen = must_abstain
        if starts == self._starts:
            await self.unblock_peers()

    async def unblock_peers(self) -> None:
        """Let the server connect to the other members."""
        starts = self._starts
        if self._may_be_blocked and len(self.config.policy.members) > 1:
            await self._unit.block_peers(is_blocked=False)
            self._may_be_blocked = starts != self._starts

    def _set_frozen(self, must_abstain: bool) -> None:
        if self.has_argument(self._examine_argument):
            return
        if "setName" not in self._hello:
            with _translated("reading the configuration"):
                if self._privileged().local["system.replset"].find_one() is None:
                    return  # Such a server refuses a freeze, and will copy only a primary.
        if not self._hello.get("isWritablePrimary"):
            command(self._privileged(), "replSetFreeze", ABSTAIN_S if must_abstain else 0)
        elif must_abstain:
            command(self._privileged(), "replSetStepDown", ABSTAIN_S, force=True)

    @property
    def _standalone_data(self) -> str:
        return f"standalone-{self.config.node}:1"

    def _other_set(self, name: str) -> str:
        return (
            f"{self.data} belongs to the replica set {name}; correct replica_set or "
            "data_directory, or run `hamgr database reinit`"
        )

    def _examine(self) -> BootstrapObservation:
        if self._origin:
            return BootstrapObservation(
                phase=ServerPhase.FAILED
            )  # The server must restart as a member.
        client = self._local(host=str(self._private / "examine.sock"))
        with _translated("examining the data"):
            stored = client.local["system.replset"].find_one()
            has_data = bool(set(client.list_database_names()) - _SYSTEM_DATABASES)
            has_data |= client.admin["system.users"].find_one() is not None
        if stored is not None and stored["_id"] != self.settings.replica_set:
            raise ServerError(self._other_set(stored["_id"]))
        if stored is None and has_data:
            return BootstrapObservation(
                phase=ServerPhase.OUTSIDE, transactions=self._standalone_data
            )
        self._record_origin(_EMPTY if stored is None else _MEMBER)
        return BootstrapObservation(phase=ServerPhase.FAILED)

    # The process

    @property
    def _examine_argument(self) -> str:
        return f"--bind_ip={self._private}/examine.sock"

    @property
    def _key_argument(self) -> str:
        return f"--keyFile={self._private}/key"

    @property
    def _isolated_socket(self) -> str:
        return f"{self._private}/isolated.sock"

    @property
    def _isolate_argument(self) -> str:
        return f"--bind_ip={self._isolated_socket}"

    async def start(self) -> None:
        """Start the server as a member, or for the examination of its data."""
        arguments = await run_blocking(self._prepare_start)
        if len(self.config.policy.members) > 1:
            # No option starts a server frozen, so it must not ask for votes before `abstain`.
            self._starts = self._starts + 1
            self._may_be_blocked = True
            await self._unit.block_peers(is_blocked=True)
        await self.launch(arguments)

    def _prepare_start(self) -> list[str]:
        is_initialized = self.is_initialized()
        key = self._key()
        make_directory(self._private)
        if not is_initialized:
            self._record_origin(_EMPTY)
        self._system = ""
        self._discard_clients()
        if is_initialized and not self._origin:
            return self._private_arguments(self._examine_argument)
        (self._private / "key").write_text(key)
        if self.settings.tls is None:
            self._loaded = self._tls.renew(self.config, authority_secrets(self.config))
            self._tls.set_mode(
                self._tls.mode or (ACCEPTING if self._origin == _MEMBER else VERIFYING)
            )
        return self._member_arguments(self._private)

    async def start_isolated(self) -> None:
        """Start a member without its address. It recovers, but does not find itself in the set."""
        if await run_blocking(lambda: self.is_initialized() and self._origin == _MEMBER):
            name = f"--replSet={self.settings.replica_set}"
            arguments = partial(self._private_arguments, self._isolate_argument, name)
            await self.launch(await run_blocking(arguments))
        else:
            await self.start()

    def _private_arguments(self, *arguments: str) -> list[str]:
        common = self._arguments(self._private, config_file.storage_only(self.settings))
        return [*common, "--nounixsocket", *arguments, *_NO_BACKGROUND_WRITES]

    async def inspect(self) -> Inspection:
        """Compare the running server with the one that `start` would run."""
        with self._connect(self._loopback, "", QUERY_S) as client:
            try:
                command(client, "hello")
            except ServerError as error:
                raise ServerError(
                    f"{error}",
                    "set port and tls as the server has them, and let it listen on 127.0.0.1",
                ) from None
            with suppress(ServerError):
                command(client, "getCmdLineOpts")
                return Inspection(obstacles=[adoption.NO_AUTHENTICATION])
        with (
            self._connect(self._loopback, self.password, QUERY_S) as client,
            tempfile.TemporaryDirectory() as directory,
        ):
            arguments = self._member_arguments(Path(directory))
            return adoption.inspect(self.settings, arguments, self._key(), partial(command, client))

    def _arguments(self, directory: Path, options: Document) -> list[str]:
        """Return the arguments of every start. `options` are written to a file in `directory`."""
        arguments = parameters.arguments(self.settings)
        if options:
            (directory / "mongod.conf").write_text(json.dumps(options))
            arguments.append(f"--config={directory}/mongod.conf")
        return [*arguments, f"--dbpath={self.data}", f"--port={self.settings.port}"]

    def _member_arguments(self, directory: Path) -> list[str]:
        settings = self.settings
        options = config_file.read(self.settings)
        arguments = self._arguments(directory, options)
        arguments += [f"--replSet={settings.replica_set}", self._key_argument, "--bind_ip_all"]
        # By default, a member waits 15 seconds for its clients before it shuts down.
        arguments.append("--setParameter=shutdownTimeoutMillisForSignaledShutdown=1000")
        if any(":" in address for address in self.config.addresses[self.config.node]):
            arguments.append("--ipv6")
        # Otherwise an empty member could copy an outdated one, and be elected with its vote.
        arguments.append("--setParameter=initialSyncSourceReadPreference=primary")
        # By default, a copy waits a day for a failed source, and commits may wait for the copy.
        arguments.append("--setParameter=initialSyncTransientErrorRetryPeriodSeconds=10")
        # Otherwise any local user could create the first account.
        arguments.append("--setParameter=enableLocalhostAuthBypass=false")
        if settings.tls is None:
            arguments += [*self._tls.arguments(), f"--unixSocketPrefix={self._private}"]
        else:
            arguments += [
                "--nounixsocket",
                "--tlsMode=requireTLS",
                f"--tlsCAFile={settings.tls.ca_file}",
                f"--tlsCertificateKeyFile={settings.tls.pem_file}",
            ]
            if "net.tls.CAFile" not in options:  # Otherwise the file decides this.
                arguments.append("--tlsAllowConnectionsWithoutCertificates")
        return arguments

    def renew_certificates(self) -> None:
        """Load new certificates, and begin to verify the members once all of them have one."""
        tls = self._tls
        if not self.has_argument(tls.marker):
            return
        if (version := tls.renew(self.config, authority_secrets(self.config))) != self._loaded:
            with self._as_member() as client:
                command(client, "rotateCertificates")
            self._loaded = version
        if tls.mode == VERIFYING or "setName" not in command(self._local(), "hello"):
            return
        with self._as_member() as client:
            members = command(client, "replSetGetConfig")["config"]["members"]
            if tls.are_verifiable(member["host"] for member in members):
                if command(client, "getParameter", tlsMode=1)["tlsMode"] != VERIFYING:
                    command(client, "setParameter", tlsMode=VERIFYING)
                tls.set_mode(VERIFYING)

    def _key(self) -> str:
        """Return the key with which the members authenticate each other."""
        digest = hmac.digest(self.password.encode(), b"hamgr replica set key", "sha384")
        return self.config.secrets.get("key") or base64.b64encode(digest).decode()

    async def leave(self) -> None:
        """Stop a server that must be started with other options."""
        await self.stop()

    # The replica set

    def _member(self, number: int) -> Document:
        node = self.config.node
        return {
            "_id": number,
            "host": self.endpoint(node, self.settings.port),
            "tags": {NODE_TAG: node},
        }

    def bootstrap(self, absent: Collection[NodeName]) -> None:
        """Initiate the replica set. Standalone data is first restarted as a member's."""
        if self.has_argument(self._examine_argument):
            self._record_origin(_STANDALONE)
            return
        timeout_ms = self.settings.election_timeout // MILLISECOND
        configuration = {
            "_id": self.settings.replica_set,
            "members": [self._member(0)],
            "settings": {
                "electionTimeoutMillis": timeout_ms,
                "heartbeatIntervalMillis": min(timeout_ms // 4, 2000),
                "heartbeatTimeoutSecs": timeout_ms // 1000,
            },
        }
        with self._as_member() as client:
            command(client, "replSetInitiate", configuration)

    def copy(self, source: BootstrapReport) -> None:
        """Join the replica set, which then copies the data by an initial sync."""
        self.join(source)

    def join(self, source: BootstrapReport) -> None:
        """Have the primary add this member, and wait until the server knows that."""
        is_set_verifying = source.server.credential == VERIFYING
        if self.settings.tls is None and self._tls.mode == VERIFYING and not is_set_verifying:
            self._tls.set_mode(ACCEPTING)  # `observe` now has the server restarted.
            return
        with self._remote(self.endpoint(source.node, self.settings.port)) as client:
            primary = command(client, "hello").get("primary")
        if primary is None:
            raise ServerError("the replica set has no primary that could add this member")
        with self._remote(primary) as client:
            members = command(client, "replSetGetConfig")["config"]["members"]
            own = self._member(max(member["_id"] for member in members) + 1)
            own |= {"votes": 0, "priority": 0, "tags": {**own["tags"], _PENDING_TAG: "true"}}
            addresses = self.config.addresses[self.config.node]
            port = self.settings.port
            if not any(is_local(member["host"], addresses, port) for member in members):
                _change_members(client, add=own)
        if not wait_until(lambda: "setName" in command(self._local(), "hello"), SWITCHOVER_S, 0.2):
            raise ServerError(
                "the replica set does not reach this member",
                "check the firewall, and that all nodes have the same secrets",
            )

    def switch_over(self) -> None:
        """Have the primary step down while the other members are kept from being elected."""
        local = self._local(self.password)
        hello = command(local, "hello")
        if "primary" not in hello:
            raise ServerError("the replica set has no primary; it is electing one")
        if hello.get("passive"):
            raise ServerError("this member has priority 0", "raise it with rs.reconfig()")
        status = command(local, "replSetGetStatus")
        others = [m["name"] for m in status["members"] if m["health"] and not m.get("self")]
        committed = oplog.position_at("", status["optimes"]["lastCommittedOpTime"])
        with ExitStack() as stack:
            clients = {host: stack.enter_context(self._remote(host)) for host in others}
            if hello["primary"] not in clients:
                raise ServerError("the primary is unreachable; the replica set is electing one")
            for host, client in clients.items():
                stack.callback(_unfreeze_if_current, client, committed)
                if host != hello["primary"]:
                    _freeze(client, int(SWITCHOVER_S))
            _freeze(local, 0)
            try:
                command(clients[hello["primary"]], "ping")
            except ServerError:  # The election also deposes a primary that accepts no connection.
                _step_up(local)
                return
            command(
                clients[hello["primary"]],
                "replSetStepDown",
                int(SWITCHOVER_S),
                secondaryCatchUpPeriodSecs=int(QUERY_S),
            )
            _step_up(local)

    def maintain(self) -> None:
        """Record an adopted member, create hamgr's account, and update the list of members."""
        if self._origin != _MEMBER:
            with suppress(AuthenticationError):
                # With a wrong data_directory, the port could belong to another server.
                if command(self._local(self.password), "serverStatus")["pid"] == self.pid():
                    self._record_origin(_MEMBER)
        if not command(self._local(), "hello")["isWritablePrimary"]:
            return
        client = self._local(self.password)
        try:
            members = command(client, "replSetGetConfig")["config"]["members"]
        except AuthenticationError as error:
            try:
                self._create_first_account()
            except ServerError:
                raise error from None
            return
        for member in members:
            node = member.get("tags", {}).get(NODE_TAG)
            if node not in (None, self.config.node, *self.config.policy.members):
                _change_members(client, remove=member)
                return
            if member.get("tags", {}).pop(_PENDING_TAG, None) and _may_vote(client, member):
                _change_members(client, remove=member, add=member | {"votes": 1, "priority": 1})
                return

    def _create_first_account(self) -> None:
        with self._as_member() as client:
            # The server itself refuses an anonymous client once it has an account.
            is_member = self.has_argument(self._key_argument)
            if is_member and command(client, "usersInfo", {"forAllDBs": True})["users"]:
                raise ServerError("the database already has accounts")
            command(client, "createUser", DATABASE_USER, pwd=self.password, roles=["root"])

    def measure(self) -> dict[str, str]:
        """Return the lag, the number of operations and the rollbacks. Also read the settings."""
        last_write = command(self._local(), "hello").get("lastWrite", {})
        if last_write.get("opTime", {}).get("t", 0) <= 0:
            return {}  # The initial sync may not have copied hamgr's account yet.
        client = self._local(self.password)
        details = {}
        status = command(client, "replSetGetStatus")
        own: Document = next((member for member in status["members"] if member.get("self")), {})
        primary: Document = next(
            (member for member in status["members"] if member["state"] == 1), {}
        )
        if own is not primary and "optimeDate" in own and "optimeDate" in primary:
            lag = primary["optimeDate"] - own["optimeDate"]
            details["lag_s"] = str(max(0, int(lag.total_seconds())))
        options = command(client, "getCmdLineOpts")["parsed"]
        # Until its first restart, an adopted or upgraded member lacks hamgr's own TLS options.
        is_final = self.settings.tls is not None or self.has_argument(self._tls.marker)
        self._client_settings = config_file.client_settings(options) if is_final else {}
        statistics = command(client, "serverStatus")
        if statistics["connections"]["available"] <= 0:
            details[WARNING] = CONNECTIONS_EXHAUSTED
        operations = statistics["opcounters"]
        details[TRANSACTIONS] = str(sum(operations[name] for name in _COUNTED_OPERATIONS))
        is_verifying = self._tls.mode == VERIFYING and self.has_argument(self._tls.marker)
        if self.settings.tls is None and not is_verifying:
            details[ERROR] = (
                "this member does not verify the others, because not all of them have hamgr's "
                "certificates yet; run `hamgr group restart --database`"
            )
        if files := list((self.data / "rollback").glob("*/*.bson")):
            details["rollback_files"] = str(len(files))
            details[ERROR] = (
                f"writes were rolled back; recover what you need from {self.data}/rollback, and "
                "then remove that directory"
            )
        if status.get("tooStale"):
            details[ERROR] = (
                "this member cannot catch up, because no oplog has the changes that it lacks; run "
                "`hamgr database reinit`, and consider a larger oplog"
            )
        if peers := [m["name"] for m in status["members"] if m.get("authenticated") is False]:
            details[ERROR] = (
                f"this member has another key than {', '.join(peers)}; give all nodes the same "
                "secrets"
            )
        return details


def is_local(host: str, addresses: Collection[str], port: int) -> bool:
    """Return whether a member's "name:port" denotes the server with these addresses and this port.

    An adopted replica set may use names. Raises ServerError if one cannot be resolved, because a
    server that is listed twice leaves the set.
    """
    name, its_port = parse_host(host)
    if its_port != port:
        return False
    try:
        found = {ip_address(entry[4][0]) for entry in socket.getaddrinfo(name, port)}
    except OSError as error:
        raise ServerError(
            f"cannot resolve the member {host}: {error}", "correct the name, or remove the member"
        ) from None
    # Debian maps a machine's own name to 127.0.1.1.
    return any(each.is_loopback or each in map(ip_address, addresses) for each in found)


def _may_vote(primary: Client, member: Document) -> bool:
    """Return whether a new member has caught up, or its vote would not raise the majority.

    MongoDB itself would always wait for the copy, so that two voters could not lose one meanwhile.
    """
    status = command(primary, "replSetGetStatus")
    states = {each["_id"]: each["state"] for each in status["members"]}
    return bool(states.get(member["_id"]) == _SECONDARY or status["votingMembersCount"] % 2 == 0)


def _change_members(
    primary: Client, add: Document | None = None, remove: Mapping[str, Any] | None = None
) -> None:
    """Add, remove or replace one member. The version makes a concurrent change fail."""
    configuration = command(primary, "replSetGetConfig")["config"]
    members = [m for m in configuration["members"] if not remove or m["host"] != remove["host"]]
    configuration["members"] = [*members, add] if add else members
    configuration["version"] += 1
    configuration.pop("term", None)
    command(primary, "replSetReconfig", configuration, maxTimeMS=int(2 * QUERY_S * 1000))


def _freeze(client: Client, seconds: int) -> None:
    """Keep a secondary from being elected, or with 0 allow it again. Errors do no harm."""
    with suppress(ServerError):
        command(client, "replSetFreeze", seconds)


def _unfreeze_if_current(client: Client, committed: DataPosition) -> None:
    """End a freeze, unless the member is outdated. It may have no worker to freeze it again."""
    with suppress(ServerError):
        if oplog.position("", command(client, "hello")) >= committed:
            _freeze(client, 0)


def _step_up(client: Client) -> None:
    """Run for election until the member wins. It loses while another has a newer log."""
    deadline = time.monotonic() + QUERY_S
    while (hello := command(client, "hello")).get("primary") != hello.get("me"):
        try:
            command(client, "replSetStepUp")
        except ServerError:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.05)
