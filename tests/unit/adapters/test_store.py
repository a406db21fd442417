"""The state directory, tested with real files and with processes killed during a write."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from hamgr.adapters.store import (
    DirectoryStore,
    StoredConfiguration,
    StoreError,
    current_boot_id,
    salvage,
)

pytestmark = pytest.mark.quick


ROOT = Path(__file__).resolve().parents[3]


def test_an_incarnation_is_never_given_twice(tmp_path):
    first = DirectoryStore(tmp_path)
    assert first.next_incarnation(0) == 1
    assert first.next_incarnation(0) == 2
    assert DirectoryStore(tmp_path).next_incarnation(0) == 3


def test_incarnation_exceeds_the_given_minimum(tmp_path):
    store = DirectoryStore(tmp_path)
    assert store.next_incarnation(41) == 42
    assert store.next_incarnation(7) == 43


def test_an_incarnation_is_on_disk_before_it_is_used(tmp_path):
    given = DirectoryStore(tmp_path).next_incarnation(0)
    assert json.loads((tmp_path / "incarnation.json").read_text()) == {"incarnation": given}


def test_revision_and_maintenance_survive_a_restart(tmp_path):
    store = DirectoryStore(tmp_path)
    assert (store.revision(), store.maintenance()) == (("", 0), {})
    store.save_revision("c0ffee", 17)
    store.save_maintenance("crm", 4, True)
    store.save_maintenance("web", 9, True)
    store.save_maintenance("crm", 4, False)
    again = DirectoryStore(tmp_path)
    assert again.revision() == ("c0ffee", 17)
    assert again.maintenance() == {"web": 9}


def test_vips_are_saved_with_the_maintenance_state(tmp_path):
    DirectoryStore(tmp_path, {"crm": ("10.0.0.100",)}).save_maintenance("crm", 4, True)
    store = DirectoryStore(tmp_path, {"crm": ("10.0.0.101",), "web": ("10.0.0.102",)})
    assert store.maintenance_vips() == {"crm": ("10.0.0.100",)}
    store.save_maintenance("web", 5, True)
    store.save_maintenance("crm", 4, False)
    assert DirectoryStore(tmp_path).maintenance_vips() == {"web": ("10.0.0.102",)}


def test_maintenance_file_without_vips_is_accepted(tmp_path):
    (tmp_path / "maintenance.json").write_text('{"groups": {"crm": 4}}')
    store = DirectoryStore(tmp_path)
    assert store.maintenance() == {"crm": 4} and store.maintenance_vips() == {"crm": ()}


@pytest.mark.parametrize("name", ["incarnation.json", "facts.json", "maintenance.json"])
@pytest.mark.parametrize("content", [b"", b"\xff\xfe", b"{}", b'{"incarnation": "x"}', b"[1"])
def test_garbage_is_refused_with_its_path_and_a_remedy(tmp_path, name, content):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(StoreError, match="delete it") as refused:
        DirectoryStore(tmp_path)
    assert str(tmp_path / name) in str(refused.value)


def test_a_directory_that_cannot_be_made_is_named_with_a_remedy(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(StoreError, match="--state-dir") as refused:
        DirectoryStore(tmp_path / "file" / "state")
    assert str(tmp_path / "file" / "state") in str(refused.value)


def test_full_disk_is_reported_and_keeps_the_old_state(tmp_path):
    """A process with RLIMIT_FSIZE 0 cannot write a byte, as on a full disk."""
    DirectoryStore(tmp_path).save_revision("c0ffee", 17)
    program = (
        "import resource, signal, sys; from pathlib import Path\n"
        "from hamgr.adapters.store import DirectoryStore, StoreError\n"
        "signal.signal(signal.SIGXFSZ, signal.SIG_IGN)\n"
        "store = DirectoryStore(Path(sys.argv[1]))\n"
        "resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))\n"
        "for write, *what in ((store.save_revision, 'c0ffee', 18), (store.next_incarnation, 0)):\n"
        "    try: write(*what)\n"
        "    except StoreError as error: print(error)\n"
        "print(store.revision())\n"
    )
    message = subprocess.run(
        [sys.executable, "-c", program, str(tmp_path)],
        check=True,
        text=True,
        capture_output=True,
        env={"PYTHONPATH": str(ROOT)},
    ).stdout
    assert f"cannot write {tmp_path}/facts.json" in message
    assert f"cannot write {tmp_path}/incarnation.json" in message
    assert "('c0ffee', 17)" in message
    assert DirectoryStore(tmp_path).revision() == ("c0ffee", 17)


@pytest.mark.ci
def test_killed_writer_leaves_a_complete_old_or_new_file(tmp_path):
    program = (
        "import sys; from pathlib import Path\n"
        "from hamgr.adapters.store import DirectoryStore\n"
        "store = DirectoryStore(Path(sys.argv[1]))\n"
        "while True: print(store.next_incarnation(0), flush=True)\n"
    )
    for _ in range(3):
        writer = subprocess.Popen(
            [sys.executable, "-c", program, str(tmp_path)],
            text=True,
            stdout=subprocess.PIPE,
            env={"PYTHONPATH": str(ROOT)},
        )
        assert writer.stdout
        for _ in range(20):
            writer.stdout.readline()
        writer.send_signal(signal.SIGKILL)
        message = writer.communicate()[0].split("\n")
        given = max((int(line) for line in message[:-1]), default=0)
        assert DirectoryStore(tmp_path).next_incarnation(0) > given


def test_state_directory_is_private(tmp_path):
    state = tmp_path / "state"
    state.mkdir(mode=0o755)
    DirectoryStore(state)
    assert os.stat(state).st_mode & 0o777 == 0o700


def test_reboot_is_detected(tmp_path):
    DirectoryStore(tmp_path, boot="one").save_maintenance("crm", 4, True)
    assert not DirectoryStore(tmp_path, boot="one").rebooted
    store = DirectoryStore(tmp_path, boot="two")
    assert store.rebooted and store.maintenance() == {"crm": 4}
    store.save_maintenance("web", 5, True)
    assert not store.rebooted


def test_boot_id_is_stable():
    assert current_boot_id() == current_boot_id() != ""


@pytest.mark.parametrize("name", ["facts", "incarnation", "maintenance", "configuration"])
def test_salvage_keeps_every_file_but_the_damaged_one(tmp_path: Path, name: str) -> None:
    store = DirectoryStore(tmp_path / "state")
    store.save_maintenance("crm", 7, True)
    store.save_configuration(StoredConfiguration(3, "text"))
    (tmp_path / "state" / f"{name}.json").write_text("{")
    salvaged = DirectoryStore(salvage(tmp_path / "state", tmp_path / "run"))
    assert salvaged.maintenance() == ({} if name == "maintenance" else {"crm": 7})
    assert salvaged.configuration().revision == (0 if name == "configuration" else 3)


def test_salvage_gives_up_on_a_read_that_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hamgr.adapters.store.SALVAGE_TIMEOUT_S", 0.05)
    os.mkfifo(tmp_path / "maintenance.json")
    assert DirectoryStore(salvage(tmp_path, tmp_path / "run")).maintenance() == {}
    (tmp_path / "maintenance.json").write_text("")  # Ends the reading thread.
