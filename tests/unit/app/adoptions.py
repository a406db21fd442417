"""Configurations as `hamgr app adopt` would store them."""

from msgspec.structs import replace

from hamgr.config.apps.stored import with_stored
from hamgr.config.apps.table import StoredAdoption
from tests.unit.config.applications import COMPLETE, stored_text, valid

SINGLE = StoredAdoption(
    node="n2",
    product="postgresql",
    port=5432,
    cluster="main",
    database="Old-DB",
    login="old",
    user="app_crm",
    units=("old.service",),
    directories={"uploads": "/var/lib/notes/uploads"},
)


def adopted(text: str, adoption: StoredAdoption, stage: str, profile: str = COMPLETE) -> str:
    stored = valid(stored_text(profile=profile)).stored
    state = replace(stored.app["crm"], stage=stage, adoption=adoption)
    return with_stored(text, replace(stored, app={"crm": state}))
