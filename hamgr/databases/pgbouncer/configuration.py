"""PgBouncer's files. Source: pgbouncer(5)."""

import os
import pwd
import re
import secrets
import shutil
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from msgspec import convert

from hamgr import programs
from hamgr.adapters.process import progress
from hamgr.databases.pgbouncer.messages import PoolerSetup
from hamgr.databases.pgbouncer.settings import ADMIN, PgbouncerSettings
from hamgr.databases.runtime.identity import authority_certificate
from hamgr.drivers.balancer.settings import parse_endpoint
from hamgr.files import write_file

PREPARED_STATEMENTS_SINCE = (1, 21)
_HOST = re.compile(r" = host=(\S+) ")
_AUTH_FILE = re.compile(r"^auth_file = (.+)$", re.MULTILINE)
_DEFAULTS = {
    "ignore_startup_parameters": "extra_float_digits",
    "log_connections": 0,
    "log_disconnections": 0,
    "log_stats": 0,
    # After a failed login, PgBouncer rejects queries until another one has succeeded.
    "min_pool_size": 1,
    "server_login_retry": 0.1,
    "server_connect_timeout": 3,
    # A failover closes the connections to the former primary. The timeout can therefore be long
    # enough for a suspended one.
    "tcp_keepidle": 1,
    "tcp_keepintvl": 1,
    "tcp_keepcnt": 15,
    "tcp_user_timeout": 15000,
}


def find_program() -> str:
    """Return the path of PgBouncer, or "" if it is not installed."""
    return shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin") or ""


def parse_version(text: str) -> tuple[int, ...]:
    """Return the major and minor version in a text such as "PgBouncer 1.18.0"."""
    return tuple(map(int, re.findall(r"\d+", text)[:2]))


def installed_version() -> tuple[int, ...]:
    """Return the version of the program. Raises OSError and ProgramError."""
    if not (program := find_program()):
        raise OSError("pgbouncer is not installed; install its package")
    return parse_version(programs.run([program, "--version"], limit_s=20).check().stdout)


def rejected_parameter(settings: PgbouncerSettings, file: Path) -> str:
    """Return the name of the first entry of `parameters` that PgBouncer rejects, or "".

    `file` is overwritten. Raises OSError and SubprocessError.
    """
    # PgBouncer has no option to test a file. An unknown last setting makes it exit after reading.
    file.write_text(_section({**_parameters(settings), "hamgr_end": 1}))
    names = re.findall(r"for parameter (\w+) in", progress.run([find_program(), file], 20).stderr)
    return next((name for name in names if name in settings.parameters), "")


