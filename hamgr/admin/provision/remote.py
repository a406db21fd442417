"""Runs commands as root on other machines, with the administrator's own `ssh`.

Secrets travel only through standard input. ssh asks its own questions on the terminal.
"""

import os
import pwd
import shlex
import socket
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hamgr import __version__, programs
from hamgr.admin.provision.files import ProvisionError
from hamgr.programs import Unlimited

_SSH_FAILED = 255
_NOT_FOUND = 127
_OPTIONS = ("ConnectTimeout=20", "ServerAliveInterval=15", "ControlMaster=auto")


class Remote:
    """One machine. The methods raise ProvisionError, with its name before each line."""

    def __init__(self, name: str, address: str, user: str | None, directory: Path) -> None:
        """`directory` holds the socket through which all commands share one login."""
        self.name = name
        self._host = _host(name, address)
        options = (*_OPTIONS, "ControlPersist=120", f"ControlPath={directory}/%C")
        self._ssh = ["ssh", "-T", *(f"-o{each}" for each in options)]
        self._ssh += ["-l", user] if user else []
        self._account = _sudo_account(user)
        self._sudo: tuple[str, ...] = ()
        self._password = ""

    def log_in(self, ask_password: Callable[[str], str | None]) -> None:
        """Verify that this version of hamgr can run as root. `ask_password` may return None."""
        if self.run("id", "-u").split()[-1:] != ["0"]:
            self._sudo = ("sudo", "-n")
            if self._attempt("true").status and (password := ask_password(self.name)):
                # With -k, sudo always reads the first line, so that the command never gets it.
                self._sudo = ("sudo", "-k", "-S", "-p", "")
                self._password = f"{password}\n"
            if (result := self._attempt("true")).status:
                raise self._error(
                    f"cannot become root: {result.stderr.strip()}; give --ssh-user root, or a "
                    "user who may use sudo"
                )
        result = self._attempt("env", "hamgr", "--version")
        if result.status == _NOT_FOUND:
            raise self._error("hamgr is not installed; run `apt-get install ./hamgr_*.deb` there")
        if (found := self._output(result).split()[-1:]) != [__version__]:
            raise self._error(f"has hamgr {''.join(found)}; install version {__version__} there")

    def run(self, *argv: str, stdin: str = "") -> str:
        """Run a command, as root after `log_in`, and return its standard output."""
        return self._output(self._attempt(*argv, stdin=stdin))

    def join(self, bundle: str, *options: str) -> None:
        """Run `hamgr join` with the text of a bundle."""
        self.run("hamgr", "join", "--as", self.name, *options, "-", stdin=bundle)

    def close(self) -> None:
        """End the login."""
        with suppress(ProvisionError):
            self._call("-O", "exit", "--", self._host)

    def _attempt(self, *argv: str, stdin: str = "") -> programs.ProgramResult:
        command = shlex.join((*self._sudo, *argv))
        result = self._call("--", self._host, command, stdin=self._password + stdin)
        if result.status == _SSH_FAILED:
            raise self._error(
                f"{result.stderr.strip()}\nmake `ssh {self._host}` work, or name another user "
                "with --ssh-user"
            )
        return result

    def _call(self, *arguments: str, stdin: str = "") -> programs.ProgramResult:
        user = None
        if account := self._account:
            groups = os.getgrouplist(account.pw_name, account.pw_gid)
            user = programs.Account(account.pw_uid, account.pw_gid, groups)
        try:
            return programs.run(
                [*self._ssh, *arguments], limit_s=Unlimited.INTERACTIVE, input=stdin, user=user
            )
        except OSError as error:
            raise ProvisionError(
                f"cannot run ssh: {error.strerror}", "install the package openssh-client"
            ) from None

    def _output(self, result: programs.ProgramResult) -> str:
        if result.status:
            raise self._error(result.stderr.strip() or f"exit status {result.status}")
        return result.stdout

    def _error(self, text: str) -> ProvisionError:
        return ProvisionError("\n".join(f"{self.name}: {line}" for line in text.splitlines()))


@contextmanager
def remote(name: str, address: str, user: str | None) -> Iterator[Remote]:
    """Yield a machine, and end its login afterwards. With `user` None, ssh chooses the user."""
    with tempfile.TemporaryDirectory(prefix="hamgr-", dir="/tmp") as directory:
        if account := _sudo_account(user):
            os.chown(directory, account.pw_uid, account.pw_gid)
        machine = Remote(name, address, user, Path(directory))
        try:
            yield machine
        finally:
            machine.close()


def _sudo_account(user: str | None) -> pwd.struct_passwd | None:
    """Return the user who has called sudo and has the keys, unless root is to log in."""
    if user != "root" and os.geteuid() == 0:
        with suppress(KeyError):
            return pwd.getpwnam(os.environ["SUDO_USER"])
    return None


def _host(name: str, address: str) -> str:
    """Prefer the name, for which ssh may have settings and a host key, if it is that machine."""
    with suppress(OSError, UnicodeError):
        if any(each[4][0] == address for each in socket.getaddrinfo(name, None)):
            return name
    return address
