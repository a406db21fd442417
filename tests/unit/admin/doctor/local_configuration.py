"""The configuration with which tests collect facts from this machine."""

from hamgr.admin.doctor.facts import LocalNode
from hamgr.config.load import parse
from tests.unit.config.files import GOOD

DOCUMENT = parse(
    GOOD.replace('10.0.0.11", "10.1.0.11', '10.0.0.1", "10.1.0.1')
    .replace('10.0.0.12", "10.1.0.12', '10.0.0.2", "10.1.0.2')
    .replace('10.0.0.13", "10.1.0.13', '10.0.0.3", "10.9.0.3')
).config
assert DOCUMENT is not None
HERE = LocalNode(node="n1", config=DOCUMENT, digest="")
