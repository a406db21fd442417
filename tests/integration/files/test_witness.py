"""Two servers and an arbiter: the arbiter stores no contents, and nothing outdated is served."""

import pytest

from hamgr.drivers.replicated_directory import check, check_state, marking, repair
from tests.integration.files.loopback import running_volume, shell
from tests.integration.files.transfers import RECEIVE_SEED, SERVE, running
from tests.integration.install.nodes import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]


@pytest.mark.affected
def test_server_that_has_missed_a_write_waits_for_the_other() -> None:
    with running_volume(arbiter="n1") as (witness, first, second):
        (first.mount / "file").write_text("old")
        (first.mount / "sub").mkdir()
        second.kill()
        (first.mount / "file").write_text("new")
        (first.mount / "sub/added").write_text("new")
        with witness.entered() as volume:
            assert not repair.awaited_server(volume, second.name)
        first.kill()
        second.start("brick", "heal")
        witness.start("heal")
        second.start("mount")
        for name in ("file", "sub/added"):
            with pytest.raises(OSError, match="not connected|Input/output"):
                (second.mount / name).read_text()
            with pytest.raises(OSError):
                (second.mount / name).write_text("conflict")
        with witness.entered() as volume:
            assert repair.awaited_server(volume, first.name) == first.name

        first.start("brick", "heal")
        wait_for(lambda: not (first.backlog() or witness.backlog()), "the healing")
        second.wait_connected()
        first.kill()
        assert {(second.mount / name).read_text() for name in ("file", "sub/added")} == {"new"}
        assert witness.contents() == {"file": b"", "sub/added": b""}


@pytest.mark.parametrize("replaced", [0, 2], ids=["server", "witness"])
def test_replaced_machine_is_seeded_by_a_server(replaced: int) -> None:
    with running_volume(arbiter="n3") as nodes:
        (nodes[1].mount / "file").write_text("content")
        new = nodes[replaced]
        others = [each for each in nodes if each is not new]
        expected = new.contents()
        new.kill()
        shell(f"cd {new.directory}; rm -r brick indices; mkdir -p indices brick/.glusterfs")
        for node in others:
            with node.entered() as volume:
                marking.mark_empty(volume, new.name)
        with running(SERVE, *others), running(RECEIVE_SEED, new):
            pass
        assert new.contents() == expected
        new.start("brick")
        for node in others:
            node.start("heal")
        wait_for(lambda: not any(each.backlog() for each in nodes), "the healing")
        assert new.contents() == expected


def test_witness_votes_on_modes_but_not_on_contents() -> None:
    with running_volume(("brick", "heal", "mount"), arbiter="n3") as (n1, n2, _):
        for name in ("intact", "mode", "emptied"):
            (n1.mount / name).write_text("content")
        (n1.brick / "mode").chmod(0o777)
        (n1.brick / "emptied").write_text("")
        with n1.entered() as volume:
            check.check(volume)
        assert check_state.load(n1.directory).differing == (b"emptied",)
        assert (n1.brick / "mode").stat().st_mode == (n1.brick / "intact").stat().st_mode
        assert (n2.brick / "emptied").read_text() == "content"
