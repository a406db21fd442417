"""Sample records of fence tests."""

from hamgr.ports import FenceTestRecord

TEST = FenceTestRecord(at="2026-11-27T18:02:11+00:00", by="n2", devices=("ipmi",), wiring="a")
EARLIER = FenceTestRecord(at="2026-11-20T18:02:11+00:00", by="n3", devices=("ipmi",), wiring="a")
