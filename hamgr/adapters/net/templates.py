"""Run scapy in a child process to build the frame templates.

Importing scapy takes 20 to 48 MiB and up to a second of CPU time. That is too much for the agent,
which locks its memory and must not stall.
"""

import asyncio
import json
import os
import sys

from hamgr.adapters.net.frames import Templates

_BUILDER_MODULE = "hamgr.adapters.net.scapy_frames"
_TIMEOUT_S = 60.0
"""The child normally needs half a second, but several seconds while the machine boots."""


async def build_templates() -> dict[int, Templates]:
    """Return the templates by IP version (4 and 6).

    Raises OSError if the child process fails or takes more than a minute.
    """
    child = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        _BUILDER_MODULE,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env={name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"},
    )
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            output, errors = await child.communicate()
    except TimeoutError:
        raise OSError(f"scapy did not build the ARP/ND frames within {_TIMEOUT_S:g} s") from None
    finally:
        if child.returncode is None:
            child.kill()
    if child.returncode:
        last_line = errors.decode(errors="replace").strip().rpartition("\n")[2]
        raise OSError(f"scapy could not build the ARP/ND frames: {last_line}")
    return {
        int(version): {name: bytes.fromhex(frame) for name, frame in frames.items()}
        for version, frames in json.loads(output).items()
    }
