"""Sends many requests with h2load, over HTTP/1.1 and TLS.

Unlike wrk, h2load can open connections at a fixed rate, whether or not the server answers.
"""

import math
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

from tests.integration.app.single_servers import HOST
from tests.integration.install.nodes import CLIENT_ADDRESS, Site
from tests.lab.netns import run
from tests.lab.spec import LabError

PATIENCE_S = 300
"""A visitor closes the connection after waiting for this long, as browsers do."""
_ADDRESSES = [f"10.0.0.{number}" for number in range(200, 250)]
_MANY_DESCRIPTORS = ("sh", "-c", 'ulimit -n "$(ulimit -Hn)"; exec "$@"', "sh")


@dataclass(frozen=True)
class Request:
    """The arguments of `Browser.request`."""

    path: str
    body: bytes | None = None
    headers: Mapping[str, str] = field(default_factory=dict)


class Answer(NamedTuple):
    status: int
    duration_s: float


@dataclass(frozen=True)
class Answers:
    """The answers that arrived within a period."""

    answers: Sequence[Answer]
    period_s: float

    @property
    def durations_s(self) -> list[float]:
        """The durations of the successful requests."""
        return [each.duration_s for each in self.answers if each.status == HTTPStatus.OK]

    @property
    def successes_per_s(self) -> float:
        return len(self.durations_s) / self.period_s

    @property
    def failures(self) -> int:
        return len(self.answers) - len(self.durations_s)


def read_log(text: str, since: float, period_s: float) -> Answers:
    """Return the answers in h2load's log that arrived in a period, which begins at a Unix time."""
    answers = []
    for line in text.splitlines():
        began_us, status, duration_us = map(int, line.split()[:3])
        if since <= (began_us + duration_us) / 1e6 < since + period_s:
            answers.append(Answer(status, duration_us / 1e6))
    return Answers(answers, period_s)


@dataclass(frozen=True)
class Load:
    """Clients that send `requests` in equal shares. The methods raise LabError."""

    site: Site
    address: str
    requests: Sequence[Request]
    warm_up_s: float = 2

    def from_users(self, count: int, period_s: float) -> Answers:
        """Let each user send the next request as soon as the last one has been answered."""
        clients = count // len(self.requests)
        return self._run((f"--clients={clients}", "--requests=100000000"), period_s)

    def at_rate(self, per_s: float, period_s: float) -> Answers:
        """Let visitors arrive at a fixed rate, each with one request on a new connection."""
        # h2load takes whole milliseconds. Periods of 100 or more keep the error below 1%.
        share_per_s = per_s / len(self.requests)
        batch = math.ceil(share_per_s / 10)
        rate = (f"--rate={batch}", f"--rate-period={int(1000 * batch / share_per_s)}ms")
        count = math.ceil(2 * share_per_s * (self.warm_up_s + period_s)) + batch
        patience = f"--connection-active-timeout={PATIENCE_S}"
        return self._run((*rate, patience, f"--clients={count}", f"--requests={count}"), period_s)

    def _run(self, options: Sequence[str], period_s: float) -> Answers:
        with tempfile.TemporaryDirectory() as directory:
            log = Path(directory, "log")
            with ExitStack() as running:
                for number, request in enumerate(self.requests):
                    arguments = [*options, f"--log-file={log}"]
                    if request.body is not None:
                        body = Path(directory, str(number))
                        body.write_bytes(request.body)
                        arguments.append(f"--data={body}")
                    running.enter_context(self._h2load(request, arguments))
                since = time.time() + self.warm_up_s
                time.sleep(self.warm_up_s + period_s)
            return read_log(log.read_text(), since, period_s)

    @contextmanager
    def _h2load(self, request: Request, options: Sequence[str]) -> Iterator[None]:
        command = self.site.client_command(
            *(*_MANY_DESCRIPTORS, "h2load", "--h1", f"--connect-to={self.address}", *options),
            *(f"--header={name}: {value}" for name, value in request.headers.items()),
            f"https://{HOST}{request.path}",
        )
        with (
            tempfile.TemporaryFile("w+") as output,
            subprocess.Popen(command, stdout=output, stderr=output) as process,
        ):
            try:
                yield
                if process.poll() is not None:
                    output.seek(0)
                    raise LabError(f"h2load has ended early: {output.read()}")
            finally:
                process.terminate()


def use_many_addresses(site: Site) -> None:
    """Spread the client's connections over _ADDRESSES, so that no limit per client applies."""
    additions = "".join(f"address replace {each}/24 dev br0\n" for each in _ADDRESSES)
    run("ip", "-n", site.switch, "-batch", "-", script=additions)
    choices = ", ".join(f"{index} : {each}" for index, each in enumerate(_ADDRESSES))
    table = f"""table ip visitors {{
        chain source {{
            type nat hook postrouting priority srcnat
            ip saddr {CLIENT_ADDRESS} snat to numgen inc mod {len(_ADDRESSES)} map {{ {choices} }}
        }}
    }}"""
    run(*site.client_command("nft", "-f", "-"), script=table)
