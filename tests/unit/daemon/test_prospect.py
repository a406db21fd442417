"""What a node makes of a document that ZooKeeper gives it, where anybody may have written."""

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from hamgr.config.keys import INVALID_SIGNATURE, sign_config
from hamgr.config.load import parse
from hamgr.daemon import reload as prospect
from hamgr.daemon.reload import Prospect, Standpoint
from hamgr.model.records import ConfigRecord
from tests.unit.config.files import GOOD

KEY = bytes(range(32))


def considered(config: ConfigRecord, wide: str = GOOD) -> Prospect:
    document, left = parse(GOOD).document, parse(wide).document
    assert document is not None and left is not None

    async def make_room(prospect: Prospect) -> None:
        raise AssertionError("nobody was to make room")

    return Standpoint(
        node="n1",
        document=document,
        wide=left,
        plan=None,
        maintained=(),
        lacking=lambda document: (),
        keys=(KEY,),
        make_room=make_room,
    ).consider(config)


def test_a_document_without_the_seal_is_refused_before_it_is_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Whoever can write to ZooKeeper must not choose what the parser of a root's process gets."""

    def parse(*given: Any) -> None:
        raise AssertionError("it was read")

    monkeypatch.setattr(prospect, "parse", parse)
    found = considered(ConfigRecord(revision=2, document=GOOD, digest="d"))
    assert found.refusal == INVALID_SIGNATURE
    assert (found.document, found.wide) == (parse_good(), parse_good())


@pytest.mark.parametrize(
    "document",
    ["x = " + "1" * 5000, "x = " + "[" * 20_000, "x = " + "[" * 20_000 + "]" * 20_000, "\0"],
    ids=["long number", "open", "deep", "zero byte"],
)
def test_no_document_whatever_breaks_an_agent(document: str) -> None:
    config = ConfigRecord(revision=2, document=document, digest="d")
    assert considered(config).refusal == INVALID_SIGNATURE
    assert considered(sign_config(config, KEY)).refusal.startswith("not valid TOML")


def test_the_seal_of_another_document_does_not_count() -> None:
    good = sign_config(ConfigRecord(revision=2, document=GOOD, digest="d"), KEY)
    assert considered(good).refusal == ""
    assert considered(replace(good, document=GOOD + "# ")).refusal == INVALID_SIGNATURE


def parse_good() -> Any:
    return parse(GOOD).document


def test_a_document_with_a_device_whose_secret_is_not_here_is_refused(tmp_path: Path) -> None:
    """This node could not cut anybody off with it."""
    secret = tmp_path / "password"
    device = (
        f'[fence.pdu]\ncommand = "/bin/true"\nnodes = ["n1"]\n'
        f'secrets = {{ password = "{secret}" }}\n'
    )
    config = sign_config(ConfigRecord(revision=2, document=GOOD + device, digest="d"), KEY)
    assert f"fence.pdu.secrets.password: {secret}: cannot be read" in considered(config).refusal
    secret.write_text("secret")
    secret.chmod(0o600)
    assert considered(config).refusal == ""


def test_what_may_still_run_keeps_its_name() -> None:
    """It was taken out, and put back as another thing before it had stopped: nobody stopped it any
    more (bug)."""
    config = sign_config(ConfigRecord(revision=3, document=GOOD, digest="d"), KEY)
    former = GOOD[: GOOD.index('promote = "')] + ('driver = "ocf"\nagent = "ocf:heartbeat:Dummy"\n')
    assert considered(config, former).refusal.startswith(
        "group.crm.service.app.driver: cannot change under the same name, since what runs was "
        "started by the other one"
    )
