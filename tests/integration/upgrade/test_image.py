"""A container image is installed, failed over and upgraded on three nodes."""

import pytest

from tests.integration.app.clock import Clock, wait_working
from tests.integration.app.harness import LOCAL_BACKUP, formed_cluster
from tests.integration.install.nodes import STORAGE
from tests.integration.upgrade.versions import upgrade

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

BUILD = f"""
for tag in 1 2; do
    echo $tag >image/www/version
    tar -C image -c . | podman import --change ENV=PATH=/bin - localhost/clock:$tag
    podman save localhost/clock:$tag >{STORAGE}/clock-$tag.tar
done
"""
"""One node builds for all, because each import gives the image another ID."""
LOAD = f"for each in {STORAGE}/clock-*.tar; do podman load -i $each; done; sync -f /var/lib"


class ReplicatedClock(Clock):
    """Has its files in a replicated directory."""

    options = ""


def test_image_fails_over_and_is_upgraded() -> None:
    with formed_cluster(ReplicatedClock()) as cluster:
        app = cluster.app
        first = cluster.site.nodes[0]
        first.run(BUILD)
        cluster.site.each(lambda node: node.run(LOAD))
        app.install(LOCAL_BACKUP)
        wait_working(app)
        assert app.browser().request("/version") == b"1\n"
        written = app.browser().request("/data/loop")

        app.holder("jobs").power_off()
        wait_working(app)
        cluster.site.heal()
        cluster.wait_healthy()

        upgrade(first, "--set settings.tag=2")
        cluster.wait_healthy()
        wait_working(app)
        assert app.browser().request("/version") == b"2\n"
        assert app.browser().request("/data/loop").startswith(written)
        for node in cluster.site.nodes:
            assert {*node.run("podman ps --format '{{.Image}}'").split()} == {"localhost/clock:2"}
