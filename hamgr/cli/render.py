"""A survey as text: pure functions. A width is columns of a terminal, None for no limit."""

from hamgr.cli.layout import printable, table, wrap
from hamgr.status.formatting import format_duration
from hamgr.status.model import ClusterStatus, GroupRow, JournalEntry, NodeRow, VipRow

NODE_HEAD = ("NODE", "STATE", "HEARD", "ROUND", "KEY", "ACTIVE FOR", "NOTE")
TEST_HEAD = "FENCE TEST"
"""Before the note, where any node has fence devices."""
GROUP_HEAD = ("GROUP", "PLAN", "ACTIVE", "HEIR", "EPOCH", "ADDRESS", "KERNEL", "WIRE", "GUARDED BY")


def text(cluster_status: ClusterStatus, width: int | None = None) -> str:
    """Return the survey as `hamgr status` prints it, ending with a newline."""
    parts = [_header(cluster_status, width)]
    if cluster_status.nodes:
        parts.append(_nodes(cluster_status, width))
    if cluster_status.groups:
        parts.append(
            table(
                GROUP_HEAD,
                [row for group in cluster_status.groups for row in _group(cluster_status, group)],
                width,
            )
        )
        parts.append(
            "\n".join(
                wrap(f"{group.name}: {_why(group)}", width) for group in cluster_status.groups
            )
        )
    if cluster_status.requests:
        parts.append(
            wrap("asked for and not done yet: " + "; ".join(cluster_status.requests), width)
        )
    if cluster_status.notes:
        parts.append("\n".join(wrap(note, width) for note in cluster_status.notes))
    if cluster_status.last_words:
        first, *rest = [_last_word(word) for word in cluster_status.last_words]
        parts.append(
            "last words of the agent here, from the journal:\n" + table(first, rest, width)
        )
    parts.append(_verdict(cluster_status, width))
    return printable("\n\n".join(parts) + "\n")


def _header(cluster_status: ClusterStatus, width: int | None) -> str:
    asked = wrap(f"asked: {cluster_status.asked}", width)
    if not cluster_status.nodes:
        return f"cluster {cluster_status.cluster or '(unknown)'}\n{asked}"
    leader = (
        f"leader {cluster_status.leader} (term {cluster_status.term})"
        if cluster_status.leader
        else "no leader"
    )
    words = [f"cluster {cluster_status.cluster}", leader, f"zookeeper {cluster_status.zookeeper}"]
    if cluster_status.source == "agent":
        more = f"{cluster_status.survives} more node{'' if cluster_status.survives == 1 else 's'}"
        slow = (
            cluster_status.survives == 0
            and cluster_status.voters == cluster_status.voters_heard == 2
            and (cluster_status.zookeeper == "connected")
        )
        words += [
            f"heartbeats {cluster_status.voters_heard}/{cluster_status.voters} voters",
            "survives now: "
            + (
                "1 more node, by ZooKeeper alone (slow; a third voter makes it fast)"
                if slow
                else more
            ),
        ]
    # Folded between the facts, never within one.
    facts = wrap("   ".join(word.replace(" ", "\xa0") for word in words), width)
    return facts.replace("\xa0", " ") + f"\n{asked}"


def _nodes(cluster_status: ClusterStatus, width: int | None) -> str:
    rows = [_node(cluster_status, node) for node in cluster_status.nodes]
    if not any(node.fence_devices for node in cluster_status.nodes):
        return table(NODE_HEAD, rows, width)
    return table(
        (*NODE_HEAD[:-1], TEST_HEAD, NODE_HEAD[-1]),
        [
            (*row[:-1], _tested(node), row[-1])
            for row, node in zip(rows, cluster_status.nodes, strict=True)
        ],
        width,
    )


def _tested(node: NodeRow) -> str:
    if not node.fence_devices:
        return "-"
    if node.fence_test is None:
        return "?" if node.fence_tested is None else "never"
    if node.fence_test_age_s is None:
        return node.fence_test.at
    return (
        f"{format_duration(node.fence_test_age_s)} ago{', cycle' if node.fence_test.cycle else ''}"
    )


def _node(cluster_status: ClusterStatus, node: NodeRow) -> tuple[str, ...]:
    active = [group.name for group in cluster_status.groups if node.name in group.active]
    heard = None if node.heard_ms is None else node.heard_ms / 1000
    note = ", ".join(part for part in ("leads" if node.leads else "", node.note) if part)
    return (
        node.name,
        node.state,
        format_duration(heard),
        str(node.generation or "-"),
        " +".join(node.keys) or "-",
        ", ".join(active) or "-",
        note,
    )


def _group(cluster_status: ClusterStatus, group: GroupRow) -> list[tuple[str, ...]]:
    nobody = "?" if cluster_status.source == "nothing" else "nowhere"
    plan = "everywhere" if group.everywhere else group.holder or nobody
    if group.everywhere and cluster_status.source != "agent":
        nobody = "?"
    # Of the others, two are too many.
    active = (", " if group.everywhere else " and ").join(group.active)
    first = (group.name, plan, active or nobody, group.successor or "-", str(group.epoch or "-"))
    guard = ", ".join(group.guarded_by) or "-"
    if not group.vips:
        return [(*first, "-", "-", "-", guard)]
    rows: list[tuple[str, ...]] = []
    for number, vip in enumerate(group.vips):
        where = (vip.address, _kernel(cluster_status, vip), _wire(vip))
        rows.append((*first, *where, guard) if number == 0 else ("",) * 5 + where + ("",))
    return rows


def _kernel(cluster_status: ClusterStatus, vip: VipRow) -> str:
    if vip.kernel is None:
        return "?"
    return f"on {cluster_status.node}" if vip.kernel else f"not on {cluster_status.node}"


def _wire(vip: VipRow) -> str:
    if not vip.wire.asked:
        return "-"
    heard = dict.fromkeys(one.node or one.mac for one in vip.wire.answers)
    # The owner does not hear itself: on its wire, silence is as it should be.
    return " and ".join(heard) or ("no rival" if vip.kernel else "no answer")


def _why(group: GroupRow) -> str:
    here = (
        f"active here for {format_duration(group.active_for_s)}"
        if group.active_for_s is not None
        else ""
    )
    reason = group.reason or "-"
    if here and group.maintenance == "on":
        here = "taken to be active here, and not looked at"
    if here and reason.endswith(" released"):
        here, reason = f"{here}, since {reason} it", ""
    state = (
        "in maintenance"
        if group.maintenance == "on"
        else f"maintenance {group.maintenance}"
        if group.maintenance != "off"
        else "being handed over"
        if group.handover
        else ""
    )
    if "maintenance" in group.reason:
        state = ""  # the plan says it already
    return "; ".join(part for part in (state, here, reason) if part)


def _last_word(word: JournalEntry) -> tuple[str, ...]:
    line = word.text.partition("\n")[0]
    plain = "".join(char if char.isprintable() else " " for char in line)
    return ("  " + word.time, word.level or "-", word.by, plain)


def _verdict(cluster_status: ClusterStatus, width: int | None) -> str:
    if not cluster_status.problems:
        return cluster_status.verdict
    return "\n".join(
        [
            f"{cluster_status.verdict}:",
            *(wrap(f"  {problem.text}", width, "    ") for problem in cluster_status.problems),
        ]
    )
