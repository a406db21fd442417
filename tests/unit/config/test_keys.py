"""Creation, reading and rotation of the cluster key file."""

import os
import stat
from pathlib import Path

import pytest

from hamgr.config.keys import (
    SecretFileError,
    add_key,
    drop_other_key,
    new_key,
    read_keys,
    use_other_key,
)
from tests.unit.config.files import pretend_owner

pytestmark = pytest.mark.quick


ONE, TWO = "ab" * 32, "cd" * 64


def key_file(folder: Path, text: str | bytes, mode: int = 0o600) -> Path:
    file = folder / "cluster.key"
    file.write_bytes(text if isinstance(text, bytes) else text.encode())
    file.chmod(mode)
    return file


def test_a_new_key_can_be_read_and_is_private(tmp_path: Path) -> None:
    file = tmp_path / "cluster.key"
    new_key(file)
    (key,) = read_keys(file)
    assert len(key) == 32
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert os.listdir(tmp_path) == ["cluster.key"], "nothing else is left"
    new_key(tmp_path / "other.key")
    assert read_keys(tmp_path / "other.key") != (key,)


def test_a_key_in_use_is_never_replaced(tmp_path: Path) -> None:
    file = key_file(tmp_path, ONE)
    with pytest.raises(SecretFileError, match="already exists"):
        new_key(file)
    assert file.read_text() == ONE
    assert os.listdir(tmp_path) == ["cluster.key"]


def test_a_folder_that_is_missing_is_named(tmp_path: Path) -> None:
    with pytest.raises(SecretFileError, match="none/cluster.key: cannot be written: No such file"):
        new_key(tmp_path / "none" / "cluster.key")


def test_two_keys_the_first_signs(tmp_path: Path) -> None:
    file = key_file(tmp_path, f"# since spring\n{ONE}\n\n  {TWO.upper()}  \n")
    assert read_keys(file) == (b"\xab" * 32, b"\xcd" * 64)


@pytest.mark.parametrize(
    ("text", "fragment"),
    [
        ("", "0 keys"),
        (f"{ONE}\n{TWO}\n{'ef' * 32}\n", "3 keys"),
        (f"{ONE}\n{ONE.upper()}\n", "both keys are the same"),
        ("ab" * 31, "31 bytes"),
        ("ab" * 65, "65 bytes"),
        ("correct horse battery staple", "hex digits"),
        (b"\xff" * 32, "is not text"),
    ],
)
def test_invalid_key_file_is_refused(tmp_path: Path, text: str | bytes, fragment: str) -> None:
    file = key_file(tmp_path, text)
    with pytest.raises(SecretFileError, match=fragment) as caught:
        read_keys(file)
    assert str(caught.value).startswith(f"{file}: ")
    assert ONE not in str(caught.value), "a message never shows a key"


@pytest.mark.parametrize("mode", [0o640, 0o620, 0o604, 0o644, 0o660])
def test_a_file_that_others_may_touch_is_refused(tmp_path: Path, mode: int) -> None:
    file = key_file(tmp_path, ONE, mode)
    with pytest.raises(SecretFileError, match=f"mode {mode:04o}.*chmod 600"):
        read_keys(file)


def test_a_file_of_another_user_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = key_file(tmp_path, ONE)
    pretend_owner(monkeypatch, 65534)
    with pytest.raises(SecretFileError, match="belongs to user 65534; run chown root"):
        read_keys(file)


def test_missing_or_irregular_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(SecretFileError, match="hamgr key new"):
        read_keys(tmp_path / "none")
    with pytest.raises(SecretFileError, match="cannot be read"):
        read_keys(tmp_path)
    with pytest.raises(SecretFileError, match="not a regular file"):
        read_keys("/dev/null")


def test_the_steps_of_a_rotation(tmp_path: Path) -> None:
    file = key_file(tmp_path, f"# since spring\n{ONE}\n")
    for step, keys, text in (
        (lambda: add_key(file, bytes.fromhex(TWO)), (ONE, TWO), f"# since spring\n{ONE}\n{TWO}\n"),
        (lambda: use_other_key(file), (TWO, ONE), f"{TWO}\n# since spring\n{ONE}\n"),
        (lambda: drop_other_key(file), (TWO,), f"{TWO}\n"),
    ):
        step()
        assert read_keys(file) == tuple(map(bytes.fromhex, keys))
        assert file.read_text() == text
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
        assert os.listdir(tmp_path) == ["cluster.key"], "nothing else is left"


@pytest.mark.parametrize(
    ("text", "key", "fragment"),
    [
        (f"{ONE}\n{TWO}\n", "ef" * 32, "3 keys"),
        (ONE, ONE, "both keys are the same"),
        (ONE, "ab" * 31, "31 bytes"),
        ("nonsense", TWO, "hex digits"),
    ],
)
def test_invalid_rotation_step_leaves_the_file_unchanged(
    tmp_path: Path, text: str, key: str, fragment: str
) -> None:
    file = key_file(tmp_path, text)
    with pytest.raises(SecretFileError, match=fragment):
        add_key(file, bytes.fromhex(key))
    assert file.read_text() == text
    assert os.listdir(tmp_path) == ["cluster.key"]


def test_a_file_is_replaced_whole_or_not_at_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old file remains until the complete new file is on disk."""
    file = key_file(tmp_path, f"{ONE}\n")

    def full(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(SecretFileError, match="cannot be written: No space left on device"):
        add_key(file, bytes.fromhex(TWO))
    assert file.read_text() == f"{ONE}\n"
    assert os.listdir(tmp_path) == ["cluster.key"]


def test_symbolic_link_to_the_key_file_is_preserved(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    file = key_file(tmp_path / "real", f"{ONE}\n")
    link = tmp_path / "cluster.key"
    link.symlink_to(file)
    add_key(link, bytes.fromhex(TWO))
    assert link.is_symlink() and len(read_keys(file)) == 2
