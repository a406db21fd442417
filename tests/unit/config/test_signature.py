"""A configuration record is valid only if it is signed with a cluster key."""

import pytest
from msgspec.structs import replace

from hamgr.config.keys import has_valid_signature, sign_config
from hamgr.model.records import ConfigRecord

KEY, OTHER_KEY = bytes(range(32)), bytes(range(1, 33))
CONFIG = sign_config(
    ConfigRecord(revision=2, document="[cluster]", digest="d", applied_by="root@n1"), KEY
)


def test_signature_of_either_key_is_accepted() -> None:
    """Nodes have two keys during a key rotation."""
    assert has_valid_signature(CONFIG, [KEY]) and has_valid_signature(CONFIG, [OTHER_KEY, KEY])
    assert not has_valid_signature(CONFIG, [OTHER_KEY])


@pytest.mark.parametrize(
    "changes",
    [
        {"document": "[cluster] "},
        {"revision": 3},
        {"digest": "e"},
        {"applied_by": "root@n2"},
        {"signature": ""},
        {"signature": "ü"},
        {"signature": CONFIG.signature[:-1]},
    ],
    ids=str,
)
def test_modified_record_is_rejected(changes: dict[str, object]) -> None:
    assert not has_valid_signature(replace(CONFIG, **changes), [KEY])
