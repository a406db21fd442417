"""Run libFuzzer, through atheris, on one target.

    python tests/fuzz/libfuzzer.py TARGET DATAGRAMS STATISTICS [libFuzzer arguments]

The process exits after DATAGRAMS datagrams and writes its counters to the file STATISTICS as JSON.
If DATAGRAMS is 0, only the libFuzzer arguments limit the run. This is a separate process because
libFuzzer never returns and must instrument hamgr while it is being imported.
"""

import json
import os
import sys
from collections import Counter
from pathlib import Path

import atheris

with atheris.instrument_imports(include=["hamgr"]):
    from tests.fuzz import heartbeats
    from tests.fuzz.targets import TARGETS

SAVE_EVERY = 10_000


def main(target: str, datagrams: int, statistics: Path, arguments: list[str]) -> None:
    kind, total = TARGETS[target], Counter[str]()
    heartbeats.engines()

    def run_input(data: bytes) -> None:
        total.update(heartbeats.seen(heartbeats.play(kind, data)))
        total["inputs"] += 1
        finished = datagrams and heartbeats.datagrams(total) >= datagrams
        if finished or total["inputs"] % SAVE_EVERY == 0:
            statistics.write_text(json.dumps(total))
        if finished:
            os._exit(0)  # libFuzzer has no API to stop, and has already saved its new inputs.

    atheris.Setup([sys.argv[0], *arguments], run_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]), sys.argv[4:])
