"""Test the handling of missing fence agents and malformed metadata."""

from pathlib import Path

import pytest

from hamgr.adapters.agent_metadata import MetadataError, parse
from hamgr.adapters.fence import Catalogue, FenceAgentUnknownError

pytestmark = pytest.mark.quick


def test_error_for_a_missing_agent_names_the_package() -> None:
    with pytest.raises(FenceAgentUnknownError, match=r"fence_zzzzzz.*fence-agents"):
        Catalogue().metadata("fence_zzzzzz")


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("echo hello", "resource-agent"),
        ("echo '<resource-agent name=\"x\"><a></resource-agent>'", "XML"),
        ("exec sleep 1000", "no answer in 0.5 s"),
    ],
)
def test_unusable_metadata_is_reported(tmp_path: Path, script: str, reason: str) -> None:
    agent = tmp_path / "fence_x"
    agent.write_text(f"#!/bin/sh\n{script}\n")
    agent.chmod(0o755)
    with pytest.raises(FenceAgentUnknownError, match=reason):
        Catalogue(tmp_path, within_s=0.5).metadata("fence_x")


def test_text_around_the_metadata_is_ignored() -> None:
    text = (
        '<resource-agent name="x" shortdesc="X"><actions><action name="off"/></actions>'
        "</resource-agent>"
    )
    assert parse(f"warning: odd\n{text}\nbye") == parse(text)
    with pytest.raises(MetadataError):
        parse(text[1:])
