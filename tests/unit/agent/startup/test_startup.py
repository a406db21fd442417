"""Tests of the choice between the applied configuration and the local file at startup."""

from pathlib import Path

import pytest

from hamgr.adapters.store import DirectoryStore, StoredConfiguration
from hamgr.agent.startup import startup
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


APPLIED = GOOD.replace("[group.crm", "[group.erp")


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        (GOOD, "applied"),
        (
            APPLIED.replace(
                'promote = "/usr/local/lib/crm/promote"\n'
                'demote = "/usr/local/lib/crm/demote"\n'
                'monitor = { command = "/usr/local/lib/crm/check" }\n',
                'driver = "ocf"\nagent = "ocf:heartbeat:Dummy"\n',
            ),
            "applied",
        ),
        (GOOD.replace('name = "crm"\nzoo', 'name = "other"\nzoo'), "file"),
        ("[cluster", "applied"),
    ],
    ids=["VIPs in a group of another name", "another driver", "another cluster", "broken"],
)
def test_local_file_is_used_only_for_changes_that_need_a_cluster_restart(
    tmp_path: Path, file: str, expected: str
) -> None:
    """A node that restarts with an outdated file must not add a VIP that another group holds."""
    config = tmp_path / "hamgr.toml"
    config.write_text(file)
    DirectoryStore(tmp_path, {}, boot="monday").save_configuration(
        StoredConfiguration(3, APPLIED, ())
    )
    chosen = startup.load_startup_config(
        config, lambda document: "n1", tmp_path, tmp_path, files=False
    )
    assert (chosen.revision, chosen.text) == ((3, APPLIED) if expected == "applied" else (0, file))
