"""A daemon that writes to the output of the hook that started it outlives the agent."""

import pytest

from tests.integration.field.support import active_nodes, field_lab, wait_until

pytestmark = pytest.mark.nightly


HOOK = """#!/bin/sh
case $HAMGR_ACTION in
start) touch $1/on
  setsid sh -c "while [ -e $1/on ]; do seq 20000 || exit; echo >>$1/ticks; sleep .1; done" & ;;
stop) rm -f $1/on ;;
esac
"""
GROUPS = """
[group.app]
nodes = ["n1", "n2"]
vips = ["10.77.1.100/24"]
stop_within = "2s"
[[group.app.service]]
name = "web"
start = "HOOK {here}"
stop = "HOOK {here}"
"""


def test_daemon_keeps_writing_while_the_agent_restarts_in_maintenance(tmp_path):
    hook = tmp_path / "writer"
    hook.write_text(HOOK)
    hook.chmod(0o755)
    with field_lab("daemon", custom_groups=GROUPS.replace("HOOK", str(hook))) as lab:
        (holder,) = active_nodes(lab, "app")
        ticks = lab.nodes[holder].local_dir / "ticks"
        lab.output(holder, ["hamgr", "maintenance", "on", "--yes"])
        for step in (lab.stop_agent, lab.start_agent):
            step(holder)
            before = ticks.stat().st_size
            wait_until(lambda before=before: ticks.stat().st_size > before + 5, "the daemon writes")
