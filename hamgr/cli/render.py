"""A survey as text: pure functions. A width is columns of a terminal, None for no limit."""

from hamgr.cli.layout import fold, printable, span, table
from hamgr.status.model import GroupRow, LastWord, NodeRow, Survey, VipRow

NODE_HEAD = ("NODE", "STATE", "HEARD", "ROUND", "KEY", "ACTIVE FOR", "NOTE")
TEST_HEAD = "FENCE TEST"
"""Before the note, where any node has fence devices."""
GROUP_HEAD = ("GROUP", "PLAN", "ACTIVE", "HEIR", "EPOCH", "ADDRESS", "KERNEL", "WIRE", "GUARDED BY")


def text(survey: Survey, width: int | None = None) -> str:
    """Return the survey as `hamgr status` prints it, ending with a newline."""
    parts = [_header(survey, width)]
    if survey.nodes:
        parts.append(_nodes(survey, width))
    if survey.groups:
        parts.append(
            table(
                GROUP_HEAD, [row for group in survey.groups for row in _group(survey, group)], width
            )
        )
        parts.append(
            "\n".join(fold(f"{group.name}: {_why(group)}", width) for group in survey.groups)
        )
    if survey.requests:
        parts.append(fold("asked for and not done yet: " + "; ".join(survey.requests), width))
    if survey.notes:
        parts.append("\n".join(fold(note, width) for note in survey.notes))
    if survey.last_words:
        first, *rest = [_last_word(word) for word in survey.last_words]
        parts.append(
            "last words of the agent here, from the journal:\n" + table(first, rest, width)
        )
    parts.append(_verdict(survey, width))
    return printable("\n\n".join(parts) + "\n")


def _header(survey: Survey, width: int | None) -> str:
    asked = fold(f"asked: {survey.asked}", width)
    if not survey.nodes:
        return f"cluster {survey.cluster or '(unknown)'}\n{asked}"
    leader = f"leader {survey.leader} (term {survey.term})" if survey.leader else "no leader"
    words = [f"cluster {survey.cluster}", leader, f"zookeeper {survey.zookeeper}"]
    if survey.source == "agent":
        more = f"{survey.survives} more node{'' if survey.survives == 1 else 's'}"
        slow = (
            survey.survives == 0
            and survey.voters == survey.voters_heard == 2
            and (survey.zookeeper == "connected")
        )
        words += [
            f"heartbeats {survey.voters_heard}/{survey.voters} voters",
            "survives now: "
            + (
                "1 more node, by ZooKeeper alone (slow; a third voter makes it fast)"
                if slow
                else more
            ),
        ]
    # Folded between the facts, never within one.
    facts = fold("   ".join(word.replace(" ", "\xa0") for word in words), width)
    return facts.replace("\xa0", " ") + f"\n{asked}"


def _nodes(survey: Survey, width: int | None) -> str:
    rows = [_node(survey, node) for node in survey.nodes]
    if not any(node.fence_devices for node in survey.nodes):
        return table(NODE_HEAD, rows, width)
    return table(
        (*NODE_HEAD[:-1], TEST_HEAD, NODE_HEAD[-1]),
        [(*row[:-1], _tested(node), row[-1]) for row, node in zip(rows, survey.nodes, strict=True)],
        width,
    )


def _tested(node: NodeRow) -> str:
    if not node.fence_devices:
        return "-"
    if node.fence_test is None:
        return "?" if node.fence_tested is None else "never"
    if node.fence_test_age_s is None:
        return node.fence_test.at
    return f"{span(node.fence_test_age_s)} ago{', cycle' if node.fence_test.cycle else ''}"


def _node(survey: Survey, node: NodeRow) -> tuple[str, ...]:
    active = [group.name for group in survey.groups if node.name in group.active]
    heard = None if node.heard_ms is None else node.heard_ms / 1000
    note = ", ".join(part for part in ("leads" if node.leads else "", node.note) if part)
    return (
        node.name,
        node.state,
        span(heard),
        str(node.round or "-"),
        " +".join(node.keys) or "-",
        ", ".join(active) or "-",
        note,
    )


def _group(survey: Survey, group: GroupRow) -> list[tuple[str, ...]]:
    nobody = "?" if survey.source == "nothing" else "nowhere"
    plan = "everywhere" if group.everywhere else group.holder or nobody
    if group.everywhere and survey.source != "agent":
        nobody = "?"
    # Of the others, two are too many.
    active = (", " if group.everywhere else " and ").join(group.active)
    first = (group.name, plan, active or nobody, group.heir or "-", str(group.epoch or "-"))
    guard = ", ".join(group.guarded_by) or "-"
    if not group.vips:
        return [(*first, "-", "-", "-", guard)]
    rows: list[tuple[str, ...]] = []
    for number, vip in enumerate(group.vips):
        where = (vip.address, _kernel(survey, vip), _wire(vip))
        rows.append((*first, *where, guard) if number == 0 else ("",) * 5 + where + ("",))
    return rows


def _kernel(survey: Survey, vip: VipRow) -> str:
    if vip.kernel is None:
        return "?"
    return f"on {survey.node}" if vip.kernel else f"not on {survey.node}"


def _wire(vip: VipRow) -> str:
    if not vip.wire.asked:
        return "-"
    heard = dict.fromkeys(one.node or one.mac for one in vip.wire.answers)
    # The owner does not hear itself: on its wire, silence is as it should be.
    return " and ".join(heard) or ("no rival" if vip.kernel else "no answer")


def _why(group: GroupRow) -> str:
    here = f"active here for {span(group.active_for_s)}" if group.active_for_s is not None else ""
    why = group.why or "-"
    if here and group.maintenance == "on":
        here = "taken to be active here, and not looked at"
    if here and why.endswith(" released"):
        here, why = f"{here}, since {why} it", ""
    state = (
        "in maintenance"
        if group.maintenance == "on"
        else f"maintenance {group.maintenance}"
        if group.maintenance != "off"
        else "being handed over"
        if group.handover
        else ""
    )
    if "maintenance" in group.why:
        state = ""  # the plan says it already
    return "; ".join(part for part in (state, here, why) if part)


def _last_word(word: LastWord) -> tuple[str, ...]:
    line = word.text.partition("\n")[0]
    plain = "".join(char if char.isprintable() else " " for char in line)
    return ("  " + word.time, word.level or "-", word.by, plain)


def _verdict(survey: Survey, width: int | None) -> str:
    if not survey.problems:
        return survey.verdict
    return "\n".join(
        [
            f"{survey.verdict}:",
            *(fold(f"  {problem.text}", width, "    ") for problem in survey.problems),
        ]
    )
