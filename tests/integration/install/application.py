"""The service that the cluster manages. It runs on the nodes and uses only the standard library.

It answers each byte with the node's name, and records when it is running. It binds to the VIP
before the node has that address, which needs the package's sysctl settings.
"""

import os
import signal
import socket
import socketserver
import threading
import time

ADDRESS = ("10.0.0.100", 8000)
ACTIVITY = "/var/log/application"
"""One line with the monotonic time per 20 ms. All nodes share that clock."""
IGNORE_SIGTERM = "/run/application-ignores-sigterm"
"""While this file exists, the application ignores SIGTERM."""


class Handler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        while self.request.recv(1):
            self.request.sendall(socket.gethostname().encode())


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: os.path.exists(IGNORE_SIGTERM) or os._exit(0))
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    server = socketserver.ThreadingTCPServer(ADDRESS, Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with open(ACTIVITY, "a", buffering=1) as record:
        while True:
            record.write(f"{time.monotonic()}\n")
            time.sleep(0.02)


if __name__ == "__main__":
    main()
