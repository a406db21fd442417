"""Which document an agent begins with: what was applied, whatever the node's file says."""

from pathlib import Path

import pytest

from hamgr.adapters.store import Configuration, DirectoryStore
from hamgr.daemon import startup
from tests.unit.config.files import GOOD

APPLIED = GOOD.replace("[group.crm", "[group.erp")


@pytest.mark.parametrize(
    ("file", "counts"),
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
def test_the_file_counts_only_where_no_running_cluster_could_take_it_over(
    tmp_path: Path, file: str, counts: str
) -> None:
    """Two nodes that were restarted with an old file took an address that a third one had, in a
    group of another name (bug)."""
    config = tmp_path / "hamgr.toml"
    config.write_text(file)
    DirectoryStore(tmp_path, {}, boot="monday").save_configuration(Configuration(3, APPLIED, ()))
    found = startup.load_startup_config(
        config, lambda document: "n1", tmp_path, tmp_path, files=False
    )
    assert (found.revision, found.text) == ((3, APPLIED) if counts == "applied" else (0, file))
