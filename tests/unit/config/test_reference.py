"""The configuration reference and the sample file agree with the schema."""

import runpy
import tomllib
from pathlib import Path

import pytest
from msgspec import Struct, structs

from hamgr.config import schema

pytestmark = pytest.mark.quick


ROOT = Path(__file__).parents[3]
SAMPLE = ROOT / "etc/examples/hooks.toml"
GENERATOR = runpy.run_path(str(ROOT / "docs/generate_configuration.py"))


def test_reference_page_is_up_to_date() -> None:
    assert GENERATOR["PAGE"].read_text() == GENERATOR["render"](), "run `make docs`"


def test_reference_has_a_section_for_every_table() -> None:
    tables = {
        value
        for value in vars(schema).values()
        if isinstance(value, type)
        and issubclass(value, Struct)
        and value.__module__ == schema.__name__
    }
    assert tables - {schema.Config} <= {struct for _, _, struct in GENERATOR["SECTIONS"]}


def test_sample_shows_the_default_values() -> None:
    tree = tomllib.loads(SAMPLE.read_text())
    assert tree["heartbeat"]["interval"] == str(schema.HeartbeatSettings().interval)
    service = tree["group"]["crm"]["service"][0]
    defaults = {field.name: str(field.default) for field in structs.fields(schema.Service)}
    for key in ("promote_timeout", "demote_timeout", "max_restarts", "restart_window"):
        assert str(service[key]) == defaults[key]
