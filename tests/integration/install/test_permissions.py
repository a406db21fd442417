"""What users other than root can do on an installed node."""

import json

import pytest

from tests.integration.install.cluster import status

pytestmark = pytest.mark.timeout(900)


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
        for user, arguments in (
            ("member", "switchover crm --yes"),
            ("stranger", "switchover crm --yes"),
            ("stranger", "status --json"),
        ):
            refused = hamgr(user, arguments)
            assert refused.returncode and holder.name not in refused.stdout, (user, arguments)
            assert "root" in refused.stdout + refused.stderr, "the message names the remedy"
            assert "Traceback" not in refused.stderr
    (after,) = status(holder)["groups"]
    assert (after["holder"], after["epoch"]) == (before["holder"], before["epoch"])
