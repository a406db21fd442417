"""Tests of checking a configuration from ZooKeeper, which may come from an attacker."""

from pathlib import Path

import pytest

from hamgr.adapters.process import capabilities
from hamgr.agent.reconfigure.reload import ReloadState, check_config
from hamgr.config.load import parse
from hamgr.model.records import ConfigRecord
from hamgr.ports import ConfigRefusedError, RefusalCode
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


def config_record(text: str) -> ConfigRecord:
    return ConfigRecord(revision=2, document=text, digest="d")


def refusal(record: ConfigRecord, merged_text: str = GOOD) -> tuple[RefusalCode | None, str]:
    """Return the code and message with which n1 refuses the record, or (None, "")."""
    config, merged = parse(GOOD).config, parse(merged_text).config
    assert config is not None and merged is not None
    state = ReloadState(
        node="n1",
        config=config,
        merged=merged,
        plan=None,
        maintenance=(),
        missing_in_maintenance=lambda config: (),
    )
    try:
        check_config(record, state)
    except ConfigRefusedError as error:
        return error.code, str(error)
    return None, ""


@pytest.mark.parametrize(
    "text",
    ["x = " + "1" * 5000, "x = " + "[" * 20_000, "x = " + "[" * 20_000 + "]" * 20_000, "\0"],
    ids=["long number", "unclosed arrays", "deep nesting", "zero byte"],
)
def test_malformed_configuration_is_refused(text: str) -> None:
    assert refusal(config_record(text))[0] is RefusalCode.INVALID


def test_valid_configuration_is_accepted() -> None:
    assert refusal(config_record(GOOD)) == (None, "")


def test_fence_device_with_a_missing_secret_is_refused(tmp_path: Path) -> None:
    secret = tmp_path / "password"
    device = (
        f'[fence.pdu]\ncommand = "/bin/true"\nnodes = ["n1"]\n'
        f'secrets = {{ password = "{secret}" }}\n'
    )
    code, message = refusal(config_record(GOOD + device))
    assert code is RefusalCode.UNUSABLE_FILE
    assert f"fence.pdu.secrets.password: {secret}" in message
    secret.write_text("secret")
    secret.chmod(0o600)
    assert refusal(config_record(GOOD + device)) == (None, "")


def test_name_of_an_orphan_cannot_be_reused_with_another_driver() -> None:
    """Only the original driver can stop a removed service that is still running."""
    former = GOOD[: GOOD.index('promote = "')] + 'driver = "ocf"\nagent = "ocf:heartbeat:Dummy"\n'
    code, message = refusal(config_record(GOOD), former)
    assert code is RefusalCode.UNSUPPORTED_CHANGE
    assert message.startswith("group.crm.service.app.driver")


@pytest.mark.parametrize(("node", "refused"), [("n1", True), ("n2", False)])
def test_local_service_that_needs_a_missing_capability_is_refused(
    monkeypatch: pytest.MonkeyPatch, node: str, refused: bool
) -> None:
    monkeypatch.setattr(capabilities, "bounding_set", lambda: ~(1 << 7))
    group = (
        f'\n[group.db]\nnodes = ["{node}"]\n'
        '[[group.db.service]]\nname = "db"\ndriver = "ocf"\nagent = "ocf:heartbeat:pgsql"\n'
    )
    code, message = refusal(config_record(GOOD + group))
    assert code is (RefusalCode.MISSING_CAPABILITY if refused else None)
    assert ("CAP_SETUID" in message) is refused and "CAP_SETGID" not in message


def test_new_command_that_other_users_can_change_is_refused(tmp_path: Path) -> None:
    hook = tmp_path / "hook"
    hook.touch()
    hook.chmod(0o777)
    group = (
        '\n[group.more]\nnodes = ["n1"]\n'
        f'[[group.more.service]]\nname = "more"\nstart = "{hook}"\nstop = "{hook}"\n'
    )
    code, message = refusal(config_record(GOOD + group))
    assert code is RefusalCode.UNUSABLE_FILE and "group.more" in message
