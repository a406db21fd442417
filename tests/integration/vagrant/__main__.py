"""`make test-vagrant`: follow vagrant/README.md with libvirt and software emulation.

The test runs in its own network, mount and PID namespaces, with a private libvirt daemon. Nothing
that it starts outlives it. Emulation is about 20 times slower than hardware, so no time is checked.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol, TypeVar

from tests.integration.install.images import ROOT, build_package
from tests.integration.vagrant.box import SERVICES, build_box
from tests.lab.netns import run

EXAMPLE = os.environ.get("HAMGR_EXAMPLE", "crm")
NODES = ("n1", "n2", "n3")
VIP = "192.168.56.100"
WAIT_S = 3600.0
POLL_S = 10.0
PRIVATE_DIRECTORIES = (
    "/etc/libvirt",
    "/run",
    "/var/cache/libvirt",
    "/var/lib/libvirt",
    "/var/log/libvirt",
)
QEMU_SETTINGS = """\
user = "root"
group = "root"
security_driver = "none"
cgroup_controllers = []
namespaces = []
remember_owner = 0
stdio_handler = "file"
"""
T = TypeVar("T")
Ssh = Callable[[str, str], subprocess.CompletedProcess[str]]


class Example(Protocol):
    """What the lab runs. `node` has the primary database."""

    group: str
    """The group of the database."""

    def write(self, node: str, name: str) -> bool:
        """Try to add a record, and return whether that was acknowledged."""

    def records(self, node: str) -> set[str]:
        """Return the names of all records, or none after an error."""


class Database:
    """PostgreSQL alone, used from the primary's own node."""

    group = "crm"

    def __init__(self, ssh: Ssh) -> None:
        self._ssh = ssh

    def write(self, node: str, name: str) -> bool:
        table = "CREATE TABLE IF NOT EXISTS ledger (name text)"
        return not self._sql(node, f"{table}; INSERT INTO ledger VALUES ($${name}$$)").returncode

    def records(self, node: str) -> set[str]:
        return {*self._sql(node, "TABLE ledger").stdout.split()}

    def _sql(self, node: str, statement: str) -> subprocess.CompletedProcess[str]:
        return self._ssh(node, f"cd /; sudo -u postgres psql -XAtqc '{statement}'")


class Crm:
    """Tryton, used from the host through the VIP."""

    group = "crm-db"

    def __init__(self, ssh: Ssh) -> None:
        line = ssh("n3", "sudo grep password ~root/hamgr-lab/install.log").stdout
        self._password = re.findall(r"password (\S+)", line)[0]

    def write(self, node: str, name: str) -> bool:
        return bool(self._call("create", [{"name": name}]))

    def records(self, node: str) -> set[str]:
        return {row["name"] for row in self._call("search_read", [], 0, None, None, ["name"])}

    def _call(self, method: str, *arguments: object) -> Any:
        call = {"id": 1, "method": f"model.party.party.{method}", "params": [*arguments, {}]}
        curl = ("curl", "-fks", "--max-time", "300", "--noproxy", "*")
        request = ("-u", f"admin:{self._password}", "--json", json.dumps(call))
        argv = [*curl, *request, f"https://{VIP}/crm/rpc/"]
        answer = subprocess.run(argv, capture_output=True, text=True, check=False).stdout
        return json.loads(answer or "{}").get("result", ())


def main() -> int:
    """Build the package and the box, then run `follow_readme` in new namespaces."""
    if EXAMPLE not in SERVICES:
        log(f"HAMGR_EXAMPLE must be {' or '.join(SERVICES)}")
        return 2
    package = build_package()
    with tempfile.TemporaryDirectory(dir=ROOT / "build", prefix="vagrant-") as name:
        work = Path(name)
        log("building the box")
        (work / "box").mkdir()
        box = build_box(package, EXAMPLE, work / "box")
        shutil.copytree(ROOT / "vagrant", work / "lab", ignore=shutil.ignore_patterns(".vagrant"))
        environment = {
            "VAGRANT_CWD": str(work / "lab"),
            "VAGRANT_HOME": str(work / "home"),
            "VAGRANT_CHECKPOINT_DISABLE": "1",
            "VAGRANT_DEFAULT_PROVIDER": "libvirt",
            "HAMGR_BOX": "emulated",
            "HAMGR_PACKAGE": shutil.copy(package, str(work)),
        }
        return subprocess.call(
            [
                *("unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"),
                # The shell remains as process 1 and reaps the daemons' orphans.
                *("bash", "-c", '"$@"; exit $?', "init"),
                *(sys.executable, "-m", __package__, name, str(box)),
            ],
            env=os.environ | environment,
        )


