"""A custom fence command that controls the emulated power strip over TCP.

Usage: `python -I -S outlet.py ADDRESS PORT`

The action and the node come from the environment. The strip replies "on", "off", "done" or an error
message. The script imports only the standard library so that it starts quickly.
"""

import os
import socket
import sys

ON, OFF, FAILED = 0, 2, 1


def main(address: str, port: str) -> int:
    """Send the request to the strip and return the exit status."""
    request = f"{os.environ['HAMGR_FENCE_ACTION']} {os.environ['HAMGR_FENCE_NODE']}\n"
    with socket.create_connection((address, int(port))) as strip:
        strip.sendall(request.encode())
        answer = strip.makefile().readline().strip()
    sys.stdout.write(f"{answer}\n")
    return {"on": ON, "done": ON, "off": OFF}.get(answer, FAILED)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2]))
