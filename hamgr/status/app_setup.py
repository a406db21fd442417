"""The rules about each node's installation of an application."""

from collections.abc import Iterator, Mapping

from hamgr.model.types import NodeName, RequestState
from hamgr.ports import AppReport
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode, Requirement, degraded, failed, met


def app_setup_findings(inputs: StatusInputs) -> Iterator[Requirement]:
    """Yield a finding for each application on each node, and for the differences between nodes."""
    apps: dict[str, dict[NodeName, AppReport]] = {}
    for node, agent in sorted(inputs.agents.items()):
        for name, report in agent.apps.items():
            apps.setdefault(name, {})[node] = report
    for name, reports in apps.items():
        for node, report in reports.items():
            if report.problems:
                first = report.problems[0]
                more = f" (and {count} more)" if (count := len(report.problems) - 1) else ""
                text = f"{name} on {node}: {first.cause}{more}"
                yield degraded(ProblemCode.APP_SETUP, f"{name}/{node}", text, first.remedy)
            else:
                yield met(ProblemCode.APP_SETUP, f"{name}/{node}")
        if found := next(_common_problems(inputs, name, reports), None):
            yield degraded(ProblemCode.APP_SETUP, name, *found)
    for app in inputs.expected.applications:
        own = apps.get(app.name, {}).get(app.returning_to, AppReport())
        if app.returning_to and not own.is_returned:
            # No group exists at this stage, so no other requirement notices the outage.
            yield failed(
                ProblemCode.GROUP_NOT_RUNNING,
                app.parts["database"][0],
                f"{app.name} is not served until {app.returning_to} runs its own database again",
                "read the log of the database server there, remove the cause, and run "
                "`systemctl start hamgr-apps`",
            )


def _common_problems(
    inputs: StatusInputs, name: str, reports: dict[NodeName, AppReport]
) -> Iterator[tuple[str, str]]:
    """Yield the text and the remedy of each problem, the most important first."""
    if any(each.is_unfinished for each in reports.values()):
        yield f"the installation of {name} is not finished", _unfinished_remedy(inputs, name)
    if listed := _differences({node: each.user_id for node, each in reports.items()}):
        remedy = "give it the same ID on all nodes with `usermod --uid`"
        yield f"the user of {name} has different IDs: {listed}", remedy
    if listed := _differences({node: each.version for node, each in reports.items()}):
        remedy = "install the same version on all nodes, and run `systemctl start hamgr-apps` there"
        yield f"the nodes have different versions of {name}: {listed}", remedy
    if outdated := [node for node, each in reports.items() if each.needs_restart]:
        text = f"{name} runs with its former settings on {', '.join(outdated)}"
        yield text, f"run `hamgr app restart {name}`"
    yield from _file_problems(name, reports)


def _file_problems(name: str, reports: dict[NodeName, AppReport]) -> Iterator[tuple[str, str]]:
    for node, report in reports.items():
        if failure := report.inspection_failure:
            remedy = "remove the cause, and run `systemctl start hamgr-apps` there"
            yield f"{name} on {node}: {failure.cause}", failure.remedy or remedy
        if places := ", ".join(report.stray_data):
            remedy = (
                "move it to a [directory] of the profile, or list dispensable files in "
                "`local_paths` of the [app] table"
            )
            yield f"{name} has data that is only on {node}, and in no backup: {places}", remedy
    if listed := _differences({node: each.code_checksum for node, each in reports.items()}):
        remedy = (
            f"compare the nodes' lists /var/lib/hamgr-apps/{name}.code, make the files equal, and "
            "run `systemctl start hamgr-apps` there"
        )
        yield f"the code of {name} differs between the nodes: {listed}", remedy


def _unfinished_remedy(inputs: StatusInputs, name: str) -> str:
    """Advise a command only if no operation is still setting the application up, or undoing it."""
    for request in inputs.records.requests if inputs.records else ():
        operation = request.operation
        is_open = request.state == RequestState.OPEN
        if is_open and operation and operation.arguments.get("app") == name:
            return f'wait for "{operation.title}"; `hamgr operation wait` shows the progress'
    return f"run `hamgr app install --name {name}`, or repeat `hamgr app adopt`"


def _differences(values: Mapping[NodeName, object]) -> str:
    known = {node: value for node, value in values.items() if value}
    listed = ", ".join(f"{value} on {node}" for node, value in known.items())
    return listed if len({*known.values()}) > 1 else ""