def start_libvirt(work: Path) -> None:
    """Start a libvirt daemon whose files are below `work`."""
    for name in PRIVATE_DIRECTORIES:
        private = work / "libvirt" / name.lstrip("/")
        private.mkdir(parents=True)
        run("mount", "--bind", str(private), name)
    Path("/etc/libvirt/qemu.conf").write_text(QEMU_SETTINGS)
    Path("/etc/libvirt/libvirtd.conf").write_text('auth_unix_rw = "none"\nauth_unix_ro = "none"\n')
    # libvirt finds its bridges in sysfs, which shows the network namespace of the mount.
    run("mount", "-t", "sysfs", "sysfs", "/sys")
    run("ip", "link", "set", "lo", "up")
    run("libvirtd", "--daemon")


def follow_readme(work: Path, box: str) -> None:
    """Create the cluster, power off the primary, start it again, and move the database back."""
    vagrant("box", "add", "--name", "emulated", box)
    vagrant("up")
    ssh_config = work / "ssh_config"

    def ssh(node: str, command: str) -> subprocess.CompletedProcess[str]:
        # `vagrant ssh` takes several seconds of CPU time, which the machines need.
        argv = ["ssh", "-F", str(ssh_config), node, command]
        return subprocess.run(argv, capture_output=True, text=True, check=False)

    def holder(node: str, *health: str) -> str:
        """Return the holder if the cluster has this health and the VIP answers, otherwise ""."""
        result = ssh(node, "sudo hamgr status --json")
        status: dict[str, Any] = json.loads(result.stdout or "{}")
        problems = [problem["text"] for problem in status.get("problems", ())]
        log(f"{node}: {status.get('health', result.stderr.strip())} {problems}")
        if status.get("health") not in health:
            return ""
        ping = subprocess.call(["ping", "-c1", "-W5", VIP], stdout=subprocess.DEVNULL)
        [group] = (each for each in status["groups"] if each["name"] == example.group)
        return "".join(group["active"] or ()) if ping == 0 else ""

    ssh_config.write_text(run("vagrant", "ssh-config"))
    example: Example = Crm(ssh) if EXAMPLE == "crm" else Database(ssh)
    first = wait_for("a healthy cluster", lambda: holder("n2", "healthy"))
    survivor = "n3" if first == "n2" else "n2"
    print(ssh(survivor, "hamgr status").stdout, flush=True)

    assert example.write(first, "before")
    vagrant("halt", "--force", first)
    wait_for("the failover", lambda: holder(survivor, "degraded") not in ("", first))
    second = wait_for("the new primary", lambda: holder(survivor, "degraded"))
    wait_for("a write", lambda: example.write(second, "after"))
    nodes = json.loads(ssh(survivor, "hamgr status --json").stdout)["nodes"]
    assert [node["state"] for node in nodes if node["name"] == first] == ["down"], nodes

    vagrant("up", first)
    wait_for("the node to rejoin", lambda: holder(survivor, "healthy"))
    command = f"sudo hamgr switchover {example.group} --to {first} --yes --timeout 600"
    switchover = ssh(survivor, command)
    assert switchover.returncode == 0, switchover.stdout + switchover.stderr
    wait_for("the switchover", lambda: holder(survivor, "healthy") == first)
    assert example.records(first) == {"before", "after"}
    vagrant("destroy", "--force")
    log("passed")


def print_diagnosis() -> None:
    """Print the status and journal of each machine that answers, before the machines are lost."""
    command = "sudo hamgr status; sudo journalctl --no-pager --lines=300"
    for node in NODES:
        log(f"the state of {node}")
        subprocess.run(["vagrant", "ssh", node, "--no-tty", "-c", command], check=False)


def vagrant(*arguments: str) -> None:
    """Run Vagrant with its output on the terminal. Raises CalledProcessError."""
    log(f"vagrant {' '.join(arguments)}")
    subprocess.run(["vagrant", *arguments], check=True)


def wait_for(description: str, condition: Callable[[], T]) -> T:
    """Return the first true result of `condition`. Raises TimeoutError."""
    log(f"waiting for {description}")
    deadline = time.monotonic() + WAIT_S
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"gave up waiting for {description} after {WAIT_S:g} s")
        time.sleep(POLL_S)
    return result


def log(message: str) -> None:
    """Print a progress message with the time."""
    print(f"{time.strftime('%H:%M:%S')} test-vagrant: {message}", flush=True)


if __name__ == "__main__":
    if len(sys.argv) == 1:
        sys.exit(main())
    start_libvirt(Path(sys.argv[1]))
    try:
        follow_readme(Path(sys.argv[1]), sys.argv[2])
    except Exception:
        print_diagnosis()
        raise