def tls_values(settings: PgbouncerSettings, store: Callable[[bytes], Path]) -> dict[str, object]:
    """Return the TLS settings, which name the copies that `store` makes. Raises OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    values: dict[str, object] = {"server_tls_sslmode": "require"}
    name = ""
    # PgBouncer reports a successful reload even if it cannot use these files.
    try:
        if name := settings.server_ca_file:
            copy = store(Path(name).read_bytes())
            context.load_verify_locations(copy)
            values |= {"server_tls_sslmode": "verify-ca", "server_tls_ca_file": copy}
        if name := settings.cert_file:
            parts = (Path(each).read_bytes() for each in (name, settings.key_file) if each)
            copy = store(b"\n".join(parts))
            context.load_cert_chain(copy, password="")
            values |= {"client_tls_cert_file": copy, "client_tls_key_file": copy}
            values["client_tls_sslmode"] = "require"
    except ssl.SSLError as error:
        raise OSError(f"{name} or its key is not valid: {error}; replace it") from None
    return values


def revoked_roles(former: str, present: str) -> set[str]:
    """Return the roles that lose their password between two configurations. Raises OSError."""
    files = (Path(_AUTH_FILE.findall(text)[0]) for text in (former, present))
    before, after = ({*file.read_text().split("\n")} for file in files)
    return {line.split('"')[1] for line in before - after if line.startswith('"')}


def _parameters(settings: PgbouncerSettings) -> dict[str, str]:
    return {
        name: str(int(value) if isinstance(value, bool) else value)
        for name, value in settings.parameters.items()
    }


def _section(values: Mapping[str, object]) -> str:
    return "[pgbouncer]\n" + "".join(f"{name} = {value}\n" for name, value in values.items())


class PoolerFiles:
    """The files for one `PoolerSetup`. Methods block, and raise OSError."""

    def __init__(self, setup: PoolerSetup) -> None:
        self.setup = setup
        self.directory = Path(setup.directory)
        self.settings = convert(
            setup.settings, PgbouncerSettings, dec_hook=lambda kind, value: kind(value)
        )
        self.host, self.port = parse_endpoint(self.settings.listen)
        self.file = self.directory / "pgbouncer.ini"
        self.socket_directory = self.directory / "run"
        self.password_file = self.directory / "console"
        self.loaded_file = self.directory / "loaded"
        """A copy of `file` that is made when PgBouncer has read it."""
        self.parameters = _parameters(self.settings)
        self.sessions = self.settings.session_databases

    def create_directory(self) -> None:
        """Create a directory that only root can change, and only PgBouncer's group can read."""
        try:
            group = pwd.getpwnam(self.settings.user).pw_gid
        except KeyError:
            raise OSError(f"user {self.settings.user} does not exist; create it") from None
        os.setgroups([group])  # Without CAP_CHOWN, root can give a file only to its own groups.
        self.directory.parent.mkdir(exist_ok=True)
        self.directory.parent.chmod(0o711)
        for directory, mode in ((self.directory, 0o750), (self.socket_directory, 0o770)):
            directory.mkdir(0o700, exist_ok=True)
            os.chown(directory, -1, group)
            directory.chmod(mode)
        write_file(self.password_file, secrets.token_hex(24).encode(), durable=False)

    def render(self, version: tuple[int, ...]) -> str:
        """Return the text of `file`, after storing the files that it names."""
        values = {
            **_DEFAULTS,
            **({"max_prepared_statements": 200} if version >= PREPARED_STATEMENTS_SINCE else {}),
            "listen_addr": "*" if self.host == "::" else self.host,
            "listen_port": self.port,
            "unix_socket_dir": self.socket_directory,
            "pool_mode": "transaction",
            "default_pool_size": self.settings.pool_size,
            "max_client_conn": self.settings.max_connections,
            "auth_type": "scram-sha-256",
            "auth_file": self._store(self._users()),
            "admin_users": ADMIN,
            **tls_values(self.settings, self._store),
            **self._verification(),
            **self.parameters,
        }
        return self._databases() + _section(values)

    def _verification(self) -> dict[str, object]:
        """PgBouncer has no channel binding, and sends its password to any server that asks."""
        if self.settings.server_ca_file or not self.setup.authorities:
            return {}
        file = self._store(b"".join(map(authority_certificate, self.setup.authorities)))
        return {"server_tls_sslmode": "verify-ca", "server_tls_ca_file": file}

    def with_current_server(self, text: str) -> str:
        """Return a text of `file` in which only the address of the primary is replaced."""
        return _HOST.sub(lambda _: f" = host={self.server_host} ", text)

    @property
    def server_host(self) -> str:
        """The address of the primary. Without one, it is a directory that has no socket."""
        if self.setup.host is None:
            with suppress(OSError):
                if match := _HOST.search(self.loaded_file.read_text()):
                    return match[1]
        return self.setup.host or str(self.directory)

    def _databases(self) -> str:
        server = f"host={self.server_host} port={self.setup.port}"
        sessions = self.sessions
        return "[databases]\n" + "".join(
            f"{name} = {server}{' pool_mode=session' if name in sessions else ''}\n"
            for name in dict.fromkeys((*sessions, "*"))
        )

    def install(self, text: str) -> None:
        """Replace `file`."""
        write_file(self.file, text.encode(), 0o644, durable=False)

    def confirm(self, text: str) -> None:
        """Record that PgBouncer has loaded a text, and delete former passwords and keys."""
        write_file(self.loaded_file, text.encode(), durable=False)
        for file in self.directory.glob("*.copy"):
            if file.name not in text:
                file.unlink()

    def _users(self) -> bytes:
        if self.setup.secret_error:
            raise OSError(self.setup.secret_error)
        users = {**self.setup.passwords, ADMIN: self.password_file.read_text()}
        quoted = ((name, password.replace('"', '""')) for name, password in users.items())
        return "".join(f'"{name}" "{password}"\n' for name, password in quoted).encode()

    def _store(self, content: bytes) -> Path:
        """Return a file whose name changes with its content, but does not reveal a password."""
        digest = sha256(self.password_file.read_bytes() + content).hexdigest()
        file = self.directory / f"{digest[:16]}.copy"
        if not file.exists():
            write_file(file, content, 0o644, durable=False)
        return file
