"""One-line summaries of ZooKeeper records, for the timeline of a run."""

from hamgr.model.records import Grant, GroupPlan, Leader, MemberRecord, Plan, Record, Request
from hamgr.model.types import GroupName, Maintenance


def summarize_record(record: Record | None) -> str:
    """Return a one-line summary of a record."""
    if record is None:
        return "nothing"
    if isinstance(record, Plan):
        groups = "; ".join(_group(name, record.groups[name]) for name in sorted(record.groups))
        bump = f" generation bump {record.generation_bump}" if record.generation_bump else ""
        return f"#{record.revision} {groups}{bump} ({record.reason})"
    if isinstance(record, MemberRecord):
        return f"{record.incarnation}.{record.generation} {record.state.value}"
    if isinstance(record, Leader):
        return f"{record.node or 'vacant'} term {record.term}"
    if isinstance(record, Request):
        return f"{record.kind} {record.group}{record.node} {record.state} {record.reason}"
    return type(record).__name__.lower()


def _group(name: GroupName, group: GroupPlan) -> str:
    parts = [name, f"{_grant(group.holder)} / {_grant(group.successor)}"]
    if group.revoked:
        parts.append("revoked " + " ".join(_grant(grant) for grant in group.revoked))
    if group.handover:
        parts.append("handover")
    if group.maintenance is not Maintenance.OFF:
        parts.append(f"maintenance {group.maintenance.value}")
    return " ".join(parts)


def _grant(grant: Grant | None) -> str:
    if grant is None:
        return "-"
    return f"{grant.node}({grant.incarnation}.{grant.generation})e{grant.epoch}"
