"""`hamgr config diff` and `hamgr config apply` against a fake agent.

tests/integration/lab/test_apply.py applies changes to real clusters.
"""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import msgspec
import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from hamgr.cli.apply import apply, diff
from hamgr.config.keys import new_key
from hamgr.config.load import cluster_spec, digest, parse
from hamgr.config.schema import Config
from hamgr.model.records import ConfigRecord, Plan, Voters
from tests.unit.config.files import GOOD
from tests.unit.status import cluster

pytestmark = pytest.mark.quick


Invoke = Callable[..., Result]


def document(text: str) -> Config:
    result = parse(text).config
    assert result is not None
    return result


@pytest.fixture
def text(tmp_path: Path) -> str:
    """Return the content of the local file, which is also the applied configuration by default."""
    new_key(tmp_path / "cluster.key")
    return GOOD.replace("/etc/hamgr/cluster.key", str(tmp_path / "cluster.key"))


@pytest.fixture
def invoke(text: str, tmp_path: Path, agent: Callable[[bytes], Path]) -> Invoke:
    """Return a function that runs a command on the file. The fake agent uses the same content."""
    file = tmp_path / "hamgr.toml"
    file.write_text(text)
    config = document(text)
    spec, own = cluster_spec(config), ConfigRecord(revision=7, document=text, digest=digest(config))
    plan = Plan(revision=9, by="n1", voters=Voters(number=1, names=spec.voters), times=spec.timing)
    peers = tuple(cluster.peer(name, config=own.digest) for name in ("n1", "n3"))
    status = cluster.status(cluster.snapshot(plan=plan, peers=peers))
    status = replace(status, process=replace(status.process, config_digest=own.digest))

    def run(
        *args: str,
        command: click.Command = diff,
        refused: str = "",
        orphans_on: str = "",
        **changes: Any,
    ) -> Result:
        record = replace(own, **changes)
        reported = tuple(replace(peer, has_orphans=peer.node == orphans_on) for peer in peers)
        snapshot = cluster.snapshot(plan=plan, peers=reported)
        response = {
            "status": replace(status, snapshot=snapshot),
            "own": own,
            "refused": refused,
            "applied": record,
        }
        run_dir = agent(msgspec.json.encode(response) + b"\n")
        return CliRunner().invoke(command, [str(file), "--run-dir", str(run_dir), *args])

    return run


def test_no_difference_if_all_nodes_use_the_file(invoke: Invoke) -> None:
    result = invoke()
    assert result.exit_code == 0, result.output
    assert result.output.splitlines()[1:] == ["no difference"]


def test_apply_of_an_unchanged_file_needs_no_confirmation(invoke: Invoke) -> None:
    result = invoke("--json", command=apply)
    assert (result.exit_code, json.loads(result.output)["state"]) == (0, "done")


def test_apply_of_a_change_requires_confirmation(invoke: Invoke) -> None:
    result = invoke("--json", command=apply, refused="no interface")
    assert (result.exit_code, json.loads(result.output)["state"]) == (1, "refused")


def test_json_includes_the_rejection(invoke: Invoke) -> None:
    payload = json.loads(invoke("--json", refused="no interface").output)
    assert (payload["result"], payload["rejection"]) == ("differs", "no interface")


def test_configuration_rejected_by_the_agent_counts_as_a_difference(invoke: Invoke) -> None:
    result = invoke(refused="there is no interface ring1")
    assert result.exit_code == 1
    assert "there is no interface ring1" in result.output


def test_outdated_file_is_refused_and_the_preview_shows_the_lost_line(
    invoke: Invoke, text: str
) -> None:
    result = invoke("--yes", command=apply, document=f"{text}# added later\n")
    assert result.exit_code == 2 and "-# added later" in result.output.splitlines()


def test_yes_does_not_permit_the_removal_of_a_vip(invoke: Invoke, text: str) -> None:
    newer = f'{text}[group.more]\nnodes = ["n1", "n2"]\nvips = ["10.0.0.222/24"]\n'
    result = invoke("--yes", "--overwrite", "--json", command=apply, document=newer)
    assert result.exit_code == 1 and "10.0.0.222" in json.loads(result.output)["reason"]


@pytest.mark.parametrize("orphans_on", ["", "n3"])
def test_services_cannot_be_added_while_removed_services_are_stopping(
    invoke: Invoke, text: str, orphans_on: str
) -> None:
    """The added service may be the removed one in another group, and would then run twice."""
    former = text[: text.index("[[group.crm.service]]")]
    result = invoke(
        "--overwrite", orphans_on=orphans_on, document=former, digest=digest(document(former))
    )
    message = "cannot add app while removed services are still stopping on n3"
    assert (result.exit_code, message in result.output) == ((2, True) if orphans_on else (1, False))
