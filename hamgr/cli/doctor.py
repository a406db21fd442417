"""`hamgr doctor`: check the local node and its environment."""

import os
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click
from msgspec.structs import replace

from hamgr.admin.doctor.facts import Facts, Missing
from hamgr.admin.doctor.finding import DoctorFinding, FindingSeverity
from hamgr.cli import screen
from hamgr.cli.layout import printable, wrap
from hamgr.cli.options import STATE_DIR, config_option, json_option, run_dir_option
from hamgr.client.agent import AgentError
from hamgr.client.status import evaluated_status
from hamgr.control import AgentStatus
from hamgr.status.formatting import plural

if TYPE_CHECKING:
    from rich.text import Text

EXIT = {
    FindingSeverity.OK: 0,
    FindingSeverity.NOTE: 0,
    FindingSeverity.WARNING: 1,
    FindingSeverity.FAULT: 2,
    FindingSeverity.UNKNOWN: 3,
}
COLOURS = {
    FindingSeverity.OK: "green",
    FindingSeverity.NOTE: "cyan",
    FindingSeverity.WARNING: "yellow",
    FindingSeverity.FAULT: "red",
    FindingSeverity.UNKNOWN: "magenta",
}
WORST_FIRST = list(reversed(FindingSeverity))


@click.command()
@click.option("--all", "show_passed", is_flag=True, help="Also list the checks that passed.")
@click.option(
    "--archive",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Instead, write the findings, status, configuration and logs of all nodes, without "
    "secrets, to this new .tar.gz file.",
)
@click.option(
    "--hours",
    type=click.IntRange(1, 8760),
    default=24,
    show_default=True,
    help="With --archive: the period of the logs.",
)
@json_option
@config_option
@run_dir_option
def doctor(
    show_passed: bool, archive: Path | None, hours: int, as_json: bool, config: Path, run_dir: Path
) -> None:
    """Check this node and its environment, and suggest remedies.

    The command reports the problems of `hamgr status`, and adds its own checks.
    They cover keys, heartbeat rings, ZooKeeper, kernel settings, clocks, systemd units,
    services and fence devices. The command changes nothing and also works without an agent.

    Exit status: 0 no action needed; 1 warnings; 2 faults; 3 no faults, but some checks could not
    run. With --archive: 0 written; 1 written, but a node is missing; 3 not written.
    """
    if archive is not None:
        sys.exit(_write_archive(archive, hours, as_json, config, run_dir))
    from hamgr.admin.doctor.collect.gather import collect_facts
    from hamgr.admin.doctor.registry import examine, highest_severity

    status = _agent_status(run_dir)
    if not isinstance(status, Missing):
        config = Path(status.process.config)
    facts = collect_facts(config, status)
    findings = examine(facts)
    result = highest_severity(list(findings))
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


def _write_archive(file: Path, hours: int, as_json: bool, config: Path, run_dir: Path) -> int:
    from hamgr.admin.doctor.archive.assembly import assemble
    from hamgr.files import write_file
    from hamgr.model.archive import NodePaths

    failed = EXIT[FindingSeverity.UNKNOWN]
    if os.geteuid():
        screen.fail("only root can read the secrets that must be masked; run this as root", failed)
    if os.path.lexists(file) or not file.parent.is_dir():
        screen.fail(f"{file} exists or has no directory; choose another path", failed)
    screen.echo("collecting from all nodes, which can take a minute", err=True)
    try:
        archive = assemble(NodePaths(str(config), str(run_dir), str(STATE_DIR)), hours)
        write_file(file, archive.packed(), replace=False)
    except OSError as error:
        screen.fail(f"cannot create {file}: {error}", failed)
    if as_json:
        screen.echo_json(file=str(file), nodes=sorted(archive.parts), missing=archive.missing)
    else:
        screen.echo(f"wrote {file} with {', '.join(sorted(archive.parts))}")
        for node, reason in archive.missing.items():
            screen.echo(f"missing: {node}: {reason}; run this command there too")
    return 1 if archive.missing else 0


def render(
    facts: Facts,
    findings: Sequence[DoctorFinding],
    result: FindingSeverity,
    show_passed: bool,
    width: int | None = None,
) -> "Text":
    """Return the report: a heading, the findings with the worst first, and a summary line."""
    from rich.text import Text

    shown = [
        finding for finding in findings if show_passed or finding.severity is not FindingSeverity.OK
    ]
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
    except AgentError as error:
        return Missing(str(error))


def _heading(facts: Facts) -> str:
    status = facts.agent
    if isinstance(status, Missing):
        node = "this machine" if isinstance(facts.here, Missing) else facts.here.node
        return f"doctor on {node}, without an agent: {status.reason}"
    return f"doctor on {status.node}, cluster {status.spec.name}, agent pid {status.process.pid}"


def _merge_duplicates(findings: Sequence[DoctorFinding]) -> dict[DoctorFinding, list[str]]:
    """Map each distinct finding to the names of the checks that reported it."""
    checks: dict[DoctorFinding, list[str]] = {}
    for finding in findings:
        checks.setdefault(replace(finding, check=""), []).append(finding.check)
    return checks


def _totals(findings: Sequence[DoctorFinding]) -> str:
    counts = Counter(finding.severity for finding in findings)
    labels = {FindingSeverity.UNKNOWN: "not checked", FindingSeverity.OK: "ok"}
    return ", ".join(
        f"{count} {labels[severity]}" if severity in labels else plural(count, severity)
        for severity in WORST_FIRST
        if (count := counts[severity])
    )
