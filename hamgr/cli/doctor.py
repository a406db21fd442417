"""`hamgr doctor`: check the local node and its environment."""

import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click
from msgspec.structs import replace

from hamgr.cli import screen
from hamgr.cli.layout import printable, wrap
from hamgr.cli.options import config_option, json_option, run_dir_option
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.client.status import evaluated_status
from hamgr.control import AgentStatus
from hamgr.doctor.facts import Facts, Missing
from hamgr.doctor.finding import Finding, Severity
from hamgr.status.formatting import plural

if TYPE_CHECKING:
    from rich.text import Text

EXIT = {
    Severity.OK: 0,
    Severity.NOTE: 0,
    Severity.WARNING: 1,
    Severity.FAULT: 2,
    Severity.UNKNOWN: 3,
}
COLOURS = {
    Severity.OK: "green",
    Severity.NOTE: "cyan",
    Severity.WARNING: "yellow",
    Severity.FAULT: "red",
    Severity.UNKNOWN: "magenta",
}
WORST_FIRST = list(reversed(Severity))


@click.command()
@click.option("--all", "show_passed", is_flag=True, help="Also list the checks that passed.")
@json_option
@config_option
@run_dir_option
def doctor(show_passed: bool, as_json: bool, config: Path, run_dir: Path) -> None:
    """Check this node and its environment, and suggest remedies.

    The command reports the problems of `hamgr status`, and adds its own checks.
    They cover keys, heartbeat rings, ZooKeeper, kernel settings, clocks, systemd units,
    services and fence devices. The command changes nothing and also works without an agent.

    Exit status: 0 no action needed; 1 warnings; 2 faults; 3 no faults, but some checks could not
    run.
    """
    from hamgr.doctor.collect.gather import collect_facts
    from hamgr.doctor.registry import examine, verdict

    status = _agent_status(run_dir)
    if not isinstance(status, Missing):
        config = Path(status.process.config)
    facts = collect_facts(config, status)
    findings = examine(facts)
    result = verdict(list(findings))
    if as_json:
        local = None if isinstance(facts.here, Missing) else facts.here
        screen.echo_json(
            node=local.node if local is not None else None,
            cluster=local.config.cluster.name if local is not None else None,
            agent=not isinstance(facts.agent, Missing),
            findings=findings,
            result=result,
        )
    else:
        screen.echo_styled(render(facts, findings, result, show_passed, screen.width()))
    sys.exit(EXIT[result])


def render(
    facts: Facts,
    findings: Sequence[Finding],
    result: Severity,
    show_passed: bool,
    width: int | None = None,
) -> "Text":
    """Return the report: a heading, the findings with the worst first, and a summary line."""
    from rich.text import Text

    shown = [finding for finding in findings if show_passed or finding.severity is not Severity.OK]
    shown.sort(key=lambda finding: WORST_FIRST.index(finding.severity))
    lines = [Text(printable(_heading(facts))), Text()]
    for finding, checks in _merge_duplicates(shown).items():
        label = finding.severity.upper()
        message = f"{label}  {', '.join(checks)}: {finding.where}: {finding.what}"
        line = Text(printable(wrap(message, width, "    ")))
        line.stylize(COLOURS[finding.severity], 0, len(label))
        lines.append(line)
        if finding.remedy:
            lines.append(Text(printable(wrap(f"    remedy: {finding.remedy}", width, "    "))))
    if shown:
        lines.append(Text())
    lines.append(Text.assemble((str(result), f"bold {COLOURS[result]}"), f": {_totals(findings)}"))
    return Text("\n").join(lines)


def _agent_status(run_dir: Path) -> AgentStatus | Missing:
    try:
        return evaluated_status(run_dir)[0]
    except (AgentDown, AgentRefused) as error:
        return Missing(str(error))


def _heading(facts: Facts) -> str:
    status = facts.agent
    if isinstance(status, Missing):
        node = "this machine" if isinstance(facts.here, Missing) else facts.here.node
        return f"doctor on {node}, without an agent: {status.reason}"
    return f"doctor on {status.node}, cluster {status.spec.name}, agent pid {status.process.pid}"


def _merge_duplicates(findings: Sequence[Finding]) -> dict[Finding, list[str]]:
    """Map each distinct finding to the names of the checks that reported it."""
    checks: dict[Finding, list[str]] = {}
    for finding in findings:
        checks.setdefault(replace(finding, check=""), []).append(finding.check)
    return checks


def _totals(findings: Sequence[Finding]) -> str:
    counts = Counter(finding.severity for finding in findings)
    labels = {Severity.UNKNOWN: "not checked", Severity.OK: "ok"}
    return ", ".join(
        f"{count} {labels[severity]}" if severity in labels else plural(count, severity)
        for severity in WORST_FIRST
        if (count := counts[severity])
    )
