"""A collector and its alerter on a database that outlives them."""

from typing import Any

import msgspec
from msgspec.structs import replace

from tests.unit.status.cluster import snapshot, status


class Agent:
    """Its peers do not respond, which is a problem. It forgets what is published."""

    async def call(self, command: Any, *_: float) -> dict[str, Any]:
        if command == {"do": "configuration"}:
            return {"own": {"revision": 4, "document": "applied", "applied_by": "alice"}}
        own = status(snapshot())
        own = replace(own, process=replace(own.process, config_revision=4))
        return {"status": msgspec.json.decode(msgspec.json.encode(own))}
