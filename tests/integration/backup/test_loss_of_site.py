"""Three fresh nodes take over the backups in an S3 bucket."""

import os
from pathlib import Path
from typing import ClassVar

import pytest

from tests.integration.install.cluster import problem_codes
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, wait_for
from tests.soak.backups import PASSPHRASE, WithBackups
from tests.soak.database import running
from tests.support import s3

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]


def test_fresh_nodes_restore_the_database_of_a_lost_site(tmp_path: Path) -> None:
    saved = ""

    class WithS3(WithBackups):
        repository: ClassVar[dict[str, str]] = {
            "repository": f"s3://{s3.BUCKET}/crm",
            "s3_endpoint": f"s3.test:{s3.PORT}",
            "s3_key_file": "/etc/hamgr/s3.key",
            "s3_secret_file": "/etc/hamgr/s3.secret",
            "ca_file": "/etc/s3-ca.pem",
        }

        def install(self) -> None:
            server = s3.s3_server(tmp_path, "s3.test", CLIENT_ADDRESS, self.site.client_command())
            self.ca_file = self.cleanup.enter_context(server)
            if target := os.environ.get("HAMGR_TEST_LOGS"):
                self.cleanup.callback(self.save_journals, Path(target, __name__))
            super().install()

        def create(self, configuration: str, timing: str = "") -> None:
            super().create(saved or configuration, timing)

        def prepare(self, node: Node) -> None:
            super().prepare(node)
            node.write("/etc/hosts", f"{node.read('/etc/hosts')}{CLIENT_ADDRESS} s3.test\n")
            node.write(self.repository["s3_key_file"], s3.KEY, 0o600)
            node.write(self.repository["s3_secret_file"], s3.SECRET, 0o600)
            node.write(self.repository["ca_file"], self.ca_file.read_text())

    with running(WithS3) as old:
        writer = old.write()
        old.wait_recoverable()
        old.wait_written(writer)
        commits = writer.commits()
        old.wait_recoverable()
        saved = old.nodes[0].read("/etc/hamgr/hamgr.toml")
        old.site.power_off()

    with running(WithS3) as new:
        node = new.nodes[0]
        wait_for(lambda: "backup_error" in new.details(), "a report of the foreign repository")
        assert "not_recoverable" in problem_codes(node)
        command = "hamgr database restore crm --to latest --yes"
        assert node.attempt(command).returncode == 1
        node.run(f"{command} --old-site-down")
        assert [new.missing(each, commits) for each in new.nodes] == [[], [], []]
        node.run("hamgr drill restore")
        new.wait_healthy()
        shown = "".join(each.journal() + each.run("hamgr status --json") for each in new.nodes)
        assert [secret for secret in (PASSPHRASE, s3.SECRET) if secret in shown] == []
