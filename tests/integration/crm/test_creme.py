"""The users of the Creme example lose no login, file or job, and the status covers the files."""

import signal

import pytest

from tests.integration.crm.browsers import CremeUser
from tests.integration.crm.clients import CremeClient
from tests.integration.crm.scenarios import Scenarios, Uploads
from tests.integration.crm.sites import FILES_DISK, CremeSite
from tests.integration.install.cluster import status
from tests.integration.install.nodes import Node, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

MOUNT_PROCESS, SERVER = r"glusterfs .* /srv/files", r"gunicorn"


def wait_reported(crm: CremeSite, node: Node) -> None:
    def subjects() -> set[str]:
        return {each["subject"] for each in status(crm.others(node)[0])["problems"]}

    wait_for(lambda: f"creme/files/{node}" in subjects(), f"a problem of the files on {node}")


def missing_on(node: Node, uploads: Uploads) -> list[int]:
    directory = node.file(f"{FILES_DISK}/srv-files/brick/upload")
    stored = {each.read_bytes() for each in directory.glob("*/*")}
    return [number for number, content in uploads.files if content not in stored]


class TestCreme(Scenarios):
    site_type, user_type, client_type = CremeSite, CremeUser, CremeClient

    def test_missing_copy_is_reported_until_it_has_every_file(self, crm: CremeSite) -> None:
        node = crm.nodes[1]
        with self.uploading() as uploads:
            node.run("chmod -x /usr/sbin/glusterfsd")
            try:
                node.signal(node.processes("glusterfsd"), signal.SIGKILL)
                wait_reported(crm, node)
            finally:
                node.run("chmod +x /usr/sbin/glusterfsd")
        crm.wait_healthy()
        assert missing_on(node, uploads) == []

    def test_uploads_continue_while_one_disk_hangs(self, crm: CremeSite) -> None:
        node = crm.nodes[0]
        servers = [each.processes(SERVER) for each in crm.nodes]
        with self.uploading() as uploads:
            node.disks[FILES_DISK].hang()
            try:
                uploads.wait_more(within_s=60)
                wait_reported(crm, node)
                assert uploads.damaged() == []
            finally:
                node.repair_disks()
        crm.wait_healthy()
        assert missing_on(node, uploads) == []
        assert [each.processes(SERVER) for each in crm.nodes] == servers

    def test_hung_mount_is_reported(self, crm: CremeSite) -> None:
        node = crm.nodes[1]
        mount, servers = node.processes(MOUNT_PROCESS), node.processes(SERVER)
        node.signal(mount, signal.SIGSTOP)
        try:
            wait_reported(crm, node)
        finally:
            node.signal(mount, signal.SIGCONT)
        assert node.processes(SERVER) == servers

    def test_server_waits_until_a_dead_mount_is_replaced(self, crm: CremeSite) -> None:
        node = next(filter(crm.runs_jobs, crm.nodes))
        node.run("chmod -x /usr/sbin/glusterfs")
        try:
            node.signal(node.processes(MOUNT_PROCESS), signal.SIGKILL)
            wait_for(lambda: not node.processes(SERVER), "the server to stop")
            with self.uploading():
                wait_reported(crm, node)
                wait_for(lambda: any(map(crm.runs_jobs, crm.others(node))), "the jobs to move")
            assert not node.processes(SERVER)
        finally:
            node.run("chmod +x /usr/sbin/glusterfs")
        wait_for(lambda: node.processes(SERVER), "the server to start")
