"""An SMTP server on a site's switch, which records messages with their sender's login."""

import base64
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from tests.integration.install.nodes import CLIENT_ADDRESS
from tests.lab import netns

PORT = 2525


class Mail(NamedTuple):
    password: str
    text: str


@contextmanager
def receiving(namespace: str) -> Iterator[list[Mail]]:
    """Yield the list to which each message is added."""
    received: list[Mail] = []

    class Handler(socketserver.StreamRequestHandler):
        timeout = 30

        def answer(self, text: str) -> str:
            self.wfile.write(f"{text}\r\n".encode())
            return self.rfile.readline().decode()

        def handle(self) -> None:
            password, reply = "", "220 ready"
            while words := self.answer(reply).split():
                verb = words[0].upper()
                replies = {"EHLO": "250-hi\r\n250 AUTH PLAIN", "AUTH": "235 ok", "QUIT": "221 bye"}
                reply = replies.get(verb, "250 ok")
                if verb == "AUTH":
                    login = base64.b64decode("".join(words[2:]) or self.answer("334 "))
                    password = login.decode().rpartition("\0")[2]
                elif verb == "DATA":
                    text = self.answer("354 go on")
                    while (line := self.rfile.readline()) not in (b".\r\n", b""):
                        text += line.decode()
                    received.append(Mail(password, text))

    class Server(socketserver.ThreadingTCPServer):
        allow_reuse_address = daemon_threads = True

    with netns.entered(namespace):
        server = Server((CLIENT_ADDRESS, PORT), Handler)
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield received
        finally:
            server.shutdown()
