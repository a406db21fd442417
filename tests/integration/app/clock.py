"""An application in a container image, which each node builds from BusyBox."""

from contextlib import suppress
from pathlib import Path

from tests.integration.app.harness import App
from tests.integration.app.products import Product, Wordpress
from tests.integration.app.users import ERRORS, Browser, Session
from tests.integration.install.nodes import Node, wait_for

_BUILD = """
mkdir -p image/bin image/www /srv/files /srv/exported
cp /usr/bin/busybox image/bin
for name in $(busybox --list | grep -vx busybox); do ln -sf busybox image/bin/$name; done
tar -C image -c . | podman import --change ENV=PATH=/bin - localhost/clock:1
install -d -o 60800 /srv/exported
echo /srv/exported /srv/files none bind,noauto >>/etc/fstab
systemctl disable --now apache2 mariadb
"""


class Clock(Product):
    """container/clock.toml, with a bind mount in place of a file server."""

    profile, packages = "./clock.toml", Wordpress.packages
    options = "--set files.mount=/srv/files"

    def install_software(self, node: Node) -> None:
        node.write("clock.toml", (Path(__file__).parent / "container/clock.toml").read_text())
        # A node is itself a container, without key rings, and its root is an overlay.
        node.write("/etc/containers/containers.conf", "[containers]\nkeyring = false\n")
        node.write(
            "/etc/containers/storage.conf",
            '[storage]\ndriver = "vfs"\nrunroot = "/run/containers/storage"\n'
            'graphroot = "/var/lib/containers/storage"\n',
        )
        node.run(_BUILD)

    def log_in(self, browser: Browser, password: str) -> Session:
        raise NotImplementedError


def wait_working(app: App) -> None:
    """Wait until the server shows new output of both schedulers."""
    browser, first = app.browser(), dict[str, bytes]()

    def has_grown(path: str) -> bool:
        with suppress(*ERRORS):
            return first.setdefault(path, content := browser.request(path)) != content
        return False

    wait_for(lambda: all([*map(has_grown, ("/data/loop", "/data/job"))]), "both schedulers", 400)
