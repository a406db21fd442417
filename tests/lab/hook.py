"""A test hook that implements every service action and logs each run.

Run it as `python -I -S hook.py LAB` with the agent's HAMGR_* variables. It appends one JSON line to
LAB/hooks when it starts and one when it finishes. Times are CLOCK_MONOTONIC nanoseconds, which are
comparable across nodes. Faults in the lab's state file make it fail (exit status 1) or hang until
healed.

In a lab with custom groups, the node-local file LAB/here/GROUP-SERVICE represents the running
service, and the monitor action fails without it. The module uses only the standard library so that
it starts quickly.
"""

import json
import os
import sys
import time
from pathlib import Path

RECORD = "hooks"
"""The name of the log file in the lab's directory."""
STATE = "lab.json"
HERE = "here"
FAIL, HANG = "fail", "hang"
ACTIONS = ("start", "promote", "demote", "stop", "monitor")
_POLL_INTERVAL_S = 0.01
FACTS = (
    "NODE",
    "GROUP",
    "SERVICE",
    "ACTION",
    "ROLE",
    "EPOCH",
    "FROM",
    "TO",
    "REASON",
    "PLANNED",
    "DEADLINE",
)


def injected_fault(lab: Path, node: str, action: str, service: str) -> str:
    """Return the fault injected for this action: FAIL, HANG, or an empty string."""
    hooks = json.loads((lab / STATE).read_bytes())["faults"]["hooks"]
    return next(
        (
            fault
            for fault_node, fault_action, fault, fault_service in hooks
            if (fault_node, fault_action) == (node, action) and fault_service in ("", service)
        ),
        "",
    )


def update_state(local_dir: Path, variables: dict[str, str]) -> str:
    """Apply an action to the service's state file. Return an error message, or "" on success."""
    state_file = local_dir / f"{variables['group']}-{variables['service']}"
    action, started_by = variables["action"], state_file.read_text() if state_file.exists() else ""
    if action == "monitor":
        return "" if started_by else "the service is not running"
    if action in ("start", "promote"):
        state_file.write_text(started_by or action)
    elif action == "stop" or started_by == "promote":
        state_file.unlink(missing_ok=True)
    return ""


def main(lab: Path) -> int:
    """Run the hook and return its exit status."""
    variables = {name.lower(): os.environ[f"HAMGR_{name}"] for name in FACTS}
    node, action, run = variables["node"], variables["action"], os.getpid()
    _record(lab, run=run, at=time.monotonic_ns(), facts=variables)
    while (fault := injected_fault(lab, node, action, variables["service"])) == HANG:
        time.sleep(_POLL_INTERVAL_S)
    reason = f"injected failure of {action} on {node}" if fault == FAIL else ""
    if not reason and (local_dir := lab / HERE).exists():
        reason = update_state(local_dir, variables)
    _record(lab, run=run, at=time.monotonic_ns(), ok=not reason)
    if reason:
        sys.stderr.write(f"{reason}\n")
    return int(bool(reason))


def _record(lab: Path, **line: object) -> None:
    text = json.dumps(line) + "\n"
    descriptor = os.open(lab / RECORD, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(descriptor, text.encode())  # A single write keeps concurrent lines from mixing.
    finally:
        os.close(descriptor)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
