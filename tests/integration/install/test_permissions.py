"""What users other than root can do on an installed node."""

import json

import pytest

from tests.integration.install.cluster import status

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


def test_group_hamgr_may_only_read_the_status_and_others_may_do_nothing(cluster):
    holder = cluster.holder()
    (before,) = status(holder)["groups"]
    holder.run("useradd --groups hamgr member; useradd stranger")

    def hamgr(user, arguments):
        return holder.attempt(f"cd /; runuser -u {user} -- hamgr {arguments}")

    with cluster.uninterrupted_load():
        allowed = hamgr("member", "status --json")
        assert allowed.returncode == 0, allowed.stdout + allowed.stderr
        assert json.loads(allowed.stdout)["groups"][0]["holder"] == holder.name
        denied = hamgr("stranger", "status --json")
        shown = json.loads(denied.stdout)
        assert denied.returncode and (shown["health"], shown["source"]) == ("unknown", "nothing")
        assert not shown["nodes"] and shown["groups"][0]["holder"] is None
        for user in ("member", "stranger"):
            refused = hamgr(user, "switchover crm --yes")
            assert refused.returncode and "root" in refused.stdout + refused.stderr, user
            assert "Traceback" not in refused.stderr
    (after,) = status(holder)["groups"]
    assert (after["holder"], after["epoch"]) == (before["holder"], before["epoch"])
