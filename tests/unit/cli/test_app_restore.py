"""A restore names a change of the version before it asks for confirmation."""

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from hamgr.app.restore import RestoreApp
from hamgr.app.secrets import AppError
from hamgr.cli import app_restore

pytestmark = pytest.mark.quick


def test_data_from_before_an_upgrade_is_named_first(monkeypatch):
    site = MagicMock()
    used = ("DatabaseClient", "backups", "check_restore", "replica_warnings", "AppRepository")
    for name in (*used, "agent", "screen"):
        monkeypatch.setattr(app_restore, name, getattr(site, name))
    site.check_restore.return_value = (None, "noon")
    site.AppRepository.open().version.return_value = "2.7"
    site.agent.status().apps.get().version = "2.8"

    def confirm(**options):
        app_restore._confirm(RestoreApp("crm", 1, **options), site.config, site.app, Path(), False)

    with pytest.raises(AppError, match=r"2\.7"):
        confirm()
    site.screen.confirm.assert_not_called()
    confirm(accepts_version=True)
    assert "2.7" in str(site.screen.mock_calls[0])
    site.screen.confirm.assert_called_once()
