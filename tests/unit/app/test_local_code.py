"""A restore removes the code that was planted in a writable local directory."""

import hashlib
import os
import time
from pathlib import Path

import pytest

from hamgr.app.edits import with_restore
from hamgr.app.node import local_code
from hamgr.app.node.setup import NodeFiles
from tests.unit.config.applications import MINIMAL, TABLE, stored_text, valid

pytestmark = pytest.mark.quick


def test_each_restore_sets_later_code_aside_once(tmp_path: Path, monkeypatch) -> None:
    (content := tmp_path / "srv/content").mkdir(parents=True)
    (content / "old").mkdir()
    (content / "earlier.php").touch()
    target = int(time.time()) + 1
    time.sleep(1.1)
    for name in ("db.php", "old/shell.php", "index.php"):
        (content / name).touch()
        os.utime(content / name, (0, 0))
    (content / "link").symlink_to(tmp_path)
    packaged = {content / "index.php": hashlib.md5(b"").hexdigest()}
    monkeypatch.setattr(local_code, "_packaged_checksums", lambda _: packaged)
    text = stored_text(TABLE, f'writable_code = ["/srv/content"]\n{MINIMAL}')
    app = valid(with_restore(text, "crm", "op-1", target)).application("crm")
    own = NodeFiles("crm", tmp_path)
    own.manifest.hashes["/launcher"] = "written"
    own.follow_restores(app, os.getuid())
    own.save()
    assert {*os.listdir(content)} == {"earlier.php", "index.php"}
    assert any(tmp_path.glob("srv/content.replaced/*/old/shell.php"))

    (content / "db.php").touch()
    NodeFiles("crm", tmp_path).follow_restores(app, os.getuid())
    assert (content / "db.php").exists()
