"""Daemons in the login sessions of a node. Each is a sleep(1), and is known by its argument."""

from tests.integration.systemd.systemd_node import SystemdNode
from tests.support.netns import eventually

AS_NOBODY = "setpriv --reuid=65534 --regid=65534 --clear-groups"


def detach(program: str) -> list[str]:
    """Return a command that starts a daemon like `sudo su`, without the caller's environment."""
    return ["/bin/su", "-", "-c", f'su - nobody -s /bin/sh -c "setsid --fork {program}"']


class Sessions:
    """Finds the daemons of a node."""

    def __init__(self, node: SystemdNode) -> None:
        self._node = node

    def daemons(self, number: int) -> list[str]:
        """Return the process IDs."""
        return self._node.do("pgrep", "-f", f"^sleep {number}$", check=False).split()

    def wait_for(self, number: int) -> str:
        """Wait for a daemon, and return its control group, which must be that of a session."""
        eventually(lambda: self.daemons(number), within_s=60)
        group = self._node.do("grep", "^0::", f"/proc/{self.daemons(number)[0]}/cgroup")
        assert "/session-" in group
        return group

    def mark(self, number: int) -> str:
        """Return the timer slack of a daemon."""
        return self._node.do("cat", f"/proc/{self.daemons(number)[0]}/timerslack_ns")

    def log_in(self, script: str) -> None:
        """Run a script as root in a session that no service has opened."""
        self._node.do("systemd-run", "--wait", "--quiet", "su", "-", "-c", script)
