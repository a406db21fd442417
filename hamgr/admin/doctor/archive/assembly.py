"""Fetches the parts of all nodes through the local agent, and packs them."""

import io
import re
import secrets
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from hamgr.admin.doctor.archive.part import Part, collect, decrypt
from hamgr.client import agent
from hamgr.client.agent import AgentError, AgentRefused
from hamgr.config.keys import read_keys
from hamgr.config.load import host_names, parse
from hamgr.model.archive import COLLECT_S, ArchiveReply, ArchiveRequest, NodePaths
from hamgr.model.types import NodeName
from hamgr.options.secrets import SecretFileError

POLL_S = 0.5
_CALL_S = 15.0
_BYTES_MAX = 32 << 20
_FILE_NAME = re.compile(r"\w[\w.-]*")


class Archive(NamedTuple):
    """The result of a collection."""

    parts: dict[NodeName, Part]
    missing: dict[str, str]
    """The reason for each node that has no part."""

    def packed(self) -> bytes:
        """Return a compressed tar file with one directory for each node."""
        files = {
            f"{node}/{name}": text
            for node, part in self.parts.items()
            for name, text in part.items()
            if _FILE_NAME.fullmatch(name)
        }
        if self.missing:
            files["missing.txt"] = "".join(f"{n}: {why}\n" for n, why in self.missing.items())
        output = io.BytesIO()
        with tarfile.open(fileobj=output, mode="w:gz") as tar:
            for name, text in sorted(files.items()):
                data = text.encode()
                info = tarfile.TarInfo(f"hamgr-diagnostics/{name}")
                info.size = len(data)
                info.mtime = int(time.time())
                info.mode = 0o600
                tar.addfile(info, io.BytesIO(data))
        return output.getvalue()


def assemble(defaults: NodePaths, hours: int) -> Archive:
    """Collect from all nodes that answer. Raises OSError if the local part cannot be redacted.

    `defaults` are used if the local agent is down. The archive then has only the local part.
    """
    run_dir = Path(defaults.run_dir)
    try:
        status = agent.status(run_dir)
        config = parse(agent.configuration(run_dir).own.document, placeholders=True).config
        keys = read_keys(config.cluster.key_file) if config else ()
    except (AgentError, SecretFileError) as error:
        return Archive({host_names()[-1]: collect(defaults, hours)}, {"other nodes": str(error)})
    paths = NodePaths(status.process.config, defaults.run_dir, status.process.state_dir)
    peers = [node.name for node in status.spec.nodes if node.name != status.node]
    with ThreadPoolExecutor(4) as pool:
        transfers = {node: pool.submit(_fetch, run_dir, node, hours) for node in peers}
        archive = Archive({status.node: collect(paths, hours)}, {})
    for node, transfer in transfers.items():
        try:
            archive.parts[node] = decrypt(transfer.result(), keys)
        except (AgentError, ValueError) as error:
            archive.missing[node] = str(error)
    return archive


def _fetch(run_dir: Path, node: NodeName, hours: int) -> bytes:
    number = secrets.randbits(63)
    data = bytearray()
    deadline = time.monotonic() + 2 * COLLECT_S
    while time.monotonic() < deadline and len(data) < _BYTES_MAX:
        request = ArchiveRequest(number=number, hours=hours, offset=len(data))
        command = {"do": "archive", "node": node, "request": request}
        reply = agent.decode(agent.run(run_dir, command, lambda text: None, _CALL_S), ArchiveReply)
        if reply.error:
            raise AgentRefused(reply.error)
        if reply.is_pending:
            time.sleep(POLL_S)
        elif not reply.data:
            return bytes(data)
        data += reply.data
    raise AgentRefused("its part is too large or arrives too slowly")
